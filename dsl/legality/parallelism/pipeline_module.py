"""Legality rules for pipelining a user-defined module.

A pipeline distributes a model's blocks over *stages*, one per index of a mesh axis. The
runtime finds those in the model's trace, and then calls these rules.
"""

from collections.abc import Iterator
from dataclasses import replace
from enum import StrEnum

from diamond.dsl.legality.finding import (
    Finding,
    SchemePath,
    label_size,
)
from diamond.dsl.legality.parallelism.pipeline import check_depth
from diamond.dsl.vocabulary.parallelism import Pipeline
from diamond.dsl.vocabulary.queries.stages import count_stage_blocks
from diamond.dsl.vocabulary.scheme import Axis, Scheme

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


def check_own_depth(
    scheme: Scheme, axis: Axis, pipeline: Pipeline, num_blocks: int, name: str
) -> Iterator[Finding]:
    """Requires the module's blocks to fit the stages, and unequal ones to be listed.

    A checkpoint is read without the module, so the scheme must say where it was cut.
    """
    findings = list(check_depth(axis, pipeline, num_blocks, f"the blocks of {name}"))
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


def allows_hosts(obstacle: str) -> bool:
    """Returns whether stages on hosts of their own take blocks with this obstacle."""
    # Every second part is a name in backticks, and is not compared.
    return all(obstacle.split("`")[::2] != x.split("`")[::2] for x in HostObstacle)


def report_uncut(axis: Axis, reason: str) -> Finding:
    """Returns the error about a model whose trace the mesh engine cannot cut."""
    return _report_bad_module(
        axis,
        f"`pipeline over {axis.name}` cuts the model between its blocks, but {reason}",
        "a list of blocks with equal tensors, each applied to the one before",
        f"{_USE_HOSTS}, or " * allows_hosts(reason) + _use_zero(axis),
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
