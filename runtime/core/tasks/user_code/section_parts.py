"""Derives pipeline stage functions for a model without `embed` and `head` methods.

Such a model computes what comes before and after its blocks in one piece of code, which
may hold the loss too. So a trace of the loss is cut before and after the blocks, as it
is for stages on hosts of their own (`compiler/step/offload/sections.py`).
"""

import functools
import itertools
from typing import Any

import jax
import jax.numpy as jnp

from diamond.compiler.parallelism.layers.remat import checkpoint_block
from diamond.compiler.parallelism.stages.stacked_blocks import (
    BLOCKS,
    BlockPlace,
    PipelineParts,
    drop_blocks,
)
from diamond.compiler.program.measure import trace_model
from diamond.compiler.step.model_variables import join_trees
from diamond.compiler.step.offload.gradient import make_section_loss
from diamond.compiler.step.offload.sections import (
    NoSectionsError,
    Sections,
    select_block,
    select_read,
)
from diamond.compiler.step.task import (
    EXAMPLE_INDICES,
    Batch,
    BatchShapes,
    LossFn,
    Params,
    Task,
)
from diamond.compiler.step.weighted_loss import apply_weight_factor, pop_weight_factor


def make_section_parts(
    whole: Task,
    stateless: LossFn,
    num_blocks: int,
    remat: str,
    shapes: BatchShapes,
    may_pack: bool,
) -> PipelineParts:
    """Returns the functions that a pipeline's stages call.

    Args:
        whole: The task without a pipeline, whose model has separate blocks.
        stateless: Its training loss, which is used if the model has no variables.
        num_blocks: The number of its blocks.
        remat: Which activations a block recomputes in the backward pass.
        shapes: Those of a batch.
        may_pack: Whether several arrays may pass between stages, as one vector.

    Raises:
        NoSectionsError: If the stages would compute something other than the loss.
    """
    if whole.block_use.obstacle:
        raise NoSectionsError(whole.block_use.obstacle)
    path = whole.block_use.path

    def loss(params: Params, variables: Params, batch: Batch) -> Any:
        factor, examples = pop_weight_factor(batch)
        if whole.variables is None:
            return apply_weight_factor(stateless(params, examples), factor), None
        # The indices seed dropout. They are missing where only shapes are traced.
        indices = jnp.arange(len(jax.tree.leaves(examples)[0]), dtype=jnp.uint32)
        examples = {EXAMPLE_INDICES: indices, **examples}
        # No batch statistics need pooling, since `make_section_loss` refuses them.
        value, variables = whole.variables.loss(())(params, variables, examples)
        return apply_weight_factor(value, factor), variables

    layers = select_block(trace_model(whole), 0, path)
    sections = Sections(make_section_loss(loss, whole), layers, num_blocks, path)
    # With `jit`, the blocks of a stage and the passes of a schedule share their traces.
    embed, block, head = (
        jax.jit(section, inline=True)
        for section in (sections.embed, sections.block, sections.head)
    )
    sections.check(dict(shapes))
    x = jax.eval_shape(embed, {}, None, dict(shapes))
    are_floats = all(jnp.issubdtype(each.dtype, jnp.floating) for each in x)
    if len(x) != 1 and not (may_pack and are_floats):
        raise NoSectionsError(f"they pass {len(x)} arrays on, and a stage sends one")
    params = drop_blocks(select_block(whole.abstract_params(), 0, path))
    for name in select_read(block, params, x, dict(shapes)):
        raise NoSectionsError(f"beside their input, they get values of `{name}`")

    def pack(arrays: list[jax.Array]) -> jax.Array:
        return arrays[0] if len(x) == 1 else jnp.concatenate([*map(jnp.ravel, arrays)])

    def unpack(packed: jax.Array, batch: Batch) -> list[jax.Array]:
        if len(x) == 1:
            return [packed]
        types = jax.eval_shape(embed, {}, None, batch)
        ends = [*itertools.accumulate(each.size for each in types)]
        pairs = zip(jnp.split(packed, ends[:-1]), types, strict=True)
        return [part.reshape(each.shape).astype(each.dtype) for part, each in pairs]

    def run_embed(params: Params, variables: Params, batch: Batch) -> Any:
        return pack(embed(join_trees(params, variables), None, batch)), variables

    def run_block(
        params: Params, variables: Params, x: Any, batch: Batch, place: BlockPlace
    ) -> Any:
        layers = {**(place.variables or {}), BLOCKS: join_trees(params, variables)}
        apply = functools.partial(block, layers, batch=batch, index=place.index)
        y = pack(checkpoint_block(apply, remat)(unpack(x, batch)))
        return (y, None), variables

    def run_head(params: Params, variables: Params, x: Any, batch: Batch) -> Any:
        return head(join_trees(params, variables), unpack(x, batch), batch), variables

    return PipelineParts(run_embed, run_block, run_head, path=path)
