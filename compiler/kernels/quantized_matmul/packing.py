"""Stores frozen weights quantized, and dequantizes them only for each matmul.

Quantizing replaces each value by a *code*, which selects one of a few *levels*. The
level is multiplied by a *scale* that consecutive inputs of one output share.

A *packed* kernel is one array of bytes with the kernel's own dims, so it is sharded,
stacked and saved like any parameter. Only its last dim of inputs has another length.
That dim is a sequence of *blocks*, each of which has its codes and then their scale:

    nf4, 64 values:   32 bytes of codes, 4 bytes of scale

Two codes of four bits share a byte. The upper halves of a block's bytes hold its first
values and the lower halves its last ones, so that decoding reads the bytes in order.

References: T. Dettmers, A. Pagnoni, A. Holtzman and L. Zettlemoyer, "QLoRA: efficient
finetuning of quantized LLMs", arXiv 2305.14314, 2023, for NF4; B. Rouhani et al.,
"Microscaling data formats for deep learning", arXiv 2310.10537, 2023, for MXFP4.
"""

from dataclasses import dataclass, field
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Primitive
from jax.interpreters import batching, mlir
from numpy.typing import NDArray

Array = Any  # The functions that take one compute in NumPy or in JAX, as it does.


class Format(NamedTuple):
    """A way to quantize.

    Attributes:
        levels: The value of each code, before its scale.
        group: The number of values for which quantizing chooses one scale.
        scale_bytes: How many leading bytes of a scale in fp32 can differ from zero.
    """

    levels: NDArray[np.float32]
    group: int = 64
    scale_bytes: int = 4


# These are quantiles of the normal distribution, with an exact zero among them.
_NF4 = [-1.0, -0.6961928, -0.52507305, -0.3949175, -0.28444138, -0.18477343]
_NF4 += [-0.091050036, 0.0, 0.0795803, 0.1609302, 0.2461123, 0.33791524]
_NF4 += [0.44070983, 0.562617, 0.72295684, 1.0]
_BYTES = np.arange(256, dtype=np.uint8)
FORMATS = {
    "nf4": Format(np.array(_NF4, np.float32)),
    "int8": Format(_BYTES.view(np.int8).astype(np.float32)),
    "fp8": Format(_BYTES.view(jnp.float8_e4m3fn).astype(np.float32)),
    "mxfp4": Format(_BYTES[:16].view(jnp.float4_e2m1fn).astype(np.float32), 32, 2),
}


def quantize(name: str, rows: Array, step: int) -> tuple[Array, Array]:
    """Returns the code of each value, and a scale for every `step` values.

    As in bitsandbytes, the groups follow each other without regard to where a row ends.

    Args:
        name: A key of `FORMATS`.
        rows: A matrix `[outputs, inputs]`.
        step: A divisor of both the inputs and the format's `group`.

    Example:
        >>> codes, scales = quantize("nf4", np.array([[-3.0, 0.0, 1.0, 3.0]]), 4)
        >>> codes.tolist(), scales.tolist()
        ([[0, 7, 11, 15]], [[3.0]])
    """
    xp, (levels, group, _) = _find_library(rows), FORMATS[name]
    x = xp.pad(rows.astype(np.float32).ravel(), (0, -rows.size % group))
    x = x.reshape(-1, group)
    # Positive floats sort like their bits, which NumPy compares twice as fast.
    largest = abs(x).view(np.int32).max(axis=1, keepdims=True)
    if name == "mxfp4":
        # The mask keeps the exponent, so the scale is a power of two.
        scales = (largest & 0x7F800000).view(np.float32) / 4
    else:
        scales = largest.view(np.float32) / np.nanmax(levels)
    x = x * (1 / xp.maximum(scales, np.finfo(np.float32).tiny))
    if name == "nf4":
        codes = _find_nearest(x, levels)
    elif name == "mxfp4":
        codes = _find_nearest(abs(x), levels[:8]) + 8 * (x < 0).astype(np.uint8)
    elif name == "int8":
        codes = xp.rint(x).astype(np.int8).view(np.uint8)
    else:
        codes = x.astype(jnp.float8_e4m3fn).view(np.uint8)
    scales = scales.repeat(group // step, axis=1).ravel()[: rows.size // step]
    return codes.ravel()[: rows.size].reshape(rows.shape), scales.reshape(len(rows), -1)


def _find_nearest(x: Array, levels: NDArray[np.float32]) -> Array:
    """Returns the index of the nearest of a few ascending levels."""
    # Comparing with each midpoint is several times faster than a binary search.
    return sum((x > bound).view(np.uint8) for bound in (levels[1:] + levels[:-1]) / 2)


def _find_library(x: Array) -> Any:
    return np if isinstance(x, np.ndarray) else jnp


def _gather_levels(codes: jax.Array, name: str) -> Array:
    return jnp.asarray(FORMATS[name].levels).at[codes].get(mode="promise_in_bounds")


def _choose_levels(codes: jax.Array, name: str) -> Array:
    """Like `_gather_levels`, but halves sixteen levels by each bit of a code in turn.

    A CPU gathers value by value, whereas it chooses for a whole vector at once.
    """
    if len(levels := [*FORMATS[name].levels]) != 16:
        return _gather_levels(codes, name)
    for is_clear in (codes.astype(np.int32) & bit == 0 for bit in (1, 2, 4, 8)):
        pairs = zip(levels[::2], levels[1::2], strict=True)
        levels = [jnp.where(is_clear, *pair) for pair in pairs]
    return levels[0]


# The choices appear only as a program is lowered. If they were traced, JAX would make
# each level an array of the kernel's size, and keep it outside a loop over blocks.
_look_up = Primitive("look_up")
_look_up.def_impl(_gather_levels)
_look_up.def_abstract_eval(lambda codes, name: codes.update(dtype=np.dtype("float32")))
batching.defvectorized(_look_up)
mlir.register_lowering(_look_up, mlir.lower_fun(_gather_levels, False))
mlir.register_lowering(_look_up, mlir.lower_fun(_choose_levels, False), "cpu")


class Packing(NamedTuple):
    """The layout of a packed kernel. Checkpoints store these fields.

    Dims count from the end, so one packing also describes the kernel's shards and a
    stack of such kernels.

    Attributes:
        format: A key of `FORMATS`, or `bf16` for a plain array of that type.
        dim: The last dim of the kernel's inputs, which holds the blocks.
        block: The number of values in a block. It divides the format's `group`, and is
            smaller where whole groups do not fill `dim` or one device's part of it.
            Such blocks repeat their group's scale, so the values do not depend on this.
        input_dims: How many dims the inputs have.

    Example:
        >>> packing = Packing("nf4", dim=-2, block=64)
        >>> data = packing.pack(np.full((128, 3), 2.5))
        >>> data.shape, float(packing.unpack(data)[127, 2])
        ((72, 3), 2.5)
    """

    format: str
    dim: int
    block: int
    input_dims: int = 1

    @property
    def _code_bytes(self) -> int:
        has_nibbles = len(FORMATS[self.format].levels) == 16
        return -(-self.block // 2) if has_nibbles else self.block

    @property
    def _block_length(self) -> int:
        """The entries that a block takes in the packed array."""
        if self.format not in FORMATS:
            return self.block
        return self._code_bytes + FORMATS[self.format].scale_bytes

    def pack_shape(self, shape: tuple[int, ...]) -> tuple[int, ...]:
        """Returns the shape of a kernel once it is packed."""
        return self._resize(shape, shape[self.dim] // self.block * self._block_length)

    def unpack_shape(self, shape: tuple[int, ...]) -> tuple[int, ...]:
        """Inverts `pack_shape`."""
        return self._resize(shape, shape[self.dim] // self._block_length * self.block)

    def _resize(self, shape: tuple[int, ...], *sizes: int) -> tuple[int, ...]:
        return (*shape[: self.dim], *sizes, *shape[self.dim :][1:])

    def order_dims(self, rank: int) -> list[int]:
        """Returns the permutation that moves a kernel's inputs to its end."""
        inputs = range(rank + self.dim + 1 - self.input_dims, rank + self.dim + 1)
        return sorted(range(rank), key=inputs.__contains__)

    def to_rows(self, kernel: Array) -> Array:
        """Returns a kernel as the matrix `[outputs, inputs]`."""
        moved = kernel.transpose(self.order_dims(kernel.ndim))
        return moved.reshape(np.prod(moved.shape[: -self.input_dims], dtype=int), -1)

    def from_rows(self, rows: Array, shape: tuple[int, ...]) -> Array:
        """Inverts `to_rows`, given the shape of the result."""
        order = self.order_dims(len(shape))
        return rows.reshape([shape[dim] for dim in order]).transpose(np.argsort(order))

    def join_blocks(self, codes: Array, scales: Array) -> Array:
        """Turns the results of `quantize` into the bytes of their rows."""
        xp, half = _find_library(codes), self._code_bytes
        blocks = codes.reshape(-1, self.block)
        if half < self.block:
            blocks = blocks[:, :half] * 16 + blocks[:, half:]
        octets = scales.ravel().view(np.uint8).reshape(-1, 4)
        kept = octets[:, -FORMATS[self.format].scale_bytes :]
        return xp.concatenate([blocks, kept], axis=1).reshape(len(codes), -1)

    def pack(self, kernel: Array) -> Array:
        """Quantizes and packs a kernel."""
        if self.format not in FORMATS:
            return kernel.astype(jnp.bfloat16)
        quantized = quantize(self.format, self.to_rows(kernel), self.block)
        rows = self.join_blocks(*quantized)
        return self.from_rows(rows, self.pack_shape(kernel.shape))

    def unpack(self, data: Array) -> Array:
        """Returns the values of a packed kernel in fp32."""
        if self.format not in FORMATS:
            return data.astype(np.float32)
        levels, _, scale_bytes = FORMATS[self.format]
        columns = np.prod(data.shape[self.dim :][1:], dtype=int)
        blocks = data.reshape(-1, 1, self._block_length, columns)
        codes = blocks[:, :, : self._code_bytes]
        if self._code_bytes < self.block:
            codes = (codes >> np.array([4, 0], np.uint8).reshape(1, 2, 1, 1)) & 15
        bits: Array = sum(
            blocks[:, :, -1 - i, None].astype(np.uint32) << (24 - 8 * i)
            for i in range(scale_bytes)
        )
        if isinstance(data, np.ndarray):
            values = levels[codes]
        else:
            values = _look_up.bind(codes, name=self.format)
        values *= bits.view(np.float32)
        return values.reshape(self.unpack_shape(data.shape))


_unpack = jax.jit(Packing.unpack, static_argnums=0)  # Equal kernels share its trace.


@jax.tree_util.register_dataclass
@dataclass(frozen=True)
class Packed:
    """A packed kernel on its way to a product, which it enters in the type `dtype`."""

    data: jax.Array
    packing: Packing = field(metadata={"static": True})
    dtype: Any = field(metadata={"static": True})

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of the widened kernel."""
        return self.packing.unpack_shape(self.data.shape)

    def astype(self, dtype: Any) -> Packed:
        """Returns the same kernel for a product in another type."""
        return Packed(self.data, self.packing, jnp.dtype(dtype))

    def unpack(self) -> jax.Array:
        """Returns the kernel's values."""
        return jnp.asarray(_unpack(self.packing, self.data), self.dtype)


def zero_packed(gradients: Any) -> Any:
    """Gives packed kernels a gradient of zero bytes, which nothing will read.

    JAX's own for integers has the type `float0`, which takes part in no arithmetic.
    """
    return jax.tree.map(
        lambda x: jnp.zeros(x.shape, np.uint8) if x.dtype == jax.float0 else x,
        gradients,
    )
