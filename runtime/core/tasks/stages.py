"""Turns a model and its loss into the three functions that pipeline parallelism runs.

A pipeline needs the computation before the model's repeated blocks (`embed`), that of
one block (`block`), and the rest up to the loss (`head_loss`). The loss, however, is
one function that calls the whole model. So the loss is run twice, each time with a
stand-in for the model. The first stand-in captures the arguments of that call, a
`ModelCall`, which the pipeline then takes through its stages. The second returns the
pipeline's outputs, from which the loss computes its value.
"""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
from flax import nnx

from diamond.compiler.parallelism.bottleneck import Bottlenecks
from diamond.compiler.parallelism.layers.remat import checkpoint_block
from diamond.compiler.parallelism.model_axes import ModelAxes
from diamond.compiler.parallelism.stages.stacked_blocks import BLOCKS, PipelineParts
from diamond.compiler.step.task import (
    EXAMPLE_INDICES,
    ROUTING_GROUPS,
    Batch,
    Params,
    collect_metrics,
)
from diamond.compiler.step.weighted_loss import apply_weight_factor, pop_weight_factor
from diamond.dsl.vocabulary.models import Transformer
from diamond.runtime.core.models import FunctionalModule, ModuleFactory, functionalize
from diamond.runtime.core.models.boundaries import (
    Boundary,
    count_boundaries,
    has_head_anchors,
)
from diamond.runtime.core.models.functional import select_submodule
from diamond.runtime.core.models.segments import apply_chosen
from diamond.runtime.core.models.transformer import find_documents
from diamond.runtime.core.tasks.loss_probe import (
    compute_loss_from_outputs,
    find_model_call,
)
from diamond.runtime.core.tasks.objective import Objective


class Stages(NamedTuple):
    """The parts of a model in a pipeline. They get their parameters at each call.

    Attributes:
        ends: All layers outside the blocks.
        block: The first block. It computes any block, given that block's parameters.
        embed: Maps the module `ends` and the model's arguments to the input of the
            first block.
        head: Maps `ends` and the output of the last block to the model's output.
        find_arguments: Maps the `ModelCall` to a block's further arguments, such as
            which document each token belongs to.
        balance: The weight of each block's load-balancing loss in a mixture of experts,
            or None for other models.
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
    """Returns a pipeline's functions, for a loss that calls the model exactly once.

    `remat` says which activations a block recomputes in the backward pass. `axes` are
    the groups of devices that shard the model within a stage, and batch statistics are
    averaged over the mesh axes `statistics_axes`.
    """
    loss, casts = objective.loss(axes), objective.casts

    def run(part: Any, params: Params, variables: Params, batch: Batch, fn: Any) -> Any:
        """Calls `fn` on the module of `part`, and returns its result and variables.

        Variables are state that no gradient updates, such as batch statistics. If they
        are given, the module runs in training mode, and their new values are returned.
        """
        if variables is None or (fns := part.variables) is None:
            return fn(part.merge(params)), variables
        module = fns.merge(params, variables, batch[EXAMPLE_INDICES], statistics_axes)
        return fn(module), {**variables, **fns.read(module, variables)}

    def embed(params: Params, variables: Params, batch: Batch) -> Any:
        # The loss may preprocess the batch, so the model's inputs are taken from the
        # loss's call of the model, and not straight from the batch.
        call = find_model_call(loss, casts.batch(batch))
        params = casts.params(params)
        return run(
            stages.ends, params, variables, batch, lambda ends: stages.embed(ends, call)
        )

    def block(params: Params, variables: Params, x: Any, batch: Batch, *_: Any) -> Any:
        arguments = stages.find_arguments(find_model_call(loss, casts.batch(batch)))
        # The reference engine has all tokens, and says which of them route together.
        if ROUTING_GROUPS in batch:
            arguments = [*arguments, batch[ROUTING_GROUPS][0]]
        params = casts.params({BLOCKS: params})[BLOCKS]
        # A block updates its variables in place, and JAX does not allow a function that
        # `remat` recomputes to modify outside objects. The module is therefore built
        # inside that function, which returns the variables' new values as ordinary
        # outputs.
        y, updated = checkpoint_block(
            lambda x: run(
                stages.block, params, variables, batch, lambda m: m(x, *arguments)
            ),
            remat,
        )(x)
        if stages.balance is None:
            return (y, None), updated
        return (y[0], stages.balance * y[1].imbalance), updated

    def head_loss(params: Params, variables: Params, x: jax.Array, batch: Batch) -> Any:
        params = casts.params(params)
        outputs, updated = run(
            stages.ends, params, variables, batch, lambda ends: stages.head(ends, x)
        )
        factor, examples = pop_weight_factor(batch)
        value = compute_loss_from_outputs(loss, outputs, casts.batch(examples))
        value = apply_weight_factor(jax.tree.map(casts.loss, value), factor)
        return collect_metrics(value), updated

    return PipelineParts(embed, block, head_loss)


def make_bottlenecks(
    config: Transformer,
    vocab_size: int,
    ends: FunctionalModule,
    objective: Objective,
    axes: ModelAxes,
) -> Bottlenecks | None:
    """Returns a transformer's boundaries, given its layers outside the blocks."""
    if config.boundary is None or not count_boundaries(config):
        return None
    loss, casts = objective.loss(axes), objective.casts

    def call(method: Any, params: Params, index: jax.Array, *arguments: Any) -> Any:
        """Calls a method of one boundary, with its rows in place of the batch."""
        *inputs, batch = arguments
        module = ends.merge(casts.params(params))
        tokens = objective.select_tokens(
            find_model_call(loss, casts.batch(batch)), axes
        )
        # This may communicate, which all stages then have to do alike.
        of_head = module.look_up_head(tokens) if method is Boundary.decode else None
        return apply_chosen(
            lambda b: method(b, *inputs, module.look_up_rows(b, tokens, of_head)),
            module.boundaries,
            index,
        )

    layers = ["boundaries", "places"]
    if has_head_anchors(config, vocab_size):
        layers.append("embed" if config.tied else "head")
    return Bottlenecks(
        width=config.boundary.width,
        every=config.boundary.every,
        num_segments=count_boundaries(config) + 1,
        is_gated=config.boundary.gated,
        layers=tuple(name for name in layers if name in ends.dims),
        encode=functools.partial(call, Boundary.encode),
        decode=functools.partial(call, Boundary.decode),
    )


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
