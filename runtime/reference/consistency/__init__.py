"""NumPy references for consistency rules, which decide what replicas sync and when."""

from diamond.runtime.reference.consistency.tables import Rule as Rule
from diamond.runtime.reference.consistency.tables import get_rule as get_rule
from diamond.runtime.reference.consistency.tables import init as init
from diamond.runtime.reference.consistency.tables import syncs_params as syncs_params
