"""A run of members that survive each other, from its folder to its result.

Nothing here imports jax: the table is small, and needs no device.
"""

import contextlib
import json
import os
import time
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import fmean
from typing import Any

from diamond.dsl.vocabulary import Local, ParameterServer, Scheme
from diamond.dsl.vocabulary.consistency import Elastic, Synchronous
from diamond.dsl.vocabulary.parallelism import Quorum
from diamond.dsl.vocabulary.phases import phases_of
from diamond.dsl.vocabulary.scheme import has_epochs
from diamond.dsl.vocabulary.tables import term_name
from diamond.runtime import files
from diamond.runtime.failures import EnvironmentProblem, Interrupted
from diamond.runtime.islands.carriers.carrier import Carrier
from diamond.runtime.islands.drive import Event, drive
from diamond.runtime.islands.table import Rules, Table
from diamond.runtime.processes.elastic import find_size_problem
from diamond.runtime.progress import Progress
from diamond.runtime.supervisor.report import EVENTS
from diamond.runtime.supervisor.watch import SignalCounter
from diamond.runtime.training.metrics import MetricsLog, format_metrics
from diamond.runtime.training.run_folder import RunFolder, open_run

LOG_EVERY = 10  # steps
MAX_BYTES = 2**30


@dataclass(frozen=True, slots=True)
class IslandLaunch:
    """The settings of a run of members.

    Attributes:
        carrier: What starts members; it is entered once the run folder is locked.
        scheme: The scheme, checked; its outermost axis has the members.
        folder: The run folder.
        least: The fewest members that go on.
        spares: Members that wait for a place.
        restarts: Members that are started again without a meeting between, at most.
    """

    carrier: contextlib.AbstractContextManager[Carrier]
    scheme: Scheme
    folder: Path
    least: int
    spares: int
    restarts: int


def check_scheme(scheme: Scheme, least: int) -> None:
    """Checks that the members of the outermost axis can have processes of their own.

    Args:
        scheme: The scheme.
        least: The fewest members that go on.

    Raises:
        EnvironmentProblem: If not, with the reason.
    """
    train, axis = scheme.train, scheme.mesh[0] if scheme.mesh else None
    block = next((b for b in scheme.replicas if axis and b.axis == axis.name), None)
    if axis is None or block is None:
        raise EnvironmentProblem(
            "--engine actors gives each copy of the outermost axis processes of its "
            "own, but there is none with `replicas`: add `replicas over ...`"
        )
    for phase in phases_of(block.consistency):
        if not isinstance(phase.value, Synchronous | Local | Elastic):
            raise EnvironmentProblem(
                f"`{term_name(phase.value)}` has simulated clocks, and no form for"
                " real ones yet: take `synchronous`, `local` or `elastic` with"
                " --engine actors"
            )
    if any(
        isinstance(p.value, ParameterServer) for p in phases_of(block.centralization)
    ):
        raise EnvironmentProblem(
            f"each member of `{axis.name}` has a part of the parameter server, which "
            "would be lost with it: take an all-reduce with --engine actors"
        )
    for name, value in {
        "train.keep": train.keep,
        "train.stop": train.stop,
        "train.non_finite": train.non_finite != "stop",
        "distill": scheme.distill,
        "policy": scheme.policy,
    }.items():
        if value:
            raise EnvironmentProblem(f"`{name}` needs the mesh engine: leave it out")
    # A quorum of more than are left is no reason: then all that are left are awaited.
    blocks = [replace(b, redundancy=None) if b is block else b for b in scheme.replicas]
    without_quorum = replace(scheme, replicas=tuple(blocks))
    for size in range(least, axis.size):
        if problem := find_size_problem(without_quorum, size):
            raise EnvironmentProblem(
                f"with {size} of {axis.size} members the scheme cannot go on: "
                f"{problem}; change it, or let all be needed with --hosts "
                f"{size + 1}:{axis.size}"
            )


class _Record:
    """Writes what happens into the run folder, and tells the user.

    Attributes:
        metrics: Those of the last evaluation.
        step: The last step that was saved.
        num_steps: Steps of the run; 0 until it has begun.
    """

    def __init__(
        self, run: RunFolder, scheme: Scheme, log: MetricsLog, progress: Progress
    ) -> None:
        self._log, self._progress = log, progress
        self._examples_each = getattr(scheme.data, "batch", 0) / scheme.mesh[0].size
        earlier = b""
        with contextlib.suppress(FileNotFoundError):
            earlier = files.read_plain(run.path, EVENTS, MAX_BYTES)
        files.replace_plain(run.path, EVENTS, earlier)
        flags = os.O_WRONLY | os.O_APPEND
        self._events = os.fdopen(files.open_plain(run.path, EVENTS, flags), "a")
        self._losses: list[float] = []
        self._logged = time.monotonic()
        self.metrics: dict[str, float] = {}
        self.step = self.num_steps = 0

    def close(self) -> None:
        """Closes the file of events."""
        self._events.close()

    def note(self, event: dict[str, Any]) -> None:
        """Records what has happened at the table."""
        losses = event.pop("losses", ())
        self.write(event)
        step, place = event["step"], event.get("place")
        if event["event"] == "met":
            self._losses += [loss for of_member in losses for loss in of_member]
            self._progress.advance(step)
            if self._losses and len(self._losses) >= LOG_EVERY * len(event["places"]):
                self._write_losses(step)
        elif event["event"] == "begun":
            self.num_steps = event["steps"]
            self._progress.start(step, self.num_steps)
        elif event["event"] == "joined":
            self._progress.note(f"place {place} is taken again, from step {step:,} on")
        elif event["event"] == "late":
            self._progress.note(f"step {step:,}: the others meet without place {place}")

    def write(self, event: Mapping[str, Any]) -> None:
        """Writes an event with its time."""
        line = {"time": round(time.time(), 3), **event}
        print(json.dumps(line), file=self._events, flush=True)

    def log(self, event: Event) -> None:
        """Writes what the table is told, for a replay."""
        print(json.dumps({"heard": event}), file=self._events)

    def hear(self, said: dict[str, Any]) -> None:
        """Records what a member reports."""
        if said["do"] == "measured":
            self.metrics = said["metrics"]
            self._log.write_evaluation(said["step"], self.metrics, [])
            text = format_metrics(self.metrics)
            self._progress.note(f"step {said['step']:,}: held-out {text}")
        if said["do"] == "saved":
            self.step = said["step"]

    def _write_losses(self, step: int) -> None:
        now, num = time.monotonic(), len(self._losses)
        loss, rate = (
            fmean(self._losses),
            num * self._examples_each / (now - self._logged),
        )
        self._log.write(
            {"step": step, "loss": loss, "examples_per_second": round(rate, 1)}
        )
        self._progress.measure(loss, rate)
        self._losses, self._logged = [], now


def make_rules(scheme: Scheme, least: int = 1) -> Rules:
    """Returns what the table of a scheme is set for.

    Args:
        scheme: The scheme.
        least: The fewest members that go on.
    """
    quorums = [
        b.redundancy for b in scheme.replicas if isinstance(b.redundancy, Quorum)
    ]
    quorum = quorums[0] if quorums else None
    return Rules(
        scheme.mesh[0].size,
        least=least,
        quorum=quorum.members if quorum else None,
        grace=quorum.grace if quorum else 0.0,
        are_sites=getattr(scheme.data, "partition", None) is not None,
    )


def launch_islands(launch: IslandLaunch, progress: Progress) -> dict[str, Any]:
    """Runs members until all steps are taken, and returns the result.

    Raises:
        EnvironmentProblem: If the scheme does not allow it.
        Interrupted: If a signal has ended the run, which was saved.
    """
    scheme = launch.scheme
    check_scheme(scheme, launch.least)
    rules = make_rules(scheme, launch.least)
    num_members = rules.num_places + launch.spares
    steps = None if has_epochs(scheme) else scheme.train.steps  # data knows epochs
    with contextlib.ExitStack() as stack:
        run = stack.enter_context(open_run(launch.folder, scheme.name, steps=steps))
        start = max(run.saved_steps(), default=0)
        log = stack.enter_context(MetricsLog(run.metrics, start))
        stack.callback(progress.stop)
        record = _Record(run, scheme, log, progress)
        stack.callback(record.close)
        started = {"event": "started", "members": num_members, "least": launch.least}
        record.write(started)
        table = Table(rules, record.note)
        carrier = stack.enter_context(launch.carrier)
        signals = stack.enter_context(SignalCounter())

        def heed_signals() -> None:
            if signals.count > 1 or (signals.count and not record.num_steps):
                raise Interrupted("stopped without saving", signals.signal_number or 0)
            if signals.count:
                table.stop()

        drive(
            table,
            carrier,
            num_members,
            hear=record.hear,
            note=progress.note,
            log=record.log,
            look=heed_signals,
            max_restarts=launch.restarts,
        )
    if signals.signal_number is not None and record.step < record.num_steps:
        raise Interrupted(
            f"stopped after step {record.step}; all is saved, and the same command"
            " goes on from here",
            signals.signal_number,
        )
    return {
        "steps": record.step,
        "loss": log.last_loss,
        "metrics": record.metrics,
        "checkpoint": str(run.checkpoints / f"step-{record.step:08}"),
    }
