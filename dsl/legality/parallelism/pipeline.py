"""Legality rules for pipeline parallelism.

A pipeline distributes a model's blocks over *stages*, one per index of a mesh axis.
With the interleaved schedule, each stage holds several *chunks* of consecutive blocks.

These rules need only the scheme. `pipeline_module` checks a user-defined module.
"""

import itertools
import math
from collections.abc import Iterator

from diamond.dsl.diagnostics.wording import format_count
from diamond.dsl.legality.finding import (
    Finding,
    PathLabel,
    SchemePath,
    label_size,
    suggest_multiple,
    warn_no_effect,
)
from diamond.dsl.legality.training import get_batch_size, list_batch_axes
from diamond.dsl.vocabulary.compression import Cast, Int8, NoCompression
from diamond.dsl.vocabulary.models import Transformer
from diamond.dsl.vocabulary.parallelism import Pipeline, Sequence
from diamond.dsl.vocabulary.plugins import PluginCodec
from diamond.dsl.vocabulary.queries.roles import iter_active_strategies, iter_strategies
from diamond.dsl.vocabulary.queries.stages import count_chunk_blocks, find_listed_bits
from diamond.dsl.vocabulary.scheme import Axis, Scheme

_USE_ONE_CHUNK = "remove `schedule` and `chunks`"


def check_block_count(scheme: Scheme) -> Iterator[Finding]:
    """Requires the blocks of a built-in transformer to fit the stages."""
    model = scheme.model
    if not isinstance(model, Transformer):
        return
    label: PathLabel = (("model", "layers"), format_count(model.layers, "block"))
    for axis, pipeline in iter_active_strategies(scheme, Pipeline):
        yield from check_depth(
            axis, pipeline, model.layers, "`layers` of the model", label
        )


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
                help="give that stage a block, or use fewer stages",
            )
        elif pipeline.blocks and len(pipeline.blocks) != axis.size:
            yield Finding(
                "D101",
                f"`blocks` has {format_count(len(pipeline.blocks), 'number')}, but the "
                f"pipeline has {axis.size} stages",
                path,
                expected="one number for each stage",
                help="change `blocks`, or remove it for the most even cut",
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
            cuts = itertools.accumulate(
                count_chunk_blocks(scheme, pipeline.blocks)[:-1]
            )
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
                    help="change `blocks`, or remove it for the most even cut",
                    labels=((every_path, "the blocks of a segment"),),
                )
        elif num_segments < num_chunks and axis.size <= model.layers:
            if num_segments >= axis.size:
                advice = _suggest_chunks(num_segments // axis.size)
            else:
                advice = f"use at most {num_segments} stages"
                advice += f" and {_USE_ONE_CHUNK}" * (pipeline.chunks > 1)
            if num_chunks <= model.layers:
                advice = f"write `every = {model.layers // num_chunks}`, or {advice}"
            yield Finding(
                "D159",
                f"{strategy} cuts the model {num_chunks - 1} times, but it has only "
                f"{format_count(num_segments - 1, 'bottleneck')}",
                every_path,
                help=advice,
                labels=(label_size(axis, "stages"),),
            )


def check_interleaving(scheme: Scheme) -> Iterator[Finding]:
    """Requires `chunks > 1` if and only if the schedule is `interleaved`.

    That schedule also needs `microbatches` to be a multiple of the stage count.
    """
    for axis, pipeline in iter_active_strategies(scheme, Pipeline):
        path = ("parallelism", axis.name, "chunks")
        message = (
            f"`chunks = {pipeline.chunks}` cannot be combined with "
            f"`schedule = {pipeline.schedule}`"
        )
        if pipeline.schedule == "interleaved" and pipeline.chunks == 1:
            message += ", which needs several chunks"
            advice = "use `schedule = one_f_one_b`"
            yield Finding("D102", message, path, "`chunks` of 2 or more", advice)
        elif pipeline.schedule != "interleaved" and pipeline.chunks > 1:
            advice = "use `schedule = interleaved`, or remove `chunks`"
            yield Finding("D102", message, path, "`chunks = 1`", advice)
        if pipeline.schedule == "interleaved" and pipeline.microbatches % axis.size:
            yield Finding(
                "D103",
                f"`interleaved` processes {axis.size} microbatches at a time, but "
                f"{pipeline.microbatches} is not a multiple of {axis.size}",
                ("parallelism", axis.name, "microbatches"),
                expected=suggest_multiple(pipeline.microbatches, axis.size),
                help="change `microbatches`, or use `schedule = one_f_one_b`",
                labels=(label_size(axis, "stages"),),
            )


def check_microbatch_size(scheme: Scheme) -> Iterator[Finding]:
    """Requires the local batch of one accumulation step to split into microbatches."""
    batch_size = get_batch_size(scheme)
    num_shards = math.prod(axis.size for axis in list_batch_axes(scheme))
    divisor = num_shards * scheme.train.accumulate
    # The compiler checks user-supplied data, and `check_batch_size` an uneven split.
    if batch_size is None or batch_size % divisor:
        return
    local_size = batch_size // divisor
    for axis, pipeline in iter_active_strategies(scheme, Pipeline):
        if local_size % pipeline.microbatches:
            yield Finding(
                "D104",
                f"a pipeline processes {local_size} of {batch_size} examples at "
                f"once, which cannot be split into {pipeline.microbatches} equal "
                "microbatches",
                ("parallelism", axis.name, "microbatches"),
                expected=f"a number that divides {local_size}",
                help="change `microbatches`, or `batch` of the data",
                labels=((("data", "batch"), "the batch"),),
                depends_on=(("parallelism",),),
            )


def check_ring_attention(scheme: Scheme) -> Iterator[Finding]:
    """Rejects ring attention, which cannot run inside a stage."""
    # The stages of any other model take neither method.
    is_built_in = isinstance(scheme.model, Transformer)
    alternative = "`method = all_to_all`" if is_built_in else "`zero` or replicas"
    for axis, _ in iter_active_strategies(scheme, Pipeline):
        for sequence_axis, sequence in iter_active_strategies(scheme, Sequence):
            # Stages run different branches at each tick, but XLA's collective-permute
            # waits for the devices of all stages.
            if sequence.method == "ring":
                yield report_stage_conflict(
                    axis,
                    ("parallelism", sequence_axis.name),
                    "`sequence(method = ring)`",
                    "the ring's collective-permute waits for all stages, which run "
                    "different code",
                    alternative,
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
            alternative = "`remat = none`, or `schedule = one_f_one_b`"
            yield report_stage_conflict(axis, path, setting, reason, alternative)
        elif remat == "offload":
            reason = (
                "a stage keeps its inputs in buffers on its device, and recomputes "
                "blocks during the backward pass"
            )
            yield report_stage_conflict(axis, path, setting, reason, "`remat = block`")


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


def report_stage_conflict(
    axis: Axis, path: SchemePath, setting: str, reason: str, alternative: str
) -> Finding:
    """Returns the error about a setting that does not work inside the stages."""
    return Finding(
        "D105",
        f"{setting} cannot be combined with `pipeline over {axis.name}`: {reason}",
        path,
        expected=alternative,
        help=f"use {alternative}",
        labels=((("parallelism", axis.name), "the pipeline"),),
        is_unbuilt=True,
    )
