"""Trains a scheme until a held-out metric reaches its target, and counts the steps.

A *curve* is a list of `(step, held-out value)`. Its values are those that `diamondc
run` logs with the same seed, up to the rounding of the session's shortcuts. But nothing
is written: there is no run directory, and so no checkpoint to roll back to and no early
stopping.
"""

import contextlib
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, fields, is_dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np

from diamond.dsl.diagnostics.wording import join_words
from diamond.dsl.vocabulary import (
    Gradiveq,
    Hogwild,
    ParameterServer,
    PowerSgd,
    Qsgd,
    RandomK,
    Scheme,
    Ternary,
)
from diamond.dsl.vocabulary.evaluation import OWN, Best, has_direction, is_lower_better
from diamond.dsl.vocabulary.plugins import PluginCodec, PluginRule
from diamond.dsl.vocabulary.queries.clients import count_round_steps, find_client_block
from diamond.dsl.vocabulary.queries.traits import get_buffer
from diamond.dsl.vocabulary.redundancy import Redundancy
from diamond.runtime.assembly import preflight
from diamond.runtime.assembly.loading import load_data
from diamond.runtime.base.processes import Peers
from diamond.runtime.core.data import LocalDataset
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.data.python.user_datasets import count_held_out
from diamond.runtime.core.data.sites.clients import follow_rounds
from diamond.runtime.core.tasks.user_code.user_codec import check_codec_padding
from diamond.runtime.core.tasks.user_code.user_parts import NO_USER_PARTS, UserParts
from diamond.runtime.core.training.engine import Engine, Outputs, iter_steps
from diamond.runtime.core.training.evaluation.replica_metrics import (
    choose_replica_metrics,
)
from diamond.runtime.core.training.metrics import Metrics
from diamond.runtime.core.training.session import Session
from diamond.runtime.core.training.stack import open_engine
from diamond.runtime.core.training.trial import Outcome, share_program
from diamond.runtime.core.training.trial import Point as Point
from diamond.runtime.failures import InvalidSchemeError, SetupError, wrap_value_errors

# Returns the held-out value after a step. It is valid until the next step.
Judge = Callable[[], float]
# This metric is the mean over all replicas, and over the steps since the last point.
TRAINING_LOSS = "training_loss"
# Their noise comes from `train.seed`, which is a constant of the compiled step.
_SEEDED_TERMS = (
    Gradiveq,
    Hogwild,
    PluginCodec,
    PluginRule,
    PowerSgd,
    Qsgd,
    RandomK,
    Redundancy,
    Ternary,
)


class Target(NamedTuple):
    """A held-out quality to reach.

    Attributes:
        value: The quality. An infinite one is never reached, and gives a whole curve.
        metric: A name that evaluations report, or `training_loss`.
        rises: Whether higher values are better, or None if nothing tells that.
            `check_measurable` refuses such a target, once it has checked the name.
    """

    value: float
    metric: str = "loss"
    rises: bool | None = False

    @property
    def judges_average(self) -> bool:
        """Whether the metric is that of the replicas' average, and not their own."""
        return not (self.metric == TRAINING_LOSS or self.metric.startswith(OWN))

    def measure_distance(self, value: float) -> float:
        """Returns how far `value` falls short, or infinity if it is not finite."""
        if not math.isfinite(value):
            return math.inf
        return self.value - value if self.rises else value - self.value


def describe_metric(metric: str) -> str:
    """Returns the name of a metric for a heading."""
    return "training loss" if metric == TRAINING_LOSS else f"held-out {metric}"


def make_target(criterion: Best, value: float | None = None) -> Target:
    """Returns a target for a metric. Without a value, it is never reached."""
    if value is not None and not (criterion.better or has_direction(criterion.metric)):
        return Target(value, criterion.metric, rises=None)
    rises = not is_lower_better(criterion)
    if value is None:
        value = math.inf if rises else -math.inf
    return Target(value, criterion.metric, rises)


class Spacing(NamedTuple):
    """When to evaluate. An evaluation costs several steps, so most steps have none.

    Attributes:
        first: Step of the first evaluation.
        usual: Gap after an evaluation that shows no progress to extrapolate.
        least: Smallest gap, near the target.
        most: Largest gap, far from it.
        is_relative: Whether gaps are shares of the steps so far, instead of steps.
        multiple: Evaluations wait for a step that is a multiple of this.
    """

    first: int = 1
    usual: float = 0.1
    least: float = 0.02
    most: float = 0.3
    is_relative: bool = True
    multiple: int = 1

    def round_up(self, step: int) -> int:
        """Returns the first step from `step` on that may have an evaluation."""
        return step + -step % self.multiple


NO_TARGET = Target(-math.inf)
# It does not depend on `train.steps`, so that long and short runs are judged alike.
SPACING = Spacing()


@dataclass(frozen=True)
class ToTarget:
    """Trains a trial until the target, a non-finite value or its last step.

    Attributes:
        target: By default, the loss is followed to the last step.
        spacing: When to evaluate.
        steps: The last step, by default that of the scheme.
        report: Receives each point.
        record: Receives the step and all metrics of each evaluation.
        postpone: Maps a step that reaches the target to the step that must confirm it.
            Without a target, every evaluation waits for that step.
    """

    target: Target = NO_TARGET
    spacing: Spacing = SPACING
    steps: int | None = None
    report: Callable[[int, float], None] = lambda step, value: None
    record: Callable[[int, Metrics], None] = lambda step, metrics: None
    postpone: Callable[[int], int] = lambda step: step

    def __call__(self, session: Session) -> Outcome:
        """Returns the curve, or raises as `check_measurable` does."""
        check_measurable(session, self.target, offers_loss=True)
        with wrap_value_errors():
            check_codec_padding(session.scheme)
        further = choose_replica_metrics(session, [self.target.metric])
        train = session.scheme.train
        engine = open_engine(session, replica_metrics=further)
        data, held_out = session.data, session.data.held_out()
        has_held_out = count_held_out(data) > 0
        if session.peers.num_processes > 1:
            data = LocalDataset(data, engine.rows)
        spacing = self.spacing
        if find_client_block(session.scheme):
            # Amid a round, the replicas' mean is no model that any client will get.
            spacing = spacing._replace(multiple=count_round_steps(session.scheme))
        losses: dict[int, Outputs] = {}  # Those of the steps since the last evaluation.

        def judge(state: Any) -> float:
            metrics: Metrics = {}
            if engine.has_loss:
                metrics[TRAINING_LOSS] = _average_losses(engine, losses, session.peers)
            losses.clear()
            if has_held_out:
                metrics |= engine.evaluate(state, held_out).overall
            self.record(int(state.step), {k: float(x) for k, x in metrics.items()})
            # Other metrics can stay finite when the loss has overflowed.
            is_finite = math.isfinite(metrics.get("loss", 0))
            return float(metrics[self.target.metric]) if is_finite else math.nan

        def iter_judges() -> Iterator[Judge]:
            # A call ends where an evaluation is due, so only its last judge is asked.
            for call in steps:
                first = int(call.state.step) - len(call.outputs) + 1
                for step, outputs in enumerate(call.outputs, first):
                    losses[step] = {"loss": outputs["loss"]}
                    yield partial(judge, call.state)

        def find_due(_: int) -> int:
            return _find_next_step(points, self.target, spacing, self.postpone)

        points: list[Point] = []
        state = engine.init(jax.random.key(train.seed))
        stop = self.steps or train.steps
        steps = iter_steps(engine, data, state, stop, find_due=find_due)
        with contextlib.closing(steps):
            judges = iter_judges()
            for point in follow(judges, self.target, spacing, self.postpone):
                points.append(point)
                self.report(*point)
        return Outcome(
            "finished" if math.isfinite(points[-1][1]) else "diverged", points
        )


def _average_losses(engine: Engine, losses: dict[int, Outputs], peers: Peers) -> float:
    """Returns the mean over steps and replicas. All processes call this together."""
    with np.errstate(invalid="ignore"):  # A trial may diverge.
        own = np.mean(list(engine.read_outputs(losses, ["loss"]).values()))
        return float(np.mean(peers.all_gather(float(own))))


def reseed(
    session: Session,
    seed: int,
    root: Path,
    *,
    user_parts: UserParts = NO_USER_PARTS,
    has_user_data: bool = False,
    numbers: Mapping[str, float] | None = None,
    by_seed: dict[int, Session] | None = None,
) -> Session:
    """Returns a session of the scheme's own data in `root`, with another `train.seed`.

    The seed decides the weights, the order of the data and the noise of exchanges. All
    seeds share the session's compiled program unless its exchanges have such noise.
    A dataset from Python has a seed of its own, and keeps its order, unless it has
    clients.

    `numbers` are as for `share_program`. `by_seed` keeps the programs with noise for
    later calls with this session.
    """
    if seed == session.scheme.train.seed:
        return share_program(session, numbers)
    scheme = replace(session.scheme, train=replace(session.scheme.train, seed=seed))
    if has_user_data:
        data = follow_rounds(session.data, scheme)
    else:
        options = ReadOptions(root)
        data, _ = load_data(scheme, options, None, session.peers, user_parts=user_parts)
    if has_seeded_exchanges(scheme):
        session = replace(session, scheme=scheme)
        if by_seed is not None:
            session = by_seed.setdefault(seed, session)
    return share_program(session, numbers, scheme=scheme, data=data)


def check_measurable(
    session: Session, target: Target, *, offers_loss: bool = False
) -> None:
    """Raises `InvalidSchemeError` unless evaluations report the target's metric.

    With `offers_loss`, the caller also measures the training loss.
    """
    if target.metric != TRAINING_LOSS and not count_held_out(session.data):
        raise InvalidSchemeError(
            "no data is held out, so no quality can be measured: set `data.held_out`"
            + f", or choose the metric `{TRAINING_LOSS}`" * offers_loss
        )
    further = choose_replica_metrics(session, [target.metric])
    names = preflight.list_evaluated(session, session.row_shapes, further)
    is_loss = offers_loss and target.metric == TRAINING_LOSS
    if not (is_loss or target.metric in names):
        raise InvalidSchemeError(
            f"evaluations report {join_words(names, 'and')}, not `{target.metric}`: "
            "choose one of these, or add to `train.metrics`"
        )
    if target.rises is None:
        raise SetupError(
            f"is a lower or a higher `{target.metric}` better? Say so as in `--to "
            f"'{target.metric}<=1'`, in a sweep as in `--metric "
            f"{target.metric}:lower`, or in Python with the `better` of `Best`"
        )
    preflight.check_data(session.data, session.task, session.scheme.train.steps)


def has_seeded_exchanges(scheme: Scheme) -> bool:
    """Returns whether the compiled program may depend on `train.seed`."""

    def is_seeded(value: object) -> bool:
        if isinstance(value, _SEEDED_TERMS):
            return True
        if isinstance(value, ParameterServer):
            return value.backup > 0  # The stragglers are drawn.
        if get_buffer(value):
            return True  # So are the late replicas.
        if is_dataclass(value):
            value = tuple(getattr(value, field.name) for field in fields(value))
        return isinstance(value, tuple) and any(map(is_seeded, value))

    return is_seeded((scheme.replicas, scheme.parallelism))


def follow(
    judges: Iterable[Judge],
    target: Target,
    spacing: Spacing = SPACING,
    postpone: Callable[[int], int] = lambda step: step,
) -> Iterator[Point]:
    """Yields points until one reaches the target or is not finite, or the steps end.

    Args:
        judges: One for each step of any trainer, which steps as they are consumed.
        target: Evaluations get closer together as it comes near.
        spacing: The limits of that.
        postpone: As for `ToTarget`.

    Example:
        >>> judges = [partial(float, 100 - step) for step in range(1, 100)]
        >>> [step for step, _ in follow(judges, Target(78))]
        [1, 2, 3, 4, 6, 8, 11, 15, 20, 22]
    """
    points: list[Point] = []
    due, step, judge = _find_next_step(points, target, spacing, postpone), 0, None
    for step, judge in enumerate(judges, 1):
        if step < due:
            continue
        value = judge()
        points.append((step, value))
        yield step, value
        due = _find_next_step(points, target, spacing, postpone)
        if due == step or not math.isfinite(value):
            return
    if judge is not None and (not points or points[-1][0] < step):
        yield step, judge()


def _find_next_step(
    points: Sequence[Point],
    target: Target,
    spacing: Spacing,
    postpone: Callable[[int], int],
) -> int:
    """Returns the step of the next evaluation, or of the last if the curve is done."""

    def align(step: int) -> int:
        return spacing.round_up(postpone(step) if math.isinf(target.value) else step)

    if not points:
        return align(spacing.first)
    step, value = points[-1]
    distance = target.measure_distance(value)
    if distance <= 0:
        return postpone(step)
    unit = step if spacing.is_relative else 1
    gap = (spacing.usual if math.isfinite(distance) else spacing.most) * unit
    if len(points) > 1:
        last_step, last_value = points[-2]
        gain = value - last_value if target.rises else last_value - value
        if gain > 0 and math.isfinite(distance):
            # Curves flatten, so a straight line arrives before the curve does.
            gap = round(distance * (step - last_step) / gain)
    gap = min(max(gap, spacing.least * unit), spacing.most * unit)
    return align(step + max(math.ceil(gap), 1))


def count_steps_to(target: Target | float, points: Sequence[Point]) -> float:
    """Returns the steps after which a target, or a loss, is first reached, or infinity.

    The curve is taken as straight between its points.

    Example:
        >>> count_steps_to(2.5, [(10, 3.0), (20, 2.0)])
        15.0
        >>> count_steps_to(Target(0.75, "accuracy", rises=True), [(4, 0.0), (8, 1.0)])
        7.0
    """
    if not isinstance(target, Target):
        target = Target(target)
    for index, (step, value) in enumerate(points):
        if target.measure_distance(value) <= 0:
            if index == 0:
                return float(step)
            done, last = points[index - 1]
            return done + (step - done) * (last - target.value) / (last - value)
    return math.inf
