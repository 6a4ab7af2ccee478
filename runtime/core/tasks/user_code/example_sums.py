"""Finds values that are not linear in the examples of a batch, by reading a trace.

A precision or a Dice score may equal the mean of its examples on every batch that a
numerical test tries, e.g. 0 if the model predicts no positives. Its trace shows all the
same that a sum over examples is divided by another. The batch is traced at a prime
size, so a shape tells whether an array still has a dim of examples, and a constant
whether a sum is divided by their number.
"""

import enum
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import jax
import numpy as np
from jax.extend.core import Jaxpr, Literal

from diamond.compiler.backend.compat import iter_inner_jaxprs
from diamond.compiler.step.mean import Mean
from diamond.compiler.step.task import BatchShapes, Params
from diamond.runtime.core.data.dataset import make_batch_shapes

NUM_EXAMPLES = 1009
_CALLS = ("jit", "pjit", "closed_call", "custom_jvp_call", "custom_vjp_call")
_SUMS = ("reduce_sum", "dot_general", "scatter-add")
_PRODUCTS = ("mul", "dot_general")
_LINEAR = {
    *("add", "add_any", "sub", "neg", "reduce_sum", "select_n", "stop_gradient"),
    *("broadcast_in_dim", "concatenate", "stack", "reshape", "slice", "squeeze"),
    *("convert_element_type", "copy", "dynamic_slice", "gather", "transpose"),
}


class _Dependence(enum.IntEnum):
    """How an array depends on the batch."""

    NONE = 0
    EXAMPLES = 1  # It has a dim of examples.
    SUM = 2  # It is linear in sums over examples.
    OTHER = 3


@dataclass(frozen=True)
class _Value:
    """What is known of an array. `is_divided`: the batch size is among its factors."""

    dependence: _Dependence = _Dependence.NONE
    is_divided: bool = False


def find_nonlinear(
    function: Callable[[Params, Any], dict[str, Any]],
    params: Params,
    shapes: BatchShapes,
) -> set[str]:
    """Returns the keys of `function(params, batch)` that cannot be means over examples.

    Example:
        >>> import jax.numpy as jnp
        >>> def errors(params, batch):
        ...     mse = jnp.mean(batch["x"] ** 2)
        ...     return {"mse": 2 * mse, "rmse": jnp.sqrt(mse)}
        >>> find_nonlinear(errors, {}, {"x": jax.ShapeDtypeStruct((4,), "float32")})
        {'rmse'}
    """
    batch = make_batch_shapes(shapes, NUM_EXAMPLES)
    try:
        traced, outputs = jax.make_jaxpr(function, return_shape=True)(params, batch)
    except Exception:  # e.g. a reshape to pairs of examples
        return set()
    inputs = [_Value()] * len(jax.tree.leaves(params))
    inputs += [_Value(_Dependence.EXAMPLES)] * len(batch)
    results = jax.tree.unflatten(
        jax.tree.structure(outputs), _propagate(traced, inputs)
    )

    def is_mean(value: Any) -> bool:
        if isinstance(value, Mean):  # Its parts are sums by design.
            return _Dependence.OTHER not in [
                x.dependence for x in jax.tree.leaves(value)
            ]
        is_total = value.dependence == _Dependence.SUM and not value.is_divided
        return value.dependence != _Dependence.OTHER and not is_total

    return {name for name, value in results.items() if not is_mean(value)}


def _propagate(jaxpr: Jaxpr, inputs: Sequence[_Value]) -> list[_Value]:
    known = dict(zip(jaxpr.invars, inputs, strict=True))

    def read(atom: Any) -> _Value:
        if isinstance(atom, Literal):
            return _Value(is_divided=_is_batch_size(atom.val))
        return known.get(atom, _Value())

    for equation in jaxpr.eqns:
        name, operands = equation.primitive.name, list(map(read, equation.invars))
        inner = list(iter_inner_jaxprs(equation))
        if name in _CALLS and len(inner) == 1:
            results = _propagate(inner[0], operands)
        else:
            kinds = [operand.dependence for operand in operands]
            # The size may also be an index, which no product passes on.
            is_divided = any(operand.is_divided for operand in operands) and (
                name in (*_SUMS, *_PRODUCTS, "div", *_LINEAR) and name != "gather"
            )
            results = [
                _Value(_classify(name, kinds, var.aval, bool(inner)), is_divided)
                for var in equation.outvars
            ]
        known.update(zip(equation.outvars, results, strict=True))
    return [read(atom) for atom in jaxpr.outvars]


def _is_batch_size(constant: Any) -> bool:
    """Returns whether a number is a multiple of the batch size, or its reciprocal."""
    if np.ndim(constant) or not 0 < abs(number := float(constant)) < math.inf:
        return False
    multiple = max(abs(number), 1 / abs(number)) / NUM_EXAMPLES
    return math.isclose(multiple, round(multiple), rel_tol=1e-6)


def _classify(
    primitive: str, operands: Sequence[_Dependence], result: Any, is_opaque: bool
) -> _Dependence:
    worst = max(operands, default=_Dependence.NONE)
    has_examples = any(
        n and n % NUM_EXAMPLES == 0 for n in getattr(result, "shape", ())
    )
    if is_opaque and not has_examples and worst != _Dependence.OTHER:
        return _Dependence.NONE  # A loop or a branch is left to the numerical test.
    if worst == _Dependence.EXAMPLES and not has_examples:
        return _Dependence.SUM if primitive in _SUMS else _Dependence.OTHER
    if worst != _Dependence.SUM:
        return worst
    is_linear = (
        primitive in _LINEAR
        or (primitive in _PRODUCTS and operands.count(_Dependence.SUM) == 1)
        or (primitive == "div" and operands[1] == _Dependence.NONE)
    )
    is_mixed = has_examples or _Dependence.EXAMPLES in operands
    return _Dependence.SUM if is_linear and not is_mixed else _Dependence.OTHER
