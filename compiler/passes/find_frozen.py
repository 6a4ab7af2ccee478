"""Detects the parameters that a user-defined optimizer freezes.

With `optax.set_to_zero` on part of a model, XLA eliminates the unused gradients along
with their collectives. Diamond predicts a step's communication before compiling, so it
has to make the same deduction. It does so by analyzing the jaxpr of the optimizer's
update, which needs no annotation from the user.
"""

import functools
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import jax
import jax.numpy as jnp
import optax

from diamond.compiler.backend.compat import dce_jaxpr
from diamond.compiler.parallelism.stages.block_paths import unstack_name
from diamond.compiler.parallelism.stages.optimizer_by_blocks import unstack_blocks
from diamond.compiler.parallelism.stages.stacked_blocks import BLOCKS
from diamond.compiler.passes.analyze_optimizer import AbstractValue, ElementwiseAnalyzer
from diamond.compiler.plan import TensorSpec


def mark_frozen(
    tensors: Sequence[TensorSpec],
    optimizer: optax.GradientTransformation,
    params: Any,
    *,
    is_stacked: bool = False,
    blocks_path: str = BLOCKS,
) -> tuple[TensorSpec, ...]:
    """Sets `needs_gradient` and `is_updated` on each parameter spec.

    Args:
        tensors: Parameter specs, whose paths match the leaves of `params`.
        optimizer: Transformation for the unstacked parameter tree. It must include any
            global-norm clipping, which reads the gradients of frozen parameters too.
        params: Pytree of parameter arrays or shapes.
        is_stacked: Whether the blocks' parameters are stacked along a leading dim, as
            in a pipeline.
        blocks_path: Where the model has its blocks.

    Returns:
        Updated copies of `tensors`, in the same order.

    Example:
        >>> rules = {True: optax.sgd(0.1), False: optax.set_to_zero()}
        >>> optimizer = optax.partition(rules, {"body": False, "head": True})
        >>> tensors = [TensorSpec(name, (2,), "float32") for name in ("body", "head")]
        >>> params = {name: jnp.ones(2) for name in ("body", "head")}
        >>> [tensor.is_frozen for tensor in mark_frozen(tensors, optimizer, params)]
        [True, False]
    """
    if is_stacked:
        params = unstack_blocks(params, path=blocks_path)
    state = jax.eval_shape(optimizer.init, params)
    traced = jax.make_jaxpr(optimizer.update)(params, state, params)
    # Gradients are the jaxpr's first inputs and updates its first outputs, so both can
    # be indexed by parameter. A gradient is needed if it survives DCE.
    _, is_used = dce_jaxpr(traced.jaxpr, [True] * len(traced.jaxpr.outvars))

    analyzer = ElementwiseAnalyzer()
    inputs = [AbstractValue(analyzer.intern(var)) for var in traced.jaxpr.invars]
    updates = analyzer.interpret(traced, inputs)
    leaves = jax.tree.leaves_with_path(params)
    indices = {
        jax.tree_util.keystr(path, simple=True, separator="/"): index
        for index, (path, _) in enumerate(leaves)
    }

    @functools.cache
    def trace_zeros(shape: tuple[int, ...], dtype: Any) -> Any:
        return jax.make_jaxpr(jnp.zeros_like)(jax.ShapeDtypeStruct(shape, dtype))

    marked_tensors = []
    for tensor in tensors:
        # Block 0 represents the stack. `check_elementwise` rejects optimizers that
        # treat blocks differently.
        name = unstack_name(blocks_path, tensor.path) if is_stacked else tensor.path
        index = indices[name]
        _, param = leaves[index]
        # An update counts as zero if it is the same expression as `jnp.zeros_like`.
        zeros_jaxpr = trace_zeros(param.shape, param.dtype)
        [zero] = analyzer.interpret(zeros_jaxpr, [inputs[index]])
        is_updated = updates[index].expr_id != zero.expr_id
        marked_tensors.append(
            replace(tensor, needs_gradient=is_used[index], is_updated=is_updated)
        )
    return tuple(marked_tensors)
