"""Operators along dims: reductions, scans, sorting and distances."""

import math
from functools import partial
from typing import Any

import jax.numpy as jnp
from jax import Array

from diamond.runtime.graphs.operators.elementwise import absolute, cast
from diamond.runtime.graphs.operators.table import OPERATORS, Row, row


def _widen(x: Array, dtype: Any) -> Array:
    return cast(x, int if dtype is None and x.dtype.kind in "biu" else dtype)


def _reduce(function: Row, x: Array, dim: Any = None, keepdim: bool = False) -> Any:
    # An empty list means all dims, and a 0-dim tensor answers to the dims 0 and -1.
    dim = dim if isinstance(dim, int) else tuple(dim or ()) or None
    return function(x, axis=dim if x.ndim else None, keepdims=keepdim)


def _total(function: Row) -> Row:
    return lambda x, dim=None, keepdim=False, dtype=None: _reduce(
        partial(function, dtype=dtype), _widen(x, dtype), dim, keepdim
    )


def _scan(function: Row, x: Array, dim: int, dtype: Any = None) -> Any:
    return function(jnp.atleast_1d(_widen(x, dtype)), axis=dim).reshape(x.shape)


def _pick(find: Row, x: Array, dim: int, keepdim: bool) -> tuple[Array, Array]:
    # The first of tied elements gets the whole gradient, which `amax` shares out.
    index = _reduce(find, x, dim, keepdim)
    if x.ndim:
        x = jnp.take_along_axis(x, find(x, dim, keepdims=True), dim)
    return x.reshape(index.shape), index


def _root(x: Array, degree: float) -> Array:
    return jnp.where(x == 0, 0, jnp.where(x == 0, 1, x) ** (1 / degree))


@row("any")
def _any(x: Array, dim: Any = None, keepdim: bool = False) -> Array:
    found = x != 0 if dim in ([], ()) else _reduce(jnp.any, x, dim, keepdim)
    return cast(found, x.dtype if x.dtype == jnp.uint8 else bool)


@row("var")
def _variance(
    x: Array,
    dim: Any = None,
    correction: float | None = None,
    keepdim: bool = False,
    unbiased: bool = True,
) -> Any:
    ddof = int(unbiased) if correction is None else correction
    return _reduce(partial(jnp.var, ddof=ddof), x, dim, keepdim)


@row("linalg_vector_norm")
def _norm(
    x: Any, ord: float, dim: Any, keepdim: bool = False, dtype: Any = None
) -> Any:
    x = absolute(cast(x, dtype))
    if math.isinf(ord):
        return _reduce(jnp.max if ord > 0 else jnp.min, x, dim, keepdim)
    if ord == 0:
        return _reduce(jnp.sum, jnp.sign(x), dim, keepdim)
    powers = _root(x, 1 / ord) if 0 < ord < 1 else x**ord
    return _root(_reduce(jnp.sum, powers, dim, keepdim), ord)


@row("sort")
def _sort(x: Array, dim: int, descending: bool, stable: Any = None) -> list[Array]:
    if not x.ndim:
        return [x, cast(0)]
    index = jnp.argsort(x, dim, descending=descending)
    return [jnp.take_along_axis(x, index, dim), index]


@row("topk")
def _top(x: Array, k: int, dim: int, largest: bool, sorted: bool) -> list[Array]:
    return [jnp.split(y, [k], dim)[0] if x.ndim else y for y in _sort(x, dim, largest)]


OPERATORS |= {
    "sum": _total(jnp.sum),
    "prod": _total(jnp.prod),
    "mean": _total(jnp.mean),
    "amax": partial(_reduce, jnp.max),
    "amin": partial(_reduce, jnp.min),
    "max.default": partial(_reduce, jnp.max),
    "min.default": partial(_reduce, jnp.min),
    "argmax": partial(_reduce, jnp.argmax),
    "argmin": partial(_reduce, jnp.argmin),
    "max.dim": partial(_pick, jnp.argmax),
    "min.dim": partial(_pick, jnp.argmin),
    "cumsum": partial(_scan, jnp.cumsum),
    "cumprod": partial(_scan, jnp.cumprod),
    "std.correction": lambda x, dim, correction, keepdim: _root(
        _variance(x, dim, correction, keepdim), 2
    ),
    "_cdist_forward": lambda x1, x2, p, compute_mode: _norm(
        x1[..., None, :] - x2[..., None, :, :], p, -1
    ),
    "_pdist_forward": lambda x, p: _norm(x[:, None] - x, p, -1)[
        jnp.triu_indices(len(x), 1)
    ],
}
