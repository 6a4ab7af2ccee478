"""A run of members that survive each other, from its folder to its result."""

import contextlib
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from diamond.dsl.emit import emit
from diamond.dsl.vocabulary import Scheme
from diamond.runtime.checkpoints import CheckpointStore
from diamond.runtime.failures import RunInterruptedError
from diamond.runtime.islands.carriers.carrier import Carrier
from diamond.runtime.islands.check import check_scheme
from diamond.runtime.islands.drive import drive
from diamond.runtime.islands.job import Job
from diamond.runtime.islands.record import open_record
from diamond.runtime.islands.roles import make_coordinator
from diamond.runtime.progress import Progress
from diamond.runtime.supervisor.watch import SignalCounter
from diamond.runtime.training.run_folder import open_run
from diamond.runtime.training.session import open_session


@dataclass(frozen=True, slots=True)
class IslandLaunch:
    """The settings of a run of members.

    Attributes:
        carrier: What starts members; it is entered once the run folder is locked.
        scheme: The scheme, checked; its outermost axis has the members.
        root: The folder that paths in the scheme are relative to.
        folder: The run folder.
        least: The fewest members that go on.
        spares: Members that wait for a place.
        restarts: How often all members may be lost without progress.
    """

    carrier: contextlib.AbstractContextManager[Carrier]
    scheme: Scheme
    root: Path
    folder: Path
    least: int = 1
    spares: int = 0
    restarts: int = 3


def launch_islands(launch: IslandLaunch, progress: Progress) -> dict[str, Any]:
    """Runs members until all steps are taken, and returns the result.

    Raises:
        SetupError: If the scheme does not allow it.
        RunInterruptedError: If a signal has ended the run.
    """
    check_scheme(launch.scheme, launch.least)
    # On the CPU, since the GPUs are the members'. What is wrong with data, model or
    # checkpoint is so said once, and before anybody is started.
    session = open_session(
        launch.scheme, launch.root, engine=None, are_virtual=True, note=progress.note
    )
    scheme, num_members = session.scheme, session.plan.axes[0].size + launch.spares
    with contextlib.ExitStack() as stack:
        enter = stack.enter_context
        run = enter(open_run(launch.folder, scheme.name, steps=scheme.train.steps))
        CheckpointStore(run.checkpoints, warn=progress.note).recover()
        job = Job(session, run)
        if start := job.find_start()[0]:
            is_done = start >= scheme.train.steps
            rest = ": it is only evaluated, unless you raise `train.steps`" * is_done
            progress.note(f"going on from step {start:,}{rest}")
        record = enter(open_record(run, scheme, progress))
        started = {"event": "started", "members": num_members, "least": launch.least}
        record.note(
            started | {"scheme": emit(scheme), "root": str(launch.root.resolve())}
        )
        coordinator = make_coordinator(job, launch.least, job.find_start, record.note)
        carrier, signals = enter(launch.carrier), enter(SignalCounter().listen())
        progress.note(f"starting {num_members} members, which compile first")

        def should_stop() -> bool:
            if signals.count > 1 or (signals.count and not record.num_steps):
                when = "without saving" if record.num_steps else "before any step"
                raise RunInterruptedError(f"stopped {when}", signals.signal_number or 0)
            return bool(signals.count)

        drive(
            coordinator,
            carrier,
            num_members,
            record.note,
            should_stop=should_stop,
            max_restarts=launch.restarts,
        )
    if signals.signal_number is not None and record.step < record.num_steps:
        raise RunInterruptedError(
            f"stopped after step {record.step}; all is saved, and the same command"
            " goes on from here",
            signals.signal_number,
        )
    return {
        "steps": record.step,
        "loss": record.log.last_loss,
        "metrics": record.metrics,
        "checkpoint": str(job.store.path(record.step)),
        "meetings": record.counts["met"],
        "lost_members": record.counts["gone"],
        "dropped_gradients": record.counts["dropped"],
    }
