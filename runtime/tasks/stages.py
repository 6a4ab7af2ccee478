"""Turns the parts of any model, and its loss, into the functions of a pipeline."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
from flax import nnx

from diamond.compiler.parallelism.layers.remat import checkpoint_block
from diamond.compiler.parallelism.model_axes import ModelAxes
from diamond.compiler.parallelism.stages.stacked_blocks import PipelineParts
from diamond.compiler.step.task import EXAMPLE_INDICES, Batch, Params, collect_metrics
from diamond.compiler.step.weighted_loss import apply_weight_factor, pop_weight_factor
from diamond.runtime.models import FunctionalModule, ModuleFactory, functionalize
from diamond.runtime.models.functional import select_submodule
from diamond.runtime.models.transformer import find_documents
from diamond.runtime.tasks.loss_probe import compute_loss_from_outputs, find_model_call
from diamond.runtime.tasks.objective import Objective


class Stages(NamedTuple):
    """The parts of a model, which get their weights with each call.

    Attributes:
        ends: All layers outside the blocks.
        block: The first block. It computes any block, given that block's parameters.
        embed: Maps the ends and the `ModelCall` to the input of the first block.
        head: Maps the ends and the output of the last block to that of the model.
        find_arguments: Maps the `ModelCall` to what a block gets beside its input.
        balance: The weight of each block's balance loss, or None without experts.
    """

    ends: FunctionalModule
    block: FunctionalModule
    embed: Callable[[Any, Any], Any]
    head: Callable[[Any, jax.Array], Any]
    find_arguments: Callable[[Any], list[Any]] = lambda call: []
    balance: float | None = None


def make_stage_parts(
    stages: Stages,
    objective: Objective,
    remat: str,
    axes: ModelAxes,
    statistics_axes: tuple[str, ...] = (),
) -> PipelineParts:
    """Builds them for the device groups `axes`. The loss must call the model once."""
    loss, casts = objective.loss(axes), objective.casts

    def run(part: Any, params: Params, variables: Params, batch: Batch, fn: Any) -> Any:
        """Returns `fn(part)`, in training mode given variables, and their updates."""
        if variables is None or (fns := part.variables) is None:
            return fn(part.merge(params)), variables
        module = fns.merge(params, variables, batch[EXAMPLE_INDICES], statistics_axes)
        return fn(module), {**variables, **fns.read(module, variables)}

    def embed(params: Params, variables: Params, batch: Batch) -> Any:
        # The loss may preprocess the batch, so the model's inputs are taken from it.
        call = find_model_call(loss, casts.batch(batch))
        state = casts.params(params), variables, batch
        return run(stages.ends, *state, lambda ends: stages.embed(ends, call))

    def block(params: Params, variables: Params, x: jax.Array, batch: Batch) -> Any:
        arguments = stages.find_arguments(find_model_call(loss, casts.batch(batch)))
        state = casts.params(params), variables, batch
        # The module is rebuilt inside the checkpoint, so its mutations are outputs.
        y, updated = checkpoint_block(
            lambda x: run(stages.block, *state, lambda m: m(x, *arguments)), remat
        )(x)
        if stages.balance is None:
            return (y, None), updated
        return (y[0], stages.balance * y[1].imbalance), updated

    def head_loss(params: Params, variables: Params, x: jax.Array, batch: Batch) -> Any:
        state = casts.params(params), variables, batch
        outputs, updated = run(stages.ends, *state, lambda ends: stages.head(ends, x))
        factor, examples = pop_weight_factor(batch)
        value = compute_loss_from_outputs(loss, outputs, casts.batch(examples))
        value = apply_weight_factor(jax.tree.map(casts.loss, value), factor)
        return collect_metrics(value), updated

    return PipelineParts(embed, block, head_loss)


def split_transformer(
    factory: ModuleFactory, objective: Objective, separator: int | None, axes: ModelAxes
) -> Stages:
    """Returns the parts of one device's shard of the built-in transformer."""

    def remove_blocks(module: Any) -> Any:
        module.blocks = nnx.List()
        return module

    select, group = objective.select_tokens, axes.sequence
    return Stages(
        functionalize(select_submodule(factory, remove_blocks)),
        functionalize(select_submodule(factory, lambda module: module.blocks[0])),
        lambda ends, call: ends.embed_tokens(select(call, axes)),
        objective.apply_head,
        lambda call: [find_documents(select(call, axes), separator, group)],
    )
