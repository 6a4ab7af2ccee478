"""A model with its blocks stacked in one array a parameter, as pipelines need them."""

from collections.abc import Callable, Sequence
from typing import Any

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
from diamond.compiler.step.task import Batch, Mean, Params
from diamond.compiler.step.weighted_loss import pop_weight_factor
from diamond.dsl.vocabulary.models import Transformer
from diamond.dsl.vocabulary.parallelism import Expert
from diamond.dsl.vocabulary.training import Train
from diamond.runtime.models.adapters import add_adapters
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
    """Returns a model whose blocks' parameters are stacked along a leading dim.

    Args:
        model: A model with `blocks` of equal shapes.
        order: The number of the block at each index of the stack.
    """

    def stack(params: Params) -> Params:
        def stack_leaves(*leaves: jax.Array) -> jax.Array:
            # Flat, or XLA's partitioner cuts what is drawn for attention like the
            # experts beside it, and then has to put it together on every device.
            flat = jnp.stack([leaf.reshape(-1) for leaf in leaves])
            return flat.reshape(len(leaves), *leaves[0].shape)

        if BLOCKS not in params:  # other variables, of which the blocks have none
            return params
        blocks = [params[BLOCKS][str(number)] for number in order]
        return {**params, BLOCKS: jax.tree.map(stack_leaves, *blocks)}

    def unstack(params: Params) -> Params:
        if BLOCKS not in params:
            return params
        blocks = {
            str(number): jax.tree.map(lambda leaf, i=i: leaf[i], params[BLOCKS])
            for i, number in enumerate(order)
        }
        return {**params, BLOCKS: blocks}

    def merge(params: Params) -> Any:
        return model.merge(unstack(params))

    variables = model.variables
    if variables is not None:
        whole, are_statistics = variables, dict(variables.are_statistics)
        if BLOCKS in are_statistics:
            are_statistics[BLOCKS] = are_statistics[BLOCKS]["0"]
        variables = VariableFunctions(
            init=lambda key: stack(whole.init(key)),
            merge=lambda params, values, *rest: whole.merge(
                unstack(params), unstack(values), *rest
            ),
            read=lambda module, before: stack(whole.read(module, unstack(before))),
            start_next_step=lambda values: stack(
                whole.start_next_step(unstack(values))
            ),
            are_statistics=are_statistics,
        )
    block_dims = jax.tree.map(
        lambda names: (LAYERS, *names),
        model.dims[BLOCKS]["0"],
        is_leaf=lambda node: isinstance(node, tuple),
    )
    return model._replace(
        init=lambda key: stack(model.init(key)),
        apply=lambda params, *inputs: merge(params)(*inputs),
        merge=merge,
        export=lambda params: model.export(unstack(params)),
        dims={**model.dims, BLOCKS: block_dims},
        variables=variables,
    )


def make_transformer_parts(
    term: Transformer,
    vocab: int,
    losses: Callable[[jax.Array, jax.Array], jax.Array | Mean],
    train: Train,
    axes: ModelAxes,
    experts: Expert | None = None,
    statistics_axes: tuple[str, ...] = (),
) -> PipelineParts:
    """Returns a transformer and its loss as the functions that stages run.

    Args:
        term: The model.
        vocab: Tokens of the vocabulary.
        losses: (logits, targets) -> one loss an example, or a `Mean` of arrays.
        train: Precision, and what of a block is computed again for the gradient.
        axes: The mesh axes that shard the layers.
        experts: Where given, feed-forward layers are mixtures of experts.
        statistics_axes: The mesh axes over whose devices batch statistics are taken.
    """

    def make_ends(rngs: nnx.Rngs) -> nnx.Module:
        return init_weights(EmbedAndHead(term, vocab, axes), rngs)

    def make_block(rngs: nnx.Rngs) -> nnx.Module:
        if experts:
            return MixtureBlock(term, experts, axes)
        return add_adapters(
            init_weights(TransformerBlock(term, axes), rngs), train.adapt, rngs
        )

    ends = with_precision(functionalize(make_ends), train.precision)
    block = with_precision(functionalize(make_block), train.precision)

    def embed(
        params: Params, variables: Params | None, batch: Batch
    ) -> tuple[jax.Array, Params | None]:
        return call_in_training(
            ends,
            params,
            variables,
            batch,
            statistics_axes,
            lambda module: module.embed_tokens(batch["x"]),
        )

    def apply_block(
        params: Params, variables: Params | None, x: jax.Array, batch: Batch
    ) -> tuple[BlockOutput, Params | None]:
        if variables is not None:

            def run(x: jax.Array) -> tuple[jax.Array, Params | None]:
                return call_in_training(
                    block,
                    params,
                    variables,
                    batch,
                    statistics_axes,
                    lambda module: module(x),
                )

            y, left = checkpoint_block(run, train.remat)(x)
            return (y, None), left
        output = checkpoint_block(block.merge(params), train.remat)(x)
        if experts is None:
            return (output, None), None
        y, routing = output
        # The penalty of the model is the mean over its layers, of which this is one.
        return (y, experts.balance / term.layers * routing.imbalance), None

    def head_loss(
        params: Params, variables: Params | None, x: jax.Array, batch: Batch
    ) -> tuple[jax.Array, Params | None]:
        logits = ends.merge(params).compute_logits(x)  # draws nothing
        each = losses(logits, batch["y"])
        if isinstance(each, Mean):
            factor, _ = pop_weight_factor(batch)
            return jnp.sum(each.sum) * factor, variables
        return jnp.mean(each), variables

    return PipelineParts(embed, apply_block, head_loss)
