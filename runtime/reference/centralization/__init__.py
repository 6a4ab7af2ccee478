"""NumPy references for communication patterns: all-reduce, server and gossip."""

from diamond.runtime.reference.centralization.tables import init as init
from diamond.runtime.reference.centralization.tables import reduce_group as reduce_group
