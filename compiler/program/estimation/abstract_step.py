"""Traces a training step from shapes alone, to estimate its work and its memory."""

from typing import Any

import jax

from diamond.compiler.backend.compat import dce_jaxpr
from diamond.compiler.plan import ON_HOST, TEMPORARIES, MemoryItem, Plan
from diamond.compiler.program.estimation.liveness import (
    count_host_bytes,
    estimate_peak_bytes,
)
from diamond.compiler.step.context import StepFn


class AbstractStep:
    """A training step as a `jaxpr`, JAX's traced program, without dead code."""

    def __init__(self, step: StepFn, state: Any, batch: Any) -> None:
        jaxpr = jax.make_jaxpr(step)(state, batch).jaxpr
        self.jaxpr, _ = dce_jaxpr(jaxpr, [True] * len(jaxpr.outvars), instantiate=True)
        self._num_leaves = len(jax.tree.leaves(state))

    def estimate_temporaries(self, plan: Plan, is_on_cpu: bool) -> list[MemoryItem]:
        """Returns the step's peak temporary memory, beyond what `plan.memory` lists."""
        jaxpr = self.jaxpr
        # The step writes the new training state into the buffers of the old, whose
        # arrays come first among the inputs and the outputs. An old value that is still
        # needed after its buffer is overwritten must be copied first, which takes
        # memory. On a CPU that can happen, so `aliases` tells the estimate which
        # buffers are shared. On an accelerator, the estimate assumes that one kernel
        # updates a parameter and its optimizer state together. That kernel reads the
        # old values before it overwrites them, so no copy is counted.
        donated = jaxpr.outvars[: self._num_leaves] if is_on_cpu else []
        aliases = list(zip(donated, jaxpr.invars, strict=False))
        # The peak includes the gradients. The plan already lists those, so they are
        # subtracted.
        peak_bytes = estimate_peak_bytes(jaxpr, aliases, is_on_cpu=is_on_cpu)
        grad_bytes = sum(item.bytes for item in plan.memory if item.name == "gradients")
        items = [MemoryItem(TEMPORARIES, max(0, peak_bytes - grad_bytes))]
        if plan.remat == "offload" and (
            offloaded_bytes := estimate_peak_bytes(jaxpr, aliases, count_host_bytes)
        ):
            items.append(MemoryItem(ON_HOST, offloaded_bytes))
        return items
