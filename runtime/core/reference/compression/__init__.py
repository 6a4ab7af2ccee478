"""Simulates the codecs, which compress the values that replicas send to each other.

Start reading at `registry.py`, which selects a codec's module, and then read `topk.py`
as an example. Each codec's docstring states its equations. `leaf_selection.py` first
chooses the arrays to compress. `blockwise.py` then drives the codecs that quantize
blocks of values, and `leafwise.py` those that treat each array as a whole.
"""

from diamond.runtime.core.reference.compression.registry import all_reduce as all_reduce
from diamond.runtime.core.reference.compression.registry import init as init
from diamond.runtime.core.reference.compression.registry import push as push
