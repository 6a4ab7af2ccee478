"""Prepares models for pipeline parallelism.

A pipeline shards a model by depth, so the parameters of all blocks must be stacked on a
leading dim. `with_stacked_blocks` converts a model to this layout, and
`make_transformer_parts` splits the built-in transformer into the embedding, block and
loss functions that the stages call. "Variables" are non-parameter state such as dropout
keys.
"""

from collections.abc import Callable, Sequence
from functools import partial
from operator import itemgetter, methodcaller

import jax
import jax.numpy as jnp
from flax import nnx

from diamond.compiler.parallelism.layers.remat import checkpoint_block
from diamond.compiler.parallelism.model_axes import ModelAxes
from diamond.compiler.parallelism.stages.stacked_blocks import (
    BLOCKS,
    BlockOutput,
    PipelineParts,
)
from diamond.compiler.plan import LAYERS
from diamond.compiler.step.mean import Mean
from diamond.compiler.step.task import Batch, Params
from diamond.compiler.step.weighted_loss import pop_weight_factor
from diamond.dsl.vocabulary.models import Transformer
from diamond.dsl.vocabulary.parallelism import Expert
from diamond.dsl.vocabulary.training import Train
from diamond.runtime.models.adapters import add_adapters
from diamond.runtime.models.factored_logits import Logits
from diamond.runtime.models.functional import (
    FunctionalModule,
    call_in_training,
    functionalize,
    with_precision,
)
from diamond.runtime.models.layers import init_weights
from diamond.runtime.models.mixture import MixtureBlock
from diamond.runtime.models.transformer import EmbedAndHead, TransformerBlock
from diamond.runtime.models.variables import VariableFunctions


def with_stacked_blocks(
    model: FunctionalModule, order: Sequence[int]
) -> FunctionalModule:
    """Wraps a model to store its block parameters and variables as stacked arrays.

    `{"blocks": {"0": a, "1": b}}` becomes `{"blocks": stack(a, b)}`. The wrapper's
    `merge` and `export` restore the original layout.

    Args:
        model: A model with a list `blocks` of identically shaped blocks.
        order: The model's block index for each entry of the stack.
    """
    # The logical dim name `LAYERS` marks the dim that the pipeline axis shards.
    block_dims = jax.tree.map(
        lambda names: (LAYERS, *names),
        model.dims[BLOCKS]["0"],
        is_leaf=lambda node: isinstance(node, tuple),
    )
    variables = model.variables
    if variables is not None:
        variables = _stack_variables(variables, order)
    return model._replace(
        init=lambda key: _stack_blocks(order, model.init(key)),
        merge=lambda params: model.merge(_unstack_blocks(order, params)),
        export=lambda params: model.export(_unstack_blocks(order, params)),
        dims={**model.dims, BLOCKS: block_dims},
        variables=variables,
    )


def _stack_variables(
    inner: VariableFunctions, order: Sequence[int]
) -> VariableFunctions:
    """Wraps each function to take and return stacked trees."""
    stack, unstack = partial(_stack_blocks, order), partial(_unstack_blocks, order)
    are_statistics = dict(inner.are_statistics)
    if BLOCKS in are_statistics:
        # All blocks have the same structure, so the first stands for the stack.
        are_statistics[BLOCKS] = are_statistics[BLOCKS]["0"]
    return VariableFunctions(
        init=lambda key: stack(inner.init(key)),
        merge=lambda params, tree, indices, axes: inner.merge(
            unstack(params), unstack(tree), indices, axes
        ),
        read=lambda module, tree: stack(inner.read(module, unstack(tree))),
        start_next_step=lambda tree: stack(inner.start_next_step(unstack(tree))),
        are_statistics=are_statistics,
    )


def _stack_blocks(order: Sequence[int], tree: Params) -> Params:
    if BLOCKS not in tree:  # A tree of variables may have no entry for blocks.
        return tree
    blocks = [tree[BLOCKS][str(block_index)] for block_index in order]
    return {**tree, BLOCKS: jax.tree.map(_stack_leaves, *blocks)}


def _unstack_blocks(order: Sequence[int], tree: Params) -> Params:
    if BLOCKS not in tree:
        return tree
    blocks = {
        str(block_index): jax.tree.map(itemgetter(row), tree[BLOCKS])
        for row, block_index in enumerate(order)
    }
    return {**tree, BLOCKS: blocks}


def _stack_leaves(*leaves: jax.Array) -> jax.Array:
    # Stack flattened arrays. Otherwise XLA's partitioner propagates the experts'
    # sharding to the attention initializers, and has to gather them again.
    flat = jnp.stack([leaf.reshape(-1) for leaf in leaves])
    return flat.reshape(len(leaves), *leaves[0].shape)


def make_transformer_parts(
    config: Transformer,
    vocab_size: int,
    loss_fn: Callable[[Logits, jax.Array], jax.Array | Mean],
    train: Train,
    axes: ModelAxes,
    experts: Expert | None = None,
    statistics_axes: tuple[str, ...] = (),
) -> PipelineParts:
    """Splits the built-in transformer and its loss into pipeline functions.

    Args:
        config: Transformer hyperparameters.
        vocab_size: Global vocabulary size.
        loss_fn: Maps `(logits, targets)` to per-example losses, or to a `Mean` of
            per-example sums and weights.
        train: Training settings. Only `precision`, `remat` and `adapt` are used.
        axes: Device groups that shard the layers within a stage.
        experts: If set, replaces feed-forward layers with mixtures of experts.
        statistics_axes: Mesh axes over which batch statistics are pooled.
    """

    def make_embed_and_head(rngs: nnx.Rngs) -> nnx.Module:
        module = init_weights(EmbedAndHead(config, vocab_size, axes), rngs)
        return add_adapters(module, train.adapt, rngs)

    def make_block(rngs: nnx.Rngs) -> nnx.Module:
        if experts is not None:
            return add_adapters(
                MixtureBlock(config, experts, axes), train.adapt, rngs, "blocks/0/"
            )
        module = init_weights(TransformerBlock(config, axes), rngs)
        return add_adapters(module, train.adapt, rngs, "blocks/0/")

    # These modules serve as templates. The weights are passed in with each call.
    embed_and_head = with_precision(functionalize(make_embed_and_head), train.precision)
    block = with_precision(functionalize(make_block), train.precision)

    def embed(
        params: Params, variables: Params | None, batch: Batch
    ) -> tuple[jax.Array, Params | None]:
        """Embeds a microbatch's tokens, on the first stage."""
        call = methodcaller("embed_tokens", batch["x"])
        return call_in_training(
            embed_and_head, params, variables, batch, statistics_axes, call
        )

    def apply_block(
        params: Params, variables: Params | None, x: jax.Array, batch: Batch
    ) -> tuple[BlockOutput, Params | None]:
        """Applies one block. A mixture of experts also returns its balance loss."""

        def call_block(x: jax.Array) -> tuple[jax.Array, Params | None]:
            return call_in_training(
                block, params, variables, batch, statistics_axes, lambda m: m(x)
            )

        if variables is not None:
            # Rebuild the module inside the checkpoint, so its mutations are outputs.
            y, new_variables = checkpoint_block(call_block, train.remat)(x)
            return (y, None), new_variables
        output = checkpoint_block(block.merge(params), train.remat)(x)
        if experts is None:
            return (output, None), None
        y, stats = output
        # The pipeline sums these terms, and the balance loss is a mean over layers.
        return (y, experts.balance / config.layers * stats.imbalance), None

    def compute_head_loss(
        params: Params, variables: Params | None, x: jax.Array, batch: Batch
    ) -> tuple[dict[str, jax.Array], Params | None]:
        """Computes a microbatch's loss from the last block's output."""
        # The head has no variables.
        logits = embed_and_head.merge(params).factor_logits(x)
        loss = loss_fn(logits, batch["y"])
        if isinstance(loss, Mean):
            # Normalize by the weight of the entire batch, not only of this microbatch.
            factor, _ = pop_weight_factor(batch)
            assert factor is not None
            return {"loss": jnp.sum(loss.sum) * factor}, variables
        return {"loss": jnp.mean(loss)}, variables

    return PipelineParts(embed, apply_block, compute_head_loss)
