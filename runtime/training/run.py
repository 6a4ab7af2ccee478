"""Runs a prepared `Session`: the common path of `diamondc run` and `diamond.run`.

A session holds a scheme (the user's training configuration) with its data and model.
`run_session` locks the run directory, builds the engine and calls the training loop. If
the scheme distills an ensemble, a second run then trains the student.
"""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

import jax

from diamond.compiler.program.program import Program
from diamond.dsl.diagnostics.wording import join_words
from diamond.dsl.vocabulary.scheme import student_of
from diamond.runtime import devices, failures
from diamond.runtime.checkpoints import CheckpointReader, abstract_state
from diamond.runtime.checkpoints.identity import Meta, describe_run, describe_student
from diamond.runtime.data import Dataset, LocalDataset
from diamond.runtime.processes.elastic import check_partition
from diamond.runtime.progress import Progress
from diamond.runtime.reference import ReferenceEngine
from diamond.runtime.tasks.metrics import list_metrics
from diamond.runtime.training.daily_limit import DailyLimit
from diamond.runtime.training.distillation import (
    compile_student,
    gather_members,
    make_reference_student,
)
from diamond.runtime.training.engine import Engine
from diamond.runtime.training.evaluations import check_metrics
from diamond.runtime.training.loop import train
from diamond.runtime.training.metrics import Log, MetricsLog
from diamond.runtime.training.result import TrainingResult
from diamond.runtime.training.run_directory import SENT, RunDirectory, open_run
from diamond.runtime.training.schedule import make_schedule
from diamond.runtime.training.sent_bytes import make_byte_counter
from diamond.runtime.training.session import Session, mesh_size, wrap_value_errors
from diamond.runtime.training.site_metrics import make_evaluate_fn


def run_session(
    session: Session,
    out: Path,
    engine: str,
    progress: Progress,
    may_resize: bool = False,
    may_change: bool = False,
    log: Log | None = None,
    limits: Sequence[DailyLimit] = (),
) -> TrainingResult:
    """Trains a session, resuming from the latest checkpoint in `out` if there is one.

    All processes of a multi-process run must call this together.

    Args:
        session: Result of `open_session`.
        out: The run directory. Created if necessary.
        engine: `"mesh"` for the compiled program, `"reference"` for the NumPy engine.
        progress: Receives progress reports and notes for the user.
        may_resize: Whether to accept a checkpoint with a different replica count.
        may_change: Whether to accept a checkpoint with different settings.
        log: Optional callback `(metrics, step)`, called on rank 0 only.
        limits: Daily traffic quotas to enforce in addition to the scheme's own.

    Returns:
        The result of training, with `student` set if an ensemble was distilled.

    Raises:
        Failure: If the directory is unusable, or as documented for `loop.train`.
    """
    scheme, peers = session.scheme, session.peers
    if may_resize:
        check_partition(scheme)
    if scheme.policy is not None and engine == "mesh":
        limits = [*limits, *session.enforce_policy(scheme.policy, out / SENT)]
    explain_memory = failures.explain_out_of_memory(lambda: session.plan)
    steps, stop = scheme.train.steps, scheme.train.stop
    with open_run(out, scheme.name, peers, steps, stop) as run, explain_memory:
        peers.run_on_first(lambda: run.write_inputs(session.inputs))
        # Catch a misspelled metric now rather than at the first evaluation.
        criteria = [rule for rule in (scheme.train.keep, stop) if rule is not None]
        if criteria:
            shapes = session.data.example_shapes()
            check_metrics(criteria, list_metrics(session.task, scheme.train, shapes))
        digests = session.data.fingerprint.digests
        meta = describe_run(scheme, engine, digests, session.user_parts)
        trainer = session.engine(engine)
        if isinstance(trainer, Program) and trainer.executables.overlapped:
            axes = join_words(trainer.executables.overlapped, "and")
            progress.note(f"exchanges over {axes} overlap with the next steps")
        # The reference engine only simulates communication, so it logs no traffic.
        count_bytes = make_byte_counter(session.plan) if engine == "mesh" else None
        result = train(
            trainer,
            _select_local_data(session, trainer),
            make_schedule(scheme.train, limits),
            run,
            seed=scheme.train.seed,
            meta=meta,
            progress=progress,
            peers=peers,
            may_resize=may_resize,
            may_change=may_change,
            evaluate=make_evaluate_fn(trainer, session.data, session.task, peers),
            open_log=partial(MetricsLog, count_bytes=count_bytes, callback=log),
        )
        if scheme.distill is None:
            return result
        student = _distill(session, trainer, run, meta, progress, result.steps)
        return replace(result, student=student)


def _distill(
    session: Session,
    trainer: Engine,
    run: RunDirectory,
    meta: Meta,
    progress: Progress,
    step: int,
) -> TrainingResult:
    """Trains a student on the ensemble that `trainer` saved at `step`."""
    scheme, peers = session.scheme, session.peers
    progress.note(f"distilling the ensemble of step {step:,} into one model")
    # The training loop does not return its state, so read it back from the checkpoint.
    abstract = abstract_state(trainer.init(jax.random.key(scheme.train.seed)))
    state = CheckpointReader(run.checkpoints, peers=peers).restore(step, abstract)
    student_args = (scheme, session.task, gather_members(trainer, state), session.data)
    with wrap_value_errors():
        if isinstance(trainer, ReferenceEngine):
            student = make_reference_student(*student_args)
        else:
            mesh_devices = devices.prepare_devices(
                mesh_size(scheme), num_processes=peers.num_processes
            )
            student = compile_student(*student_args, mesh_devices)
    fingerprint = session.data.fingerprint
    student_meta = describe_student(scheme, meta, fingerprint.digests)
    student_scheme = student_of(scheme)
    options = student_scheme.train
    # The directory is named after `step`, so training the ensemble further starts a new
    # student instead of resuming one with an outdated teacher.
    with open_run(
        run.student(step), student_scheme.name, peers, options.steps
    ) as run_dir:
        peers.run_on_first(lambda: run_dir.write_inputs(fingerprint.preprocessing))
        return train(
            student,
            _select_local_data(session, student.engine),
            make_schedule(options),
            run_dir,
            seed=options.seed,
            meta=student_meta,
            progress=progress,
            peers=peers,
        )


def _select_local_data(session: Session, engine: Engine) -> Dataset:
    """Restricts batches to the rows that this process's devices consume."""
    if isinstance(engine, Program) and session.peers.num_processes > 1:
        return LocalDataset(session.data, engine.rows)
    return session.data
