"""Implements PyTorch's elementwise operators, and arithmetic on the sizes of tensors.

JAX's functions of the same names differ from PyTorch's in two ways, and the functions
here follow PyTorch in both: the type of a result whose operands have different types,
and the gradient at a kink, such as that of `abs` at 0.
"""

import math
import operator
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
from jax import Array, lax
from jax.scipy import special

from diamond.runtime.extensions.external_models.graphs.operators.table import (
    OPERATORS,
    Row,
    row,
)


def cast(x: Any, dtype: Any = None) -> Array:
    """Returns a tensor or a number as an array of `dtype`, or else of its own type."""
    dtype = jnp.result_type(x if dtype is None else dtype)
    if isinstance(x, int) and jnp.issubdtype(dtype, jnp.inexact):
        x = float(x)
    # PyTorch code uses the extremes of int64 as infinities. JAX's integers may be
    # narrower, so these become the extremes of `dtype`.
    elif isinstance(x, int) and abs(x) >= 2**63 - 1:
        x = jnp.iinfo(dtype).max if x > 0 else jnp.iinfo(dtype).min
    return jnp.asarray(x).astype(dtype)


def promote(*operands: Any) -> list[Array]:
    """Casts operands to one type, by PyTorch's rules of type promotion.

    The result is of the highest kind among the operands, in the order bool, integer,
    float, complex. Its width comes from the operands of that kind: from the tensors
    with dims if there are any, or else from the 0-dim tensors, or else from Python's
    numbers.
    """

    def rank(x: Any) -> tuple[int, int]:
        kind = {"b": 0, "i": 1, "u": 1, "c": 3}.get(jnp.result_type(x).kind, 2)
        return kind, min(getattr(x, "ndim", -1), 1)

    highest = max(map(rank, operands))
    dtype = jnp.result_type(*(x for x in operands if rank(x) == highest))
    return [cast(x, dtype) for x in operands]


def choose(argument: str, value: Any, choices: dict[Any, Any]) -> Any:
    """Returns `choices[value]`, or raises a `ValueError` that names `argument`."""
    if value not in choices:
        raise ValueError(f"`{argument}` is {value!r}, expected one of {list(choices)}")
    return choices[value]


@row("pow")
def _power(x: Any, exponent: Any) -> Array:
    x, y = promote(x, exponent)
    if isinstance(exponent, int | float) and exponent in range(9):
        return lax.integer_pow(x, int(exponent))
    # 0 ** 0 is computed as 1 ** 0, which keeps NaN out of the gradients.
    return jnp.power(jnp.where((x == 0) & (y == 0), 1, x), y)


@row("div")
def _divide(x: Any, other: Any, rounding_mode: str | None = None) -> Any:
    x, other = jnp.broadcast_arrays(*promote(x, other))
    modes = {None: jnp.divide, "floor": jnp.floor_divide, "trunc": lax.div}
    quotient = choose("rounding_mode", rounding_mode, modes)(x, other)
    return jnp.trunc(quotient) if rounding_mode == "trunc" else quotient


@row("clamp")
def _clamp(x: Array, min: Any, max: Any) -> Array:
    # Where `x` equals a bound, it gets no gradient if the bound is a number, and half
    # of the gradient if the bound is a tensor, as in PyTorch from 2.14 on.
    for bound, limit in ((min, jnp.maximum), (max, jnp.minimum)):
        if bound is not None:
            x, edge = promote(x, bound)
            x = limit(x, edge)
            x = x if hasattr(bound, "ndim") else jnp.where(x == edge, edge, x)
    return x


@row("elu")
def _elu(x: Array, alpha: float, scale: float, input_scale: float) -> Array:
    negative = alpha * jnp.expm1(jnp.where(x > 0, 0, x) * input_scale)
    return scale * jnp.where(x > 0, x, negative)


@row("binary_cross_entropy")
def _cross_entropy(x: Array, target: Array, weight: Any, reduction: int) -> Any:
    # Where `x` is 0 or 1, PyTorch limits the logarithm to -100, and the gradient's
    # denominator to 1e-12. To match both, the value is computed without a gradient, and
    # a term is added that is zero but has PyTorch's gradient.
    p = lax.stop_gradient(x)
    loss = (target - 1) * jnp.log1p(-p).clip(-100) - target * jnp.log(p).clip(-100)
    loss += (x - p) * (p - target) / (p * (1 - p)).clip(1e-12)
    reduce = choose("reduction", reduction, {0: cast, 1: jnp.mean, 2: jnp.sum})
    return reduce(loss if weight is None else loss * weight)


def _scale_other(function: Row, x: Any, other: Any, alpha: float) -> Any:
    x, other = promote(x, other)
    return function(x, other if alpha == 1 else other * alpha)


def _compute_size(function: Row, x: float, other: float | None = None) -> Any:
    """Applies Python's arithmetic to sizes, which are known while JAX traces."""
    sizes = (x,) if other is None else (x, other)
    # A graph file is not trusted. Without this check, it could have Python repeat a
    # list, or square an integer, until memory runs out.
    if not all(isinstance(n, int | float) and abs(n) <= 2**63 for n in sizes):
        raise ValueError("`x` and `other` must be numbers of at most 64 bits")
    return function(*sizes)


def _take(module: Any, names: str) -> dict[str, Row]:
    return {name: getattr(module, name) for name in names.split()}


_UNARY = _take(jnp, "acos acosh asin asinh atan atanh cos cosh sin sinh sinc tan tanh")
_UNARY |= _take(jnp, "exp exp2 expm1 log log10 log1p log2 sqrt reciprocal ceil floor")
_UNARY |= _take(jnp, "trunc sign bitwise_not logical_not isinf isnan")
_UNARY |= _take(special, "erf erfc erfinv digamma") | _take(jax.nn, "relu mish")
_UNARY |= {"neg": jnp.negative, "sigmoid": special.expit, "lgamma": special.gammaln}
_UNARY |= {"detach": lax.stop_gradient, "_conj": jnp.conj}
_BINARY = _take(operator, "eq ne lt le gt ge mul __lshift__ __rshift__")
_BINARY |= _take(jnp, "atan2 fmod remainder maximum minimum logical_and logical_or")
_BINARY |= _take(jnp, "hypot logical_xor bitwise_and bitwise_or bitwise_xor")
_SIZES = _take(operator, "add sub mul floordiv truediv mod neg eq ne lt le gt ge")
_SIZES |= _take(math, "ceil floor trunc") | {"sym_sqrt": math.sqrt}
_SIZES |= {"sym_max": max, "sym_min": min, "sym_float": float, "sym_int": int}
_SIZES["pow"] = lambda x, y: x**y if abs(y) < 64 else math.pow(x, y)
for _name, _function in _BINARY.items():
    OPERATORS[_name] = partial(lambda f, x, other: f(*promote(x, other)), _function)
OPERATORS |= {
    **{name: partial(lambda f, x: f(x), f) for name, f in _UNARY.items()},
    **{f"size_{name}": partial(_compute_size, f) for name, f in _SIZES.items()},
    "add": partial(_scale_other, jnp.add),
    "sub": partial(_scale_other, jnp.subtract),
    # JAX's `abs` has the gradient 1 at 0, and PyTorch's has 0.
    "abs": lambda x: jnp.abs(x) if jnp.iscomplexobj(x) else x * jnp.sign(x),
    "rsqrt": lambda x: lax.rsqrt(x * 1.0),
    "round": lambda x, decimals=0: jnp.round(x, min(decimals, 308)),
    "where.self": lambda condition, x, other: jnp.where(condition, *promote(x, other)),
    "leaky_relu": lambda x, negative_slope: jnp.where(x > 0, x, x * negative_slope),
    "hardtanh": lambda x, min_val, max_val: _clamp(x, min_val, max_val).astype(x.dtype),
    "complex": lambda real, imag: real + 1j * imag,
    "polar": lambda abs, angle: abs * jnp.exp(1j * angle),
    # The next four operators are implemented directly. If they were left out, PyTorch
    # would decompose them into simpler operators during tracing. The decomposed forms
    # have other gradients at their kinks, or give NaN for a large `x`.
    "hardsigmoid": lambda x: _clamp(x + 3, 0, 6) / 6,
    "hardswish": lambda x: x * _clamp(x + 3, 0, 6) / 6,
    "celu": lambda x, alpha: _elu(x, alpha, 1, 1 / alpha),
    "softplus": lambda x, beta, threshold: jnp.where(
        x * float(beta) > threshold, x, jax.nn.softplus(x * beta) / beta
    ),
}
