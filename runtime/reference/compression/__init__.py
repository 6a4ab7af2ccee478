"""NumPy references for the codecs that compress values sent between replicas."""

from diamond.runtime.reference.compression.tables import all_reduce as all_reduce
from diamond.runtime.reference.compression.tables import init as init
from diamond.runtime.reference.compression.tables import push as push
