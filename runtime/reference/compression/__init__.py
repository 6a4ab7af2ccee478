"""NumPy references for the codecs that compress values sent between replicas."""

from diamond.runtime.reference.compression.registry import all_reduce as all_reduce
from diamond.runtime.reference.compression.registry import init as init
from diamond.runtime.reference.compression.registry import push as push
