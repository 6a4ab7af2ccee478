"""Implements dropout and PyTorch's other random operators.

The numbers have the same distributions as in PyTorch, but come from JAX's generator, so
the same seed gives other values. When `graphs/interpreter.py` runs a graph, it passes
each operator here the function `draw`. `draw(sample, shape)` returns
`sample(key, shape)` for a fresh random key.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import jax.numpy as jnp
from jax import Array, lax, random

from diamond.runtime.extensions.external_models.graphs.operators.table import row

Sizes = Sequence[int]
Draw = Callable[[Callable[..., Array], Sizes], Array]


@row("native_dropout")
def drop_out(x: Array, p: float, train: bool | None, draw: Draw) -> tuple[Array, Array]:
    """Returns `x` after dropout, and which elements were kept."""
    if not 0 <= p <= 1:
        raise ValueError(f"`p` is {p}, which is no probability")
    if train is False or p == 0:
        return x, jnp.ones(x.shape, bool)
    is_kept = _rand(draw, dtype="float32", size=x.shape) >= p
    return jnp.where(is_kept, x * (1 / (1 - p) if p < 1 else 0), 0), is_kept


def _sample(law: Any, draw: Draw, dtype: Any, size: Sizes = (), x: Any = 0.0) -> Any:
    """Draws from the distribution `law`, by default in the shape and type of `x`."""
    return draw(partial(law, dtype=dtype or jnp.result_type(x)), size or jnp.shape(x))


_rand = row("rand", "rand_like")(partial(_sample, random.uniform, dtype=None))
_randn = row("randn", "randn_like")(partial(_sample, random.normal, dtype=None))
row("uniform")(lambda x, from_, to, draw: from_ + (to - from_) * _rand(draw, x=x))
row("exponential")(lambda x, lambd, draw: -jnp.log(_rand(draw, x=x) + 1e-17) / lambd)
row("randperm")(lambda n, dtype, draw: _rand(draw, size=[n]).argsort().astype(dtype))


@row("randint", "randint_like")
def _randint(
    high: int, dtype: Any, draw: Draw, low: int = 0, size: Sizes = (), x: Any = 0
) -> Array:
    drawn = draw(partial(random.randint, minval=low, maxval=high), size or jnp.shape(x))
    return drawn.astype(dtype or jnp.result_type(x))


@row("bernoulli")
def _bernoulli(x: Array, draw: Draw, p: Any = None) -> Any:
    return (_rand(draw, size=x.shape) < (x if p is None else p)).astype(x.dtype)


@row("normal", "normal_functional")
def _normal(
    mean: Any, std: Any, draw: Draw, size: Sizes = (), dtype: Any = None, x: Any = 0.0
) -> Any:
    like = jnp.zeros(size, dtype or jnp.float32) + x + mean + std
    return lax.stop_gradient(mean + std * _randn(draw, x=like))
