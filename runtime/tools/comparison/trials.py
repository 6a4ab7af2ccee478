"""Runs the trials of a comparison, or reads them from the journal.

A *candidate* is a scheme with one setting of whatever is tuned. A *trial* trains a
candidate with one seed, until the target or `train.steps`.
"""

import contextlib
import math
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

import jax

from diamond.compiler.plan import Plan
from diamond.compiler.program.estimation.estimates import add_work, describe_device
from diamond.dsl.vocabulary import (
    AllReduce,
    Call,
    Local,
    NoCompression,
    Pipeline,
    Replicas,
    Scheme,
    Zero,
)
from diamond.dsl.vocabulary.phases import list_phases
from diamond.dsl.vocabulary.queries.clients import count_data_holders, has_clients
from diamond.dsl.vocabulary.queries.roles import has_population
from diamond.runtime.assembly.preflight import check_hazards, check_new_table
from diamond.runtime.assembly.session import open_session
from diamond.runtime.base.processes import ALONE, Peers
from diamond.runtime.base.processes.peers import fail_together
from diamond.runtime.core.data.dataset import Dataset, LogFn, no_log
from diamond.runtime.core.tasks.user_code.user_parts import NO_USER_PARTS, UserParts
from diamond.runtime.core.training.metrics import Metrics
from diamond.runtime.core.training.session import Session
from diamond.runtime.core.training.shortcuts import take_shortcuts
from diamond.runtime.core.training.trial import count_trial_devices, run_trial
from diamond.runtime.devices import keep_precision
from diamond.runtime.tools.comparison.costs import await_mean
from diamond.runtime.tools.comparison.curves import (
    SPACING,
    Point,
    Spacing,
    Target,
    ToTarget,
    check_measurable,
    count_steps_to,
    has_seeded_exchanges,
    reseed,
)
from diamond.runtime.tools.comparison.identity import (
    NO_PLUGINS,
    PluginDigests,
    hash_held_out,
    identify_training,
)
from diamond.runtime.tools.comparison.journal import Journal, Key
from diamond.runtime.tools.comparison.names import RECORD_KEY, name_training
from diamond.runtime.tools.comparison.programs import (
    SharedPrograms,
    list_differing_numbers,
)

PROGRESS_SECONDS = 10
# So many sessions wait for a candidate that can share their program.
MAX_KEPT = 8
# All metrics of a trial's evaluations, by step.
Evaluations = dict[int, Metrics]


class Candidate(NamedTuple):
    """A scheme that is known to be trainable. It holds neither data nor a program.

    Attributes:
        label: Its name in messages.
        scheme: With epochs converted to steps.
        root: Directory against which its paths are resolved.
        plan: With the work that a step time needs.
        digest: The name of its training in the journal.
        held_out: A digest of the held-out examples.
    """

    label: str
    scheme: Scheme
    root: Path
    plan: Plan
    digest: str
    held_out: str


class Trial(NamedTuple):
    """A finished training.

    Attributes:
        seed: Its `train.seed`.
        steps: Steps to the target, or infinity if it was not reached.
        points: Its curve.
        evaluations: They are empty if the journal of an earlier release has the trial.
    """

    seed: int
    steps: float
    points: list[Point]
    evaluations: Evaluations

    @property
    def is_reached(self) -> bool:
        """Whether it reached the target."""
        return math.isfinite(self.steps)

    @property
    def has_diverged(self) -> bool:
        """Whether it ended at a value that is not finite."""
        return not math.isfinite(self.points[-1][1])

    @property
    def least_steps(self) -> float:
        """The steps to the target, or else all that were trained: a lower bound."""
        return min(self.steps, self.points[-1][0])

    def find_closest(self, target: Target) -> Point:
        """Returns the point that is nearest to the target, or beyond it."""
        return min(self.points, key=lambda point: target.measure_distance(point[1]))


@dataclass
class Trainer:
    """Trains candidates to one target. The largest mesh's devices must be prepared.

    Attributes:
        target: The quality to reach. With an infinite one, trials take all steps.
        journal: Has the finished trials.
        note: Receives the progress.
        plugins: The digests of the user's Python files.
        peers: All train each trial, unless the first one's journal has it.
        user_parts: What replaces each scheme's model, loss or optimizer.
        user_data: What replaces each scheme's data.
        num_devices: The most devices for a mesh, or None to choose them by the scheme.
        num_seeds: With how many seeds a candidate will be trained.
        evaluations: Has all metrics of the finished trials, under the same keys.
        needs_evaluations: Whether to repeat a trial of which only the curve is kept.
        log: Receives the candidate, seed, step and metrics of each new evaluation.
    """

    target: Target
    journal: Journal
    note: LogFn = no_log
    plugins: PluginDigests = NO_PLUGINS
    peers: Peers = ALONE
    user_parts: UserParts = NO_USER_PARTS
    user_data: Dataset | None = None
    num_devices: int | None = None
    num_seeds: int = 3
    evaluations: Journal = field(default_factory=lambda: Journal([], no_log))
    needs_evaluations: bool = False
    log: Callable[[Candidate, int, int, Metrics], None] | None = None
    _optimizers: list[Call] = field(default_factory=list, init=False)
    _trials: dict[tuple[str, int], Trial] = field(default_factory=dict, init=False)

    def inspect(self, label: str, scheme: Scheme, root: Path) -> Candidate:
        """Opens and plans a scheme, which finds most reasons why it cannot train.

        Raises:
            Failure: As for `open_session` and `check_measurable`.
        """
        with keep_precision():
            session = self._open_session(scheme, root, self.note)
            check_measurable(session, self.target, offers_loss=True)
            is_here = scheme.device in (None, "measured")
            is_on_cpu = is_here and jax.default_backend() == "cpu"
            plan = add_work(
                session.plan,
                session.task,
                session.step_shapes,
                is_on_cpu=is_on_cpu,
                device=describe_device(scheme.accelerator),
            )
            held_out = hash_held_out(session)
            identity = identify_training(session, root, self.plugins, held_out)
        digest = self.peers.run_on_first(lambda: name_training(identity, self.journal))
        if not self.peers.run_on_first(lambda: self._has_results(digest)):
            with fail_together(self.peers):
                check_hazards(session, self.note, is_new=True)
            check_new_table(session)
        self._optimizers.append(session.scheme.train.optimizer)
        return Candidate(label, session.scheme, root, plan, digest, held_out)

    def _has_results(self, digest: str) -> bool:
        keys = self.journal.list_keys()
        return any(digest in key and RECORD_KEY not in key for key in keys)

    def run(self, candidate: Candidate, seed: int) -> Trial:
        """Returns a trial from the journal, or trains it and keeps it there."""
        if (candidate.digest, seed) in self._trials:
            return self._trials[candidate.digest, seed]
        # The target belongs to the key because it decides which steps are evaluated.
        # Journals store this key. The spacing's `multiple` follows from the scheme.
        former: Key = ("curve", candidate.digest, seed, *self.target, *SPACING[:-1])
        key = former
        if math.isinf(self.target.value):
            # A curve under the former key has other steps, but the same last value.
            key = (*former, candidate.scheme.train.evaluate)
        name = f"{candidate.label}, seed {seed}"

        def read_stored() -> list[object]:
            found = key if self.journal.get(key) else former
            return [self.journal.get(found), self.evaluations.get(found)]

        stored = self.peers.run_on_first(read_stored)
        points, evaluations = _read_points(stored[0]), _read_evaluations(stored[1])
        if self.needs_evaluations and not evaluations:
            points = []
        source = " (from the journal)" if points else ""
        if not points:
            points, evaluations = self._train(candidate, seed, name)
            self.evaluations.put(key, list(evaluations.items()))
            self.journal.put(key, points)
        trial = Trial(seed, self._count_steps(candidate, points), points, evaluations)
        if trial.is_reached:
            outcome = f"reached at step {math.ceil(trial.steps):,}"
        elif math.isinf(self.target.value) and not trial.has_diverged:
            step, value = points[-1]
            outcome = f"{self.target.metric} {value:.4g} at step {step:,}"
        else:
            verb = "diverged" if trial.has_diverged else "not reached"
            outcome = f"{verb} by step {trial.least_steps:,}"
        self.note(f"{name}: {outcome}{source}")
        self._trials[candidate.digest, seed] = trial
        return trial

    def run_halfway(self, candidate: Candidate, seed: int) -> float:
        """Returns the metric after half of the steps. The target must be infinite."""
        key = ("halfway", candidate.digest, seed, self.target.metric)
        name = f"{candidate.label}, seed {seed}"
        points = _read_points(self.peers.run_on_first(lambda: self.journal.get(key)))
        source = " (from the journal)" if points else ""
        if not points:
            half = math.ceil(candidate.scheme.train.steps / 2)
            points, _ = self._train(candidate, seed, name, half)
            self.journal.put(key, points)
        step, value = points[-1]
        self.note(f"{name}: {self.target.metric} {value:.4g} at step {step:,}{source}")
        return value

    def _await_mean(self, candidate: Candidate, steps: float) -> float:
        """Returns the step from which a model that was judged after `steps` exists."""
        return (
            await_mean(candidate.plan, steps) if self.target.judges_average else steps
        )

    def _count_steps(self, candidate: Candidate, points: list[Point]) -> float:
        """Returns the steps to the target, or infinity."""
        # What was reached amid a round does not count if the round's end lost it.
        distances = (self.target.measure_distance(value) for _, value in points)
        last_miss = max((i for i, x in enumerate(distances) if x > 0), default=0)
        steps = count_steps_to(self.target, points[last_miss:])
        if math.isinf(steps):
            return steps
        # The curve of an earlier release may end amid a round, and pays for a mean.
        return min(self._await_mean(candidate, steps), points[-1][0])

    @cached_property
    def _paths(self) -> list[str]:
        """The numbers in which the candidates differ, as known at the first trial."""
        return list_differing_numbers(self._optimizers)

    @cached_property
    def _programs(self) -> SharedPrograms:
        # A session holds its data, so it is kept only if it may be needed again.
        return SharedPrograms(self._take_shortcuts, MAX_KEPT if self._paths else 1)

    def _take_shortcuts(self, session: Session) -> Session:
        name = session.scheme.train.optimizer.name
        num_trials = len({each for each in self._optimizers if each.name == name})
        if not has_seeded_exchanges(session.scheme):
            num_trials *= self.num_seeds
        return take_shortcuts(session, num_trials, self.num_devices, has_log=False)

    def _open_session(self, scheme: Scheme, root: Path, note: LogFn) -> Session:
        return open_session(
            scheme,
            root,
            num_devices=count_trial_devices(scheme, self.num_devices),
            peers=self.peers,
            user_parts=self.user_parts,
            user_data=self.user_data,
            note=note,
        )

    def _train(
        self, candidate: Candidate, seed: int, name: str, steps: int | None = None
    ) -> tuple[list[Point], Evaluations]:
        root, noted = candidate.root, time.monotonic()
        evaluations: Evaluations = {}

        def open_trial() -> Session:
            shared = self._programs.open(
                candidate.scheme,
                # The members of a population have numbers of their own.
                () if has_population(candidate.scheme) else self._paths,
                lambda scheme: self._open_session(scheme, root, no_log),
                origin=root,
            )
            return reseed(
                shared.session,
                seed,
                root,
                user_parts=self.user_parts,
                has_user_data=self.user_data is not None,
                numbers=shared.numbers,
                by_seed=shared.by_seed if shared.numbers else None,
            )

        def report(step: int, value: float) -> None:
            nonlocal noted
            if time.monotonic() - noted > PROGRESS_SECONDS:
                self.note(f"{name}: step {step:,}: {self.target.metric} {value:.4g}")
                noted = time.monotonic()

        def record(step: int, metrics: Metrics) -> None:
            evaluations[step] = metrics
            if self.log:
                self.log(candidate, seed, step, metrics)

        until = ToTarget(
            self.target,
            steps=steps,
            report=report,
            record=record,
            postpone=lambda step: int(self._await_mean(candidate, step)),
        )
        # On the way to a target, the evaluations have to close in on it instead.
        if math.isinf(self.target.value) and (gap := candidate.scheme.train.evaluate):
            spacing = Spacing(gap, gap, gap, gap, is_relative=False)
            until = replace(until, spacing=spacing, postpone=lambda step: step)
        return run_trial(open_trial, until).require_points(name), evaluations


def _read_points(value: object) -> list[Point]:
    """Returns a curve of the journal, which is empty if it is missing or damaged."""
    if isinstance(value, list):
        with contextlib.suppress(TypeError, ValueError, OverflowError):
            points = [(int(step), float(x)) for step, x in value]
            return points if all(step > 0 for step, _ in points) else []
    return []


def _read_evaluations(value: object) -> Evaluations:
    """Returns evaluations of the journal, or none if they are missing or damaged."""
    if isinstance(value, list):
        with contextlib.suppress(AttributeError, TypeError, ValueError, OverflowError):
            return {
                int(step): {name: float(x) for name, x in metrics.items()}
                for step, metrics in value
            }
    return {}


def make_synchronous(scheme: Scheme) -> Scheme:
    """Returns the counterpart that averages exact gradients at every step.

    Mesh, batch and optimizer stay, and so do the weights of the sites, which are part
    of the objective.

    Example:
        >>> from diamond.dsl.vocabulary import Local
        >>> scheme = Scheme(
        ...     "a", replicas=[Replicas("site", consistency=Local(every=9))]
        ... )
        >>> make_synchronous(scheme).replicas == (Replicas("site"),)
        True
    """
    replicas = []
    for block in scheme.replicas:
        topology = list_phases(block.centralization)[-1].value
        weights = getattr(topology, "weights", "equal")
        exact = Replicas(block.axis, AllReduce(weights=weights))
        if has_clients(block):
            # A round of one step is the nearest that clients come to it (FedSGD).
            rule = Local(every=1, state="average")
            exact = replace(exact, consistency=rule, clients=count_data_holders(scheme))
        replicas.append(exact)
    parallelism = [
        replace(each, strategy=replace(each.strategy, compression=NoCompression()))
        if isinstance(each.strategy, Zero | Pipeline)
        else each
        for each in scheme.parallelism
    ]
    return replace(
        scheme, replicas=tuple(replicas), parallelism=tuple(parallelism), policy=None
    )
