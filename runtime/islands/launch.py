"""A run of members that survive each other, from its folder to its result."""

import contextlib
from pathlib import Path
from typing import Any

from diamond.dsl.emit import emit
from diamond.dsl.vocabulary import Scheme
from diamond.runtime.checkpoints import CheckpointStore
from diamond.runtime.failures import RunInterruptedError
from diamond.runtime.islands.check import check_scheme
from diamond.runtime.islands.event_loop import run_event_loop
from diamond.runtime.islands.job import Job
from diamond.runtime.islands.journal import open_journal
from diamond.runtime.islands.roles import make_coordinator
from diamond.runtime.islands.transports.interface import Transport
from diamond.runtime.progress import Progress
from diamond.runtime.supervisor.watch import SignalCounter
from diamond.runtime.training.run_folder import open_run
from diamond.runtime.training.session import open_session


def launch_islands(
    scheme: Scheme,
    unopened_transport: contextlib.AbstractContextManager[Transport],
    progress: Progress,
    *,
    root: Path,
    folder: Path,
    min_members: int,
    spares: int,
    restarts: int,
) -> dict[str, Any]:
    """Runs members until all steps are taken, and returns the result.

    Raises:
        SetupError: If the scheme does not allow it.
        RunInterruptedError: If a signal has ended the run.
    """
    check_scheme(scheme, min_members)
    # On the CPU, since the GPUs are the members'. What is wrong with data, model or
    # checkpoint is so said once, and before anybody is started.
    session = open_session(
        scheme, root, engine=None, are_virtual=True, note=progress.note
    )
    scheme, num_members = session.scheme, session.plan.axes[0].size + spares
    with contextlib.ExitStack() as stack:
        enter = stack.enter_context
        run = enter(open_run(folder, scheme.name, steps=scheme.train.steps))
        CheckpointStore(run.checkpoints, warn=progress.note).recover()
        job = Job(session, run)
        if start := job.find_start()[0]:
            is_done = start >= scheme.train.steps
            rest = ": it is only evaluated, unless you raise `train.steps`" * is_done
            progress.note(f"going on from step {start:,}{rest}")
        record = enter(open_journal(run, scheme, progress))
        started = {"event": "started", "members": num_members, "least": min_members}
        record.note(started | {"scheme": emit(scheme), "root": str(root.resolve())})
        coordinator = make_coordinator(job, min_members, job.find_start, record.note)
        transport, signals = enter(unopened_transport), enter(SignalCounter().listen())
        progress.note(f"starting {num_members} members, which compile first")

        def should_stop() -> bool:
            if signals.count > 1 or (signals.count and not record.num_steps):
                when = "without saving" if record.num_steps else "before any step"
                raise RunInterruptedError(f"stopped {when}", signals.signal_number or 0)
            return bool(signals.count)

        run_event_loop(
            coordinator,
            transport,
            num_members,
            record.note,
            should_stop=should_stop,
            max_restarts=restarts,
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
