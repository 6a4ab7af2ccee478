"""Dropout and other random draws. They have PyTorch's distributions, not its bits."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import jax.numpy as jnp
from jax import Array, lax, random

from diamond.runtime.graphs.operators.table import row

Sizes = Sequence[int]
Draw = Callable[[Callable[..., Array], Sizes], Array]


@row("native_dropout")
def drop_out(x: Array, p: float, train: bool | None, draw: Draw) -> tuple[Array, Array]:
    """Returns `x` after dropout, and which elements were kept."""
    if not 0 <= p <= 1:
        raise ValueError(f"`p` is {p}, which is no probability")
    if train is False or p == 0:
        return x, jnp.ones(x.shape, bool)
    is_kept = _rand(x.shape, jnp.float32, draw) >= p
    return jnp.where(is_kept, x * (1 / (1 - p) if p < 1 else 0), 0), is_kept


@row("rand")
def _rand(size: Sizes, dtype: Any, draw: Draw) -> Array:
    return draw(partial(random.uniform, dtype=dtype), tuple(size))


@row("randn")
def _randn(size: Sizes, dtype: Any, draw: Draw) -> Array:
    return draw(partial(random.normal, dtype=dtype), tuple(size))


@row("randint")
def _randint(high: int, size: Sizes, dtype: Any, draw: Draw, low: int = 0) -> Array:
    sample = partial(random.randint, minval=low, maxval=high)
    return draw(sample, tuple(size)).astype(dtype or int)


@row("randint_like")
def _randint_like(x: Array, high: int, dtype: Any, draw: Draw, low: int = 0) -> Array:
    return _randint(high, x.shape, dtype or x.dtype, draw, low)


@row("bernoulli")
def _bernoulli(x: Array, draw: Draw, p: Array | float | None = None) -> Array:
    return (_rand(x.shape, "float32", draw) < (x if p is None else p)).astype(x.dtype)


@row("uniform")
def _uniform(x: Array, from_: float, to: float, draw: Draw) -> Array:
    return from_ + (to - from_) * _rand(x.shape, x.dtype, draw)


@row("normal", "normal_functional")
def _normal(
    mean: Any, std: Any, draw: Draw, size: Sizes = (), dtype: Any = None, x: Any = 0.0
) -> Any:
    like = jnp.zeros(size, dtype or jnp.float32) + x + mean + std
    return lax.stop_gradient(mean + std * _randn(like.shape, like.dtype, draw))


@row("randperm")
def _randperm(n: int, dtype: Any, draw: Draw) -> Array:
    return draw(random.bits, (n,)).argsort().astype(dtype or int)


row("rand_like")(lambda x, dtype, draw: _rand(x.shape, dtype or x.dtype, draw))
row("randn_like")(lambda x, dtype, draw: _randn(x.shape, dtype or x.dtype, draw))
row("exponential")(lambda x, lambd, draw: -jnp.log(_uniform(x, 1e-30, 1, draw)) / lambd)
