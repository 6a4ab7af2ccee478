"""Finds the parameters that an optimizer freezes, by tracing its update.

XLA leaves out gradients that nobody reads, so a plan that sent them would be wrong.
"""

import re
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import jax
import jax.numpy as jnp
import optax

from diamond.compiler.compat import dce_jaxpr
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
) -> tuple[TensorSpec, ...]:
    """Returns the parameters with what an optimizer does with each.

    Args:
        tensors: The parameters.
        optimizer: The optimizer, as it is meant for the model's own tree; clipping
            included.
        params: The parameters' shapes.
        is_stacked: Whether the parameters of the model's blocks are stacked. The
            optimizer has to treat all blocks alike, so the first one stands for all.

    Example:
        >>> kinds = {True: optax.sgd(0.1), False: optax.set_to_zero()}
        >>> optimizer = optax.partition(kinds, {"body": False, "head": True})
        >>> tensors = [TensorSpec(name, (2,), "float32") for name in ("body", "head")]
        >>> params = {name: jnp.ones(2) for name in ("body", "head")}
        >>> [tensor.is_frozen for tensor in mark_frozen(tensors, optimizer, params)]
        [True, False]
    """
    if is_stacked:
        num_blocks = jax.tree.leaves(params[BLOCKS])[0].shape[0]
        params = unstack_blocks(params, num_blocks)
    state = jax.eval_shape(optimizer.init, params)
    update = jax.make_jaxpr(optimizer.update)(params, state, params)
    _, is_used = dce_jaxpr(update.jaxpr, [True] * len(update.jaxpr.outvars))

    analyzer = ElementwiseAnalyzer()
    inputs = [AbstractValue(analyzer.intern(var)) for var in update.jaxpr.invars]
    updates = analyzer.interpret(update, inputs)
    facts = {}
    for index, (path, shape) in enumerate(
        jax.tree_util.tree_flatten_with_path(params)[0]
    ):
        # An update is the constant 0 if it is computed as `jnp.zeros_like` does it.
        zeros = jax.make_jaxpr(jnp.zeros_like)(shape)
        [zero] = analyzer.interpret(zeros, [inputs[index]])
        name = jax.tree_util.keystr(path, simple=True, separator="/")
        facts[name] = is_used[index], updates[index].expr_id != zero.expr_id
    first_block = f"{BLOCKS}/0/" if is_stacked else f"{BLOCKS}/"
    marked = []
    for tensor in tensors:
        name = re.sub(f"^{BLOCKS}/", first_block, tensor.path)
        needs_gradient, is_updated = facts[name]
        marked.append(
            replace(tensor, needs_gradient=needs_gradient, is_updated=is_updated)
        )
    return tuple(marked)
