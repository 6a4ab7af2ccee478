"""Implements PyTorch's operators that read and write at indices.

PyTorch raises an error for an index out of range, which a compiled program cannot do.
To keep such a fault visible, the result is NaN instead, or the lowest value of a signed
integer type. A read out of range gives that value only for the element concerned. After
a write out of range, the whole tensor has it.
"""

from typing import Any

import jax.numpy as jnp
from jax import Array, lax

from diamond.runtime.extensions.external_models.graphs.operators.elementwise import (
    cast,
    choose,
)
from diamond.runtime.extensions.external_models.graphs.operators.table import (
    OPERATORS,
    row,
)

_STRICT: dict[str, Any] = {"mode": "fill", "wrap_negative_indices": False}


def _along(x: Array, dim: int, index: Any) -> tuple[Any, ...]:
    """Returns the subscript that applies `index` to the dim `dim` of `x`."""
    if isinstance(index, int) and not -x.shape[dim] <= index < x.shape[dim]:
        raise ValueError(f"`index` is {index}, in a dim of size {x.shape[dim]}")
    return (slice(None),) * range(x.ndim)[dim] + (index,)


def _coordinates(dim: int, index: Array) -> tuple[Array, ...]:
    """Returns the subscript of `gather` and `scatter`, with `index` along `dim`."""
    grid = list(jnp.indices(index.shape or (1,), sparse=True))
    grid[dim] = jnp.atleast_1d(index)
    return tuple(grid)


def _spoil_unless(valid: Array, x: Array) -> Array:
    """Returns `x` if `valid`, and otherwise NaN or the lowest signed integer.

    Booleans and unsigned integers have no such value, and stay as they are.
    """
    if x.dtype.kind in "biu":
        return jnp.where(valid, x, jnp.iinfo(x).min) if x.dtype.kind == "i" else x
    return x * jnp.where(valid, 1, jnp.nan)


def _subscript(indices: list[Any]) -> tuple[Any, ...]:
    if any(i is not None and i.dtype in (bool, jnp.uint8) for i in indices):
        raise ValueError(
            "a mask in `indices` selects a number of elements that depends on the "
            "data; use `torch.where`"
        )
    return tuple(slice(None) if i is None else i for i in indices)


@row("slice")
def _slice(x: Array, dim: int, start: Any, end: Any, step: int) -> Array:
    start, end, step = slice(start, end, step).indices(x.shape[dim])
    return lax.slice_in_dim(x, start, max(start, end), step, dim)


@row("gather")
def _gather(x: Array, dim: int, index: Array, sparse_grad: bool = False) -> Array:
    picked = jnp.atleast_1d(x).at[_coordinates(dim, index)].get(**_STRICT)
    return picked.reshape(index.shape)


@row("unfold")
def _unfold(x: Array, dimension: int, size: int, step: int) -> Array:
    start, offset = jnp.indices(((x.shape[dimension] - size) // step + 1, size))
    windows = x[_along(x, dimension, start * step + offset)]
    return jnp.moveaxis(windows, dimension % x.ndim + 1, -1)


@row("as_strided", "as_strided_scatter")
def _view(x: Any, size: Any, stride: Any, storage_offset: Any, src: Any = None) -> Any:
    # JAX's arrays have no strides, so the strides are applied to the flattened `x`.
    # That is right only for a contiguous tensor without an offset, and an import
    # refuses any other.
    steps = zip(jnp.indices(size, sparse=True), stride, strict=True)
    at = x.ravel().at[cast(sum(i * step for i, step in steps) + (storage_offset or 0))]
    return at.get(**_STRICT) if src is None else at.set(src).reshape(x.shape)


@row("masked_scatter")
def _masked_scatter(x: Array, mask: Array, source: Array) -> Array:
    x, mask = jnp.broadcast_arrays(x, mask)
    if not source.size:
        return _spoil_unless(~mask.any(), x)
    return jnp.where(mask, jnp.take(source, mask.cumsum().reshape(x.shape) - 1), x)


@row("index_put")
def _index_put(x: Array, indices: list[Any], values: Any, accumulate: bool) -> Array:
    values = cast(values, x.dtype)
    given = [(d, i) for d, i in enumerate(indices) if i is not None]
    dim, mask = given[0]
    rest = x.ndim - dim - mask.ndim
    is_shared = all(n == 1 for n in values.shape[::-1][rest:])
    if len(given) == 1 and mask.dtype == bool and is_shared:
        mask = mask.reshape(mask.shape + (1,) * rest)
        return jnp.where(mask, x + values if accumulate else values, x).reshape(x.shape)
    place = x.at[_subscript(indices)]
    valid = jnp.array([((-x.shape[d] <= i) & (i < x.shape[d])).all() for d, i in given])
    return _spoil_unless(valid.all(), (place.add if accumulate else place.set)(values))


@row("scatter.src", "scatter_reduce")
def _scatter(
    x: Any, dim: int, index: Any, src: Any, reduce: Any = None, include_self: Any = True
) -> Array:
    shape, at = x.shape, _coordinates(dim, index)
    x, index, src = jnp.atleast_1d(x, index, cast(src, x.dtype))
    src = src[tuple(map(slice, index.shape[: src.ndim]))]
    methods = {"sum": "add", "mean": "add", "prod": "mul", "amax": "max", "amin": "min"}
    method = "set" if reduce is None else choose("reduce", reduce, methods)
    if not include_self:
        ends = (-(2**63), 2**63) if x.dtype.kind in "iu" else (-jnp.inf, jnp.inf)
        neutral = {"add": 0, "mul": 1, "max": ends[0], "min": ends[1]}[method]
        x = x.at[at].set(cast(neutral, x.dtype))
    if reduce == "prod":
        # JAX cannot differentiate a product at repeated indices. So each slice of `src`
        # along `dim` is written into an array of ones of its own, where no index
        # repeats, and these arrays are then multiplied.
        layer = jnp.indices(index.shape, sparse=True)[dim]
        factors = jnp.ones((index.shape[dim], *x.shape), x.dtype)
        x = x * factors.at[layer, *at].set(src).prod(0, x.dtype)
    else:
        x = getattr(x.at[at], method)(src)
    if reduce == "mean":
        count = jnp.full_like(x, include_self).at[at].add(1).clip(1)
        x = x // count if x.dtype.kind in "iu" else x / count
    valid = (index >= 0) & (index < x.shape[dim])
    return _spoil_unless(valid.all(), x.reshape(shape))


OPERATORS |= {
    "index": lambda x, indices: x.at[_subscript(indices)].get(mode="fill"),
    "index_select": lambda x, dim, index: (
        x.at[_along(x, dim, index.ravel())].get(**_STRICT)
        if x.ndim
        else _gather(x, dim, index.reshape(()))
    ),
    "select": lambda x, dim, index: x[_along(x, dim, index)],
    "select_scatter": lambda x, src, dim, index: x.at[_along(x, dim, index)].set(
        cast(src, x.dtype)
    ),
    "slice_scatter": lambda x, src, dim, start, end, step: x.at[
        _along(x, dim, slice(start, end, step))
    ].set(cast(src, x.dtype)),
    "scatter.value": lambda x, dim, index, value: _scatter(x, dim, index, value),
    "scatter_add": lambda x, dim, index, src: _scatter(x, dim, index, src, "sum"),
}
