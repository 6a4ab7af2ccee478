"""Runs a prepared `Session`: the common path of `diamondc run` and `diamond.run`.

A session holds a scheme (the user's training configuration) with its data and model.
`run_session` locks the run directory, builds the engine and calls the training loop. If
the scheme distills an ensemble, a second run then trains a single model, the *student*,
to imitate the ensemble's predictions.
"""

import contextlib
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import jax

from diamond.compiler.program.explanation.memory_parts import list_memory_parts
from diamond.dsl.support import check_branch_support
from diamond.dsl.vocabulary import Policy
from diamond.dsl.vocabulary.queries.regime import may_log_norm
from diamond.dsl.vocabulary.queries.roles import find_adaptive_period
from diamond.dsl.vocabulary.scheme import student_of
from diamond.runtime import failures
from diamond.runtime.assembly.disclosures import list_disclosures
from diamond.runtime.assembly.methods import (
    check_private_start,
    choose_default_checkpoint,
    limit_timed_saves,
    open_batches,
)
from diamond.runtime.assembly.overview import has_virtual_devices
from diamond.runtime.assembly.preflight import (
    check_changed_inputs,
    check_hazards,
    check_new_codecs,
    check_new_table,
    check_sites,
    preflight,
    try_evaluation,
)
from diamond.runtime.assembly.pretrained import pin_pretrained
from diamond.runtime.base.console.progress import NoProgress, Progress
from diamond.runtime.base.processes.elastic import check_partition
from diamond.runtime.base.processes.peers import fail_together
from diamond.runtime.base.run_storage import find_run_storage
from diamond.runtime.base.storage.run_layout import (
    DISCLOSURES,
    PLANNED_MEMORY,
    VIRTUAL_DEVICES,
    RunDirectory,
    split_checkpoint,
)
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.core.checkpoints import abstract_state
from diamond.runtime.core.checkpoints.identity import describe_student
from diamond.runtime.core.data.python.user_datasets import count_held_out
from diamond.runtime.core.training.engine import Backend
from diamond.runtime.core.training.evaluation.replica_metrics import (
    choose_replica_metrics,
)
from diamond.runtime.core.training.loop import train
from diamond.runtime.core.training.metrics import MetricsCallback
from diamond.runtime.core.training.result import TrainingResult
from diamond.runtime.core.training.saving.run_directory import open_run
from diamond.runtime.core.training.saving.run_store import RunStore, open_store
from diamond.runtime.core.training.schedule import make_schedule
from diamond.runtime.core.training.session import Session
from diamond.runtime.core.training.stack import open_engine
from diamond.runtime.core.training.throughput import measure_example
from diamond.runtime.devices import limit_kept_memory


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
    ledger_dir: Path | None = None,
    branch_from: Path | None = None,
    is_vetted: bool = False,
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
        policies: Limits on a site's traffic to enforce besides the scheme's own. Each
            is keyed by its *ledger*, the file that records how many bytes have been
            sent under it.
        profile: Whether to write JAX's trace of a few steps to the run directory.
        is_vetted: Whether the caller has refused likely mistakes in the data and the
            code, as a sweep does once for all its trials.
        pauses: A function that is asked after each step whether to save and stop, as
            when a sweep turns to another trial.
        ledger_dir: The directory for the ledger of the scheme's own policy, if several
            runs share that ledger. The default is `out`.
        branch_from: A checkpoint of another run to start from, if `out` has none yet.

    Returns:
        The result of training, with `student` set if an ensemble was distilled.

    Raises:
        Failure: If the directory is unusable, the run would violate a policy, or the
        training loop fails.
    """
    scheme, peers = session.scheme, session.peers
    assert session.engine is not None
    if may_change and not session.regime.has_gradients:
        raise failures.SetupError(
            "--change has no meaning for fitting from summary statistics, whose result "
            "does not depend on earlier runs: omit it, and choose another output "
            "directory"
        )
    with fail_together(peers) if branch_from else contextlib.nullcontext():
        if branch_from:
            check_branch_support(
                scheme, session.engine, failures.SetupError, bool(policies)
            )
    if may_resize:
        check_partition(scheme)
    if peers.num_processes > 1:
        # All processes must build the program together, and reading this property
        # builds it. Otherwise, the policy check below would build it only on the
        # processes that have a policy, and those would wait for the others in vain.
        _ = session.program
    policies, limits, min_loss_steps = policies or {}, list[Any](), 1
    with fail_together(peers):
        if policies or scheme.policy:
            from diamond.runtime.extensions.policy.enforcement import limit_run

            policies, limits, min_loss_steps = limit_run(
                session, ledger_dir or out, policies
            )
        check_private_start(session, out, policies)
        # A policy counts the bytes that the exchange plan lists, so the compiled
        # program is checked to send no more than that. The check is also made if the
        # run changes the number of steps between exchanges as it trains, so that the
        # program is verified for every period that it may choose.
        if session.engine == "mesh" and (policies or find_adaptive_period(scheme)):
            with progress.show_activity("compiling"):
                session.certify()
    # The model is evaluated before the first step only if it is pretrained, since
    # random weights score at chance. That evaluation is skipped if any process has a
    # policy, since it would send data that the policy has not counted.
    shows_start = session.task.load_weights is not None and pauses is None
    if shows_start:
        wishes = peers.all_gather([isinstance(progress, NoProgress), bool(policies)])
        shows_start = not wishes[0][0] and not any(limited for _, limited in wishes)
    # All processes evaluate and save together, so one site's policy holds for them all.
    has_policy = any(peers.all_gather(bool(policies)))
    schedule = limit_timed_saves(make_schedule(scheme.train), scheme, has_policy)
    schedule = replace(
        schedule,
        limits=limits,
        min_loss_steps=min_loss_steps,
        may_resize=may_resize,
        may_change=may_change,
        counts_epochs=session.counts_epochs,
        epoch_examples=session.epoch_examples,
        profiles=profile,
        branch_from=branch_from,
        shows_start=shows_start,
        logs_norm=may_log_norm(scheme, bool(policies)),
        rate_at=session.make_rate_reader(),
        # A run under a policy ignores `pauses`. A pause saves an extra checkpoint,
        # which sends bytes that the policy has not counted.
        pauses=None if policies else pauses,
    )
    explain_memory = failures.explain_out_of_memory(lambda: session)
    steps, stop = scheme.train.steps, scheme.train.stop
    replica_metrics = choose_replica_metrics(session, has_policy=has_policy)
    with fail_together(peers):
        if scheme.train.privacy or any(x.ledger.parent == out for x in limits):
            find_run_storage(out).check_for_ledger()
        preflight(session, progress.note, replica_metrics=replica_metrics)
    opened_run = open_run(out, scheme.name, peers, steps, stop, progress.note)
    with opened_run as run, explain_memory:
        check_sites(session, run, progress.note)
        is_new = not (is_vetted or peers.run_on_first(run.list_saved_steps))
        if is_new:
            check_new_table(session)
        if may_change and (branch_from or not is_new):
            origin = split_checkpoint(branch_from)[0] if is_new and branch_from else out
            peers.run_on_first(
                lambda: check_changed_inputs(session, RunDirectory(origin))
            )
        with fail_together(peers):  # Each process may have a loader of its own.
            check_hazards(session, progress.note, is_new=is_new)
        peers.run_on_first(lambda: check_new_codecs(scheme, run))
        pin_pretrained(session, run, progress.note, branch_from)
        checkpoint = peers.run_on_first(
            lambda: choose_default_checkpoint(scheme, has_policy, run)
        )
        with fail_together(peers):
            batches = open_batches(
                session, run, policies, progress.note, checkpoint=checkpoint
            )
        if checkpoint:
            schedule = replace(schedule, checkpoint_every=checkpoint)
            interval = "step" if checkpoint == 1 else f"{checkpoint:,} steps"
            progress.note(
                f"saving a checkpoint every {interval}, so that a crash "
                "leaves enough of the privacy budget to finish"
            )
        engine = open_engine(session, progress.note, replica_metrics)
        limit_kept_memory(sum(x.nbytes for x in engine.frozen_tensors))
        store = open_store(session, run, progress.note, session.engine, engine)
        if lines := list_disclosures(session):
            from diamond.runtime.extensions.policy.disclosure import describe_exchanges

            store.meta[DISCLOSURES] = [*lines, *describe_exchanges(session)]
        if not session.regime.has_gradients:
            store.meta["way_out"] = "choose another output directory"
        elif session.engine == "mesh":
            store.meta[PLANNED_MEMORY] = dict(list_memory_parts(session.plan))
            store.meta[VIRTUAL_DEVICES] = has_virtual_devices(session)
        if session.has_user_metrics and not count_held_out(session.data):
            progress.note(
                as_warning("`metrics` have no effect, as no data is held out")
            )
        elif session.has_user_metrics:
            with progress.show_activity("trying the metrics"):
                try_evaluation(engine, session.data, scheme.train.seed)
        result = train(
            engine,
            batches,
            schedule,
            store,
            name=scheme.name,
            progress=progress,
            log_to=log,
            work=measure_example(session, engine.devices),
        )
        if scheme.distill is not None:
            student = _train_student(session, engine, store, progress, result.steps)
            result = replace(result, student=student)
    return result


def _train_student(
    session: Session, engine: Backend, store: RunStore, progress: Progress, step: int
) -> TrainingResult:
    """Trains a student on the ensemble that `engine` saved at `step`."""
    scheme, peers = session.scheme, session.peers
    progress.note(f"distilling the ensemble of step {step:,} into one model")
    # The training loop does not return its state, so the state is read back from the
    # checkpoint.
    abstract = abstract_state(engine.init(jax.random.key(scheme.train.seed)))
    state = store.checkpoints.restore(step, abstract)
    with failures.wrap_value_errors():
        student = engine.distill(session, state)
    name, options = student_of(scheme).name, student_of(scheme).train
    # The directory is named after `step`, so training the ensemble further starts a new
    # student instead of resuming one with an outdated teacher.
    with open_run(store.run.student_dir(step), name, peers, options.steps) as run:
        meta = describe_student(scheme, store.meta, store.fingerprint.digests)
        store = replace(
            store,
            run=run,
            meta=meta,
            inputs=store.fingerprint.preprocessing,
            frozen_tensors=student.frozen_tensors,
            padding=student.padding,
        )
        schedule = make_schedule(options)
        return train(
            student, session.data, schedule, store, name=name, progress=progress
        )
