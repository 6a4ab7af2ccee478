"""Implements PyTorch's operators that create, convert, reshape, join and pad tensors.

JAX's arrays have no strides and are never uninitialized. So a view is an ordinary
value, and `empty` returns zeros.
"""

import math
from functools import partial
from typing import Any

import jax.numpy as jnp
from jax import Array, lax

from diamond.runtime.extensions.external_models.graphs.operators.elementwise import (
    cast,
    promote,
)
from diamond.runtime.extensions.external_models.graphs.operators.table import (
    OPERATORS,
    row,
)


@row("full")
def _full(size: Any, fill_value: Any, dtype: Any) -> Array:
    return jnp.broadcast_to(cast(fill_value, dtype), size)


@row("arange.start_step")
def _arange(start: float, end: float, step: float, dtype: Any) -> Array:
    steps = lax.iota(jnp.result_type(start, end, step), math.ceil((end - start) / step))
    return cast(start + step * steps, dtype)


@row("cat")
def _concatenate(tensors: list[Array], dim: int) -> Array:
    # PyTorch lets an empty tensor of shape (0,) be concatenated with tensors of any
    # shape. It affects only the result's type, so it is dropped after the promotion.
    tensors = promote(*tensors)
    kept = [x for x in tensors if x.shape != (0,)]
    return jnp.concatenate(kept, dim) if kept else tensors[0]


@row("constant_pad_nd")
def _pad(x: Array, pad: list[int], value: float) -> Array:
    widths = [(*pair, 0) for pair in zip(pad[::2], pad[1::2], strict=True)]
    widths += [(0, 0, 0)] * (x.ndim - len(widths))
    return lax.pad(x, cast(value, x.dtype), widths[::-1])


def _pad_from_inside(reflects: bool, x: Array, padding: list[int]) -> Array:
    """Pads the last dims by reflecting the tensor, or by repeating its edges."""
    for d, (low, high) in enumerate(zip(padding[::2], padding[1::2], strict=True), 1):
        last = x.shape[-d] - 1
        if reflects and max(low, high) > last:
            raise ValueError(f"`padding` is {padding}, expected at most {last}")
        index = _arange(-low, last + 1 + high, 1, None)
        index = last - abs(last - abs(index)) if reflects else index
        x = jnp.take(x, index, -d, mode="clip")
    return x


OPERATORS |= {
    **{f"reflection_pad{n}d": partial(_pad_from_inside, True) for n in "123"},
    **{f"replication_pad{n}d": partial(_pad_from_inside, False) for n in "123"},
    **dict.fromkeys(("alias", "clone", "lift_fresh_copy"), lambda x: x),
    "_to_copy": cast,
    "copy": lambda x, src: _full(x.shape, src, x.dtype),
    "fill": lambda x, value: _full(x.shape, value, x.dtype),
    "full_like": lambda x, fill_value, dtype: _full(
        x.shape, fill_value, x.dtype if dtype is None else dtype
    ),
    "empty": lambda size, dtype: jnp.zeros(size, dtype),
    "empty_strided": lambda size, stride, dtype: jnp.zeros(size, dtype),
    "empty_permuted": lambda size, physical_layout, dtype: jnp.zeros(size, dtype),
    "scalar_tensor": lambda s, dtype: cast(s, float if dtype is None else dtype),
    "view.default": lambda x, size: jnp.reshape(x, size),
    "view_as_real": lambda x: jnp.stack([x.real, x.imag], -1),
    "view_as_complex": lambda x: lax.complex(x[..., 0], x[..., 1]),
    "expand": lambda x, size, implicit: jnp.broadcast_to(
        x, [x.shape[d] if n == -1 else n for d, n in enumerate(size, -len(size))]
    ),
    "permute": lambda x, dims: jnp.transpose(x, dims),
    "squeeze.dim": lambda x, dim: OPERATORS["squeeze.dims"](x, [dim]),
    "squeeze.dims": lambda x, dim: jnp.squeeze(
        x, [d for d in dim if x.ndim and x.shape[d] == 1]
    ),
    "unsqueeze": lambda x, dim: jnp.expand_dims(x, dim),
    "flip": lambda x, dims: jnp.flip(x, dims) if x.ndim else x,
    "repeat": lambda x, repeats: jnp.tile(x, repeats),
    "diagonal": lambda x, offset, dim1, dim2: jnp.diagonal(x, offset, dim1, dim2),
    "split_with_sizes": lambda x, split_sizes, dim: lax.split(x, split_sizes, dim),
    "getitem": lambda x, other: x[other],
    "sym_size.int": lambda x, dim: x.shape[dim],
    "sym_numel": lambda x: x.size,
}
