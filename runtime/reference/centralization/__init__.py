"""NumPy references for communication patterns: all-reduce, server and gossip."""

from diamond.runtime.reference.centralization.tables import init as init
from diamond.runtime.reference.centralization.tables import mean as mean
