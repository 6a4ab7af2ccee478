"""Finds out which kernels a step gets on a kind of device, and describes them.

`explain` prints the description. A run reports the slow choices, and the hosts of a
mesh need the list in order to agree on their kernels.
"""

import warnings
from collections.abc import Sequence

from jax.extend import core
from jax.sharding import AbstractDevice

from diamond.compiler.kernels.choice import Choice, list_choices
from diamond.compiler.kernels.trial import TRIAL_FAILS
from diamond.compiler.plan import Plan
from diamond.compiler.plan.plan import list_step_variants
from diamond.compiler.program.estimation.estimates import trace_step
from diamond.compiler.step.task import BatchShapes, Task


def list_kernels(
    plan: Plan, task: Task, batch_shapes: BatchShapes, device: AbstractDevice | None
) -> list[Choice]:
    """Returns how a step computes the operations of `kernels/`, once for each case.

    A model's own code for such an operation is not listed.
    """
    # This is the step that the estimate of memory traces too, so JAX reuses much of it.
    due = max(list_step_variants(plan), key=len)
    return list_choices(trace_step(plan, task, batch_shapes, due, device).jaxpr)


def describe_kernels(choices: Sequence[Choice]) -> str:
    """Returns a section of `explain` for each operation of which there is news."""
    sections = []
    for operation in dict.fromkeys(x.operation for x in choices if _is_notable(x)):
        calls: list[str] = []
        notes: list[str] = []
        for choice in (x for x in choices if x.operation is operation):
            reason = choice.reason and f"\n    not fused, since {choice.reason}"
            calls.append(choice.describe() + reason)
            notes += choice.implementation.list_notes(choice.case)
        sections.append("\n  ".join([operation.name, *dict.fromkeys(calls + notes)]))
    return "\n\n".join(sections)


def _is_notable(choice: Choice) -> bool:
    """Returns False for a default that is the same on every device."""
    operation, row = choice.operation, choice.implementation
    is_default = row is operation.settings[operation.default]
    return bool(row.kind or choice.reason or not is_default)


def describe_slow_kernel(choices: Sequence[Choice]) -> str:
    """Returns a warning of a slow row, or of one that was asked for in vain."""
    for choice in choices:
        operation, reason = choice.operation, choice.reason
        # A trial that fails has already given its own warning.
        if not reason or TRIAL_FAILS in reason:
            continue
        if choice.implementation.is_slow:
            return f"{operation.name} is slow ({choice.describe()}), since {reason}"
        # Above the default, a row is passed over with a reason only if it is wanted.
        if choice.implementation is operation.settings[operation.default]:
            setting = f"{operation.variable}={operation.read_setting()}"
            return f"{setting} has no effect ({choice.describe()}), since {reason}"
    return ""


def warn_of_slow_kernel(jaxpr: core.Jaxpr) -> None:
    """Warns if a trace for an accelerator has a slow kernel. Python shows it once."""
    if slow := describe_slow_kernel(list_choices(jaxpr)):
        warnings.warn(slow, RuntimeWarning, stacklevel=1)
