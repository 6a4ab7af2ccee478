"""Legality rules for pipeline parallelism.

A pipeline distributes a model's blocks over *stages*, one per index of a mesh axis.
With the interleaved schedule, each stage holds several *chunks* of consecutive blocks.

The rules in the first half need only the scheme and are run by `rules.check_legality`.
The second half is called by the runtime once a user-defined module is built. Such a
module must consist of `embed`, a list of identical `blocks`, and `head`.
"""

import math
from collections.abc import Iterator
from typing import NamedTuple

from diamond.dsl.legality.finding import (
    USE_ZERO_ADVICE,
    Finding,
    PathLabel,
    SchemePath,
    suggest_multiple,
)
from diamond.dsl.legality.timeline import iter_active_strategies
from diamond.dsl.legality.training import splits_batch
from diamond.dsl.vocabulary.models import Transformer
from diamond.dsl.vocabulary.parallelism import Features, Pipeline, Sequence, Tensor
from diamond.dsl.vocabulary.scheme import Axis, Scheme
from diamond.dsl.vocabulary.tables import term_name


def check_block_count(scheme: Scheme) -> Iterator[Finding]:
    """Requires a built-in transformer's depth to be divisible by stages x chunks."""
    model = scheme.model
    for axis, term in iter_active_strategies(scheme, Pipeline):
        num_chunks = axis.size * term.chunks
        if isinstance(model, Transformer) and model.layers % num_chunks:
            label: PathLabel = (("model", "layers"), f"{model.layers} blocks")
            advice = f"change `layers` of the model, or the size of `{axis.name}`"
            yield _report_uneven_blocks(axis, term, model.layers, advice, label)


def _report_uneven_blocks(
    axis: Axis, term: Pipeline, num_blocks: int, advice: str, *labels: PathLabel
) -> Finding:
    """Returns the error about stages with different numbers of blocks."""
    num_chunks = axis.size * term.chunks
    suffix = f" of {term.chunks} chunks each" if term.chunks > 1 else ""
    return Finding(
        "D101",
        f"{num_blocks} blocks cannot be spread over {axis.size} equal stages{suffix}",
        ("parallelism", axis.name),
        expected=suggest_multiple(num_blocks, num_chunks),
        help=advice,
        labels=(*labels, _label_stages(axis)),
    )


def check_chunks(scheme: Scheme) -> Iterator[Finding]:
    """Requires `chunks > 1` if and only if the schedule is `interleaved`."""
    for axis, term in iter_active_strategies(scheme, Pipeline):
        path = ("parallelism", axis.name, "chunks")
        message = (
            f"`chunks = {term.chunks}` cannot be combined with "
            f"`schedule = {term.schedule}`"
        )
        if term.schedule == "interleaved" and term.chunks == 1:
            message += ", which needs several chunks"
            advice = "use `schedule = one_f_one_b`"
            yield Finding("D102", message, path, "`chunks` of 2 or more", advice)
        elif term.schedule != "interleaved" and term.chunks > 1:
            advice = "use `schedule = interleaved`, or remove `chunks`"
            yield Finding("D102", message, path, "`chunks = 1`", advice)


def check_microbatch_groups(scheme: Scheme) -> Iterator[Finding]:
    """Requires `microbatches` to be a multiple of the stage count if interleaved."""
    for axis, term in iter_active_strategies(scheme, Pipeline):
        if term.schedule == "interleaved" and term.microbatches % axis.size:
            yield Finding(
                "D103",
                f"`interleaved` processes {axis.size} microbatches at a time, but "
                f"{term.microbatches} is not a multiple of {axis.size}",
                ("parallelism", axis.name, "microbatches"),
                expected=suggest_multiple(term.microbatches, axis.size),
                help="change `microbatches`, or use `schedule = one_f_one_b`",
                labels=(_label_stages(axis),),
            )


def check_microbatch_size(scheme: Scheme) -> Iterator[Finding]:
    """Requires the local batch of one accumulation step to split into microbatches."""
    # User-supplied data has no declared batch size, and 0 passes the check.
    batch = getattr(scheme.data, "batch", 0)
    sizes = [axis.size for axis in scheme.mesh if splits_batch(scheme, axis.name)]
    local_batch, remainder = divmod(batch, math.prod(sizes) * scheme.train.accumulate)
    for axis, term in iter_active_strategies(scheme, Pipeline):
        # A nonzero remainder is reported by `check_batch_size`.
        if remainder == 0 and local_batch % term.microbatches:
            yield Finding(
                "D104",
                f"a pipeline processes {local_batch} of {batch} examples at once, "
                f"which cannot be split into {term.microbatches} equal microbatches",
                ("parallelism", axis.name, "microbatches"),
                expected=f"a number that divides {local_batch}",
                help="change `microbatches`, or `batch` of the data",
                labels=((("data", "batch"), "the batch"),),
            )


def check_stage_conflicts(scheme: Scheme) -> Iterator[Finding]:
    """Rejects ring attention and `remat` policies that cannot run inside a stage."""
    for axis, term in iter_active_strategies(scheme, Pipeline):
        for sequence_axis, sequence in iter_active_strategies(scheme, Sequence):
            # Stages run different branches at each tick, but XLA's collective-permute
            # waits for the devices of all stages.
            if sequence.method == "ring":
                yield _report_stage_conflict(
                    axis,
                    ("parallelism", sequence_axis.name),
                    "`sequence(method = ring)`",
                    "the ring's collective-permute waits for all stages, which run "
                    "different code",
                    "`method = all_to_all`",
                )
        if term.schedule == "zero_bubble" and scheme.train.remat != "none":
            yield _report_stage_conflict(
                axis,
                ("train", "remat"),
                f"`remat = {scheme.train.remat}`",
                "with `zero_bubble`, a stage keeps activations until it computes the "
                "gradient of its weights",
                "`remat = none`, or `schedule = one_f_one_b`",
            )
        elif scheme.train.remat == "offload":
            yield _report_stage_conflict(
                axis,
                ("train", "remat"),
                "`remat = offload`",
                "a stage keeps its inputs in buffers on its device, and recomputes "
                "blocks during the backward pass",
                "`remat = block`",
            )


def _report_stage_conflict(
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
    )


def _label_stages(axis: Axis) -> PathLabel:
    """Returns the label that points at the number of stages."""
    return ("mesh", axis.name), f"{axis.size} stages"


EXPECTED_CALL = "head(blocks[-1](.. blocks[0](embed(x))))"


class ModuleParts(NamedTuple):
    """A JAX-free summary of a user-defined module's structure.

    Attributes:
        name: Class name of the module.
        missing_parts: Problems with `embed`, `blocks` or `head`, as phrases.
        blocks: For each block, the `(path, array type)` of each parameter.
        shared: Pairs of paths that alias one parameter, at least one of them in a
            block.
        outside: Paths of parameters that belong to none of the three parts.
    """

    name: str
    missing_parts: tuple[str, ...] = ()
    blocks: tuple[tuple[tuple[str, str], ...], ...] = ()
    shared: tuple[tuple[str, str], ...] = ()
    outside: tuple[str, ...] = ()


def check_module_parts(scheme: Scheme, parts: ModuleParts) -> Iterator[Finding]:
    """Checks that a user-defined module can be split into pipeline stages.

    Example:
        >>> from diamond.dsl.vocabulary import Parallel
        >>> scheme = Scheme(
        ...     "a",
        ...     mesh=(Axis("stage", 2),),
        ...     parallelism=(Parallel(Pipeline(), "stage"),),
        ... )
        >>> [finding] = check_module_parts(scheme, ModuleParts("Net", blocks=((),) * 3))
        >>> finding.code, finding.expected
        ('D101', 'a multiple of 2, such as 2 or 4')
    """
    for axis, term in iter_active_strategies(scheme, Pipeline):
        yield from _check_other_strategies(scheme, axis)
        yield from _check_parts(parts, axis)
        yield from _check_equal_blocks(parts, axis)
        num_blocks = len(parts.blocks)
        if not parts.missing_parts and num_blocks % (axis.size * term.chunks):
            advice = f"change `blocks` of `{parts.name}`, or the size of `{axis.name}`"
            yield _report_uneven_blocks(axis, term, num_blocks, advice)


def _check_other_strategies(scheme: Scheme, axis: Axis) -> Iterator[Finding]:
    """Rejects strategies that need the sharding-aware layers of built-in models."""
    for other_axis, term in iter_active_strategies(scheme, object):
        if isinstance(term, Tensor | Sequence | Features):
            yield _report_stage_conflict(
                axis,
                ("parallelism", other_axis.name),
                f"`{term_name(term)}`",
                "the layers of your model do not support sharding",
                "`zero` or replicas",
            )


def _check_parts(parts: ModuleParts, axis: Axis) -> Iterator[Finding]:
    """Requires all three parts, with no stray parameters and none tied to a block."""
    strategy = f"`pipeline over {axis.name}`"
    name = parts.name
    if parts.missing_parts:
        yield _report_bad_module(
            axis,
            f"{strategy} splits your model into `embed`, `blocks` and `head`, but "
            f"{'; '.join(parts.missing_parts)}",
            "a list `blocks` of identical modules between `embed` and `head`, and the "
            f"call `{EXPECTED_CALL}`",
            f"give the parts of `{name}` these names, or {USE_ZERO_ADVICE}",
        )
    if parts.shared:
        first, second = parts.shared[0]
        yield _report_bad_module(
            axis,
            f"`{first}` and `{second}` of `{name}` are the same parameter, but "
            f"{strategy} would put it on several stages",
            "blocks that share no parameters",
            f"share parameters only between `embed` and `head`, or {USE_ZERO_ADVICE}",
        )
    if parts.outside:
        yield _report_bad_module(
            axis,
            f"`{parts.outside[0]}` of `{name}` is outside the parts that {strategy} "
            "splits",
            "all parameters in `embed`, `blocks` or `head`",
            f"move it into one of them, or {USE_ZERO_ADVICE}",
        )


def _check_equal_blocks(parts: ModuleParts, axis: Axis) -> Iterator[Finding]:
    """Reports the first block whose parameter names or types differ from block 0.

    Blocks are stacked into one array per parameter and run by the same traced code.
    """
    for index, block in enumerate(parts.blocks):
        first_types, types = dict(parts.blocks[0]), dict(block)
        for path in sorted({*first_types, *types}):
            expected = first_types.get(path, "missing")
            actual = types.get(path, "missing")
            if actual != expected:
                yield report_unequal_blocks(
                    axis,
                    f"`blocks/0/{path}` of `{parts.name}` is {expected}, but "
                    f"`blocks/{index}/{path}` is {actual}",
                )
                return


def report_unequal_blocks(axis: Axis, message: str) -> Finding:
    """Returns the error about blocks that differ in more than parameter values."""
    expected = "identical blocks that preserve the shape of their input"
    advice = "move the differences to `embed` or `head`"
    return _report_bad_module(axis, message, expected, advice, code="D124")


def report_call_mismatch(axis: Axis, name: str, reason: str) -> Finding:
    """Returns the error about a module that does more than call its parts in order."""
    return _report_bad_module(
        axis,
        f"`{name}` does not compute `{EXPECTED_CALL}`, which "
        f"`pipeline over {axis.name}` requires: {reason}",
        f"a model that computes `{EXPECTED_CALL}`",
        "move all other computation into `embed`, `blocks` or `head`; blocks may only "
        "differ in their parameters",
    )


def report_unsupported_loss(axis: Axis, action: str) -> Finding:
    """Returns the error about a loss that needs more than the model's output.

    Args:
        axis: Mesh axis of the pipeline.
        action: Verb phrase for the offending use, e.g. "reads `head` of the model".
    """
    return _report_bad_module(
        axis,
        f"your loss {action}, but with `pipeline over {axis.name}` the last stage "
        "only has the model's output",
        expected="a loss that calls the model once and only uses its output",
        advice="replace parameter penalties with the optimizer's `weight_decay`, or "
        "use `zero`",
        code="D125",
    )


def _report_bad_module(
    axis: Axis, message: str, expected: str, advice: str, code: str = "D123"
) -> Finding:
    """Returns an error about user-defined code, located at the pipeline strategy."""
    path: SchemePath = ("parallelism", axis.name)
    return Finding(code, message, path, expected, advice, (_label_stages(axis),))
