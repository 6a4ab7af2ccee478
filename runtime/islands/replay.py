"""Follows the log of a run whose members had clocks of their own.

What the table decides depends on what it hears, from whom and when, and on nothing
else. So the same table, told the same in the same order, leads the same members through
the same steps, with all losses and newcomers. They are threads of one process here, and
wait until the log comes to what they say.
"""

import tempfile
import time
from collections import defaultdict, deque
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import jax
import numpy as np

from diamond.runtime import files
from diamond.runtime.checkpoints import CheckpointReader
from diamond.runtime.checkpoints.leaves import name_leaves
from diamond.runtime.failures import EnvironmentProblem, RunFailed
from diamond.runtime.islands.carriers.carrier import Link
from diamond.runtime.islands.carriers.threads import ThreadCarrier
from diamond.runtime.islands.drive import LOST, Event
from diamond.runtime.islands.frames import Message
from diamond.runtime.islands.member import Member
from diamond.runtime.islands.table import Rules, Table
from diamond.runtime.supervisor.report import EVENTS
from diamond.runtime.training.run_folder import RunFolder
from diamond.runtime.training.session import Session

MAX_BYTES = 2**30
WAIT = 600.0  # seconds that a member has to say what it said


class Recording(NamedTuple):
    """What a run folder has of the last start of a run.

    Attributes:
        num_members: Members at the start, with those that waited for a place.
        least: The fewest members that went on.
        events: What the table was told.
    """

    num_members: int
    least: int
    events: list[Event]


class Replay(NamedTuple):
    """What came of a replay.

    Attributes:
        num_events: What the table was told.
        num_losses: How often a member was lost.
        step: The checkpoint that was compared.
        differing: The arrays of it that are not equal, bit for bit.
    """

    num_events: int
    num_losses: int
    step: int
    differing: tuple[str, ...]


def read_recording(run: RunFolder) -> Recording:
    """Reads what a run folder has of the last start of a run.

    Raises:
        EnvironmentProblem: If it has nothing, or its first step is not the run's first.
    """
    recording: Recording | None = None
    for line in files.read_plain(run.path, EVENTS, MAX_BYTES).splitlines():
        record = files.parse_json(line)
        if record.get("event") == "started":
            recording = Recording(record["members"], record["least"], [])
        if record.get("event") == "begun" and record["step"]:
            raise EnvironmentProblem(
                f"{run.path} went on from step {record['step']}, and only a run that "
                "was never stopped can be replayed"
            )
        if recording is not None and "heard" in record:
            recording.events.append(Event(*record["heard"]))
    if recording is None:
        raise EnvironmentProblem(
            f"{run.path} has no run of `diamondc launch --engine actors`"
        )
    return recording


def follow(
    session: Session,
    rules: Rules,
    recording: Recording,
    run: RunFolder,
    devices: Sequence[Sequence[jax.Device]],
) -> None:
    """Lets members train as they did, and save into another folder.

    Args:
        session: What is trained.
        rules: Those of the table.
        recording: What it was told.
        run: The other folder.
        devices: Those of each place; members take them in turn.

    Raises:
        RunFailed: If a member does something else than it did.
    """
    waiting: dict[tuple[int, str], deque[Message]] = defaultdict(deque)

    def train(member: int, link: Link) -> None:
        Member(session, run, link, devices[member % len(devices)]).run()

    def hear(member: int, kind: str) -> Message:
        deadline = time.monotonic() + WAIT
        while not waiting[member, kind]:
            heard = carrier.receive(1.0)
            if heard is not None:
                speaker, message = heard
                waiting[speaker, message.head["do"]].append(message)
            elif time.monotonic() > deadline:
                raise RunFailed(f"member {member} does not say `{kind}`, as it did")
        return waiting[member, kind].popleft()

    carrier = ThreadCarrier(train)
    table = Table(rules, lambda event: None)
    num_started = recording.num_members
    for member in range(num_started):
        carrier.start(member)
    for now, member, kind in recording.events:
        if not kind:
            replies = table.tick(now)
        elif kind == LOST:
            carrier.kill(member)
            replies = table.lose(member, now)
            if not table.has_ended:
                carrier.start(num_started)
                num_started += 1
        else:
            replies = table.receive(member, hear(member, kind), now)
        for listener, reply in replies:
            carrier.send(listener, reply)
    if table.has_ended:
        hear(table.leader, "end")


def replay(session: Session, rules: Rules, run: RunFolder) -> Replay:
    """Lets the members of a run train again, and compares what they have saved.

    Args:
        session: What was trained, with the devices of all members.
        rules: Those of the table.
        run: The folder of the run, which is only read.
    """
    recording = read_recording(run)
    mesh = session.program.mesh.devices
    devices = [list(place.flat) for place in mesh]
    abstract = session.program.abstract_state
    with tempfile.TemporaryDirectory() as folder:
        again = RunFolder(Path(folder))
        follow(
            session, replace(rules, least=recording.least), recording, again, devices
        )
        step = CheckpointReader(again.checkpoints).latest_step()
        saved = CheckpointReader(run.checkpoints).latest_step()
        if step is None or step != saved:
            raise RunFailed(f"the run has saved step {saved}, and its replay {step}")
        states = [
            name_leaves(CheckpointReader(each.checkpoints).restore(step, abstract))
            for each in (run, again)
        ]
    differing = tuple(
        name
        for name, array in states[0].items()
        if np.asarray(array).tobytes() != np.asarray(states[1][name]).tobytes()
    )
    num_losses = sum(event.kind == LOST for event in recording.events)
    return Replay(len(recording.events), num_losses, step, differing)
