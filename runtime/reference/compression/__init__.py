"""Compression: the mean of encoded values."""

from diamond.runtime.reference.compression.tables import State as State
from diamond.runtime.reference.compression.tables import init as init
from diamond.runtime.reference.compression.tables import init_push as init_push
from diamond.runtime.reference.compression.tables import mean as mean
from diamond.runtime.reference.compression.tables import push as push
