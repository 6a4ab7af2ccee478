"""Dropout and other random draws. They have PyTorch's distributions, not its bits."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import jax.numpy as jnp
from jax import Array, random

from diamond.runtime.graphs.operators.table import row

Sizes = Sequence[int]
Draw = Callable[[Callable[..., Array], Sizes], Array]


@row("native_dropout")
def drop_out(x: Array, p: float, train: bool | None, draw: Draw) -> tuple[Array, Array]:
    """Returns `x` after dropout, and which elements were kept."""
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
    chance = jnp.broadcast_to(x if p is None else p, x.shape)
    return (_rand(x.shape, jnp.float32, draw) < chance).astype(x.dtype)


@row("uniform")
def _uniform(x: Array, from_: float, to: float, draw: Draw) -> Array:
    return from_ + (to - from_) * _rand(x.shape, x.dtype, draw)


@row("normal")
def _normal(
    mean: Any, std: Any, draw: Draw, size: Sizes = (), dtype: Any = None
) -> Any:
    mean, std, _ = jnp.broadcast_arrays(mean, std, jnp.empty(size))
    return mean + std * _randn(
        mean.shape, dtype or jnp.result_type(mean, std, 0.0), draw
    )


row("rand_like")(lambda x, dtype, draw: _rand(x.shape, dtype or x.dtype, draw))
row("randn_like")(lambda x, dtype, draw: _randn(x.shape, dtype or x.dtype, draw))
row("normal_functional")(
    lambda x, mean, std, draw: _normal(mean, std, draw, x.shape, x.dtype)
)
row("randperm")(
    lambda n, dtype, draw: draw(random.bits, (n,)).argsort().astype(dtype or int)
)
