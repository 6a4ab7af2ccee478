"""Finds out how a step computes attention on a kind of device, and describes it.

`explain` prints the description. A run reports the slow choices, and the hosts of a
mesh need the list in order to agree on their kernels.
"""

import warnings
from collections.abc import Sequence

from jax.extend import core
from jax.sharding import AbstractDevice

from diamond.compiler.kernels.attention.table import (
    AttentionChoice,
    list_choices,
)
from diamond.compiler.kernels.trial import TRIAL_FAILS
from diamond.compiler.plan import Plan
from diamond.compiler.plan.plan import list_step_variants
from diamond.compiler.program.estimation.estimates import trace_step
from diamond.compiler.step.task import BatchShapes, Task

_METHODS = {
    "cudnn": "cuDNN's fused kernel",
    "splash": "the fused splash kernel",
    "blockwise": "in blocks",
    "whole": "with all scores in memory",
    "ring": "in blocks around a ring",
}


def list_attention(
    plan: Plan, task: Task, batch_shapes: BatchShapes, device: AbstractDevice | None
) -> list[AttentionChoice]:
    """Returns how a step computes `causal_attention`, once for each distinct call.

    The list is empty for a model without attention, or with its own code for it.
    """
    # This is the step that the estimate of memory traces too, so JAX reuses much of it.
    due = max(list_step_variants(plan), key=len)
    return list_choices(trace_step(plan, task, batch_shapes, due, device).jaxpr)


def describe_attention(choices: Sequence[AttentionChoice]) -> str:
    """Returns the section of `explain` on attention, or "" if there is none."""
    lines = []
    for choice in choices:
        lines.append(describe_choice(choice))
        if choice.reason:
            lines.append(f"  not fused, since {choice.reason}")
    if any(choice.method == "cudnn" for choice in choices):
        lines.append("no figure has cuDNN's workspace, about 2 GiB if rows are packed")
    if any(each.method == "cudnn" and each.case.has_documents for each in choices):
        lines.append("packed rows need cuDNN 9.18.1, except on an H100, H200 or B200")
    return "\n  ".join(["attention", *lines]) if lines else ""


def describe_slow_attention(choices: Sequence[AttentionChoice]) -> str:
    """Returns a warning if an accelerator computes attention in blocks, or else ""."""
    for choice in choices:
        # A trial that fails has already given its own warning.
        if choice.method in ("blockwise", "ring") and TRIAL_FAILS not in choice.reason:
            return (
                f"attention is slow ({describe_choice(choice)}), since {choice.reason}"
            )
    return ""


def warn_of_slow_attention(jaxpr: core.Jaxpr) -> None:
    """Warns if a trace for an accelerator has slow attention. Python shows it once."""
    if slow := describe_slow_attention(list_choices(jaxpr)):
        warnings.warn(slow, RuntimeWarning, stacklevel=1)


def describe_choice(choice: AttentionChoice) -> str:
    """Names a call of attention by its shape, and says how it is computed."""
    case = choice.case
    traits = [f"{case.num_tokens:,} tokens"]
    traits += ["packed documents"] * case.has_documents
    traits += [f"a window of {case.window:,}"] if case.window else []
    return f"{', '.join(traits)}: {_METHODS[choice.method]}"
