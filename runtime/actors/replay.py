"""Reproduces an `actors` run from its event log, for `diamondc replay`.

The result of such a run depends on when its members (replica processes) were late, lost
or replaced. The log records this (see `journal` for the event names), and is checked in
two independent ways:

- `replay_compiled` feeds the logged inputs to a new coordinator. Coordinators are
  deterministic, so the members repeat the same compiled steps. On equally many CPU
  cores, those give the same bits.
- `replay_reference` applies the logged decisions in the reference engine, a NumPy
  implementation that shares no code with the coordinator.
"""

import contextlib
import functools
import tempfile
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from diamond.dsl.vocabulary.queries.members import has_served_gossip
from diamond.runtime.actors.coordination import (
    LOST,
    NO_MEMBER,
    Coordinator,
    CoordinatorInput,
    deliver_input,
)
from diamond.runtime.actors.job import Job
from diamond.runtime.actors.messages import Message
from diamond.runtime.actors.roles import make_coordinator
from diamond.runtime.actors.transports.interface import Link
from diamond.runtime.actors.transports.threads import MemberThread
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.core.checkpoints.leaves import name_leaves
from diamond.runtime.core.reference.replay.gossip import GossipReplay
from diamond.runtime.core.reference.replay.rounds import RoundsReplay
from diamond.runtime.core.reference.replay.server import ServerReplay
from diamond.runtime.failures import RunError, SetupError

Events = Sequence[dict[str, Any]]
ROUNDING = 1e-8  # Below this share of the model, a tensor has lost half of its digits.


class Deviation(NamedTuple):
    """Relative errors of a run with respect to the reference engine.

    Attributes:
        losses: One `(step, error)` pair per round or server update. The error is the
            largest difference of any loss in it, divided by the run's largest loss.
        params: Largest difference of the final parameters, relative to the largest
            magnitude in the same tensor, or in the model if the tensor has nothing but
            rounding errors. In rounds, batch statistics count too.
    """

    losses: list[tuple[int, float]]
    params: float


def select_last_launch(events: Events) -> Events:
    """Returns the events of the most recent launch that made training progress.

    Raises:
        SetupError: If there is no such launch, or if it resumed from a checkpoint, has
            not ended, or has gaps in its log.
    """
    launches: list[list[dict[str, Any]]] = []
    for event in events:
        # Every launch in the same run directory appends to the same log.
        if event["event"] == "started" and "members" in event:
            launches.append([])
        if launches:
            launches[-1].append(event)
    trained_launches = [launch for launch in launches if _filter_events(launch, "met")]
    if not trained_launches:
        raise SetupError("no run of `diamondc launch --engine actors` found")
    latest = trained_launches[-1]
    if "stages" in latest[0]:
        raise SetupError(
            "what stages compute does not depend on late or lost workers, so there is "
            "nothing to replay: repeat the run, or compare it with `diamondc run`"
        )
    starts = _filter_events(latest, "begun")
    if any("non_finite" in event for event in starts):
        raise SetupError("cannot replay a run that skipped batches in a rollback")
    for event in starts:
        if "repeats" in event:
            raise SetupError("cannot replay a run that repeated steps after a fault")
        if event["step"] and "stops_early" not in event:
            raise SetupError(
                f"cannot replay a run that resumed from step {event['step']:,}"
            )
    if not _filter_events(latest, "ended"):
        raise SetupError("the run has not finished; wait for it or stop it with Ctrl-C")
    if [event.get("serial") for event in latest] != list(range(len(latest))):
        raise SetupError("events.jsonl has missing or corrupt lines")
    return latest


def replay_compiled(
    job: Job, events: Events, train: Callable[[Job, Link], None]
) -> list[str]:
    """Retrains in a temporary directory and compares the final checkpoints.

    Args:
        job: The original run. Its directory is only read.
        events: Result of `select_last_launch`.
        train: A member's main loop, from `compile_member`.

    Returns:
        The names of the checkpoint arrays that are not bit-identical.

    Raises:
        RunError: If a member does not send a logged message, or if the final checkpoint
            is missing.
    """
    with tempfile.TemporaryDirectory() as directory:
        rerun = Job(job.session, RunDirectory(Path(directory)))
        starts = iter(_filter_events(events, "begun"))

        def find_start() -> tuple[int, int]:
            begun = next(starts)
            return begun["step"], begun.get("clock", 0)

        coordinator = make_coordinator(
            rerun,
            min_members=events[0]["least"],
            find_start=find_start,
            log_event=lambda event, **fields: None,
        )
        # Only one thread runs at a time, so members can share devices.
        inputs = _filter_events(events, "heard")
        _feed_inputs(coordinator, functools.partial(train, rerun), inputs)
        saved = _load_final_checkpoint(job, events)
        replayed = _load_final_checkpoint(rerun, events)
    return [name for name in saved if saved[name].tobytes() != replayed[name].tobytes()]


def _feed_inputs(
    coordinator: Coordinator, train: Callable[[Link], None], inputs: Events
) -> None:
    """Delivers logged inputs in order, starting and killing members to match."""
    threads: dict[int, MemberThread] = {}
    # Messages are sent in a different order than they arrived in the original run, so
    # they are buffered by (sender, kind) until the log calls for them.
    buffered: dict[tuple[int, str], deque[Message]] = defaultdict(deque)

    def send(member: int, message: Message | None) -> None:
        for reply in threads[member].take_turn(message):
            buffered[member, reply.kind].append(reply)

    with contextlib.ExitStack() as stack:
        for fields in inputs:
            event = CoordinatorInput(*(fields[key] for key in CoordinatorInput._fields))
            member = event.member
            message = None
            if member != NO_MEMBER and member not in threads:
                threads[member] = MemberThread(train)
                send(member, None)
                stack.callback(threads[member].disconnect)
            if event.kind == LOST:
                threads[member].disconnect()
            elif member != NO_MEMBER:
                if not buffered[member, event.kind]:
                    raise RunError(f"worker {member} has not sent `{event.kind}`")
                message = buffered[member, event.kind].popleft()
            deliver_input(coordinator, send, event, message)


def replay_reference(job: Job, events: Events) -> Deviation:
    """Replays a run in the reference engine and measures the deviation.

    Args:
        job: The original run. Its directory is only read.
        events: Result of `select_last_launch`.

    Raises:
        RunError: If the log violates the scheme, e.g. its staleness bound, or if the
            final checkpoint is missing.
    """
    all_events = events
    events = _drop_undone_steps(events)
    scheme = job.session.scheme
    server_class = GossipReplay if has_served_gossip(scheme) else ServerReplay
    replay_class = server_class if job.has_server else RoundsReplay
    replay = replay_class(scheme, job.session.task, job.read_shard)
    try:
        reference_losses = list(replay.replay_events(events))
    except ValueError as error:
        raise RunError(f"replay in the reference engine failed: {error}") from error

    rounds = _filter_events(events, "met")
    losses = [np.concatenate(event["losses"]) for event in rounds]
    loss_scale = _compute_scale(np.concatenate(losses))
    loss_errors = []
    for event, actual, expected in zip(rounds, losses, reference_losses, strict=True):
        difference = np.abs(actual - np.concatenate(expected)).max(initial=0)
        loss_errors.append((event["step"], difference / loss_scale))

    saved = _load_final_checkpoint(job, all_events)
    leaves = name_leaves({"params": replay.params})
    model_scale = max(np.abs(leaf).max() for leaf in leaves.values())
    if isinstance(replay, RoundsReplay):
        leaves |= name_leaves({"variables": replay.statistics})
    param_errors = []
    for name, leaf in leaves.items():
        # The checkpoint may have leading replica dims, which the reference lacks.
        mean = saved[name].reshape(-1, *leaf.shape).mean(0, dtype=np.float64)
        # A bias before a batch norm has no gradient, and only collects rounding errors.
        is_noise = np.abs(leaf).max() < ROUNDING * model_scale
        scale = model_scale if is_noise else _compute_scale(leaf)
        param_errors.append(np.abs(mean - leaf).max() / scale)
    return Deviation(loss_errors, float(np.max(param_errors)))


def _drop_undone_steps(events: Events) -> Events:
    """Cuts the events of a run that stopped early after the step it returned to."""
    stop = next((event for event in events if "stops_early" in event), None)
    if stop is None:
        return events
    # The state was saved as soon as the run had reached that step. An earlier rollback
    # went to step 0, so search from the last start.
    start = events.index(_filter_events(events[: events.index(stop)], "begun")[-1])
    rounds = _filter_events(events[start:], "met")
    last = next(event for event in rounds if event["step"] == stop["step"])
    return events[: events.index(last, start) + 1]


def _compute_scale(array: np.ndarray) -> float:
    """Returns the largest absolute value, or 1 if that is 0, for use as a divisor."""
    return float(np.abs(array).max()) if array.any() else 1.0


def _filter_events(events: Events, name: str) -> Events:
    return [event for event in events if event["event"] == name]


def _load_final_checkpoint(job: Job, events: Events) -> dict[str, Any]:
    """Loads all arrays of the last checkpoint mentioned in `events`."""
    step = max(event["step"] for event in _filter_events(events, "saved"))
    checkpoints = job.store.checkpoints
    if step not in checkpoints.all_steps():
        raise RunError(f"{checkpoints.directory} has no checkpoint for step {step:,}")
    return checkpoints.load_arrays(step, ("",))  # the empty prefix matches every name
