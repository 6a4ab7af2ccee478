"""Legality rules for pipelining a user-defined module.

A pipeline distributes a model's blocks over *stages*, one per index of a mesh axis. A
module that consists of `embed`, a list of identical `blocks`, and `head` is split into
these parts. Any other model is cut from its trace. The runtime calls these rules once
it has built the module.
"""

from collections.abc import Iterator
from dataclasses import replace
from enum import StrEnum
from typing import NamedTuple

from diamond.dsl.legality.finding import (
    Finding,
    SchemePath,
    label_size,
)
from diamond.dsl.legality.parallelism.pipeline import check_depth
from diamond.dsl.vocabulary.parallelism import Pipeline
from diamond.dsl.vocabulary.queries.roles import iter_active_strategies
from diamond.dsl.vocabulary.queries.stages import count_stage_blocks
from diamond.dsl.vocabulary.scheme import Axis, Scheme

EXPECTED_CALL = "head(blocks[-1](.. blocks[0](embed(x))))"
_USE_HOSTS = "give each stage a host with `diamondc launch --engine actors`"


class HostObstacle(StrEnum):
    """The reasons against one program for all blocks that also rule out hosted stages.

    Imported folders store their reason as text, so the wording must stay. Each `{}`
    stands for the name of a block.
    """

    UPDATES = "the model updates batch statistics or other variables"
    NO_LIST = "the model calls no list that holds only blocks"
    NO_PARAMETERS = "they have an `nnx.Embed`, or are no list with parameters"
    BACKWARDS = "the output of `{}` would have to cross backwards to `{}`"
    REENTERED = "their arrays are read elsewhere, or their output enters them again"
    TRANSFORMED = "they are called inside a JAX transformation"
    ENTANGLED = (
        "their parameters are shared or read elsewhere, or they are called out of "
        "order or inside a JAX transformation"
    )


class ModuleParts(NamedTuple):
    """A JAX-free summary of a user-defined module's structure.

    Attributes:
        name: Class name of the module.
        blocks: For each block, the `(path, array type)` of each parameter.
        tied_paths: Pairs of paths that alias one parameter, at least one of them in a
            block.
        stray_paths: Paths of parameters that belong to none of the three parts.
    """

    name: str
    blocks: tuple[tuple[tuple[str, str], ...], ...] = ()
    tied_paths: tuple[tuple[str, str], ...] = ()
    stray_paths: tuple[str, ...] = ()


def check_module_parts(scheme: Scheme, parts: ModuleParts) -> Iterator[Finding]:
    """Checks that a user-defined module can be split into pipeline stages.

    Example:
        >>> from diamond.dsl.vocabulary import Parallel
        >>> scheme = Scheme(
        ...     "a",
        ...     mesh=(Axis("stage", 2),),
        ...     parallelism=(Parallel(Pipeline(), "stage"),),
        ... )
        >>> [finding] = check_module_parts(scheme, ModuleParts("Net", blocks=((),)))
        >>> finding.code, finding.expected
        ('D101', 'at least one block for each stage')
    """
    for axis, pipeline in iter_active_strategies(scheme, Pipeline):
        yield from _check_parts(parts, axis)
        yield from _check_equal_blocks(parts, axis)
        name = f"`{parts.name}`"
        yield from check_own_depth(scheme, axis, pipeline, len(parts.blocks), name)


def check_own_depth(
    scheme: Scheme, axis: Axis, pipeline: Pipeline, num_blocks: int, name: str
) -> Iterator[Finding]:
    """Requires the module's blocks to fit the stages, and unequal ones to be listed.

    A checkpoint is read without the module, so the scheme must say where it was cut.
    """
    findings = list(check_depth(axis, pipeline, num_blocks, f"`blocks` of {name}"))
    yield from findings
    if num_blocks % axis.size and not (findings or pipeline.blocks):
        counts = count_stage_blocks(replace(scheme, model=None), num_blocks)
        yield Finding(
            "D101",
            f"{num_blocks} blocks cannot be spread over {axis.size} equal stages",
            ("parallelism", axis.name),
            help=f"list the blocks of each stage: `blocks = {list(counts)}`",
            labels=(label_size(axis, "stages"),),
        )


def _check_parts(parts: ModuleParts, axis: Axis) -> Iterator[Finding]:
    """Requires that no parameter is outside the parts, or tied to a block."""
    strategy = f"`pipeline over {axis.name}`"
    name = parts.name
    if parts.tied_paths:
        first, second = parts.tied_paths[0]
        yield _report_bad_module(
            axis,
            f"`{first}` and `{second}` of `{name}` are the same parameter, but "
            f"{strategy} would put it on several stages",
            "blocks that share no parameters",
            f"share parameters only between `embed` and `head`, or {_use_zero(axis)}",
        )
    if parts.stray_paths:
        yield _report_bad_module(
            axis,
            f"`{parts.stray_paths[0]}` of `{name}` is outside the parts that "
            f"{strategy} splits",
            "all parameters in `embed`, `blocks` or `head`",
            f"move it into one of them, or {_use_zero(axis)}",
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
    advice = f"move the differences to `embed` or `head`, or {_USE_HOSTS}"
    return _report_bad_module(axis, message, expected, advice, code="D124")


def allows_hosts(obstacle: str) -> bool:
    """Returns whether stages on hosts of their own take blocks with this obstacle."""
    # Every second part is a name in backticks, and is not compared.
    return all(obstacle.split("`")[::2] != x.split("`")[::2] for x in HostObstacle)


def report_uncut(axis: Axis, reason: str, has_hosts: bool = True) -> Finding:
    """Returns the error about a model whose trace the mesh engine cannot cut.

    `has_hosts` is False if stages on hosts of their own would find no blocks in it.
    """
    return _report_bad_module(
        axis,
        f"`pipeline over {axis.name}` cuts the model between its blocks, but {reason}",
        "a list of blocks with equal tensors, each applied to the one before",
        f"{_USE_HOSTS}, or " * (has_hosts and allows_hosts(reason)) + _use_zero(axis),
    )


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


def report_unsupported_loss(axis: Axis, action: str, name: str = "pipeline") -> Finding:
    """Returns the error about a loss that needs more than the model's output.

    Args:
        axis: Mesh axis of the strategy.
        action: Verb phrase for the offending use, e.g. "reads `head` of the model".
        name: That of the strategy.
    """
    holder = "the last stage" if name == "pipeline" else "it"
    return _report_bad_module(
        axis,
        f"your loss {action}, but with `{name} over {axis.name}` {holder} "
        "only has the model's output",
        expected="a loss that calls the model once and only uses its output",
        advice="replace parameter penalties with the optimizer's `weight_decay`, or "
        + _use_zero(axis),
        code="D125",
    )


def _use_zero(axis: Axis) -> str:
    """Returns advice that also suits a scheme with `zero` over other axes."""
    return f"give `{axis.name}` to `zero`, which takes any model"


def _report_bad_module(
    axis: Axis, message: str, expected: str, advice: str, code: str = "D123"
) -> Finding:
    """Returns an error about user-defined code, located at the pipeline strategy."""
    path: SchemePath = ("parallelism", axis.name)
    labels = (label_size(axis, "stages"),)
    return Finding(code, message, path, expected, advice, labels, is_unbuilt=True)
