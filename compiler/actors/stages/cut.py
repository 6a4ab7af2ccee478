"""Divides a model among stages, so that each holds only the parameters that it reads.

A stage computes a run of consecutive blocks. The first stage also computes what comes
before the blocks, and the last one what comes after them, up to the loss. Which of the
other layers a stage needs is read off a trace of its computation. A layer may turn out
to be read by several stages, as an embedding is if the head is tied to it. The first of
them is then its *owner*, which updates it.

If one block can stand for all, only that one is traced. Otherwise the stages are
cut from a trace of the whole model, by `slices.py`.
"""

import contextlib
import functools
import itertools
import re
from collections.abc import Callable, Hashable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from flax.nnx.traversals import flatten_mapping, unflatten_mapping

from diamond.compiler.actors.stages import balance
from diamond.compiler.actors.stages.products import find_room
from diamond.compiler.actors.stages.slices import SlicedTrace
from diamond.compiler.backend.collector import pause_collector
from diamond.compiler.backend.compat import dce_jaxpr, make_abstract_mesh
from diamond.compiler.parallelism.layers.block_kinds import share_traces
from diamond.compiler.parallelism.layers.block_loop import mark_block
from diamond.compiler.parallelism.model_axes import UNSHARDED
from diamond.compiler.parallelism.stages.block_paths import (
    BlockMap,
    split_block_name,
)
from diamond.compiler.parallelism.stages.stacked_blocks import (
    BLOCKS,
    drop_blocks,
    lift_blocks,
)
from diamond.compiler.passes.begin_plan import make_mesh_axes
from diamond.compiler.passes.count_memory import count_bytes
from diamond.compiler.passes.trace_task import plan_scheme
from diamond.compiler.program.batches import count_examples
from diamond.compiler.program.estimation.count_work import count_work
from diamond.compiler.program.executables import add_shardings
from diamond.compiler.program.measure import trace_model
from diamond.compiler.step.local_loss import make_local_loss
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
    Params,
    Task,
    resize_batch,
)
from diamond.compiler.step.xla_partition import find_partition
from diamond.dsl.legality.fixes import use_zero
from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.queries.hosted import HostedPipeline
from diamond.dsl.vocabulary.queries.stages import count_stage_blocks, get_bottleneck

Tree = Any
_BOUNDARIES = "boundaries"


class StagePart(NamedTuple):
    """What one stage computes and holds.

    Attributes:
        blocks: The indices of its blocks in the model. An outer stage may have none.
        is_first: Whether the embedding precedes them.
        is_last: Whether the head follows them.
        paths: The `/`-joined paths of its parameters.
        borrowed: Those among them that an earlier stage owns.
        room: It keeps its products only if a device then needs at most these bytes.
        form: Empty if the model's blocks are equal. Otherwise it has the shapes that
            enter and leave the stage, and the kind of each of its slices.
        unread: Those of its parameters outside the blocks that no stage reads.
        stage: Its place in the pipeline, from 0.
        kinds: Equal blocks may still differ in their code or their masks. This has the
            kind of each of the stage's, in sorted order.
        pattern: A value for each of its blocks, which is equal for those that compute
            alike. It is empty if bottlenecks lie among them.
        left_out: The blocks that a shallow version of the stage skips (`shallow.py`).
    """

    blocks: range
    is_first: bool
    is_last: bool
    paths: frozenset[str] = frozenset()
    borrowed: frozenset[str] = frozenset()
    room: int = 0
    form: tuple[Any, ...] = ()
    unread: frozenset[str] = frozenset()
    stage: int = 0
    kinds: tuple[int, ...] = ()
    pattern: tuple[Hashable, ...] = ()
    left_out: range = range(0)

    @property
    def slices(self) -> range:
        """The indices of its slices, as `slices.py` counts them."""
        start = 0 if self.is_first else self.blocks.start + 1
        return range(start, self.blocks.stop + 1 + self.is_last)

    def select(self, params: Params) -> Params:
        """Returns this stage's entries of a tree like the whole model's parameters."""
        flat = flatten_mapping(params, sep="/")
        own = {path: x for path, x in flat.items() if path in self.paths}
        return unflatten_mapping(own, sep="/")


class StageFunction:
    """Computes one stage's share of a function of the whole model, such as the loss.

    Args:
        function: Maps the model's parameters and variables, in one tree, and a batch to
            its result.
        shapes: The shapes of that tree. Only those of its first block are read.
        scheme: Says how blocks are recomputed, and where the model has bottlenecks.
        path: Where the model has its blocks.
        folds_encoder: See `LoopSettings`. The cut is chosen without it, since it weighs
            all blocks by the first one.
        is_estimate: Whether the function is only traced.
    """

    def __init__(
        self,
        function: Callable[[Params, Batch], Any],
        shapes: Params,
        scheme: Scheme,
        path: str,
        folds_encoder: bool = False,
        is_estimate: bool = False,
    ) -> None:
        self.path, self.num_blocks = path, len(lift_blocks(shapes, path)[BLOCKS])
        layers = select_block(shapes, 0, path)
        self.sections = Sections(function, layers, self.num_blocks, path, folds_encoder)
        self.bottleneck = get_bottleneck(scheme)
        self._embed = jax.jit(self.sections.embed)
        self.sections.any_index = 0 if self.bottleneck else np.int32(0)
        remat = scheme.train.remat
        self._shared = share_traces(self._run_block, remat, keeps_calls=is_estimate)
        self._is_estimate = is_estimate
        self._read_layers: dict[int | None, set[str]] = {}

    def __call__(
        self,
        part: StagePart,
        layers: Params,
        x: Tree,
        batch: Batch,
        between: Callable[[Tree], Tree] = lambda x: x,
    ) -> Any:
        """Returns the next stage's input, or the function's result at the last stage.

        `layers` has the stage's parameters and the model's variables. `x` lists the
        arrays that enter the stage's first block, and is None at the first stage.
        `between` is applied to them between any two of the stage's blocks.
        """
        others = drop_blocks(lift_blocks(layers, self.path))
        if part.is_first:
            x = self.sections.embed(others, None, batch)
        for index in part.blocks:
            if index in part.left_out:
                continue
            x = x if index == part.blocks.start else between(x)
            with mark_block(index) if part.left_out else contextlib.nullcontext():
                x = self.apply_block(layers, index, x, batch)
        return self.sections.head(others, x, batch) if part.is_last else x

    def apply_block(self, layers: Params, index: int, x: Tree, batch: Batch) -> Tree:
        """Applies the block at `index`, with any bottleneck just before or after it."""
        own = select_block(layers, index, self.path)
        kind: int | None
        if self.bottleneck:
            kind, own = self._move_to_first_like(index, own)
        else:
            kind = self.find_kind(index, batch)
        # Stages hold different layers beside their blocks. Without those that a block
        # does not read, its arguments have the same types at all stages.
        if kind not in self._read_layers:

            def run(own: Params, x: Tree, batch: Batch) -> Tree:
                return self._run_block(kind, (own, batch, np.int32(index)), x)

            self._read_layers[kind] = {*select_read(run, own, x, batch)}
        own = {name: own[name] for name in own.keys() & self._read_layers[kind]}
        return self._shared(kind, (own, batch, np.int32(index)), x)

    def trace_input(self, batch: Any, block: int = 0) -> Tree:
        """Returns the shapes of the arrays that enter a block, the same for all."""
        return jax.eval_shape(self._embed, {}, None, batch)

    def _run_block(self, kind: int | None, operands: Any, x: Tree) -> Tree:
        layers, batch, index = operands
        if self.bottleneck:  # A traced index would make the block read all boundaries.
            return self.sections.block(layers, x, batch, index=kind)
        if kind is None or self._is_estimate:
            return self.sections.block(layers, x, batch, index, kind)
        # The model then has a branch for each kind, as in a loop, and XLA drops the
        # others. Without the branches, bf16 would be rounded in other places.
        return self.sections.block(layers, x, batch, index, np.int32(kind))

    def find_kind(self, index: int, batch: Batch) -> int | None:
        """Returns the first block like that at `index`, or None if all are alike."""
        if not self.sections.block_kinds:
            self.trace_input(batch)
        # A loss may call the model several times, and in different ways.
        forms = [*zip(*filter(any, self.sections.block_kinds), strict=True)]
        return forms.index(forms[index]) if forms else None

    def _move_to_first_like(self, index: int, layers: Params) -> tuple[int, Params]:
        """Returns the first block that has bottlenecks around it as this one does.

        The second result has this block's boundaries in the places of that block's.
        """
        assert self.bottleneck is not None
        every = self.bottleneck.every
        segment, offset = divmod(index, every)
        last = (self.num_blocks - 1) // every
        enters = offset == 0 and segment > 0
        leaves = offset == every - 1 and segment < last
        if not (enters or leaves):
            return 0, layers
        # The first segment starts from the embedding, and the anchors of the last one
        # may read the head. All others differ only in their weights.
        like = segment if segment in (0, last) else 1
        boundaries = {
            str(like - back): layers[_BOUNDARIES][str(segment - back)]
            for back in (0, 1)
            if str(segment - back) in layers[_BOUNDARIES]
        }
        return like * every + offset, layers | {_BOUNDARIES: boundaries}


@pause_collector()
def cut_model(
    hosted: HostedPipeline, task: Task, batch_shapes: BatchShapes
) -> tuple[StagePart, ...]:
    """Returns the part of each stage, without using any device.

    Args:
        hosted: The pipeline. Unless it sets `blocks`, `balance.py` chooses the cut.
        task: The whole model, without a pipeline.
        batch_shapes: The shapes of a global batch.

    Raises:
        ValueError: If the model cannot be cut, or not as the pipeline asks.
    """
    if partition := find_partition(make_mesh_axes(hosted.scheme), task):
        zero = use_zero(hosted.scheme, [partition.axes[-1].name])
        raise ValueError(
            f"XLA shards this model, which it cannot do if the stages of "
            f"`{hosted.axis.name}` are programs of their own; support for this is not "
            f"built yet: {zero.text}, or use the mesh engine"
        )
    # What a stage reads, and its share of the work, do not depend on the batch's size.
    batch = resize_batch(batch_shapes, count_examples(batch_shapes), 1)
    train_batch = dict(batch)
    if task.variables is not None:
        train_batch[EXAMPLE_INDICES] = jax.ShapeDtypeStruct((1,), jnp.uint32)
    shapes = trace_model(task)
    loss = make_section_loss(make_local_loss((), UNSHARDED, task), task)
    plan = functools.partial(plan_scheme, hosted.join_stages(), task, batch_shapes)
    use = task.block_use
    blocks = lift_blocks(shapes, use.path).get(BLOCKS, {}).values()
    are_unlike = use.obstacle or len({*map(jax.tree.structure, blocks)}) > 1
    try:
        _check_task(task)
        divide = _cut_unlike if are_unlike else _cut_equal
        parts = divide(hosted, task, loss, shapes, (train_batch, batch), plan)
    except NoSectionsError as error:
        zero = use_zero(hosted.scheme, [hosted.axis.name])
        advice = zero.text if are_unlike else "use the mesh engine"
        raise ValueError(
            f"the stages of `{hosted.axis.name}` are programs of their own, for which "
            f"the model must be cut between its `blocks`, but {error.reason}; support "
            f"for this is not built yet: {advice}"
        ) from None
    cut = _assign_unread(parts, set(flatten_mapping(task.abstract_params(), sep="/")))
    if empty := [stage for stage, part in enumerate(cut) if not part.paths]:
        raise ValueError(
            f"stage {empty[0]} of `{hosted.axis.name}` would hold no parameter: give "
            "it a block in `blocks`"
        )
    return cut


def find_holders(parts: Sequence[StagePart]) -> dict[str, list[int]]:
    """Returns the stages that hold each shared parameter, with its owner first."""
    holders: dict[str, list[int]] = {}
    for stage, part in enumerate(parts):
        for path in sorted(part.paths):
            holders.setdefault(path, []).append(stage)
    return {path: stages for path, stages in holders.items() if len(stages) > 1}


def _check_task(task: Task) -> None:
    """Raises `NoSectionsError` unless the model can be computed block by block."""
    if task.block_use.obstacle and not task.block_use.number:
        raise NoSectionsError(task.block_use.obstacle)
    if task.gathers_batch or task.measures_batches:
        raise NoSectionsError("the loss or a metric needs the whole batch at once")
    if not task.measures_like_loss:
        raise NoSectionsError("a metric uses the model in another way than the loss")


def _cut_equal(
    hosted: HostedPipeline, task: Task, loss: Any, shapes: Any, batches: Any, plan: Any
) -> list[StagePart]:
    """Returns the parts of a model in which one block can stand for all.

    `batches` has the shapes of an example for `loss`, and for an evaluation. `plan()`
    plans the whole model.
    """
    # With one mesh in all types, JAX traces the loss only once for all that follows.
    with _trace_for_cpu():
        mesh = jax.sharding.get_abstract_mesh()
        shapes, batches = add_shardings((shapes, batches), jax.P(), mesh)
        train = StageFunction(
            loss, shapes, hosted.scheme, task.block_use.path, is_estimate=True
        )
        train.sections.check(batches[0])
    measure = StageFunction(
        task.measure, shapes, hosted.scheme, train.path, is_estimate=True
    )
    counts = _recall_counts(hosted, train.num_blocks)
    counts = counts or _count_blocks(hosted, train, shapes, batches[0], plan)
    parts = []
    for part in _iter_parts(hosted, counts):
        paths = _find_read(train, part, shapes, batches[0])
        paths |= _find_read(measure, part, shapes, batches[1])
        with _trace_for_cpu():
            kinds = [train.find_kind(i, batches[0]) or 0 for i in part.blocks]
        part = part._replace(paths=paths, kinds=tuple(sorted(kinds)))
        parts.append(part if train.bottleneck else part._replace(pattern=tuple(kinds)))
    return parts


def _cut_unlike(
    hosted: HostedPipeline, task: Task, loss: Any, shapes: Any, batches: Any, plan: Any
) -> list[StagePart]:
    """Like `_cut_equal`, but weighs each block, and each place to cut, by itself."""
    count, path = task.block_use.number, task.block_use.path
    with _trace_for_cpu():
        train = SlicedTrace(loss, task, shapes, batches[0])
        measure = SlicedTrace(task.measure, task, shapes, batches[1])
    crossing = [(*train.list_shapes(block),) for block in range(count + 1)]
    paths = [train.list_paths(i) | measure.list_paths(i) for i in range(count + 2)]
    params = flatten_mapping(task.abstract_params(), sep="/")
    for index in range(count):
        own = {x for x in params if x.startswith(f"{path}/{index}/")}
        # With a penalty on all weights, the last stage would hold the whole model.
        if index < count - 1 and (read := own & paths[-1]):
            raise NoSectionsError(f"the code after them reads `{min(read)}`")
        paths[index + 1] |= own
    if not (counts := _recall_counts(hosted, count)):
        by_kind = {kind: _count_flops(train.slices[kind]) for kind in set(train.kinds)}
        flops = [by_kind[kind] for kind in train.kinds[1:]]
        load = balance.weigh_work(hosted.axis.size, flops[-1], flops[:-1])
        if hosted.scheme.accelerator:
            stream = min(crossing, key=count_bytes)
            load = balance.weigh_devices(hosted, plan(), paths, flops, stream)
        sizes = [*map(count_bytes, crossing[:-1])]
        counts = balance.balance_unlike(hosted.axis.size, load, sizes)
    parts = []
    for part in _iter_parts(hosted, counts):
        kinds = sorted(train.kinds[i] for i in part.slices)
        form = crossing[part.blocks.start], crossing[part.blocks.stop], *kinds
        held = frozenset(x for i in part.slices for x in paths[i])
        pattern = tuple((train.kinds[i + 1], crossing[i]) for i in part.blocks)
        parts.append(part._replace(paths=held, form=form, pattern=pattern))
    return parts


def _iter_parts(hosted: HostedPipeline, counts: Sequence[int]) -> Iterator[StagePart]:
    """Yields the parts that have so many blocks, still without their parameters."""
    for stage, stop in enumerate(itertools.accumulate(counts)):
        blocks, room = range(stop - counts[stage], stop), find_room(hosted, stage)
        yield StagePart(
            blocks, stage == 0, stage == len(counts) - 1, room=room, stage=stage
        )


def _recall_counts(hosted: HostedPipeline, num_blocks: int) -> tuple[int, ...]:
    """Returns the blocks of each stage if the scheme or the run sets them, else ()."""
    counts = count_stage_blocks(hosted.scheme, num_blocks)
    if sum(counts) != num_blocks or (min(counts) < 1 and not hosted.pipeline.blocks):
        raise ValueError(
            f"the model's {num_blocks} blocks cannot be cut into {list(counts)} for "
            f"the stages of `{hosted.axis.name}`: each needs at least one, and "
            f"`blocks` must add up to {num_blocks}"
        )
    if hosted.pipeline.blocks:
        return counts
    # A run keeps its cut, unless it now has other numbers of stages or blocks.
    saved = tuple(map(int, re.findall(r"\d{1,9}", hosted.saved_cut or "")))
    return saved if (len(saved), sum(saved)) == (len(counts), num_blocks) else ()


def _trace_for_cpu() -> Any:
    """Returns a context in which layers choose the same code on every machine."""
    cpu = make_abstract_mesh({}, jax.sharding.AbstractDevice("cpu", None, "cpu"))
    return jax.sharding.use_abstract_mesh(cpu)


def _count_flops(jaxpr: Any) -> float:
    work = count_work(jaxpr)
    return work.product_flops + work.elements


def _count_blocks(
    hosted: HostedPipeline, function: StageFunction, shapes: Any, batch: Any, plan: Any
) -> tuple[int, ...]:
    """Returns how many equal blocks each stage should get."""
    counts = count_stage_blocks(hosted.scheme, function.num_blocks)
    with _trace_for_cpu():
        x = function.trace_input(batch)
    shapes = _keep_blocks(shapes, function.path, range(1))

    def count_flops(section: Callable[..., Any]) -> float:
        return _count_flops(_trace_live(section, shapes, x, batch)[0])

    only_head = StagePart(range(0), is_first=False, is_last=True)
    head = count_flops(functools.partial(function, only_head))
    block = count_flops(lambda p, *rest: function.apply_block(p, 0, *rest))
    load = balance.weigh_work(len(counts), head / block)
    if hosted.scheme.accelerator and hosted.saved_cut != "":
        parts = StagePart(range(0), True, False), StagePart(range(1), False, False)
        paths = [_find_read(function, p, shapes, batch) for p in (*parts, only_head)]
        load = balance.weigh_devices(hosted, plan(), paths, (block, head), x)
    bottleneck = get_bottleneck(hosted.scheme)
    return balance.balance_blocks(counts, load, bottleneck.every if bottleneck else 1)


def _find_read(
    function: StageFunction, part: StagePart, shapes: Params, batch: Any
) -> frozenset[str]:
    """Returns the paths of the arrays that a stage reads or has in its blocks."""
    with _trace_for_cpu():
        x = function.trace_input(batch)
        kinds = {function.find_kind(index, batch) for index in part.blocks}
    # Blocks of one kind read the same layers beside their own.
    is_uniform = len(kinds) == 1 and not function.bottleneck
    traced = part._replace(blocks=part.blocks[:1]) if is_uniform else part
    given = _keep_blocks(shapes, function.path, traced.blocks)
    _, is_read = _trace_live(functools.partial(function, traced), given, x, batch)
    flags = jax.tree.unflatten(jax.tree.structure((given, x, batch)), is_read)[0]

    def is_own(path: str) -> bool:
        place = split_block_name(function.path, path)
        return place is not None and place[0] in part.blocks

    read = (path for path, flag in flatten_mapping(flags, sep="/").items() if flag)
    return frozenset([*read, *filter(is_own, flatten_mapping(shapes, sep="/"))])


def _keep_blocks(shapes: Params, path: str, blocks: range) -> Params:
    """Returns a model's tree without other blocks, whose arrays would slow a trace."""
    if isinstance(path, BlockMap):  # One array may hold a parameter of all blocks.
        return shapes
    flat = flatten_mapping(shapes, sep="/")
    places = {name: split_block_name(path, name) for name in flat}
    kept = {name: flat[name] for name, x in places.items() if not x or x[0] in blocks}
    return unflatten_mapping(kept, sep="/")


def _assign_unread(parts: list[StagePart], params: set[str]) -> tuple[StagePart, ...]:
    """Gives the last stage the parameters that none reads, and settles the owners."""
    unread = frozenset(params).difference(*(part.paths for part in parts))
    parts[-1] = parts[-1]._replace(paths=parts[-1].paths | unread, unread=unread)
    owned: set[str] = set()
    for stage, part in enumerate(parts):
        paths = part.paths & params
        parts[stage] = part._replace(paths=paths, borrowed=paths & owned)
        owned |= paths
    return tuple(parts)


def _trace_live(function: Callable[..., Any], *args: Any) -> tuple[Any, list[bool]]:
    """Returns a function's jaxpr without dead code, and which inputs it reads."""
    with _trace_for_cpu():
        jaxpr = jax.make_jaxpr(function)(*args).jaxpr
    live, is_read = dce_jaxpr(jaxpr, [True] * len(jaxpr.outvars))
    return live, is_read
