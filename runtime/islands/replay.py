"""Reproduces an `actors` run from its event log, for `diamondc replay`.

The result of such a run depends on when its members (replica processes) were late, lost
or replaced. The log records this (see `journal` for the event names), and is checked in
two independent ways:

- `replay_compiled` feeds the logged inputs to a new coordinator. Coordinators are
  deterministic, so the members repeat the same compiled steps, bit for bit.
- `replay_reference` applies the logged decisions in the reference engine, a NumPy
  implementation that shares no code with the coordinator.
"""

import tempfile
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from diamond.runtime.checkpoints.leaves import name_leaves
from diamond.runtime.failures import RunError, SetupError
from diamond.runtime.islands.event_loop import (
    LOST,
    STOP,
    TICK,
    CoordinatorInput,
    deliver,
)
from diamond.runtime.islands.job import Job
from diamond.runtime.islands.messages import Message
from diamond.runtime.islands.roles import make_coordinator
from diamond.runtime.islands.transports.interface import Link
from diamond.runtime.islands.transports.threads import ThreadTransport
from diamond.runtime.reference.replay.rounds import RoundsReplay
from diamond.runtime.reference.replay.server import ServerReplay
from diamond.runtime.training.run_folder import RunFolder

Events = Sequence[dict[str, Any]]
MESSAGE_TIMEOUT = 60.0  # simulated seconds to wait for a logged message


class Deviation(NamedTuple):
    """Relative errors of a run with respect to the reference engine.

    Attributes:
        losses: One `(step, error)` pair per round or server update. The error is the
            largest difference of any loss in it, divided by the run's largest loss.
        params: Largest difference of the final parameters, relative to the largest
            magnitude in the same tensor.
    """

    losses: list[tuple[int, float]]
    params: float


def select_last_start(events: Events) -> Events:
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
    trained = [launch for launch in launches if _select(launch, "met")]
    if not trained:
        raise SetupError("this is not a run of `diamondc launch --engine actors`")
    latest = trained[-1]
    for event in _select(latest, "begun"):
        if event["step"]:
            raise SetupError(
                f"the run resumed from its checkpoint of step {event['step']:,}, and "
                "a replay begins at the first step"
            )
    if not _select(latest, "ended"):
        raise SetupError("the run has not ended: let it end, or stop it by Ctrl-C")
    if [e.get("serial") for e in latest] != list(range(len(latest))):
        raise SetupError("lines of the run's events.jsonl are missing or damaged")
    return latest


def replay_compiled(
    job: Job, events: Events, train: Callable[[Job, Link], None]
) -> list[str]:
    """Retrains in a temporary directory and compares the final checkpoints.

    Args:
        job: The original run. Its directory is only read.
        events: Result of `select_last_start`.
        train: A member's main loop, from `compile_member`.

    Returns:
        The names of the checkpoint arrays that are not bit-identical.

    Raises:
        RunError: If a member does not send a logged message, or if the final checkpoint
            is missing.
    """
    # Messages arrive in a different order than in the original run, so they are
    # buffered by (sender, kind) until the log calls for them.
    buffered: dict[tuple[int, str], deque[Message]] = defaultdict(deque)

    def wait_for_message(member: int, kind: str) -> Message:
        deadline = transport.now() + MESSAGE_TIMEOUT
        while not buffered[member, kind]:
            if received := transport.receive(MESSAGE_TIMEOUT):
                sender, message = received
                buffered[sender, message.kind].append(message)
            elif transport.now() > deadline:
                raise RunError(f"member {member} does not send the logged `{kind}`")
        return buffered[member, kind].popleft()

    with tempfile.TemporaryDirectory() as folder:
        rerun = Job(job.session, RunFolder(Path(folder)))
        coordinator = make_coordinator(
            rerun,
            min_members=events[0]["least"],
            find_start=lambda: (0, 0),
            log_event=lambda event, **fields: None,
        )
        # With a seed only one thread runs at a time, so members can share devices.
        with ThreadTransport(lambda _, link: train(rerun, link), seed=0) as transport:
            started: set[int] = set()
            for event in _select(events, "heard"):
                entry = CoordinatorInput(*(event[k] for k in CoordinatorInput._fields))
                message = None
                if entry.kind not in (TICK, STOP) and entry.member not in started:
                    started.add(entry.member)
                    transport.start(entry.member)
                if entry.kind == LOST:
                    transport.kill(entry.member)
                elif entry.kind not in (TICK, STOP):
                    message = wait_for_message(entry.member, entry.kind)
                deliver(coordinator, transport, entry, message)
        saved, replayed = _load_final(job, events), _load_final(rerun, events)
    return [name for name in saved if saved[name].tobytes() != replayed[name].tobytes()]


def replay_reference(job: Job, events: Events) -> Deviation:
    """Replays a run in the reference engine and measures the deviation.

    Args:
        job: The original run. Its directory is only read.
        events: Result of `select_last_start`.

    Raises:
        RunError: If the log violates the scheme, e.g. its staleness bound, or if the
            final checkpoint is missing.
    """
    scheme, task = job.session.scheme, job.session.task
    cls = ServerReplay if job.has_server else RoundsReplay
    replay = cls(scheme, task, job.read_shard)
    rounds = _select(events, "met")
    scale = max((abs(x) for e in rounds for xs in e["losses"] for x in xs), default=0)
    try:
        reference_losses = list(replay.follow(events))
    except ValueError as error:
        raise RunError(f"the reference engine cannot follow: {error}") from error
    losses = []
    for event, expected in zip(rounds, reference_losses, strict=True):
        difference = np.concatenate(event["losses"]) - np.concatenate(expected)
        losses.append((event["step"], np.abs(difference).max(initial=0) / (scale or 1)))
    saved, differences = _load_final(job, events), []
    for name, leaf in name_leaves({"params": replay.params}).items():
        # The checkpoint may have leading replica dims, which the reference lacks.
        mean = saved[name].reshape(-1, *leaf.shape).mean(0, dtype=np.float64)
        differences.append(np.abs(mean - leaf).max() / (np.abs(leaf).max() or 1))
    return Deviation(losses, float(np.max(differences)))


def _select(events: Events, name: str) -> Events:
    return [event for event in events if event["event"] == name]


def _load_final(job: Job, events: Events) -> dict[str, Any]:
    """Loads all arrays of the last checkpoint mentioned in `events`."""
    step = max(event["step"] for event in _select(events, "saved"))
    if step not in job.store.all_steps():
        raise RunError(f"{job.store.folder} has no checkpoint of step {step:,}")
    return job.store.load_arrays(step, ("",))
