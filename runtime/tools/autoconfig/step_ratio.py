"""Measures how many steps a scheme needs to match the loss of synchronous training.

The benchmark of the priors and `plan --measure` both use this. It trains with the
reference engine, which gives the numbers of the compiled program on one device and
compiles the model once for all exchanges. For a small model that is the faster way.
"""

import math
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from diamond.dsl.vocabulary import Ema, Replicas, Scheme
from diamond.dsl.vocabulary.queries.roles import get_partition
from diamond.runtime.assembly.session import open_session
from diamond.runtime.core.data import Batch, LocalDataset
from diamond.runtime.core.data.dataset import ALL_ROWS
from diamond.runtime.core.training.session import Session
from diamond.runtime.core.training.trial import run_trial
from diamond.runtime.failures import RunError
from diamond.runtime.tools.autoconfig.priors_table import MAX_RATIO
from diamond.runtime.tools.comparison.curves import (
    NO_TARGET,
    Point,
    Spacing,
    Target,
    ToTarget,
    count_steps_to,
)

# At a constant rate the loss jitters by as much as many steps gain. A short average of
# the parameters removes that, as the decay at the end of a real run would.
AVERAGE = Ema(decay=0.9)
NUM_EVALUATIONS = 12
# An evaluation takes at most this many times the examples of a step.
HELD_OUT_BATCHES = 8
# A curve counts as falling where a third of its steps gains this share of the loss.
LEAST_GAIN = 0.02


class Goal(NamedTuple):
    """The held-out loss that synchronous training has after some steps."""

    steps: int
    loss: float


def make_baseline(scheme: Scheme) -> Scheme:
    """Returns synchronous, uncompressed training on the same batches."""
    # Only a partition makes the batches depend on the mesh.
    mesh = scheme.mesh if get_partition(scheme) else ()
    return replace(scheme, mesh=mesh, replicas=tuple(Replicas(a.name) for a in mesh))


def find_goal(baseline: Scheme, root: Path, seed: int) -> Goal:
    """Trains `baseline` for its `train.steps`, and returns the loss to be matched.

    Raises:
        RunError: If its held-out loss does not fall.
    """
    steps = baseline.train.steps
    gap = math.ceil(steps / NUM_EVALUATIONS)
    until = ToTarget(NO_TARGET, Spacing(gap, gap, gap, gap, False), steps)
    points = _train(baseline, root, seed, until)
    goal = choose_goal(points)
    if goal is None:
        raise RunError(
            f"the held-out loss of the small copy goes from {points[0][1]:.4g} to "
            f"{points[-1][1]:.4g} in {points[-1][0]} synchronous steps, which is too "
            "little to compare exchanges by: check the learning rate, or plan without "
            "--measure"
        )
    return goal


def choose_goal(points: Sequence[Point]) -> Goal | None:
    """Returns the last point at which a curve still falls clearly, if there is one.

    Where a curve is flat, the step at which it crosses a loss is mostly chance.

    Example:
        >>> choose_goal([(10, 3.0), (20, 2.0), (30, 1.5), (40, 1.5), (60, 1.49)])
        Goal(steps=30, loss=1.5)
    """
    for step, loss in reversed(points):
        before = [value for done, value in points if done < step]
        early = [value for done, value in points if done <= step * 2 / 3]
        is_best = bool(early) and loss < min(before)
        if is_best and min(early) - loss > LEAST_GAIN * abs(loss):
            return Goal(step, loss)
    return None


def measure_ratio(scheme: Scheme, root: Path, seed: int, goal: Goal) -> float:
    """Returns a scheme's steps to the goal's loss over the goal's, or infinity."""
    spacing = Spacing(first=math.ceil(goal.steps / 2), least=0.04)
    until = ToTarget(Target(goal.loss), spacing, MAX_RATIO * goal.steps)
    points = _train(scheme, root, seed, until)
    return count_steps_to(goal.loss, points) / goal.steps


def _train(scheme: Scheme, root: Path, seed: int, until: ToTarget) -> list[Point]:
    # One length for the baseline and its rivals, so that they share a compiled model.
    longest = MAX_RATIO * scheme.train.steps
    train = replace(scheme.train, seed=seed, steps=longest, average=AVERAGE)

    def open_trial() -> Session:
        session = open_session(replace(scheme, train=train), root, engine="reference")
        return replace(session, data=_FewHeldOut(session.data, ALL_ROWS))

    return run_trial(open_trial, until).require_points("the small copy")


class _FewHeldOut(LocalDataset):
    def held_out(self) -> Batch:
        most = HELD_OUT_BATCHES * next(iter(self.example_shapes().values())).shape[0]
        examples = self.dataset.held_out().items()
        return {name: x[:: math.ceil(len(x) / most) or 1] for name, x in examples}
