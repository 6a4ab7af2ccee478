"""Prepares models for pipeline parallelism.

A pipeline shards a model by depth, so the parameters of all blocks must be stacked on a
leading dim. `with_stacked_blocks` converts a model to this layout. "Variables" are
non-parameter state such as dropout keys.
"""

from functools import partial
from operator import itemgetter
from typing import Any

import jax
import jax.numpy as jnp

from diamond.compiler.parallelism.layers.block_loop import get_loop_settings
from diamond.compiler.parallelism.stages.block_paths import (
    find_layer_dims,
    group_blocks,
    split_block_name,
    ungroup_blocks,
)
from diamond.compiler.parallelism.stages.stacked_blocks import BlockOrder, map_blocks
from diamond.compiler.plan import LAYERS
from diamond.compiler.plan.roles import ArrayRole, Roles
from diamond.compiler.step.task import BlockUse, Params
from diamond.runtime.core.models.functional import FunctionalModule
from diamond.runtime.core.models.variables import VariableFunctions


def with_stacked_blocks(model: FunctionalModule, order: BlockOrder) -> FunctionalModule:
    """Wraps a model to store its block parameters and variables as stacked arrays.

    `{"blocks": {"0": a, "1": b}}` becomes `{"blocks": stack(a, b)}`. The wrapper's
    `merge` and `export` restore the original layout.

    Args:
        model: A model with identically shaped blocks.
        order: The model's block index for each row of the stack, or None for padding.
    """
    path = model.block_use.path

    def stack(tree: Params) -> Any:
        return map_blocks(partial(_stack_blocks, order), group_blocks(tree, path), path)

    def unstack(tree: Params) -> Any:
        listed = map_blocks(partial(_unstack_blocks, order), tree, path)
        return ungroup_blocks(listed, path)

    def route(stacked: Any, function: Any, params: Params, *args: Any) -> Any:
        # The stages train with parts of their own, but an evaluation cuts this model.
        if get_loop_settings().replace_blocks is None and not model.rewrite:
            return function(stacked, params, *args)
        return model.route(function, unstack(params), *args)

    def stack_dims(blocks: Params) -> Any:
        # The logical dim name `LAYERS` marks the dim that the pipeline axis shards.
        return jax.tree.map(
            lambda names: (LAYERS, *names),
            blocks["0"],
            is_leaf=lambda node: isinstance(node, tuple),
        )

    variables = model.variables
    dims = group_blocks(model.dims, path, lambda x, dim, _: x[:dim] + x[dim + 1 :])
    return model._replace(
        init=lambda key: stack(model.init(key)),
        merge=lambda params: model.merge(unstack(params)),
        export=lambda params: model.export(unstack(params)),
        dims=map_blocks(stack_dims, dims, path),
        block_use=BlockUse(path=path),
        roles={**model.roles, **stack_roles(model.roles, path)},
        router=route if model.router or model.rewrite else None,
        rewrite=None,
        block_order=order,
        variables=variables and _stack_variables(variables, stack, unstack, path),
    )


def stack_roles(roles: Roles, path: str) -> dict[str, ArrayRole]:
    """Returns the roles of the stacks, given those of the blocks at `path`.

    Raises:
        ValueError: If only some of the blocks keep a parameter in fp32.
    """
    stacked: dict[str, ArrayRole] = {}
    layer_dims = find_layer_dims(path)
    for name, role in roles.items():
        if found := split_block_name(path, name):
            own = role.stack_first(layer_dims.get(name))
            if stacked.setdefault(f"{path}/{found[1]}", own).is_exact != own.is_exact:
                raise ValueError(
                    f"`pipeline` keeps `{found[1]}` of all blocks in one array, so "
                    "give it the same `precision` in each"
                )
    return stacked


def _stack_variables(
    inner: VariableFunctions, stack: Any, unstack: Any, path: str
) -> VariableFunctions:
    """Wraps each function to take and return stacked trees."""
    # All blocks have the same structure, so the first stands for the stack.
    are_statistics = map_blocks(itemgetter("0"), inner.are_statistics, path)
    return VariableFunctions(
        init=lambda key: stack(inner.init(key)),
        merge=lambda params, tree, indices, axes: inner.merge(
            unstack(params), unstack(tree), indices, axes
        ),
        read=lambda module, tree: stack(inner.read(module, unstack(tree))),
        start_next_step=lambda tree: stack(inner.start_next_step(unstack(tree))),
        are_statistics=are_statistics,
    )


def _stack_blocks(order: BlockOrder, blocks: Params) -> Any:
    rows = [
        jax.tree.map(jnp.zeros_like, blocks["0"])
        if block_index is None
        else blocks[str(block_index)]
        for block_index in order
    ]
    return jax.tree.map(_stack_leaves, *rows)


def _unstack_blocks(order: BlockOrder, stack: Params) -> Params:
    leaves, treedef = jax.tree.flatten(stack)
    # One operation for all rows is quicker to trace. But a model that is cut reads only
    # one block, and the others must then be dead code, which no estimate counts.
    reads_all = get_loop_settings().replace_blocks is None
    rows = [
        jax.lax.unstack(x) if reads_all and isinstance(x, jax.core.Tracer) else x
        for x in leaves
    ]
    return {
        str(block_index): jax.tree.unflatten(treedef, [x[row] for x in rows])
        for row, block_index in enumerate(order)
        if block_index is not None
    }


def _stack_leaves(*leaves: jax.Array) -> jax.Array:
    # Stack flattened arrays. Otherwise XLA's partitioner propagates the experts'
    # sharding to the attention initializers, and has to gather them again.
    flat = jnp.stack([leaf.reshape(-1) for leaf in leaves])
    return flat.reshape(len(leaves), *leaves[0].shape)
