"""NumPy references for consistency rules: what replicas exchange, and when."""

from diamond.runtime.reference.consistency.tables import RULES as RULES
from diamond.runtime.reference.consistency.tables import Rule as Rule
from diamond.runtime.reference.consistency.tables import get_rule as get_rule
from diamond.runtime.reference.consistency.tables import (
    is_param_exchange_due as is_param_exchange_due,
)
