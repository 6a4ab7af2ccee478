"""Splits the built-in transformer and its loss into the functions of a pipeline."""

from operator import methodcaller
from typing import Any

import jax
from flax import nnx

from diamond.compiler.parallelism.layers.remat import checkpoint_block
from diamond.compiler.parallelism.model_axes import ModelAxes
from diamond.compiler.parallelism.stages.stacked_blocks import (
    BlockOutput,
    PipelineParts,
)
from diamond.compiler.step.task import Batch, Metrics, Params
from diamond.runtime.models.functional import (
    ModuleFactory,
    call_in_training,
    functionalize,
    select_submodule,
)
from diamond.runtime.models.transformer import find_documents
from diamond.runtime.tasks.loss_probe import find_model_call
from diamond.runtime.tasks.objective import Objective
from diamond.runtime.tasks.user_pipeline import compute_stage_loss


def make_transformer_parts(
    factory: ModuleFactory,
    objective: Objective,
    remat: str,
    separator: int | None,
    balance: float | None,
    axes: ModelAxes,
    statistics_axes: tuple[str, ...] = (),
) -> PipelineParts:
    """Builds the `embed`, `block` and `head_loss` functions of a pipeline.

    Args:
        factory: Builds one device's shard of the model, with at least one block.
        objective: The loss.
        remat: Rematerialization of the blocks.
        separator: The end-of-document token, if there is one.
        balance: The weight of each block's balance loss, or None without experts.
        axes: Device groups that shard the layers within a stage.
        statistics_axes: Mesh axes over which batch statistics are pooled.
    """
    # These modules serve as templates. The weights are passed in with each call.
    ends = functionalize(select_submodule(factory, _remove_blocks))
    first = functionalize(select_submodule(factory, lambda module: module.blocks[0]))
    loss, casts = objective.loss(axes), objective.casts

    def find_tokens(batch: Batch) -> Any:
        return objective.select_tokens(find_model_call(loss, casts.batch(batch)), axes)

    def embed(params: Params, variables: Params, batch: Batch) -> tuple[Any, Params]:
        call = methodcaller("embed_tokens", find_tokens(batch))
        params = casts.params(params)
        return call_in_training(ends, params, variables, batch, statistics_axes, call)

    def block(
        params: Params, variables: Params, x: jax.Array, batch: Batch
    ) -> tuple[BlockOutput, Params]:
        params = casts.params(params)
        ids = find_documents(find_tokens(batch), separator, axes.sequence)

        # The module is rebuilt inside the checkpoint, so its mutations are outputs.
        def apply(x: jax.Array) -> Any:
            return call_in_training(
                first, params, variables, batch, statistics_axes, lambda m: m(x, ids)
            )

        y, updated = checkpoint_block(apply, remat)(x)
        if balance is None:
            return (y, None), updated
        return (y[0], balance * y[1].imbalance), updated

    def head_loss(
        params: Params, variables: Params, x: jax.Array, batch: Batch
    ) -> tuple[Metrics, Params]:
        # The head has no variables.
        logits = objective.apply_head(ends.merge(casts.params(params)), x)
        return compute_stage_loss(loss, casts, logits, batch), variables

    return PipelineParts(embed, block, head_loss)


def _remove_blocks(module: Any) -> Any:
    module.blocks = nnx.List()
    return module
