"""Counts the FLOPs that a model needs for a step, however the step is implemented.

This is the numerator of model FLOPs utilization (Chowdhery et al. 2022, arXiv
2204.02311). Only the forward pass is traced, so nothing that the backward pass computes
again is counted. A product costs its FLOPs once, and once more for each operand that
needs a gradient. Other operations are left out, as a device's peak is that of products.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend import core

from diamond.compiler.backend.compat import count_scan_operands, iter_inner_jaxprs
from diamond.compiler.kernels.precision import is_eight_bit
from diamond.compiler.plan.scopes import count_turns, parse_used_share
from diamond.compiler.step.task import BatchShapes


def count_model_flops(
    loss: Callable[[Any, Any], Any],
    model_state: Any,
    batch_shapes: BatchShapes,
    is_trained: Sequence[bool],
) -> int:
    """Returns the FLOPs of the matrix products and convolutions of a loss's gradient.

    Args:
        loss: A function of `model_state` and a batch.
        model_state: Shapes of the parameters and other variables.
        batch_shapes: Shapes of a batch.
        is_trained: For each leaf of `model_state`, whether it needs a gradient.

    Example:
        >>> w, batch = jnp.ones((4, 4)), {"x": jnp.ones((1, 4))}
        >>> count_model_flops(lambda w, b: (b["x"] @ w).sum(), w, batch, [True])
        64
    """
    jaxpr = jax.make_jaxpr(loss)(model_state, batch_shapes).jaxpr
    return _count_jaxpr(jaxpr, [*is_trained, *[False] * len(batch_shapes)])[0]


def _count_jaxpr(jaxpr: core.Jaxpr, inputs: Sequence[bool]) -> tuple[int, list[bool]]:
    """Returns the FLOPs and which outputs need a gradient, given which inputs do."""
    # Inputs are aligned at the end, since a call may have leading ones of its own.
    pairs = zip(reversed(jaxpr.invars), reversed(inputs), strict=False)
    active = {var for var, needs_gradient in pairs if needs_gradient}

    def is_active(atom: Any) -> bool:
        return isinstance(atom, core.Var) and atom in active

    total = 0
    for equation in jaxpr.eqns:
        flops, outputs = _count_equation(equation, [*map(is_active, equation.invars)])
        if flops:
            share = parse_used_share(str(equation.source_info.name_stack))
            total += round(flops * share * count_turns(equation))
        for var, needs_gradient in zip(equation.outvars, outputs, strict=True):
            dtype = getattr(var.aval, "dtype", bool)
            # An operand that is rounded to `int8` stands for a floating-point one.
            is_number = jnp.issubdtype(dtype, jnp.inexact) or is_eight_bit(var.aval)
            if needs_gradient and is_number:
                active.add(var)
    return total, [is_active(atom) for atom in jaxpr.outvars]


def _count_equation(
    equation: core.JaxprEqn, inputs: list[bool]
) -> tuple[int, list[bool]]:
    name, bodies = equation.primitive.name, list(iter_inner_jaxprs(equation))
    if name == "scan":
        start, num_carry = count_scan_operands(equation.params)
        while True:  # A carry needs a gradient if it does after any iteration.
            flops, outputs = _count_jaxpr(bodies[0], inputs)
            before = inputs[start : start + num_carry]
            after = [a or b for a, b in zip(before, outputs, strict=False)]
            if after == before:
                return equation.params["length"] * flops, outputs
            inputs[start : start + num_carry] = after
    # A `cond` counts as its costliest branch, and a `while` as one iteration here.
    counts = [_count_jaxpr(body, inputs) for body in bodies]
    flops = max((flops for flops, _ in counts), default=0)
    flops += count_product_flops(equation) * (1 + sum(inputs))
    results = [outputs for _, outputs in counts]
    if name != "while" and {len(each) for each in results} == {len(equation.outvars)}:
        return flops, [any(branches) for branches in zip(*results, strict=True)]
    if name == "optimization_barrier":
        return 0, inputs
    return flops, [any(inputs) and name != "stop_gradient"] * len(equation.outvars)


def count_product_flops(equation: core.JaxprEqn) -> int:
    """Returns two FLOPs for each term of a product, or 0 for any other operation."""
    operands: list[Any] = [atom.aval for atom in equation.invars]
    if equation.primitive.name == "dot_general":
        (dims, _), _ = equation.params["dimension_numbers"]
        num_terms = math.prod(operands[0].shape[dim] for dim in dims)
    elif equation.primitive.name == "conv_general_dilated":
        _, *dims = equation.params["dimension_numbers"].rhs_spec  # Outputs come first.
        num_terms = math.prod(operands[1].shape[dim] for dim in dims)
        num_terms /= math.prod(equation.params["lhs_dilation"])  # The rest are zeros.
    elif equation.primitive.name == "ragged_dot_general":
        # Each value on the left meets one row on the right, whichever dim is ragged.
        return int(2 * math.prod(operands[0].shape) * operands[1].shape[-1])
    else:
        return 0
    result: Any = equation.outvars[0].aval
    return int(2 * num_terms * math.prod(result.shape))
