"""Weighted means, and the sums of them that a loss may return.

A masked loss is a ratio, and ratios of different parts of a batch cannot be averaged.
`Mean` therefore keeps numerator and denominator apart, and its arithmetic keeps them
apart for every term. Inside the compiler a sum of T terms is one `Mean` of two arrays
of shape `[T]`, which `stack_terms` builds.
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp


class _Arithmetic:
    """The linear operations of means, in place of those of tuples."""

    __slots__ = ()
    __array_ufunc__ = None  # NumPy's numbers would otherwise take a tuple for an array.

    def __add__(self, other: Any) -> Any:
        a, b = _to_sum(self), _to_sum(other)
        rests = [rest for rest in (a.rest, b.rest) if rest is not None]
        return MeanSum(a.terms + b.terms, sum(rests) if rests else None)

    def __mul__(self, factor: Any) -> Any:
        if isinstance(factor, _Arithmetic):
            raise TypeError("means can be multiplied by numbers, not by each other")
        terms, rest = _to_sum(self)
        terms = tuple(Mean(term.sum * factor, term.weight) for term in terms)
        if isinstance(self, Mean):
            return terms[0]
        return MeanSum(terms, None if rest is None else rest * factor)

    def __radd__(self, other: Any) -> Any:
        return self + other

    def __rmul__(self, factor: Any) -> Any:
        return self * factor

    def __neg__(self) -> Any:
        return self * -1

    def __sub__(self, other: Any) -> Any:
        return self + -1 * other

    def __rsub__(self, other: Any) -> Any:
        return -self + other

    def __truediv__(self, divisor: Any) -> Any:
        if isinstance(divisor, _Arithmetic):
            raise TypeError("means can be divided by numbers, not by each other")
        return self * (1 / divisor)

    def __float__(self) -> float:
        return float(compute_quotient(stack_terms(_to_sum(self), 1)))


class _Ratio(NamedTuple):
    sum: jax.Array
    weight: jax.Array


class Mean(_Arithmetic, _Ratio):
    """A weighted mean, for losses that do not divide by the number of examples.

    Return it from a loss with class weights, masks or variable-length sequences. Sums
    and weights are accumulated over microbatches and devices and divided once, so the
    loss does not depend on how the batch is split. Replicas that take independent local
    steps each divide by the weight of their local batch. The weight of a loss must
    depend only on the batch. A mean of weight 0 is 0.

    Means can be multiplied by numbers, added to each other and to plain means over
    examples, and logged beside the loss. `float` gives the value.

    Args:
        sum: Scalar weighted sum of the losses.
        weight: Scalar sum of the weights.

    Example:
        >>> import jax.numpy as jnp, diamond
        >>> squares, mask = jnp.array([1.0, 4.0, 25.0]), jnp.array([True, True, False])
        >>> masked = diamond.Mean(jnp.sum(squares * mask), jnp.sum(mask))
        >>> float(masked), float(2 * masked + jnp.mean(squares))
        (2.5, 15.0)
    """

    __slots__ = ()


class _Terms(NamedTuple):
    terms: tuple[Mean, ...]
    rest: Any


class MeanSum(_Arithmetic, _Terms):
    """The result of adding to a `Mean`, with the same arithmetic.

    Args:
        terms: Means, each with its own weight.
        rest: A mean over examples or a penalty on the parameters, or None.
    """

    __slots__ = ()


def _to_sum(value: Any) -> MeanSum:
    if isinstance(value, MeanSum):
        return value
    return MeanSum((value,), None) if isinstance(value, Mean) else MeanSum((), value)


def stack_terms(value: Mean | MeanSum, num_examples: int) -> Mean:
    """Returns one `Mean` with an entry per term, or with scalars if there is only one.

    Args:
        value: What a loss computed from `num_examples` examples.
        num_examples: The weight of the terms that are plain means over examples.

    Raises:
        ValueError: If a sum or a weight is not one number.

    Example:
        >>> [x.tolist() for x in stack_terms(Mean(6.0, 3) + 0.5, 8)]
        [[6.0, 4.0], [3.0, 8.0]]
    """
    terms, rest = _to_sum(value)
    if rest is not None:
        terms += (Mean(_widen(rest) * num_examples, jnp.asarray(num_examples)),)
    for term in terms:
        if jnp.shape(term.sum) or jnp.shape(term.weight):
            raise ValueError(
                "a `diamond.Mean`, and whatever is added to it, must be made of single "
                f"numbers, not of shapes {jnp.shape(term.sum)} and "
                f"{jnp.shape(term.weight)}: sum over the examples with `jnp.sum`"
            )
    sums = [_widen(term.sum) for term in terms]
    weights = [_widen(term.weight, jnp.result_type(*sums)) for term in terms]
    if len(terms) == 1:
        return Mean(sums[0], weights[0])
    return Mean(jnp.stack(sums), jnp.stack(weights))


def _widen(x: Any, at_least: Any = jnp.float32) -> jax.Array:
    """Converts to a float that can hold counts, which 16 bits cannot."""
    array = jnp.asarray(x)
    return array.astype(jnp.promote_types(array.dtype, at_least))


def compute_quotient(mean: Mean) -> jax.Array:
    """Returns the value of a result of `stack_terms`."""
    return jnp.sum(mean.sum / jnp.where(mean.weight == 0, 1, mean.weight))
