"""Runs a prepared `Session`: the common path of `diamondc run` and `diamond.run`.

A session holds a scheme (the user's training configuration) with its data and model.
`run_session` locks the run directory, builds the engine and calls the training loop. If
the scheme distills an ensemble, a second run then trains the student.
"""

import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import jax
import numpy as np

from diamond.compiler.program.program import Program
from diamond.dsl.diagnostics.wording import join_words
from diamond.dsl.vocabulary import Policy, Population
from diamond.dsl.vocabulary.policy import DEFAULT_ROWS
from diamond.dsl.vocabulary.roles import (
    find_adaptive_period,
    find_inter_site_axis,
    has_population,
    iter_strategies,
)
from diamond.dsl.vocabulary.scheme import student_of
from diamond.runtime import failures
from diamond.runtime.checkpoints import CheckpointReader, abstract_state
from diamond.runtime.checkpoints.identity import Meta, describe_run, describe_student
from diamond.runtime.console.progress import Progress
from diamond.runtime.data import Dataset, LocalDataset
from diamond.runtime.data.user_datasets import count_held_out
from diamond.runtime.failures import wrap_value_errors
from diamond.runtime.policy.daily_limit import enforce_policy
from diamond.runtime.policy.sent_bytes import make_byte_counter
from diamond.runtime.processes.arrays import gather_to_host
from diamond.runtime.processes.elastic import check_partition
from diamond.runtime.processes.peers import fail_together
from diamond.runtime.reference import ReferenceEngine
from diamond.runtime.storage.run_layout import LEDGER_FILE, RunDirectory
from diamond.runtime.targets import describe_mismatch
from diamond.runtime.tasks.metrics import list_metrics
from diamond.runtime.training import preflight
from diamond.runtime.training.distillation import (
    compile_student,
    make_reference_student,
)
from diamond.runtime.training.engine import Engine
from diamond.runtime.training.evaluations import check_metrics
from diamond.runtime.training.idle_settings import describe_idle_settings
from diamond.runtime.training.lineage import read_lineage
from diamond.runtime.training.loop import train
from diamond.runtime.training.metrics import MetricsCallback, MetricsLog
from diamond.runtime.training.period_log import PeriodLog
from diamond.runtime.training.population import Selection
from diamond.runtime.training.result import TrainingResult
from diamond.runtime.training.run_directory import open_run
from diamond.runtime.training.schedule import make_schedule
from diamond.runtime.training.session import Session
from diamond.runtime.training.site_metrics import make_evaluate_fn
from diamond.runtime.training.throughput import measure_example


def run_session(
    session: Session,
    out: Path,
    progress: Progress,
    *,
    may_resize: bool = False,
    may_change: bool = False,
    log: MetricsCallback | None = None,
    policies: Mapping[Path, Policy] | None = None,
    profile: bool = False,
    pauses: Callable[[int], bool] | None = None,
) -> TrainingResult:
    """Trains a session, resuming from the latest checkpoint in `out` if there is one.

    All processes of a multi-process run must call this together.

    Args:
        session: Result of `open_session` with an `engine`.
        out: The run directory. Created if necessary.
        progress: Receives progress reports and notes for the user.
        may_resize: Whether to accept a checkpoint with a different replica count.
        may_change: Whether to accept a checkpoint with different settings.
        log: Optional callback `(metrics, step)`, called on rank 0 only.
        policies: Limits on a federated site's traffic to enforce besides the scheme's
            own, keyed by the file that records their usage. See `DailyLimit`.
        profile: Whether to write JAX's trace of a few steps to the run directory.
        pauses: See `TrainingSchedule`.

    Returns:
        The result of training, with `student` set if an ensemble was distilled.

    Raises:
        Failure: If the directory is unusable, the run would violate a policy, or as
            documented for `loop.train`.
    """
    scheme, peers = session.scheme, session.peers
    assert session.engine is not None
    if may_change and session.passes:
        raise failures.SetupError(
            "--change has no meaning for learning by sums, whose result does not "
            "depend on earlier runs: omit it, and choose another output directory"
        )
    if may_resize:
        check_partition(scheme)
    policies = dict(policies or {})
    if scheme.policy is not None:
        policies[out / LEDGER_FILE] = scheme.policy
    if peers.num_processes > 1:
        # Building the program is collective, and only some sites may have a policy that
        # makes them certify it below.
        _ = session.program
    limits = []
    adaptive = find_adaptive_period(scheme)
    with fail_together(peers):
        if policies and session.engine == "mesh":
            evaluates = count_held_out(session.data) > 0
            limits = [
                enforce_policy(scheme, session.plan, policy, path, evaluates=evaluates)
                for path, policy in policies.items()
            ]
            # The bytes are counted from the plan, so the program has to match it.
            session.certify()
        elif adaptive and session.engine == "mesh":
            # No choice of a period may lead to a program that has not been checked.
            with progress.show_activity("compiling"):
                session.certify()
    schedule = replace(
        make_schedule(scheme.train),
        limits=[limit for limit in limits if limit],
        min_loss_steps=_count_loss_steps(session, policies.values()),
        may_resize=may_resize,
        may_change=may_change,
        counts_epochs=session.counts_epochs,
        profiles=profile,
        pauses=pauses,
    )
    explain_memory = failures.explain_out_of_memory(lambda: session.plan)
    steps, stop = scheme.train.steps, scheme.train.stop
    # Catch a misspelled metric now rather than at the first evaluation.
    criteria: list[Any] = [x for x in (scheme.train.keep, stop) if x is not None]
    criteria += [strategy for _, strategy in iter_strategies(scheme, Population)]
    if criteria:
        shapes = session.data.example_shapes()
        check_metrics(criteria, list_metrics(session.task, shapes))
    with fail_together(peers):
        for warning in describe_idle_settings(scheme.train, session.data):
            progress.note(f"warning: {warning}")
        for warning in preflight.describe_narrow_arithmetic(session.data, session.task):
            progress.note(f"warning: {warning}")
        for note in preflight.describe_directions(scheme.train):
            progress.note(note)
        preflight.check_data(session.data, session.task, steps)
    with open_run(out, scheme.name, peers, steps, stop) as run, explain_memory:
        digests = session.data.fingerprint.digests
        meta = describe_run(scheme, session.engine, digests, session.user_parts)
        if session.passes:
            meta["way_out"] = "choose another output directory"
        engine: Program | ReferenceEngine
        if session.engine == "mesh":
            engine = session.program
            devices = list(engine.mesh.devices.flat)
            count_bytes = make_byte_counter(session.plan)
            kind = scheme.accelerator
            if kind and (other := describe_mismatch(kind, devices)):
                progress.note(other)
            if engine.executables.overlapped:
                axes = join_words(engine.executables.overlapped, "and")
                progress.note(f"exchanges over {axes} overlap with the next steps")
        else:
            engine = session.make_reference_engine()
            devices = []
            count_bytes = None  # It only simulates communication, so log no traffic.
        if session.has_user_metrics and not count_held_out(session.data):
            progress.note("warning: `metrics` have no effect, as no data is held out")
        elif session.has_user_metrics:
            with progress.show_activity("trying the metrics"):
                preflight.try_evaluation(engine, session.data, scheme.train.seed)
        open_log = partial(MetricsLog, count_bytes=count_bytes, callback=log)
        if adaptive:
            periods = PeriodLog(engine, *adaptive, progress.note)
            schedule = replace(schedule, before_step=periods.observe)
            open_log = partial(
                open_log,
                count_bytes=periods.count_bytes if count_bytes else None,
                describe_step=periods.describe,
            )
        selection = None
        evaluate = make_evaluate_fn(engine, session.data, session.task, peers)
        if has_population(scheme):
            selection = Selection(scheme, engine, session.data, peers, progress.note)
            evaluate = selection.evaluate
        result = train(
            engine,
            _select_local_data(session, engine),
            schedule,
            run,
            meta=meta,
            progress=progress,
            peers=peers,
            open_log=open_log,
            evaluate=evaluate,
            name=scheme.name,
            inputs=session.inputs,
            work=measure_example(session, devices),
            passes=session.passes,
            selection=selection,
        )
        if selection:
            step = result.best_step or result.steps
            member, stages = peers.run_on_first(lambda: read_lineage(run, step))
            result = replace(result, member=member, schedule=tuple(stages))
        student = None
        if scheme.distill is not None:
            student = _train_student(session, engine, run, meta, progress, result.steps)
    program = engine if isinstance(engine, Program) else None
    return replace(result, student=student, program=program)


def _count_loss_steps(session: Session, policies: Iterable[Policy]) -> int:
    """Returns the fewest steps whose mean loss may leave this process."""
    axis = find_inter_site_axis(session.scheme)
    min_rows = max((policy.rows or DEFAULT_ROWS for policy in policies), default=1)
    # The loss of a pass is that of all rows of all sites.
    if axis is None or session.passes or session.peers.num_processes == 1:
        return 1
    # The end of one epoch may have the same rows as the start of the next.
    return math.ceil((2 * min_rows - 1) * axis.size / session.plan.batch)


def _train_student(
    session: Session,
    engine: Program | ReferenceEngine,
    run: RunDirectory,
    meta: Meta,
    progress: Progress,
    step: int,
) -> TrainingResult:
    """Trains a student on the ensemble that `engine` saved at `step`."""
    scheme, peers = session.scheme, session.peers
    progress.note(f"distilling the ensemble of step {step:,} into one model")
    # The training loop does not return its state, so read it back from the checkpoint.
    abstract = abstract_state(engine.init(jax.random.key(scheme.train.seed)))
    state = CheckpointReader(run.checkpoints, peers=peers).restore(step, abstract)
    if isinstance(engine, ReferenceEngine):
        member_params = jax.tree.map(lambda *x: np.stack(x), *engine.models(state))
    else:
        member_params = gather_to_host(engine.executables.consolidate(state))
    with wrap_value_errors():
        if isinstance(engine, ReferenceEngine):
            student = make_reference_student(
                scheme, session.task, member_params, session.data
            )
        else:
            mesh_devices = session.list_devices()
            student = compile_student(
                scheme, session.task, member_params, session.data, mesh_devices
            )
    fingerprint = session.data.fingerprint
    student_meta = describe_student(scheme, meta, fingerprint.digests)
    student_scheme = student_of(scheme)
    options = student_scheme.train
    # The directory is named after `step`, so training the ensemble further starts a new
    # student instead of resuming one with an outdated teacher.
    with open_run(
        run.student_dir(step), student_scheme.name, peers, options.steps
    ) as student_run:
        return train(
            student,
            _select_local_data(session, student.engine),
            make_schedule(options),
            student_run,
            meta=student_meta,
            progress=progress,
            peers=peers,
            name=student_scheme.name,
            inputs=fingerprint.preprocessing,
        )


def _select_local_data(session: Session, engine: Engine) -> Dataset:
    """Restricts batches to the rows that this process's devices consume."""
    if isinstance(engine, Program) and session.peers.num_processes > 1:
        return LocalDataset(session.data, engine.rows)
    return session.data
