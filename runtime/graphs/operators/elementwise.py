"""Operators on single elements, with PyTorch's promotion and its gradients at kinks."""

import math
import operator
from typing import Any

import jax
import jax.numpy as jnp
from jax import Array, lax
from jax.scipy import special

from diamond.runtime.graphs.operators.table import OPERATORS, Row, row


def cast(x: Any, dtype: Any = None) -> Array:
    """Returns a tensor or a number as an array of `dtype`, or else of its own type."""
    dtype = jnp.result_type(x if dtype is None else dtype)
    if isinstance(x, int) and jnp.issubdtype(dtype, jnp.inexact):
        x = float(x)
    elif isinstance(x, int) and abs(x) >= 2**63 - 1:  # the infinities of int64
        x = jnp.iinfo(dtype).max if x > 0 else jnp.iinfo(dtype).min
    return jnp.asarray(x).astype(dtype)


def promote(*operands: Any) -> list[Array]:
    """Casts to one type. Within a kind, tensors outrank 0-dim ones, and those numbers."""

    def rank(x: Any) -> tuple[int, int]:
        kind = {"b": 0, "i": 1, "u": 1, "c": 3}.get(jnp.result_type(x).kind, 2)
        return kind, min(getattr(x, "ndim", -1), 1)

    highest = max(map(rank, operands))
    dtype = jnp.result_type(*(x for x in operands if rank(x) == highest))
    return [cast(x, dtype) for x in operands]


def choose(argument: str, value: Any, choices: dict[Any, Any]) -> Any:
    """Returns what the value of an argument stands for, or raises ValueError."""
    if value not in choices:
        raise ValueError(f"`{argument}` is {value!r}, expected one of {list(choices)}")
    return choices[value]


@row("abs")
def absolute(x: Array) -> Array:
    """Returns |x|, whose gradient at 0 is 0 where JAX's is 1."""
    return jnp.abs(x) if jnp.iscomplexobj(x) else x * jnp.sign(x)


@row("pow")
def power(x: Any, exponent: Any) -> Array:
    """Returns `x ** exponent`, with finite gradients at `0 ** 0`."""
    x, y = promote(x, exponent)
    if isinstance(exponent, int | float) and exponent in range(9):
        return lax.integer_pow(x, int(exponent))
    return jnp.power(jnp.where((x == 0) & (y == 0), 1, x), y)


@row("div")
def _divide(x: Any, other: Any, rounding_mode: str | None = None) -> Any:
    x, other = jnp.broadcast_arrays(*promote(x, other))
    modes = {None: jnp.divide, "floor": jnp.floor_divide, "trunc": lax.div}
    quotient = choose("rounding_mode", rounding_mode, modes)(x, other)
    return jnp.trunc(quotient) if rounding_mode == "trunc" else quotient


@row("clamp")
def _clamp(x: Array, min: Any, max: Any) -> Array:
    for bound, exceeds in ((min, jnp.less), (max, jnp.greater)):
        if bound is not None:
            x, bound = promote(x, bound)
            x = jnp.where(exceeds(x, bound) | jnp.isnan(bound), bound, x)
    return x


@row("elu")
def _elu(x: Array, alpha: float, scale: float, input_scale: float) -> Array:
    negative = alpha * jnp.expm1(jnp.where(x > 0, 0, x) * input_scale)
    return scale * jnp.where(x > 0, x, negative)


def _unary(function: Row) -> Row:
    return lambda x: function(x)


def _binary(function: Row) -> Row:
    return lambda x, other: function(*promote(x, other))


def _scaled(function: Row) -> Row:
    return lambda x, other, alpha: function(
        *promote(x, other if alpha == 1 else other * alpha)
    )


def _on_sizes(function: Row) -> Row:
    def compute(x: float, other: float | None = None) -> Any:
        sizes = (x,) if other is None else (x, other)
        # Python would repeat a list, or square an integer, until memory runs out.
        if not all(isinstance(n, int | float) and abs(n) <= 2**63 for n in sizes):
            raise ValueError("`x` and `other` must be numbers of at most 64 bits")
        return function(*sizes)

    return compute


def _take(module: Any, names: str) -> dict[str, Row]:
    return {name: getattr(module, name) for name in names.split()}


_UNARY: dict[str, Row] = {
    **_take(jnp, "acos acosh asin asinh atan atanh cos cosh sin sinh tan tanh sqrt"),
    **_take(jnp, "exp exp2 expm1 log log10 log1p log2 reciprocal ceil floor trunc"),
    **_take(jnp, "bitwise_not logical_not isinf isnan sign"),
    **_take(special, "erf erfc erfinv digamma"),
    "lgamma": special.gammaln,
    "neg": jnp.negative,
    "relu": jax.nn.relu,
    "sigmoid": special.expit,
    "detach": lax.stop_gradient,
}
_BINARY = {
    **_take(operator, "eq ne lt le gt ge mul"),
    **_take(jnp, "atan2 fmod remainder maximum minimum logical_and logical_or"),
    **_take(jnp, "logical_xor bitwise_and bitwise_or bitwise_xor"),
}
_SIZES: dict[str, Row] = {
    **_take(operator, "add sub mul floordiv truediv mod neg eq ne lt le gt ge"),
    **_take(math, "ceil floor trunc"),
    "pow": lambda x, y: x**y if abs(y) < 64 else math.pow(x, y),
    "sym_max": max,
    "sym_min": min,
    "sym_float": float,
    "sym_int": int,
    "sym_sqrt": math.sqrt,
}
OPERATORS.update({name: _unary(f) for name, f in _UNARY.items()})
OPERATORS.update({name: _binary(f) for name, f in _BINARY.items()})
OPERATORS.update({f"size_{name}": _on_sizes(f) for name, f in _SIZES.items()})
OPERATORS |= {
    "add": _scaled(jnp.add),
    "sub": _scaled(jnp.subtract),
    "rsqrt": lambda x: lax.rsqrt(x * 1.0),
    "round": lambda x, decimals=0: jnp.round(x, decimals),
    "where.self": lambda condition, x, other: jnp.where(condition, *promote(x, other)),
    "leaky_relu": lambda x, negative_slope: jnp.where(x > 0, x, x * negative_slope),
    "hardtanh": lambda x, min_val, max_val: jnp.where(
        x <= min_val, min_val, jnp.where(x >= max_val, max_val, x)
    ).astype(x.dtype),
}
