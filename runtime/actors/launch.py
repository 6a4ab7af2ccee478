"""Entry point of `diamondc launch --engine actors`.

This engine runs each member (model replica along the outermost mesh axis) in a separate
process, so training continues when one of them fails. The members can also be the
stages of a pipeline, of which each holds a part of the model. The launching process
locks the run directory, hosts the coordinator that assigns work to members, and writes
the logs. See docs/reference/actor_engine.md for the user-facing behavior.
"""

import contextlib
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from diamond.dsl.emit import emit_scheme
from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.queries import members
from diamond.dsl.vocabulary.queries.hosted import HostedPipeline
from diamond.runtime.actors.check import check_scheme, check_stages
from diamond.runtime.actors.event_loop import run_event_loop
from diamond.runtime.actors.journal import Journal
from diamond.runtime.actors.result import IslandCounts, collect_result
from diamond.runtime.actors.roles import make_coordinator, open_job
from diamond.runtime.actors.shared_data import digest_data
from diamond.runtime.actors.stages.job import StageJob, describe_stages
from diamond.runtime.actors.transports.interface import Transport
from diamond.runtime.assembly.network_trust import check_trust
from diamond.runtime.assembly.overview import describe_actors
from diamond.runtime.assembly.preflight import (
    check_changed_inputs,
    check_hazards,
    check_new_codecs,
    check_new_table,
    check_sites,
    preflight,
)
from diamond.runtime.assembly.pretrained import pin_pretrained
from diamond.runtime.assembly.run_storage import open_origin
from diamond.runtime.assembly.session import open_joined_session, open_session
from diamond.runtime.base.console.progress import Progress
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.base.system.stop_signals import record_stop_signals
from diamond.runtime.core.data.python.user_datasets import refuse_loader
from diamond.runtime.core.training.metrics import MetricsCallback
from diamond.runtime.core.training.result import TrainingResult
from diamond.runtime.core.training.saving.hosts import start_hosts
from diamond.runtime.core.training.saving.run_directory import open_run
from diamond.runtime.core.training.schedule import make_schedule
from diamond.runtime.failures import RunInterruptedError
from diamond.runtime.upgrade.runs import read_origin


def launch_islands(
    scheme: Scheme,
    unopened_transport: contextlib.AbstractContextManager[Transport],
    progress: Progress,
    *,
    root: Path,
    run_dir: Path,
    min_members: int,
    num_spares: int,
    max_restarts: int,
    log: MetricsCallback | None = None,
    hosted: HostedPipeline | None = None,
    may_change: bool = False,
    branch_from: str | Path | None = None,
    is_unencrypted: bool = False,
) -> tuple[TrainingResult, IslandCounts, dict[str, float]]:
    """Trains a scheme to completion, resuming from the latest checkpoint if any.

    The first SIGINT or SIGTERM saves and stops. A second one aborts without saving.

    Args:
        scheme: A validated training configuration.
        unopened_transport: Starts the members. It is entered once `run_dir` is locked.
        progress: Receives progress updates and notes for the user.
        root: Directory against which relative paths in `scheme` are resolved.
        run_dir: Run directory for checkpoints and logs.
        min_members: Smallest number of live members with which training continues.
        num_spares: Number of extra members that compile and stand by.
        max_restarts: How many times all members may be lost without any progress.
        log: Receives the numbers of each record of metrics.
        hosted: The scheme's pipeline, if each of its stages is to be a member.
        may_change: Whether to accept a checkpoint with different settings.
        branch_from: A checkpoint of another run to start from, if `run_dir` has none.
        is_unencrypted: Whether the transport is Ray without TLS.

    Returns:
        The result, the counts of rounds and losses, and the plan's bytes per step.

    Raises:
        SetupError: If the engine does not support the scheme, or the existing
            checkpoint belongs to a different run.
        RunError: If members keep failing without progress.
        RunInterruptedError: If a signal stopped the run before its last step.
    """
    checkpoint, origin = open_origin(branch_from, run_dir, progress.note)
    # Opening the session here reports problems with data, model or checkpoint once,
    # before any member starts. It stays on the CPU to leave the GPUs to the members.
    options: Any = {"force_virtual": True, "note": progress.note, "run_dir": origin}
    options["resumes"] = run_dir, checkpoint
    if hosted:
        check_stages(hosted)
        session = open_joined_session(hosted, root, **options)
    else:
        check_scheme(scheme, min_members)
        session = open_session(scheme, root, engine=None, **options)
    scheme = session.scheme
    if is_unencrypted:
        began_in = read_origin(origin).format
        way_out = "set Ray up with RAY_USE_TLS=1, or "
        check_trust(scheme, (), began_in=began_in, way_out=way_out)
    refuse_loader(session.data, "--engine actors")
    for line in describe_actors(session, hosted):
        progress.note(line)
    preflight(session, progress.note, members.count_batch_shards(scheme))
    num_members = (hosted.num_hosts if hosted else scheme.mesh[0].size) + num_spares
    with contextlib.ExitStack() as stack:
        run = stack.enter_context(
            open_run(run_dir, scheme.name, steps=scheme.train.steps, note=progress.note)
        )
        check_sites(session, run, progress.note)
        if is_new := not run.list_saved_steps():
            check_new_table(session)
        if may_change and (checkpoint or not is_new):
            check_changed_inputs(session, RunDirectory(origin) if is_new else run)
        check_hazards(session, progress.note, is_new=is_new)
        check_new_codecs(hosted.scheme if hosted else scheme, run)
        job = open_job(session, hosted, run, progress.note)
        # For stages, this plans each one, and so raises their errors before any starts.
        wire_bytes = job.count_wire_bytes()
        schedule = replace(
            make_schedule(scheme.train), may_change=may_change, branch_from=checkpoint
        )
        pin = partial(
            pin_pretrained, session, run, progress.note, checkpoint, has_members=True
        )
        start = start_hosts(
            session=session,
            store=job.store,
            schedule=schedule,
            note=progress.note,
            pin=pin,
        )
        job.recall_cut()  # A new branch has only now got its checkpoint.
        journal = stack.enter_context(
            Journal(
                run,
                scheme,
                job.batch_size,
                progress,
                callback=log,
                rate_at=job.session.make_rate_reader(),
                hosted=hosted,
                data_digest=digest_data(session.data.fingerprint),
            )
        )
        if (start.step or 0) < scheme.train.steps:
            start.log_changes(journal.metrics_log)
        log_event = journal.log_event
        # A replay rebuilds the session and the coordinator from this event.
        source: dict[str, Any] = {
            "scheme": emit_scheme(scheme),
            "root": str(root.resolve()),
        }
        if isinstance(job, StageJob):
            source["scheme"] = emit_scheme(job.hosted.scheme)
            source["stages"] = [len(part.blocks) for part in job.parts]
            for line in describe_stages(job):
                progress.note(line)
        log_event("started", members=num_members, least=min_members, **source)
        controller = journal.make_controller(job.store.saved_steps, start.saved)
        coordinator = make_coordinator(
            job=job,
            min_members=min_members,
            find_start=job.find_start,
            log_event=log_event,
            controller=controller,
        )
        transport = stack.enter_context(unopened_transport)
        signals = stack.enter_context(record_stop_signals())
        journal.show_until_begun(f"starting and compiling {num_members} workers")
        run_event_loop(
            coordinator,
            transport,
            num_members,
            log_event,
            should_stop=lambda: _should_stop(signals, journal),
            max_restarts=max_restarts,
            save_seconds=controller.schedule.save_seconds,
        )
    if signals and journal.saved_step < journal.num_steps:
        raise RunInterruptedError(
            f"stopped after step {journal.saved_step}; checkpoint saved, rerun the "
            "same command to resume",
            signals[0],
        )
    return *collect_result(journal, run, scheme.train), wire_bytes


def _should_stop(signals: Sequence[int], journal: Journal) -> bool:
    """Returns whether to save and stop, or raises to abort without saving."""
    if signals and journal.num_steps == 0:
        raise RunInterruptedError("stopped before the first step", signals[0])
    if len(signals) > 1:
        raise RunInterruptedError("stopped without saving", signals[0])
    return bool(signals)
