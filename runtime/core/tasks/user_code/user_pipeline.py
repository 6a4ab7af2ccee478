"""Splits a user-defined NNX module into the functions that pipeline stages run.

The module must have the attributes `embed`, `blocks` and `head`, and calling it must
compute `head(blocks[-1](... blocks[0](embed(x))))`. The blocks are distributed over the
stages and must not share parameters. `embed` and `head` are replicated on every stage,
so these two may share parameters, as tied embeddings do. The `pipeline_checks` module
verifies these conditions.
"""

from dataclasses import dataclass
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from flax import nnx

from diamond.compiler.parallelism.layers.block_loop import get_loop_settings
from diamond.compiler.parallelism.stages.stacked_blocks import BLOCKS, drop_blocks
from diamond.compiler.step.task import Params, trace_init
from diamond.dsl.legality.parallelism.pipeline_module import ModuleParts
from diamond.runtime.core.models.blocks import apply_blocks
from diamond.runtime.core.models.functional import (
    FunctionalModule,
    ModuleFactory,
    functionalize,
    select_submodule,
)
from diamond.runtime.core.tasks.loss_probe import ModelCall
from diamond.runtime.core.tasks.precision import PrecisionCasts
from diamond.runtime.core.tasks.stages import Stages


class EmbedAndHead(nnx.Module):
    """Holds `embed` and `head` in one module, so shared parameters stay shared."""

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


def make_stages(module: SplitModule, casts: PrecisionCasts) -> Stages:
    """Returns the parts of a split module as a pipeline calls them."""
    block_params = jax.eval_shape(casts.params, trace_init(module.block.init))

    def embed(ends: Any, call: ModelCall) -> Any:
        x = ends.embed(*call.positional)
        # `nnx.Embed` returns the dtype that it was constructed with, even if mixed
        # precision has cast its parameters. All blocks run the same compiled code, so
        # the first must get the dtype that the later ones get, which is that of a
        # block's output. If that dtype is wider than that of `x`, `x` is converted to
        # it. If `x` or a block's output is not a single array, nothing is done here,
        # since `check_stages` refuses that model.
        y = jax.eval_shape(lambda *args: module.block.apply(*args), block_params, x)
        dtypes = [leaf.dtype for leaf in jax.tree.leaves((x, y))]
        if len(dtypes) == 2 and jnp.promote_types(*dtypes) == dtypes[1]:
            x = x.astype(dtypes[1])
        return x

    return Stages(module.ends, module.block, embed, lambda ends, x: ends.head(x))


@dataclass
class _PartsInTurn:
    """Computes what a module does from its parts, with the blocks in `apply_blocks`."""

    module: Any
    stages: Stages
    calls_apply_blocks = True

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        module = self.module
        x = self.stages.embed(module, ModelCall(args, kwargs))
        x = apply_blocks(module, module.blocks, lambda block, x: block(x), x, "none")
        return self.stages.head(module, x)


def expose_blocks(model: FunctionalModule, stages: Stages) -> FunctionalModule:
    """Lets an evaluation cut the model before and after its blocks, to pipeline it."""

    def merge(params: Params) -> Any:
        module = model.merge(params)
        is_cut = get_loop_settings().replace_blocks is not None
        return _PartsInTurn(module, stages) if is_cut else module

    return model._replace(merge=merge)
