"""Splits a VJP into an input-gradient pass (B) and a weight-gradient pass (W).

The zero-bubble pipeline schedule runs B early, because the previous stage waits for it,
and defers W to otherwise idle time. Two separate `jax.vjp` calls would duplicate most
of the work. Instead, the full VJP is traced once and its jaxpr is partitioned: B takes
the equations that the input gradient depends on, and W takes the rest. Values that B
computes and W reads are passed on as residuals.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import jax
from jax.extend import core

from diamond.compiler.backend.compat import is_var, read_atom, run_equations
from diamond.compiler.kernels.quantized_matmul.packing import zero_packed

Equations = Sequence[core.JaxprEqn]
InputVjp = Callable[[Any], tuple[jax.Array, list[jax.Array]]]


class SplitBackward(NamedTuple):
    """A function's forward pass and the two halves of its backward pass.

    Attributes:
        residual_shapes: Shapes and dtypes of the arrays that B passes to W.
        forward: `(weights, x, *rest) -> (outputs, input_vjp)`. Calling `input_vjp` on
            the output cotangents runs B and returns `(dx, residuals)`.
        weight_vjp: `(weights, residuals) -> d_weights`, which runs W.
    """

    residual_shapes: list[jax.ShapeDtypeStruct]
    forward: Callable[..., tuple[Any, InputVjp]]
    weight_vjp: Callable[[Any, Sequence[jax.Array]], Any]


def split_backward(
    function: Callable[..., Any], weights: Any, x: Any, *rest: Any
) -> SplitBackward:
    """Traces the VJP of `function` and partitions it into B and W.

    Args:
        function: Maps `(weights, x, *rest)` to a pytree of arrays.
        weights: Pytree of arrays or `ShapeDtypeStruct`s. Only shapes and dtypes matter.
        x: A single input array, or its `ShapeDtypeStruct`.
        rest: Other inputs, which get no gradient.

    Example:
        >>> w, x, dy = map(jax.numpy.float32, (3, 2, 1))
        >>> split = split_backward(lambda w, x: x * w, w, x)
        >>> y, input_vjp = split.forward(w, x)
        >>> dx, residuals = input_vjp(dy)
        >>> float(y), float(dx), float(split.weight_vjp(w, residuals))
        (6.0, 3.0, 2.0)
    """

    def value_and_gradients(
        weights: Any, x: jax.Array, d_output: Any, *rest: Any
    ) -> Any:
        outputs, vjp_fn = jax.vjp(lambda w, x: function(w, x, *rest), weights, x)
        d_weights, dx = zero_packed(vjp_fn(d_output))
        return outputs, dx, d_weights

    # It maps (*weights, x, *d_outputs, *rest) to (*outputs, dx, *d_weights).
    output_shapes = jax.eval_shape(function, weights, x, *rest)
    closed_jaxpr = jax.make_jaxpr(value_and_gradients)(weights, x, output_shapes, *rest)
    jaxpr = closed_jaxpr.jaxpr
    weight_leaves, weight_tree = jax.tree.flatten(weights)
    output_leaves, output_tree = jax.tree.flatten(output_shapes)
    weight_vars = jaxpr.invars[: len(weight_leaves)]
    x_var, *others = jaxpr.invars[len(weight_leaves) :]
    d_output_vars = others[: len(output_leaves)]
    input_vars = [*weight_vars, x_var, *others[len(output_leaves) :]]
    outputs = jaxpr.outvars[: len(output_leaves)]
    dx, *d_weights = jaxpr.outvars[len(output_leaves) :]

    # B computes what the input's gradient needs, and W everything else.
    b_eqns = select_needed(jaxpr.eqns, [*outputs, dx])
    w_eqns, residual_vars = _plan_weight_pass(jaxpr, b_eqns, weight_vars, d_weights)
    # The forward pass is separate because the caller derives the output cotangents from
    # the outputs.
    forward_eqns = select_needed(jaxpr.eqns, outputs)
    backward_eqns = [eqn for eqn in b_eqns if eqn not in forward_eqns]
    constants = dict(zip(jaxpr.constvars, closed_jaxpr.consts, strict=True))

    def forward(*inputs: Any) -> tuple[Any, InputVjp]:
        env = constants | dict(zip(input_vars, jax.tree.leaves(inputs), strict=True))
        run_equations(forward_eqns, env)

        def input_vjp(d_output: Any) -> tuple[jax.Array, list[jax.Array]]:
            env.update(zip(d_output_vars, jax.tree.leaves(d_output), strict=True))
            run_equations(backward_eqns, env)
            return read_atom(dx, env), [env[var] for var in residual_vars]

        result = jax.tree.unflatten(output_tree, [read_atom(y, env) for y in outputs])
        return result, input_vjp

    def weight_vjp(weights: Any, residuals: Sequence[jax.Array]) -> Any:
        env = constants | dict(zip(weight_vars, jax.tree.leaves(weights), strict=True))
        env |= dict(zip(residual_vars, residuals, strict=True))
        run_equations(w_eqns, env)
        return jax.tree.unflatten(weight_tree, [read_atom(g, env) for g in d_weights])

    shapes = [jax.ShapeDtypeStruct(v.aval.shape, v.aval.dtype) for v in residual_vars]
    return SplitBackward(shapes, forward, weight_vjp)


def _plan_weight_pass(
    jaxpr: core.Jaxpr, b_eqns: Equations, weight_vars: list[Any], d_weights: list[Any]
) -> tuple[Equations, list[Any]]:
    """Returns W's equations, and the variables that B must save as residuals."""
    deferred = [e for e in select_needed(jaxpr.eqns, d_weights) if e not in b_eqns]
    # W recomputes values that depend only on the weights, such as bf16 copies. Saving
    # them would take as much memory as the weights for each waiting microbatch.
    weight_derived = {*weight_vars, *jaxpr.constvars}
    recomputable = []
    for eqn in jaxpr.eqns:
        if collect_inputs([eqn]) <= weight_derived:
            weight_derived.update(eqn.outvars)
            recomputable.append(eqn)
    recomputed = select_needed(recomputable, collect_inputs(deferred))
    w_eqns = [eqn for eqn in jaxpr.eqns if eqn in deferred or eqn in recomputed]

    # W also needs any weight gradient that B produces as a by-product.
    needed = collect_inputs(w_eqns).union(filter(is_var, d_weights))
    available = weight_derived.union(var for eqn in w_eqns for var in eqn.outvars)
    # List the residuals in jaxpr order, since set order would vary between runs.
    all_vars = [*jaxpr.invars, *(var for eqn in jaxpr.eqns for var in eqn.outvars)]
    return w_eqns, [var for var in all_vars if var in needed and var not in available]


def collect_inputs(eqns: Iterable[core.JaxprEqn]) -> set[Any]:
    """Returns the variables that the equations read."""
    return {atom for eqn in eqns for atom in eqn.invars if is_var(atom)}


def select_needed(eqns: Equations, results: Iterable[Any]) -> Equations:
    """Returns the equations that `results` depend on, in their original order."""
    needed = {atom for atom in results if is_var(atom)}
    selected = []
    for eqn in reversed(eqns):
        if any(var in needed for var in eqn.outvars):
            selected.append(eqn)
            needed |= collect_inputs([eqn])
    return selected[::-1]
