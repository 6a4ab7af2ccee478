"""Implements PyTorch's reductions, cumulative sums, sorting, distances and FFTs.

Each function is one operator in JAX, under the conventions of `table.py`. An argument
`dim` names the dims to work along, and `keepdim` keeps reduced dims with the size 1.
"""

from functools import partial
from typing import Any

import jax.numpy as jnp
from jax import Array

from diamond.runtime.extensions.external_models.graphs.operators.elementwise import (
    cast,
    choose,
)
from diamond.runtime.extensions.external_models.graphs.operators.table import (
    OPERATORS,
    Row,
    row,
)


def _reduce(function: Row, x: Array, dim: Any = None, keepdim: bool = False) -> Any:
    # As in PyTorch, an empty list means all dims, and a 0-dim tensor may be reduced
    # along the dim 0 or -1 although it has no dims.
    dim = dim if isinstance(dim, int) else tuple(dim or ()) or None
    return function(x, axis=dim if x.ndim else None, keepdims=keepdim)


def _total(f: Row, x: Any, dtype: Any, dim: Any = None, keepdim: bool = False) -> Any:
    dtype = int if dtype is None and x.dtype.kind in "biu" else dtype
    return _reduce(partial(f, dtype=dtype), cast(x, dtype), dim, keepdim)


def _scan(function: Row, x: Array, dim: int, dtype: Any) -> Any:
    x = cast(x, int if dtype is None and x.dtype.kind in "biu" else dtype)
    return function(x, axis=dim) if x.ndim else x


def _pick(find: Row, x: Array, dim: int, keepdim: bool) -> tuple[Array, Array]:
    """Returns the maxima or minima along `dim`, and their indices."""
    # As in PyTorch's `max(dim)`, the first of tied elements gets the whole gradient.
    # `jnp.max` would divide the gradient among them, so the value is read at its index
    # instead.
    index = _reduce(find, x, dim, keepdim)
    x = jnp.take_along_axis(x, find(x, dim, keepdims=True), dim) if x.ndim else x
    return x.reshape(index.shape), index


def _root(x: Array, degree: float) -> Array:
    """Returns a root of `x` whose gradient at 0 is 0, and not infinite."""
    return jnp.where(x == 0, 0, jnp.where(x == 0, 1, x) ** (1 / degree))


@row("any")
def _any(x: Array, dim: Any = None, keepdim: bool = False) -> Array:
    found = x != 0 if dim in ([], ()) else _reduce(jnp.any, x, dim, keepdim)
    return cast(found, x.dtype if x.dtype == jnp.uint8 else bool)


def _spread(kind: str, x: Array, dim: Any, correction: Any, keepdim: bool) -> Any:
    """Computes the operator `kind`: `var`, `std`, `var_mean` or `std_mean`."""
    ddof = 1 if correction is None else correction
    y = _reduce(partial(jnp.var, ddof=ddof), x, dim, keepdim)
    y = _root(y, 2) if "std" in kind else y
    return (y, _reduce(jnp.mean, x, dim, keepdim)) if "mean" in kind else y


@row("linalg_vector_norm")
def _norm(x: Any, ord: Any, dim: Any, keepdim: bool = False, dtype: Any = None) -> Any:
    x = OPERATORS["abs"](cast(x, dtype))
    if abs(ord) == jnp.inf:
        return _reduce(jnp.max if ord > 0 else jnp.min, x, dim, keepdim)
    if ord == 0:
        return _reduce(jnp.sum, jnp.sign(x), dim, keepdim)
    powers = _root(x, 1 / ord) if 0 < ord < 1 else x**ord
    return _root(_reduce(jnp.sum, powers, dim, keepdim), ord)


@row("sort")
def _sort(x: Array, dim: int, descending: bool, stable: Any = None) -> list[Array]:
    index = jnp.argsort(x, dim, descending=descending) if x.ndim else cast(0)
    return [jnp.take_along_axis(x, index, dim) if x.ndim else x, index]


@row("_fft_c2c")
def _fft(x: Array, dim: Any, normalization: int, forward: bool, f: Any = None) -> Any:
    norms = ("backward", "ortho", "forward")[:: 1 if forward else -1]
    norm = choose("normalization", normalization, dict(enumerate(norms)))
    return (f or (jnp.fft.fftn if forward else jnp.fft.ifftn))(x, axes=dim, norm=norm)


@row("_fft_c2r")
def _real_ifft(x: Array, dim: Any, normalization: int, last_dim_size: int) -> Any:
    sizes = [*(x.shape[d] for d in dim[:-1]), last_dim_size]
    return _fft(x, dim, normalization, False, partial(jnp.fft.irfftn, s=sizes))


OPERATORS |= {
    "sum": partial(_total, jnp.sum),
    "prod": partial(_total, jnp.prod),
    "mean": partial(_total, jnp.mean),
    **dict.fromkeys(("amax", "max.default"), partial(_reduce, jnp.max)),
    **dict.fromkeys(("amin", "min.default"), partial(_reduce, jnp.min)),
    "argmax": partial(_reduce, jnp.argmax),
    "argmin": partial(_reduce, jnp.argmin),
    "max.dim": partial(_pick, jnp.argmax),
    "min.dim": partial(_pick, jnp.argmin),
    "cumsum": partial(_scan, jnp.cumsum),
    "cumprod": partial(_scan, jnp.cumprod),
    "topk": lambda x, k, dim, largest, sorted: [
        jnp.split(y, [k], dim)[0] if x.ndim else y for y in _sort(x, dim, largest)
    ],
    "var.dim": lambda x, dim, unbiased, keepdim: _spread(
        "var", x, dim, unbiased, keepdim
    ),
    **{f"{k}.correction": partial(_spread, k) for k in ("var", "var_mean")},
    **{f"{k}.correction": partial(_spread, k) for k in ("std", "std_mean")},
    "dist": lambda x, other, p: _norm(x - other, p, None),
    "_cdist_forward": lambda x1, x2, p, compute_mode: _norm(
        x1[..., None, :] - x2[..., None, :, :], p, -1
    ),
    "_pdist_forward": lambda x, p: _norm(x[:, None] - x, p, -1)[
        jnp.triu_indices(len(x), 1)
    ],
    "_fft_r2c": lambda x, dim, normalization, onesided: _fft(
        x, dim, normalization, True, jnp.fft.rfftn if onesided else None
    ),
}
