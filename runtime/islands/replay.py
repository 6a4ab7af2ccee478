"""Follows the log of a run whose members had clocks of their own.

What a table or a server decides depends on what it hears, from whom and when, and on
nothing else. So the same one, told the same in the same order, leads members through
the same compiled steps, with all losses and newcomers. The reference engine follows its
decisions instead, and shares no code with it.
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
PATIENCE = 60.0  # simulated seconds for a member to say what it said


class Deviation(NamedTuple):
    """How far a run is from the reference engine.

    Attributes:
        losses: For each meeting its step, and the largest difference of a member's loss
            in any of its steps, relative to the run's largest loss.
        params: The largest difference of the saved parameters, relative to the largest
            entry of their tensor.
    """

    losses: list[tuple[int, float]]
    params: float


def select_last_start(events: Events) -> Events:
    """Returns the events from the last start that has trained to the end of its run.

    Raises:
        SetupError: If there are none, or they begin at a checkpoint.
    """
    starts: list[list[dict[str, Any]]] = []
    for event in events:
        if event["event"] == "started" and "members" in event:
            starts.append([])
        if starts:
            starts[-1].append(event)
    trained = [s for s in starts if any(event["event"] == "met" for event in s)]
    if not trained:
        raise SetupError("this is no run of `diamondc launch --engine actors`")
    for event in trained[-1]:
        if event["event"] == "begun" and event["step"]:
            raise SetupError(
                f"the run went on from its checkpoint of step {event['step']:,}, and "
                "a replay begins at the first step"
            )
    if all(event["event"] != "ended" for event in trained[-1]):
        raise SetupError("the run has not ended: let it end, or stop it by Ctrl-C")
    if [e.get("serial") for e in trained[-1]] != [*range(len(trained[-1]))]:
        raise SetupError("lines of the run's events.jsonl are missing or damaged")
    return trained[-1]


def replay_compiled(
    job: Job, events: Events, train: Callable[[Job, Link], None]
) -> list[str]:
    """Trains again, and returns the saved arrays that are not equal bit for bit.

    Args:
        job: What was trained; its folder is only read.
        events: From `select_last_start`.
        train: From `compile_member`.

    Raises:
        RunError: If a member does something else than it did.
    """
    unheard: dict[tuple[int, str], deque[Message]] = defaultdict(deque)

    def hear(member: int, kind: str) -> Message:
        deadline = transport.now() + PATIENCE
        while not unheard[member, kind]:
            if heard := transport.receive(PATIENCE):
                unheard[heard[0], heard[1].header["kind"]].append(heard[1])
            elif transport.now() > deadline:
                raise RunError(f"member {member} does not say `{kind}`, as it did")
        return unheard[member, kind].popleft()

    with tempfile.TemporaryDirectory() as folder:
        again = Job(job.session, RunFolder(Path(folder)))
        coordinator = make_coordinator(
            again, events[0]["least"], lambda: (0, 0), lambda event: None
        )
        # In simulated time one member runs at a time, so all can share their devices.
        with ThreadTransport(
            lambda member, link: train(again, link), seed=0
        ) as transport:
            started: set[int] = set()
            for event in events:
                if event["event"] != "heard":
                    continue
                told, message = (
                    CoordinatorInput(
                        *(event[name] for name in CoordinatorInput._fields)
                    ),
                    None,
                )
                if told.kind not in (TICK, STOP) and told.member not in started:
                    started.add(told.member)
                    transport.start(told.member)
                if told.kind == LOST:
                    transport.kill(told.member)
                elif told.kind not in (TICK, STOP):
                    message = hear(told.member, told.kind)
                deliver(coordinator, transport, told, message)
        saved, replayed = (_load_result(each, events) for each in (job, again))
    return [name for name in saved if saved[name].tobytes() != replayed[name].tobytes()]


def replay_reference(job: Job, events: Events) -> Deviation:
    """Lets the reference engine follow a run, and compares the two."""
    scheme, task = job.session.scheme, job.session.task
    kind = ServerReplay if job.has_server else RoundsReplay
    replay = kind(scheme, task, job.read_shard)
    meetings = [event for event in events if event["event"] == "met"]
    scale = max((abs(x) for e in meetings for xs in e["losses"] for x in xs), default=0)
    try:
        followed = list(replay.follow(events))
    except ValueError as error:
        raise RunError(f"the reference engine cannot follow: {error}") from error
    losses = []
    for meeting, expected in zip(meetings, followed, strict=True):
        difference = np.concatenate(meeting["losses"]) - np.concatenate(expected)
        losses.append(
            (meeting["step"], np.abs(difference).max(initial=0) / (scale or 1))
        )
    saved, differences = _load_result(job, events), []
    for name, leaf in name_leaves({"params": replay.params}).items():
        mean = saved[name].reshape(-1, *leaf.shape).mean(0, dtype=np.float64)
        differences.append(np.abs(mean - leaf).max() / (np.abs(leaf).max() or 1))
    return Deviation(losses, float(np.max(differences)))


def _load_result(job: Job, events: Events) -> dict[str, Any]:
    step = max(event["step"] for event in events if event["event"] == "saved")
    if step not in job.store.all_steps():
        raise RunError(f"{job.store.folder} has no checkpoint of step {step:,}")
    return job.store.load_arrays(step, ("",))
