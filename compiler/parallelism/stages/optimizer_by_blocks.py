"""Applies an optimizer for unstacked blocks to stacked blocks.

The optimizer may have a mask by the number of dims, or labels by the paths of
parameters, which would be wrong for stacked arrays. So it is mapped over the dim
`layers` (`jax.vmap`), and sees one block at a time. The same entry is a different block
on each stage, so the optimizer gets it under the names of all blocks, and must treat
all of them alike.
"""

from typing import Any

import jax
import optax

from diamond.compiler.parallelism.optimizer_state import map_param_trees
from diamond.compiler.parallelism.stages.stacked_blocks import BLOCKS

Tree = Any


class _EachLeftOut(optax.MaskedNode):  # type: ignore[misc]
    """Stands for blocks that an optimizer masks one by one, not as a whole."""


def vmap_over_blocks(
    optimizer: optax.GradientTransformation, num: int
) -> optax.GradientTransformation:
    """Returns an optimizer for stacked blocks, given one for the model's own tree.

    Its state is stacked like the parameters.

    Args:
        optimizer: An elementwise optimizer that treats all blocks alike.
        num: How many blocks the model has.

    Example:
        >>> matrices = lambda params: jax.tree.map(lambda x: x.ndim > 1, params)
        >>> decay = optax.add_decayed_weights(1.0, mask=matrices)
        >>> x = {"blocks": {"bias": jax.numpy.ones((2, 3))}}
        >>> stacked = vmap_over_blocks(decay, 2)
        >>> updates, _ = stacked.update(x, stacked.init(x), x)
        >>> float(updates["blocks"]["bias"].sum())  # and 12 without it
        6.0
    """
    names = [str(index) for index in range(num)]

    def expand_blocks(tree: Tree) -> Tree:
        block = tree[BLOCKS]
        if not isinstance(block, dict | _EachLeftOut):
            return tree
        block = block if isinstance(block, dict) else optax.MaskedNode()
        return {**tree, BLOCKS: dict.fromkeys(names, block)}

    def select_block(tree: Tree) -> Tree:
        if not isinstance(tree[BLOCKS], dict):
            return tree
        block = tree[BLOCKS][names[0]]
        return {**tree, BLOCKS: block if isinstance(block, dict) else _EachLeftOut()}

    def find_state_axes(state: Tree, params: Tree) -> Tree:
        return map_param_trees(_axes, state, params, lambda _: None)

    def init_block(params: Tree) -> Tree:
        expanded = expand_blocks(params)
        return map_param_trees(select_block, optimizer.init(expanded), expanded)

    def update_block(gradients: Tree, state: Tree, params: Tree) -> tuple[Tree, Tree]:
        expanded = expand_blocks(gradients)
        before = map_param_trees(expand_blocks, state, gradients)
        updates, after = optimizer.update(expanded, before, expand_blocks(params))
        return select_block(updates), map_param_trees(select_block, after, expanded)

    def init(params: Tree) -> Tree:
        if not _is_params(params):
            return optimizer.init(params)
        block_state = jax.eval_shape(lambda tree: init_block(_first(tree)), params)
        return jax.vmap(
            init_block, (_axes(params),), find_state_axes(block_state, params)
        )(params)

    def update(gradients: Tree, state: Tree, params: Tree) -> tuple[Tree, Tree]:
        apply = optimizer.update
        if _is_params(gradients):
            axes, state_axes = _axes(gradients), find_state_axes(state, gradients)
            apply = jax.vmap(update_block, (axes, state_axes, axes), (axes, state_axes))
        updates, after = apply(gradients, state, params)
        return updates, after

    return optax.GradientTransformation(init, update)


def unstack_blocks(params: Tree, num: int) -> Tree:
    """Returns the shapes of the model's own tree, given those of stacked blocks.

    Example:
        >>> stacked = {"blocks": {"w": jax.ShapeDtypeStruct((2, 3), "float32")}}
        >>> unstack_blocks(stacked, 2)["blocks"]["1"]["w"].shape
        (3,)
    """
    first = jax.eval_shape(_first, params)
    return {**first, BLOCKS: {str(index): first[BLOCKS] for index in range(num)}}


def _is_params(tree: Tree) -> bool:
    """Whether it is a dict, unlike the shard of a parameter server."""
    return isinstance(tree, dict)


def _first(params: Tree) -> Tree:
    """Returns the parameters with those of one block, not stacked."""
    return {**params, BLOCKS: jax.tree.map(lambda leaf: leaf[0], params[BLOCKS])}


def _axes(tree: Tree) -> dict[str, int | None]:
    return {name: 0 if name == BLOCKS else None for name in tree}
