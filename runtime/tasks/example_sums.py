"""Finds values that are not linear in the examples of a batch, by reading a trace.

A precision or a Dice score may equal the mean of its examples on every batch that a
numerical test tries, e.g. 0 if the model predicts no positives. Its trace shows all the
same that a sum over examples is divided by another. The batch is traced at a prime
size, so a shape tells whether an array still has a dim of examples.
"""

import enum
from collections.abc import Callable, Sequence
from typing import Any

import jax
from jax.extend.core import Jaxpr, Literal

from diamond.compiler.compat import iter_inner_jaxprs, unwrap_jaxpr
from diamond.compiler.step.task import BatchShapes, Params
from diamond.runtime.data.dataset import make_batch_shapes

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
    inputs = [_Dependence.NONE] * len(jax.tree.leaves(params))
    inputs += [_Dependence.EXAMPLES] * len(batch)
    results = jax.tree.unflatten(
        jax.tree.structure(outputs), _propagate(unwrap_jaxpr(traced), inputs)
    )
    return {k for k, x in results.items() if _Dependence.OTHER in jax.tree.leaves(x)}


def _propagate(jaxpr: Jaxpr, inputs: Sequence[_Dependence]) -> list[_Dependence]:
    known = dict(zip(jaxpr.invars, inputs, strict=True))

    def read(atom: Any) -> _Dependence:
        is_constant = isinstance(atom, Literal) or atom not in known
        return _Dependence.NONE if is_constant else known[atom]

    for equation in jaxpr.eqns:
        operands = [read(atom) for atom in equation.invars]
        inner = list(iter_inner_jaxprs(equation))
        if equation.primitive.name in _CALLS and len(inner) == 1:
            results = _propagate(inner[0], operands)
        else:
            results = [
                _classify(equation.primitive.name, operands, var.aval, bool(inner))
                for var in equation.outvars
            ]
        known.update(zip(equation.outvars, results, strict=True))
    return [read(atom) for atom in jaxpr.outvars]


def _classify(
    primitive: str, operands: Sequence[_Dependence], result: Any, is_opaque: bool
) -> _Dependence:
    worst = max(operands, default=_Dependence.NONE)
    has_examples = any(
        n and n % NUM_EXAMPLES == 0 for n in getattr(result, "shape", ())
    )
    if worst == _Dependence.EXAMPLES and not has_examples:
        if is_opaque:  # A loop or a branch is left to the numerical test.
            return _Dependence.NONE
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
