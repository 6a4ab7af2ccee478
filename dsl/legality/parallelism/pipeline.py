"""Legality rules for pipeline parallelism.

A pipeline distributes a model's blocks over *stages*, one per index of a mesh axis.
With the interleaved schedule, each stage holds several *chunks* of consecutive blocks.

These rules need only the scheme. `pipeline_module` checks a user-defined module.
"""

import itertools
import math
from collections.abc import Iterator
from dataclasses import replace

from diamond.dsl.diagnostics.wording import format_count
from diamond.dsl.legality import fixes
from diamond.dsl.legality.finding import (
    Finding,
    Fix,
    PathLabel,
    SchemePath,
    label_size,
    suggest_multiple,
    warn_no_effect,
)
from diamond.dsl.legality.training import (
    count_microbatches,
    get_batch_size,
    list_batch_axes,
)
from diamond.dsl.vocabulary.compression import Cast, Int8, NoCompression
from diamond.dsl.vocabulary.models import Transformer
from diamond.dsl.vocabulary.parallelism import Pipeline, Sequence
from diamond.dsl.vocabulary.plugins import PluginCodec
from diamond.dsl.vocabulary.queries.roles import iter_active_strategies, iter_strategies
from diamond.dsl.vocabulary.queries.stages import count_chunk_blocks, find_listed_bits
from diamond.dsl.vocabulary.scheme import Axis, Parallel, Scheme

_USE_ONE_CHUNK = "remove `schedule` and `chunks`"


def check_block_count(scheme: Scheme) -> Iterator[Finding]:
    """Requires the blocks of a built-in transformer to fit the stages."""
    model = scheme.model
    if not isinstance(model, Transformer):
        return
    label: PathLabel = (("model", "layers"), format_count(model.layers, "block"))
    for axis, pipeline in iter_active_strategies(scheme, Pipeline):
        setting = "`layers` of the model"
        for finding in check_depth(axis, pipeline, model.layers, setting, label):
            ways = _list_cut_fixes(scheme, axis, pipeline)
            yield replace(finding, fixes=ways)


def _use_one_chunk(axis: Axis) -> Fix:
    path = ("parallelism", axis.name)
    edits = ((*path, "schedule"), Pipeline.schedule), ((*path, "chunks"), 1)
    return Fix(f"{_USE_ONE_CHUNK} over `{axis.name}`", edits)


def _list_cut_fixes(scheme: Scheme, axis: Axis, pipeline: Pipeline) -> tuple[Fix, ...]:
    """Returns the ways out if the stages cannot share the blocks as they are told."""
    path = ("parallelism", axis.name)
    ways = [fixes.remove((*path, "blocks"), ())] if pipeline.blocks else []
    if isinstance(model := scheme.model, Transformer):
        every = model.boundary.every if model.boundary else 1
        num_segments = -(-model.layers // every)
        num_chunks = axis.size * pipeline.chunks
        if pipeline.chunks > 1:
            even = num_segments // axis.size
            counts = [
                x for x in (max(pipeline.blocks, default=0), even + 1, even) if x > 1
            ]
            ways += [fixes.write((*path, "chunks"), count) for count in counts]
            ways.append(_use_one_chunk(axis))
        if every > 1 and num_chunks <= model.layers:
            shorter = model.layers // num_chunks
            ways.append(fixes.write(("model", "boundary", "every"), shorter))
        depth = sum(pipeline.blocks) or num_chunks * every
        ways.append(fixes.write(("model", "layers"), depth))
        ways += fixes.resize(axis, [len(pipeline.blocks) or num_segments])
    return (*ways, *fixes.replace_strategy(scheme, axis.name))


def check_depth(
    axis: Axis, pipeline: Pipeline, num_blocks: int, setting: str, *labels: PathLabel
) -> Iterator[Finding]:
    """Requires that a model's blocks can be divided as the pipeline asks.

    Args:
        axis: Mesh axis of the stages.
        pipeline: The strategy over that axis.
        num_blocks: The number of blocks of the model.
        setting: The words for what determines that number, for use in the advice.
        *labels: The places in the scheme that determine it.
    """
    path = ("parallelism", axis.name)
    deepest = max(pipeline.blocks, default=-(-num_blocks // axis.size))
    depth = format_count(num_blocks, "block")
    advice = f"change {setting}, or the size of `{axis.name}`"
    if pipeline.blocks and sum(pipeline.blocks) != num_blocks:
        yield Finding(
            "D101",
            f"`blocks` of the stages add up to {sum(pipeline.blocks)}, but the model "
            f"has {depth}",
            (*path, "blocks"),
            expected=f"numbers that add up to {num_blocks}",
            help="change `blocks`, or remove it for the most even cut",
            labels=labels,
        )
    elif num_blocks < axis.size and not pipeline.blocks:
        yield Finding(
            "D101",
            f"{depth} cannot be spread over {axis.size} stages",
            path,
            expected="at least one block for each stage",
            help=advice,
            labels=(*labels, label_size(axis, "stages")),
        )
    elif pipeline.chunks > max(deepest, 1):
        yield Finding(
            "D101",
            f"{depth} cannot be spread over {axis.size} stages of {pipeline.chunks} "
            f"chunks each, since no stage has more than {deepest}",
            (*path, "chunks"),
            expected="at most as many chunks as the deepest stage has blocks",
            help=_suggest_chunks(deepest),
            labels=(*labels, label_size(axis, "stages")),
        )


def _suggest_chunks(count: int) -> str:
    """Returns the advice to give each stage only `count` chunks."""
    return f"write `chunks = {count}`" if count > 1 else _USE_ONE_CHUNK


def check_listed_blocks(scheme: Scheme) -> Iterator[Finding]:
    """Requires `blocks` to have one number for each stage."""
    for axis, pipeline in iter_active_strategies(scheme, Pipeline):
        path = ("parallelism", axis.name, "blocks")
        if 0 in pipeline.blocks[1:-1]:
            yield Finding(
                "D101",
                "`blocks` leaves a stage in the middle with nothing to compute",
                path,
                expected="0 only for the first or the last stage",
                fixes=_list_cut_fixes(scheme, axis, pipeline),
            )
        elif pipeline.blocks and len(pipeline.blocks) != axis.size:
            yield Finding(
                "D101",
                f"`blocks` has {format_count(len(pipeline.blocks), 'number')}, but the "
                f"pipeline has {axis.size} stages",
                path,
                expected="one number for each stage",
                fixes=_list_cut_fixes(scheme, axis, pipeline),
                labels=(label_size(axis, "stages"),),
            )


def check_listed_bits(scheme: Scheme) -> Iterator[Finding]:
    """Requires a list of bits to have one number for each cut between two stages."""
    for axis, pipeline in iter_active_strategies(scheme, Pipeline):
        for name, bits in find_listed_bits(pipeline.compression).items():
            path = ("parallelism", axis.name, "compression", name)
            if pipeline.schedule == "interleaved":
                yield Finding(
                    "D101",
                    f"a list of `{name}` cannot be combined with `schedule = "
                    "interleaved`, under which several cuts share each link",
                    path,
                    help=f"write one number, or {_USE_ONE_CHUNK}",
                )
            elif len(bits) != axis.size - 1:
                yield Finding(
                    "D101",
                    f"`{name}` has {format_count(len(bits), 'number')}, but "
                    f"{axis.size} stages have {format_count(axis.size - 1, 'cut')}",
                    path,
                    expected="one number for each cut between two stages",
                    help="change the list, write one number for all cuts, or have "
                    "`diamondc plan` fill in `compression = auto`",
                    labels=(label_size(axis, "stages"),),
                )


def check_narrow_cuts(scheme: Scheme) -> Iterator[Finding]:
    """Requires each cut of a pipeline to fall on a bottleneck, if the model has any."""
    model = scheme.model
    if not isinstance(model, Transformer) or model.boundary is None:
        return
    every = model.boundary.every
    every_path = ("model", "boundary", "every")
    if every >= model.layers:  # Another rule reports a model without any bottleneck.
        return
    num_segments = -(-model.layers // every)
    for axis, pipeline in iter_active_strategies(scheme, Pipeline):
        num_chunks = axis.size * pipeline.chunks
        strategy = f"`pipeline over {axis.name}`"
        if pipeline.blocks:
            # An illegal scheme may have a second pipeline.
            alone = replace(scheme, parallelism=(Parallel(pipeline, axis.name),))
            cuts = itertools.accumulate(count_chunk_blocks(alone, pipeline.blocks)[:-1])
            # There is no bottleneck before the first block, or after the last one.
            wide = (x for x in cuts if x % every or x in (0, model.layers))
            if (cut := next(wide, None)) is not None:
                expected = "at least one block for each stage"
                if any(count % every for count in pipeline.blocks[:-1]):
                    expected = f"a multiple of {every} for each stage but the last"
                elif cut and pipeline.chunks > 1:
                    least = (pipeline.chunks - 1) * every + 1
                    expected = f"at least {least} blocks for the last stage"
                yield Finding(
                    "D159",
                    f"{strategy} cuts the model after {format_count(cut, 'block')}, "
                    "where it has no `bottleneck`",
                    ("parallelism", axis.name, "blocks"),
                    expected=expected,
                    fixes=_list_cut_fixes(scheme, axis, pipeline),
                    labels=((every_path, "the blocks of a segment"),),
                )
        elif num_segments < num_chunks and axis.size <= model.layers:
            yield Finding(
                "D159",
                f"{strategy} cuts the model {num_chunks - 1} times, but it has only "
                f"{format_count(num_segments - 1, 'bottleneck')}",
                every_path,
                fixes=_list_cut_fixes(scheme, axis, pipeline),
                labels=(label_size(axis, "stages"),),
            )


def check_interleaving(scheme: Scheme) -> Iterator[Finding]:
    """Requires `chunks > 1` if and only if the schedule is `interleaved`.

    That schedule also needs `microbatches` to be a multiple of the stage count.
    """
    for axis, pipeline in iter_active_strategies(scheme, Pipeline):
        path = ("parallelism", axis.name, "chunks")
        schedule = ("parallelism", axis.name, "schedule")
        message = (
            f"`chunks = {pipeline.chunks}` cannot be combined with "
            f"`schedule = {pipeline.schedule}`"
        )
        if pipeline.schedule == "interleaved" and pipeline.chunks == 1:
            message += ", which needs several chunks"
            ways = fixes.write(path, 2), fixes.write(schedule, Pipeline.schedule)
            yield Finding("D102", message, path, "`chunks` of 2 or more", fixes=ways)
        elif pipeline.schedule != "interleaved" and pipeline.chunks > 1:
            ways = fixes.write(schedule, "interleaved"), fixes.remove(path, 1)
            yield Finding("D102", message, path, "`chunks = 1`", fixes=ways)
        if pipeline.schedule == "interleaved" and pipeline.microbatches % axis.size:
            path, count = (
                ("parallelism", axis.name, "microbatches"),
                pipeline.microbatches,
            )
            # Counts that also divide the batch come first.
            divisors = fixes.list_divisors(_count_local_examples(scheme) or 1)
            fitting = (x for x in divisors if x % axis.size == 0)
            yield Finding(
                "D103",
                f"`interleaved` processes {axis.size} microbatches at a time, but "
                f"{pipeline.microbatches} is not a multiple of {axis.size}",
                path,
                expected=suggest_multiple(count, axis.size),
                fixes=(
                    *fixes.write_nearest(path, count, fitting),
                    *fixes.write_multiple(path, count, axis.size),
                    _use_one_chunk(axis),
                ),
                labels=(label_size(axis, "stages"),),
            )


def _count_local_examples(scheme: Scheme) -> int | None:
    """Returns how many examples a pipeline processes at once, if that is known."""
    batch_size = get_batch_size(scheme)
    num_shards = math.prod(axis.size for axis in list_batch_axes(scheme))
    divisor = num_shards * scheme.train.accumulate
    # The compiler checks user-supplied data, and `check_batch_size` an uneven split.
    return None if batch_size is None or batch_size % divisor else batch_size // divisor


def check_microbatch_size(scheme: Scheme) -> Iterator[Finding]:
    """Requires the local batch of one accumulation step to split into microbatches."""
    batch_size, local_size = get_batch_size(scheme), _count_local_examples(scheme)
    if batch_size is None or local_size is None:
        return
    for axis, pipeline in iter_active_strategies(scheme, Pipeline):
        if local_size % pipeline.microbatches:
            path = ("parallelism", axis.name, "microbatches")
            group = axis.size if pipeline.schedule == "interleaved" else 1
            counts = (x for x in fixes.list_divisors(local_size) if x % group == 0)
            step = batch_size // local_size * count_microbatches(scheme)
            yield Finding(
                "D104",
                f"a pipeline processes {local_size} of {batch_size} examples at "
                f"once, which cannot be split into {pipeline.microbatches} equal "
                "microbatches",
                path,
                expected=f"a number that divides {local_size}",
                fixes=(
                    *fixes.write_nearest(path, pipeline.microbatches, counts),
                    *fixes.write_multiple(("data", "batch"), batch_size, step),
                ),
                labels=((("data", "batch"), "the batch"),),
                depends_on=(("parallelism",),),
            )


def check_ring_attention(scheme: Scheme) -> Iterator[Finding]:
    """Rejects ring attention, which cannot run inside a stage."""
    if not isinstance(scheme.model, Transformer):
        return  # Any other model runs its own attention.
    for axis, _ in iter_active_strategies(scheme, Pipeline):
        for sequence_axis, sequence in iter_active_strategies(scheme, Sequence):
            # Stages run different branches at each tick, but XLA's collective-permute
            # waits for the devices of all stages.
            if sequence.method == "ring":
                path = ("parallelism", sequence_axis.name)
                yield _report_stage_conflict(
                    axis,
                    path,
                    "`sequence(method = ring)`",
                    "the ring's collective-permute waits for all stages, which run "
                    "different code",
                    fixes.write((*path, "method"), "all_to_all"),
                    *fixes.replace_strategy(scheme, sequence_axis.name),
                )


def check_remat(scheme: Scheme) -> Iterator[Finding]:
    """Rejects `remat` policies that conflict with the activations a stage keeps."""
    remat = scheme.train.remat
    path, setting = ("train", "remat"), f"`remat = {remat}`"
    for axis, pipeline in iter_active_strategies(scheme, Pipeline):
        if pipeline.schedule == "zero_bubble" and remat != "none":
            reason = (
                "with `zero_bubble`, a stage keeps activations until it computes the "
                "gradient of its weights"
            )
            schedule = ("parallelism", axis.name, "schedule")
            ways = fixes.write(path, "none"), fixes.write(schedule, Pipeline.schedule)
            yield _report_stage_conflict(axis, path, setting, reason, *ways)
        elif remat == "offload":
            reason = (
                "a stage keeps its inputs in buffers on its device, and recomputes "
                "blocks during the backward pass"
            )
            ways = fixes.write(path, "block"), fixes.write(path, "none")
            yield _report_stage_conflict(axis, path, setting, reason, *ways)


def check_unused_codec_settings(scheme: Scheme) -> Iterator[Finding]:
    """Warns of a codec without a boundary, and of settings that are for parameters."""
    for axis, pipeline in iter_strategies(scheme, Pipeline):
        codec, path = pipeline.compression, ("parallelism", axis.name, "compression")
        subject = f"of `pipeline` over `{axis.name}` has no effect"
        if axis.size == 1 and codec != NoCompression():
            yield warn_no_effect(
                f"`compression` {subject}: nothing is sent over an axis of size 1",
                path,
                "an axis of several devices, or no `compression`",
                ((("mesh", axis.name), "its size"),),
            )
        if isinstance(codec, Cast | Int8 | PluginCodec) and codec.exclude:
            message = f"`exclude` {subject}: stages send activations, not parameters"
            yield warn_no_effect(message, (*path, "exclude"), "no `exclude`")
        # `int8` has feedback by default, so there it does not show an intention.
        if isinstance(codec, Cast) and codec.feedback:
            message = f"`feedback` {subject}: each message is about other tokens"
            yield warn_no_effect(message, (*path, "feedback"), "no `feedback`")


def _report_stage_conflict(
    axis: Axis, path: SchemePath, setting: str, reason: str, *ways: Fix | str
) -> Finding:
    """Returns the error about a setting that does not work inside the stages.

    Each of `ways` is a fix, or only the name of what to use instead.
    """
    names = " or ".join(way for way in ways if isinstance(way, str))
    return Finding(
        "D105",
        f"{setting} cannot be combined with `pipeline over {axis.name}`: {reason}",
        path,
        expected=names or None,
        help=f"use {names}" if names else None,
        fixes=tuple(way for way in ways if isinstance(way, Fix)),
        labels=((("parallelism", axis.name), "the pipeline"),),
        is_unbuilt=True,
    )
