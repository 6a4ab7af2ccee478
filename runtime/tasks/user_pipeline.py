"""Splits a user-defined NNX module into the functions that pipeline stages run.

The module must have the attributes `embed`, `blocks` and `head`, and calling it must
compute `head(blocks[-1](... blocks[0](embed(x))))`. The blocks are distributed over the
stages and must not share parameters. `embed` and `head` are replicated on every stage,
so their weights may be tied. The `pipeline_checks` module verifies these conditions.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from flax import nnx

from diamond.compiler.parallelism.layers.remat import checkpoint_block
from diamond.compiler.parallelism.stages.stacked_blocks import (
    BLOCKS,
    BlockOutput,
    PipelineParts,
    drop_blocks,
)
from diamond.compiler.step.task import (
    Batch,
    Metrics,
    Params,
    collect_metrics,
    trace_init,
)
from diamond.compiler.step.weighted_loss import apply_weight_factor, pop_weight_factor
from diamond.dsl.legality.parallelism.pipeline_module import ModuleParts
from diamond.runtime.models.functional import (
    FunctionalModule,
    ModuleFactory,
    call_in_training,
    functionalize,
    select_submodule,
)
from diamond.runtime.tasks.loss_probe import (
    ModelCall,
    compute_loss_from_outputs,
    find_model_call,
)
from diamond.runtime.tasks.losses import LossFn
from diamond.runtime.tasks.precision import PrecisionCasts


class EmbedAndHead(nnx.Module):
    """Holds both ends of a model in one module, which preserves tied weights."""

    def __init__(self, module: Any) -> None:
        self.embed = module.embed
        self.head = module.head


class SplitModule(NamedTuple):
    """A module and its parts, each as pure functions.

    Attributes:
        name: Class name of the module, for error messages.
        full: The unsplit module.
        ends: The `embed` and `head` submodules.
        block: The first block. It computes any block, given that block's parameters.
        num_blocks: Length of `blocks`.
    """

    name: str
    full: FunctionalModule
    ends: FunctionalModule
    block: FunctionalModule
    num_blocks: int

    def apply_parts(self, params: Params, call: ModelCall) -> Any:
        """Applies all parts in sequence, given the unsplit module's parameters."""
        ends = self.ends.merge(drop_blocks(params))
        x = ends.embed(*call.positional)
        for index in range(self.num_blocks):
            x = self.block.apply(params[BLOCKS][str(index)], x)
        return ends.head(x)


def split_module(model: nnx.Module | ModuleFactory, parts: ModuleParts) -> SplitModule:
    """Splits a module that is known to have `embed`, `blocks` and `head`."""
    return SplitModule(
        name=parts.name,
        full=functionalize(model),
        ends=functionalize(select_submodule(model, EmbedAndHead)),
        block=functionalize(select_submodule(model, lambda module: module.blocks[0])),
        num_blocks=len(parts.blocks),
    )


def make_stage_parts(
    module: SplitModule,
    loss: LossFn,
    casts: PrecisionCasts,
    remat: str,
    statistics_axes: tuple[str, ...] = (),
) -> PipelineParts:
    """Builds the `embed`, `block` and `head_loss` functions of a pipeline.

    Each function takes its part's parameters and mutable variables (None if there are
    none), and returns its result together with the updated variables.

    Args:
        module: Result of `split_module`.
        loss: A function `(model, batch) -> loss` that calls the model once.
        casts: Dtype conversions for the configured precision.
        remat: Rematerialization of the blocks.
        statistics_axes: Mesh axes over which batch statistics are reduced.
    """
    ends = module.ends
    block_params = trace_init(module.block.init)

    def run(
        part: FunctionalModule,
        params: Params,
        variables: Params,
        batch: Batch,
        fn: Callable[[Any], Any],
    ) -> tuple[Any, Params]:
        """Returns `fn(part)` in training mode, and the updated variables."""
        params = casts.params(params)
        return call_in_training(part, params, variables, batch, statistics_axes, fn)

    def block(
        params: Params, variables: Params | None, x: jax.Array, batch: Batch
    ) -> tuple[BlockOutput, Params | None]:
        y, updated = checkpoint_block(
            lambda x: run(module.block, params, variables, batch, lambda m: m(x)), remat
        )(x)
        return (y, None), updated  # None: there is no auxiliary loss

    def embed(
        params: Params, variables: Params | None, batch: Batch
    ) -> tuple[jax.Array, Params | None]:
        # The loss may preprocess the batch, so the model's inputs are taken from it.
        args = find_model_call(loss, casts.batch(batch)).positional
        x, variables = run(ends, params, variables, batch, lambda m: m.embed(*args))
        # `nnx.Embed` returns the dtype that it was constructed with, even if its
        # parameters were cast. All blocks need the same input dtype, so promote `x` to
        # the dtype that a block returns. `check_stages` rejects anything but one array.
        (y, _), _ = jax.eval_shape(block, block_params, None, x, batch)
        dtypes = [leaf.dtype for leaf in jax.tree.leaves((x, y))]
        if len(dtypes) == 2 and jnp.promote_types(*dtypes) == dtypes[1]:
            x = x.astype(dtypes[1])
        return x, variables

    def head_loss(
        params: Params, variables: Params | None, x: jax.Array, batch: Batch
    ) -> tuple[Metrics, Params | None]:
        outputs, variables = run(ends, params, variables, batch, lambda m: m.head(x))
        return compute_stage_loss(loss, casts, outputs, batch), variables

    return PipelineParts(embed, block, head_loss)


def compute_stage_loss(
    loss: LossFn, casts: PrecisionCasts, outputs: Any, batch: Batch
) -> Metrics:
    """Returns the metrics of a microbatch, given the model's outputs."""
    factor, examples = pop_weight_factor(batch)
    value = compute_loss_from_outputs(loss, outputs, casts.batch(examples))
    return collect_metrics(apply_weight_factor(jax.tree.map(casts.loss, value), factor))
