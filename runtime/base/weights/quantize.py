"""Quantizes weights while they are loaded, in chunks of rows on all CPU cores.

The host does this, and no accelerator. Every site of a run, and whoever later exports
it from another copy of the pretrained model, must get the same codes to the last bit.
"""

import contextlib
import math
from typing import Any

import jax
import numpy as np
from numpy.typing import NDArray

from diamond.compiler.backend.compat.meshes import has_started_backend
from diamond.compiler.kernels.quantized_matmul.packing import FORMATS, Packing, quantize
from diamond.compiler.step.lookups import find_host
from diamond.runtime.base.weights.chunks import run_on_all_cores
from diamond.runtime.base.weights.compiled_nf4 import pack_nf4
from diamond.runtime.base.weights.lazy import (
    LazyJoin,
    LazyStack,
    LazyTensor,
    release_pages,
)

# Quantizing passes over its values many times, so they should stay in a core's cache.
_CHUNK_VALUES = 2**17
# Compiled loops pass over them only twice, but each call costs more.
_COMPILED_CHUNK_VALUES = 2**22
_VALUES_IN_MEMORY = 2**23


def pack_lazily(tensor: LazyTensor, packing: Packing) -> LazyTensor:
    """Returns a stored kernel in its packed form, which is computed when it is read.

    The parts of a stack are packed one by one. A tensor whose attribute `format` is the
    packing's own keeps its codes, which its method `read_codes(rows, step)` must return
    as `quantize` does.
    """
    if not isinstance(tensor, LazyStack):
        return _PackedTensor(tensor, packing)
    if isinstance(tensor, LazyJoin):
        # A block may straddle parts that are joined along the inputs.
        if tensor.dim in packing.order_dims(len(tensor.shape))[-packing.input_dims :]:
            return _PackedTensor(tensor, packing)
        return LazyJoin([pack_lazily(x, packing) for x in tensor.tensors], tensor.dim)
    # The parts lack the stack's dim, and the packing counts its own from the end.
    is_later = tensor.dim - len(tensor.shape) > packing.dim
    inner = packing._replace(dim=packing.dim + is_later)
    return LazyStack([pack_lazily(x, inner) for x in tensor.tensors], tensor.dim)


def _find_started_cpu() -> jax.Device | None:
    """Returns JAX's CPU, unless that would start JAX or `JAX_PLATFORMS` omits it.

    An export must not occupy a GPU, or fix the number of devices for its caller.
    """
    with contextlib.suppress(ValueError):
        return find_host() if has_started_backend() else None
    return None


class _PackedTensor:
    """One stored tensor, which is packed whole when a region is first read.

    The result serves the other devices' shards too, until `release_pages` drops it.
    """

    def __init__(self, tensor: Any, packing: Packing) -> None:
        self._tensor, self._packing = tensor, packing
        self.shape = packing.pack_shape(tuple(tensor.shape))
        self._rows: NDArray[np.uint8] | None = None
        # This is the format of the stored codes, if they lie as the packing needs them.
        self.format = getattr(tensor, "format", None)
        if hasattr(tensor, "has_rows") and not tensor.has_rows(packing.dim):
            self.format = None

    def release(self) -> None:
        """Frees the packed values."""
        self._rows = None

    def __getitem__(self, index: Any) -> Any:
        packing = self._packing
        if packing.format in FORMATS:
            rows = self._rows
            rows = self._rows = self._pack_rows() if rows is None else rows
            region = packing.from_rows(rows, self.shape)[index]
        else:
            region = packing.pack(np.asarray(self._tensor[index]))
        release_pages(self._tensor)
        return region

    def _pack_rows(self) -> NDArray[np.uint8]:
        tensor, packing = self._tensor, self._packing
        outputs = packing.order_dims(len(self.shape))[: -packing.input_dims]
        num_rows = math.prod(self.shape[dim] for dim in outputs)
        cpu = None
        if self.format == packing.format:
            read_codes = tensor.read_codes
        else:
            matrix = packing.to_rows(np.asarray(tensor[()]))
            if packing.format == "nf4" and matrix.size >= _COMPILED_CHUNK_VALUES // 2:
                cpu = _find_started_cpu()

            def read_codes(rows: slice, step: int) -> Any:
                return quantize(packing.format, matrix[rows], step)

        chunk_values = _COMPILED_CHUNK_VALUES if cpu else _CHUNK_VALUES
        # A chunk must end where a group of values with one scale does.
        unit = FORMATS[packing.format].group // packing.block
        count = unit * -(-chunk_values * num_rows // (unit * math.prod(tensor.shape)))
        packed = np.empty((num_rows, math.prod(self.shape) // num_rows), np.uint8)

        def pack_chunk(start: int) -> None:
            rows = slice(start, min(start + count, num_rows))
            if cpu:
                packed[rows] = pack_nf4(matrix[rows], packing, cpu)
            else:
                packed[rows] = packing.join_blocks(*read_codes(rows, packing.block))
            # What has been read of the file would otherwise count as this process's.
            if start // count % (_VALUES_IN_MEMORY // chunk_values) == 0:
                release_pages(tensor)

        run_on_all_cores(pack_chunk, range(0, num_rows, count))
        return packed
