"""Derives the functions of a pipeline's stages from the trace of a user's loss.

A model computes what comes before and after its blocks in one piece of code, which may
hold the loss too. So a trace of the loss is cut before and after the blocks, as it is
for stages on hosts of their own (`compiler/step/offload/sections.py`).

A block's batch statistics leave it as further results, beside its output. They are not
sent on: the block's own stage computes its new running averages from them.
"""

import functools
import itertools
from collections.abc import Callable, Iterable
from operator import attrgetter
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from flax.nnx.traversals import flatten_mapping, unflatten_mapping

from diamond.compiler.backend.compat import dce_jaxpr
from diamond.compiler.parallelism.layers.remat import checkpoint_block
from diamond.compiler.parallelism.model_axes import ModelAxes
from diamond.compiler.parallelism.stages.block_paths import Keys
from diamond.compiler.parallelism.stages.stacked_blocks import (
    BLOCKS,
    BlockPlace,
    PipelineParts,
    drop_blocks,
    lift_blocks,
)
from diamond.compiler.program.measure import trace_model
from diamond.compiler.step.model_variables import join_trees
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
    collect_metrics,
    make_zeros,
)
from diamond.compiler.step.weighted_loss import apply_weight_factor, pop_weight_factor
from diamond.dsl.legality.parallelism.pipeline_module import HostObstacle

Updates = dict[Keys, jax.Array]
_get_metrics, _get_stacks = attrgetter("metrics"), attrgetter("blocks")


class _Outcome(NamedTuple):
    """What a pass through the whole model gives.

    Attributes:
        metrics: The loss and any further metrics.
        ends: The variables outside the blocks that it has changed.
        blocks: Those of the blocks, each as a stack with a row for every block.
    """

    metrics: Any
    ends: Updates
    blocks: Updates


def make_section_parts(
    whole: Task,
    stateless: LossFn,
    num_blocks: int,
    remat: str,
    shapes: BatchShapes,
    may_pack: bool,
) -> Callable[..., PipelineParts]:
    """Returns `Task.pipeline_parts`.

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
    path, batch = whole.block_use.path, dict(shapes)
    layers = select_block(trace_model(whole), 0, path)

    @functools.cache
    def cut(pooled: tuple[str, ...]) -> Sections:
        run = functools.partial(_run_model, whole, stateless, num_blocks, pooled)
        return Sections(run, layers, num_blocks, path)

    sections = cut(())
    sections.check(batch, _get_metrics)
    x = jax.eval_shape(sections.embed, {}, None, batch)
    is_sent, early = _divide_outcome(sections, layers, x, batch)
    sent = [*itertools.compress(x, is_sent)]
    are_floats = all(jnp.issubdtype(each.dtype, jnp.floating) for each in sent)
    if len(sent) != 1 and not (may_pack and are_floats):
        raise NoSectionsError(f"they pass {len(sent)} arrays on, and a stage sends one")
    params = drop_blocks(select_block(whole.abstract_params(), 0, path))
    for name in select_read(sections.block, params, x, batch):
        raise NoSectionsError(f"beside their input, they get values of `{name}`")

    @functools.cache
    def make_parts(pooled: tuple[str, ...]) -> PipelineParts:
        return _make_parts(cut(pooled), is_sent, early, remat)._replace(path=path)

    def pipeline_parts(_: ModelAxes, pooled: tuple[str, ...] = ()) -> PipelineParts:
        return make_parts(pooled)

    return pipeline_parts


def _run_model(
    whole: Task,
    stateless: LossFn,
    num_blocks: int,
    pooled: tuple[str, ...],
    state: Params,
    batch: Batch,
) -> _Outcome:
    """Computes the loss from the parameters and the variables, which are one tree."""
    factor, examples = pop_weight_factor(batch)
    if whole.variables is None:
        value, variables = stateless(state, examples), {}
    else:
        # The indices seed dropout. They are missing where only shapes are traced.
        indices = jnp.arange(len(jax.tree.leaves(examples)[0]), dtype=jnp.uint32)
        examples = {EXAMPLE_INDICES: indices, **examples}
        value, variables = whole.variables.loss(pooled)(state, state, examples)
    given = set(map(id, jax.tree.leaves(state)))
    after = flatten_mapping(lift_blocks(variables, whole.block_use.path))
    changed = {keys: x for keys, x in after.items() if id(x) not in given}
    rows: dict[Keys, list[Any]] = {
        keys[2:]: [after.get((BLOCKS, str(i), *keys[2:])) for i in range(num_blocks)]
        for keys in changed
        if keys[0] == BLOCKS
    }
    if any(x is None for row in rows.values() for x in row):
        raise NoSectionsError("they share a variable")
    return _Outcome(
        collect_metrics(apply_weight_factor(value, factor)),
        {keys: x for keys, x in changed.items() if keys[0] != BLOCKS},
        {keys: jnp.stack(row) for keys, row in rows.items()},
    )


def _divide_outcome(
    sections: Sections, layers: Params, x: list[Any], batch: BatchShapes
) -> tuple[list[bool], set[Keys]]:
    """Returns which of `x` a stage sends, and the variables that the embedding updates.

    Raises:
        NoSectionsError: If a stage cannot update its variables by itself.
    """
    outcome = jax.eval_shape(sections.head, {}, x, batch)
    if not (outcome.ends or outcome.blocks):
        return [True] * len(x), set()

    def find_read(
        function: Callable[..., Any], *more: Any
    ) -> tuple[Params, list[bool]]:
        jaxpr = jax.make_jaxpr(lambda *args: function(*args, *more))(layers, x, batch)
        _, is_read = dce_jaxpr(jaxpr.jaxpr, [True] * len(jaxpr.out_avals))
        flags = jax.tree.unflatten(jax.tree.structure((layers, x, batch)), is_read)
        return flatten_mapping(flags[0]), flags[1]

    def pass_block(layers: Params, x: list[Any], batch: Batch) -> Iterable[Any]:
        return [*itertools.compress(sections.block(layers, x, batch), is_sent)]

    in_head, is_sent = find_read(sections.head, _get_metrics)
    # What a block needs for an output that is sent must be sent to it too.
    for _ in x:
        in_block, is_needed = find_read(pass_block)
        is_sent = [a or b for a, b in zip(is_sent, is_needed, strict=True)]
    in_embed, _ = find_read(
        lambda layers, _, batch: sections.embed(layers, None, batch)
    )
    # A stage repeats its forward pass, and must get the same outputs from that.
    updated = outcome.ends | {(BLOCKS, *keys): y for keys, y in outcome.blocks.items()}
    for keys, y in updated.items():
        is_read = in_embed[keys] or in_block[keys] or in_head[keys]
        if is_read or not jnp.issubdtype(y.dtype, jnp.floating):
            name = "/".join(keys[keys[0] == BLOCKS :])
            raise NoSectionsError(f"it updates `{name}`, which is no running average")
    early = set()
    for keys in outcome.ends:
        _, reads = find_read(sections.head, lambda all, keys=keys: all.ends[keys])
        if any(is_read > sent for is_read, sent in zip(reads, is_sent, strict=True)):
            raise NoSectionsError(HostObstacle.UPDATES)
        if not any(reads):
            early.add(keys)
    _, reads = find_read(sections.head, _get_stacks)
    if any(itertools.compress(reads, is_sent)):
        raise NoSectionsError(HostObstacle.UPDATES)
    return is_sent, early


def _make_parts(
    sections: Sections, is_sent: list[bool], early: set[Keys], remat: str
) -> PipelineParts:
    """Returns the functions of the stages, given the results of `_divide_outcome`."""

    def select_early(outcome: _Outcome) -> Updates:
        return {keys: x for keys, x in outcome.ends.items() if keys in early}

    def select_late(outcome: _Outcome) -> tuple[Any, Updates]:
        late = {keys: x for keys, x in outcome.ends.items() if keys not in early}
        return outcome.metrics, late

    # With `jit`, the blocks of a stage and the passes of a schedule share their traces.
    embed, block = (jax.jit(x, inline=True) for x in (sections.embed, sections.block))
    head = jax.jit(sections.head, static_argnums=3, inline=True)

    def pack(arrays: list[jax.Array]) -> jax.Array:
        sent = [*itertools.compress(arrays, is_sent)]
        return sent[0] if len(sent) == 1 else jnp.concatenate([*map(jnp.ravel, sent)])

    def unpack(packed: jax.Array, batch: Batch) -> list[jax.Array]:
        if is_sent == [True]:
            return [packed]
        types = jax.eval_shape(embed, {}, None, batch)
        sizes = [each.size for each in itertools.compress(types, is_sent)]
        parts = iter(jnp.split(packed.ravel(), [*itertools.accumulate(sizes)][:-1]))
        return [
            next(parts).reshape(x.shape).astype(x.dtype) if flag else make_zeros(x)
            for x, flag in zip(types, is_sent, strict=True)
        ]

    def run_embed(params: Params, variables: Params, batch: Batch) -> Any:
        layers = join_trees(params, variables)
        updates = head(layers, None, batch, select_early) if early else {}
        return pack(embed(layers, None, batch)), _update(variables, updates)

    def run_block(
        params: Params, variables: Params, x: Any, batch: Batch, place: BlockPlace
    ) -> Any:
        layers = {**(place.variables or {}), BLOCKS: join_trees(params, variables)}
        apply = functools.partial(block, layers, batch=batch, index=place.index)
        y = checkpoint_block(apply, remat)(unpack(x, batch))
        stacks = head(layers, y, batch, _get_stacks) if variables else {}
        updates = {keys: stack[place.index] for keys, stack in stacks.items()}
        return (pack(y), None), _update(variables, updates)

    def run_head(params: Params, variables: Params, x: Any, batch: Batch) -> Any:
        layers = join_trees(params, variables)
        metrics, updates = head(layers, unpack(x, batch), batch, select_late)
        return metrics, _update(variables, updates)

    return PipelineParts(run_embed, run_block, run_head)


def _update(variables: Params, updates: Updates) -> Params:
    return join_trees(variables, unflatten_mapping(updates)) if updates else variables
