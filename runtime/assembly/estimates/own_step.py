"""Prepares one replica of a user's scheme, so that its step can be timed on this CPU.

The speeds that `probes.py` finds hold only roughly for other models, since they depend
on the caches and on XLA's kernels. An error there misleads the planner about how many
steps hide a round. The replica trains on constants, and its results are discarded.
"""

from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import numpy as np

from diamond.compiler.cost.compute import estimate_compute_seconds
from diamond.compiler.cost.machine import Machine
from diamond.compiler.cost.memory import count_peak_bytes
from diamond.compiler.passes.trace_task import plan_scheme
from diamond.compiler.plan import Plan
from diamond.compiler.program.build import build_program
from diamond.compiler.program.estimation.estimates import add_work_and_activations
from diamond.compiler.program.placements import choose_placement
from diamond.compiler.step.task import BatchShapes, Task, resize_batch
from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.queries.regime import find_regime
from diamond.runtime.assembly.data import open_present_sites
from diamond.runtime.assembly.estimates import probes
from diamond.runtime.assembly.session import open_session
from diamond.runtime.core.data.dataset import no_log
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.extensions.external_models.pretrained.start import (
    warn_of_missing_weights,
)
from diamond.runtime.failures import InvalidSchemeError

# A question about a run should neither take minutes nor fill the machine's memory.
MAX_SECONDS, MAX_MEMORY_SHARE = 5.0, 0.25


class OwnStep(NamedTuple):
    """One replica without exchanges, whose `shapes` are its part of a batch."""

    scheme: Scheme
    task: Task
    shapes: BatchShapes
    plan: Plan

    def measure(self, machine: Machine) -> Machine:
        """Returns the machine on which the step is predicted to take its real time."""
        program = build_program(self.scheme, self.task, self.shapes)
        batch = {name: np.ones(x.shape, x.dtype) for name, x in self.shapes.items()}
        [seconds], _ = probes.time_probes(
            [probes.repeat_step(program, lambda _: batch)]
        )
        predicted = estimate_compute_seconds(self.plan, machine)
        return replace(machine, compute_factor=seconds / predicted)


def find_own_step(scheme: Scheme, root: Path, machine: Machine) -> OwnStep | None:
    """Returns a replica to time, or None unless it is a small, plain one on a CPU."""
    train = scheme.train
    # A divided model needs several devices, and a private step needs a run's secrets.
    is_plain = not (scheme.parallelism or train.privacy)
    has_gradients = find_regime(scheme.model).has_gradients
    if machine.platform != "cpu" or not (is_plain and has_gradients):
        return None
    try:
        step = _trace_replica(scheme, root)
    except SchemeError, InvalidSchemeError, ValueError:
        # The caller reports a mistake at its place, or tries other values for `auto`.
        return None
    if choose_placement(step.plan).takes_turns:
        return None  # Its time would include copies, which are priced separately.
    fits = count_peak_bytes(step.plan) <= MAX_MEMORY_SHARE * machine.memory
    is_short = estimate_compute_seconds(step.plan, machine) <= MAX_SECONDS
    return step if fits and is_short else None


def _trace_replica(scheme: Scheme, root: Path) -> OwnStep:
    session = open_session(
        scheme,
        root,
        engine=None,
        user_data=open_present_sites(scheme, root),
        reading=ReadOptions(
            lacks_weights=warn_of_missing_weights(scheme, root, no_log)
        ),
    )
    whole, task = session.plan, session.task
    shapes = resize_batch(session.step_shapes, whole.num_batch_shards, whole.repeats)
    alone = Scheme(scheme.name, session.scheme.model, train=session.scheme.train)
    plan = add_work_and_activations(plan_scheme(alone, task, shapes), task, shapes)
    return OwnStep(alone, task, shapes, plan)
