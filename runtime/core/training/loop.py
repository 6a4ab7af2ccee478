"""Runs the training loop, which resumes, steps, evaluates, saves and stops cleanly.

`train` drives an `Engine`, usually a compiled JAX program. Steps are dispatched
asynchronously, so the host prepares the next step while the devices run this one.

In a multi-process run every process executes this loop, and all must take the same
branches or their collectives will hang. Decisions are therefore based on shared values,
and local events such as signals go through a `StopConsensus`. A "site" is a replica
with its own data, as in federated learning.
"""

import contextlib
import gc
import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any, NoReturn

from diamond.runtime.base.console.progress import (
    UNKNOWN_WORK,
    ExampleWork,
    NoProgress,
    Progress,
)
from diamond.runtime.base.processes import Peers
from diamond.runtime.base.processes.frozen_check import (
    DamagedWeightsError,
    limit_damages,
)
from diamond.runtime.base.processes.peers import fail_together
from diamond.runtime.base.storage.run_layout import ARCHIVED
from diamond.runtime.base.system.notes import WarningNote, as_warning
from diamond.runtime.core.data import DataError, Dataset, LocalDataset
from diamond.runtime.core.data.array_dataset import find_rationed
from diamond.runtime.core.training.controller import RunController
from diamond.runtime.core.training.engine import (
    Engine,
    Evaluation,
    MisfitError,
    iter_steps,
)
from diamond.runtime.core.training.evaluation.remarks import describe_evaluation
from diamond.runtime.core.training.loss_tracker import LossTracker
from diamond.runtime.core.training.metrics import (
    CONVERGED,
    MetricsCallback,
    MetricsLog,
    NullMetricsLog,
    format_metrics,
)
from diamond.runtime.core.training.profiler import Profiler
from diamond.runtime.core.training.result import TrainingResult
from diamond.runtime.core.training.saving.restorer import Restorer
from diamond.runtime.core.training.saving.run_store import RunStore
from diamond.runtime.core.training.saving.save_clock import SaveClock
from diamond.runtime.core.training.schedule import TrainingSchedule, crosses_multiple
from diamond.runtime.core.training.signals import SignalListener
from diamond.runtime.core.training.skipped_batches import (
    DivergedError,
    EndedEarlyError,
    NonFiniteError,
)
from diamond.runtime.core.training.stop_requests import PAUSE, PausedError, StopRequests
from diamond.runtime.failures import RunError, RunInterruptedError


def train(
    engine: Engine,
    dataset: Dataset,
    schedule: TrainingSchedule,
    store: RunStore,
    *,
    name: str | None = None,
    progress: Progress | None = None,
    log_to: MetricsCallback | None = None,
    work: ExampleWork = UNKNOWN_WORK,
) -> TrainingResult:
    """Trains to completion, resuming from the latest checkpoint if there is one.

    Args:
        engine: Initializes, steps and evaluates the state.
        dataset: Source of batches, which must be a pure function of the step.
        schedule: How to start and stop, and how often to evaluate, checkpoint and log.
        store: The run's checkpoints, directory and processes. Only rank 0 writes the
            log.
        name: The run's name. If it is given, `run.json` is rewritten once the
            checkpoint has been accepted.
        progress: Progress reporter. Silent by default.
        log_to: Receives the numbers of each record of the log.
        work: The tokens and FLOPs of one example, for reporting the throughput.

    Returns:
        The final metrics and the location of the final checkpoint.

    Raises:
        RunError: If training diverges, the data becomes unreadable, or a site's traffic
            quota runs out. The last good checkpoint is kept.
        RunInterruptedError: After saving a checkpoint on a stop signal.
        SetupError: If the checkpoint is incompatible, or a new one would not fit.
    """
    progress, run, peers = progress or NoProgress(), store.run, store.peers
    batch_size = next(iter(dataset.example_shapes().values())).shape[0]
    batch_size = engine.step_examples or batch_size
    if peers.num_processes > 1:
        dataset = LocalDataset(dataset, engine.rows)
    restorer = Restorer(engine, schedule, store, progress, batch_size)
    with contextlib.ExitStack() as stack:
        stack.callback(progress.stop)
        signals = stack.enter_context(SignalListener(progress).listen())
        with signals.exit_immediately():
            state, changes = restorer.restore_or_init()
            step = int(state.step)
            with fail_together(peers):
                if quota_error := schedule.reserve_bytes(step):
                    raise RunError(quota_error)
        consensus = stack.enter_context(peers.open_stop_consensus(step))
        save_clock = stack.enter_context(SaveClock(schedule.save_seconds, peers, step))
        log: MetricsLog | NullMetricsLog = NullMetricsLog()
        with fail_together(peers):
            if peers.rank == 0:
                count, describe = engine.count_bytes, engine.describe_step
                log = MetricsLog(run.metrics, step, count, log_to, describe)
                stack.enter_context(log)
                if name is not None:
                    run.write_info(name, schedule.total_steps, schedule.stop)
        # If settings have changed, the stored preprocessing must stay that of the
        # latest checkpoint until a new one is saved.
        if not changes:
            store.write_inputs()
        if step < schedule.total_steps:
            restorer.start.log_changes(log)
        # Every rank needs the history for early stopping, but only rank 0 has the log.
        # It is sent as pairs because JSON would turn integer keys into strings.
        evaluations = peers.run_on_first(lambda: list(log.evaluations.items()))
        loss_tracker = LossTracker(
            engine, log, progress, peers, batch_size, schedule, work
        )
        profiler = Profiler(
            run.profile if schedule.profiles else None,
            schedule.total_steps,
            progress.note,
            f"process-{peers.rank}" if peers.num_processes > 1 else None,
            engine.is_compiled,
            loss_tracker.stopwatch,
        )
        stack.callback(profiler.close)
        stack.enter_context(store.finish_writes())
        # The loop must have the only reference, so that it can free the frozen weights.
        states = [state]
        del state
        return _Loop(
            engine=engine,
            dataset=dataset,
            schedule=schedule,
            store=store,
            restorer=restorer,
            loss_tracker=loss_tracker,
            profiler=profiler,
            log=log,
            progress=progress,
            peers=peers,
            signals=signals,
            save_clock=save_clock,
            stop_requests=StopRequests(
                schedule, signals, consensus, restorer.skipped, peers.num_processes
            ),
            controller=RunController(
                schedule, dict(evaluations), store.saved_steps, restorer.skipped
            ),
        ).run(states.pop)


@dataclass(slots=True, kw_only=True)
class _Loop:
    """The body of `train`, once the state is restored and all resources are open."""

    engine: Engine
    dataset: Dataset
    schedule: TrainingSchedule
    store: RunStore
    restorer: Restorer
    loss_tracker: LossTracker
    profiler: Profiler
    log: MetricsLog | NullMetricsLog
    progress: Progress
    peers: Peers
    signals: SignalListener
    save_clock: SaveClock
    stop_requests: StopRequests
    controller: RunController
    check_until: int = 0  # Up to this step, the state is checked after every step.
    num_damages: int = 0  # how often frozen weights were damaged since the last save
    warnings: set[str] = field(default_factory=set)  # Each is given only once.

    def run(self, take_state: Callable[[], Any]) -> TrainingResult:
        """Trains to the end, and rolls back after damage or as `non_finite` says."""
        state = take_state()
        self.store.record_frozen(state)
        first_step = int(state.step)
        checkpoints = self.store.checkpoints
        # A branch saves its first state, so that neither a restart nor a rollback needs
        # the run that it came from.
        if first_step and self.store.latest_step is None:
            self._save_and_wait(state)
        # A population is not evaluated yet, since its members get their hyperparameters
        # only in step 1.
        if self.schedule.shows_start and not (first_step or self.engine.may_diverge):
            self._show_start(state)
        failure: NonFiniteError | DamagedWeightsError
        while True:
            # Recompute after a rollback, since the best step may have failed to save.
            checkpoints.best_step = self.controller.best_step
            try:
                state, evaluation = self._run_steps(state)
                break
            except DamagedWeightsError as error:
                failure = error.with_traceback(None)
                failure.__context__ = None  # Its traceback has the state too.
            except NonFiniteError as error:
                if self.schedule.non_finite == "stop":
                    saved = self.store.describe_latest()
                    sequel = f", so training stopped; {saved}"
                    raise DivergedError(str(error), sequel) from None
                # The traceback refers to the diverged state. Free that state before
                # restoring, since two of them may not fit in memory.
                failure = error.with_traceback(None)
            del state
            if isinstance(failure, DamagedWeightsError):
                state = self._repeat_steps(failure)
            else:
                state = self._roll_back(failure)
            self.store.record_frozen(state)
        self.progress.stop()
        step = int(state.step)
        rate = (step - first_step) / self.loss_tracker.stopwatch.total_seconds
        if step == first_step:
            checkpoints.best_step = self.restorer.find_saved_best(self.controller)
        best_step = checkpoints.best_step
        best = {} if best_step is None else self.controller.evaluations[best_step]
        return TrainingResult(
            steps=step,
            loss=self.log.last_loss,
            metrics=evaluation.overall,
            steps_per_second=rate if step > first_step else None,
            checkpoint=checkpoints.path(step),
            best_step=best_step,
            # Metrics read back from the JSON log have None for non-finite values.
            best_metrics={k: math.nan if v is None else v for k, v in best.items()},
            sites=tuple(evaluation.per_site),
            **self.engine.conclude(state, self.store.run, best_step or step),
        )

    def _run_steps(self, state: Any) -> tuple[Any, Evaluation]:
        """Runs the remaining steps, then saves and evaluates the final state.

        Raises:
            NonFiniteError: If a loss, or a state about to be saved, is not finite.
            DamagedWeightsError: If a frozen weight has changed in memory.
        """
        step = int(state.step)
        self.progress.start(step, self.schedule.total_steps)
        # A run that has already stopped early must not continue when it is resumed.
        has_ended = self._should_stop_early() or self.engine.is_done(state)
        end = step if has_ended else self.schedule.total_steps
        batch_index, pause = self.restorer.skipped.batch_index, self.loss_tracker.pause
        steps = iter_steps(
            self.engine,
            self.dataset,
            state,
            end,
            batch_index,
            pause,
            around=self._dispatch,
            find_due=self._find_due_step,
        )
        final_evaluation = prefetcher = None
        try:
            with contextlib.closing(steps):
                for state, outputs, prefetcher in steps:
                    step = int(state.step)
                    self.loss_tracker.add_all(step, outputs)
                    self.profiler.finish_if_due(state)
                    if step <= self.check_until:
                        self.store.check_finite(state)
                    if self.engine.is_done(state):
                        self.log.write({"step": step, CONVERGED: True})
                        break
                    due = self.controller.find_due(step - 1, step)
                    # The final step is saved and evaluated after the loop.
                    if due.evaluates and step < end:
                        evaluation = self._evaluate(state)
                        if self._should_stop_early():
                            final_evaluation = evaluation
                            break
                    steps_taken = step + self.restorer.skipped.num_discarded_steps
                    may_save = self.schedule.may_save
                    is_timed = self.save_clock.is_due(
                        steps_taken, may_save=may_save is None or may_save(step)
                    )
                    if (due.saves or is_timed) and step < end:
                        self._save(state)
                    self._stop_if_requested(state, prefetcher.error)
            self._save_and_wait(state)
            with self.signals.exit_immediately():
                return state, final_evaluation or self._evaluate(state)
        except NonFiniteError:
            self.store.check_frozen(state, step)
            raise
        except Exception as error:
            is_worded = isinstance(error, DataError)
            if not (is_worded or (prefetcher and error is prefetcher.error)):
                raise
            # Saving needs all ranks at the same step. That is impossible if a peer has
            # already started a step for which this rank has no batch.
            if step > 0 and self.stop_requests.stop_without_data(step):
                self._save(state)
            sequel = f"; {self.store.describe_latest()}"
            if not is_worded:  # The user's own code has raised it.
                raise
            if isinstance(error, MisfitError):
                raise EndedEarlyError(str(error), sequel) from error
            raise RunError(f"{error}{sequel}") from error

    def _find_due_step(self, step: int) -> int:
        """Returns the first step after `step` that is logged, evaluated or saved."""
        schedule = self.schedule
        # A request to stop may have waited for the start, and waits only one step more.
        is_first = step == (self.restorer.start.step or 0)
        if is_first or step < self.check_until or schedule.limits or schedule.profiles:
            return step + 1
        intervals = (
            schedule.log_every,
            schedule.evaluate_every,
            schedule.checkpoint_every,
            schedule.archive_every,
        )
        return min(step + every - step % every for every in intervals if every)

    @contextlib.contextmanager
    def _dispatch(self, state: Any) -> Iterator[None]:
        """Surrounds the dispatch of the step that follows `state`."""
        step = int(state.step)
        with self.profiler.record_step(state), contextlib.ExitStack() as stack:
            if not self.engine.is_compiled(state):
                stack.enter_context(self.loss_tracker.stopwatch.paused())
                stack.enter_context(self.progress.show_activity("compiling"))
                # Compilation can take minutes. With no unsaved progress, a signal need
                # not wait for it, unless the batches that were read ahead count against
                # a privacy budget.
                is_saved = step == (self.store.latest_step or 0)
                if is_saved and not find_rationed(self.dataset):
                    self.store.wait()
                    stack.enter_context(self.signals.exit_immediately())
            yield

    def _evaluate(self, state: Any) -> Evaluation:
        """Returns and logs the held-out metrics, and saves a new best state."""
        self.loss_tracker.flush()
        with fail_together(self.peers):
            held_out = self.dataset.held_out()
        num_examples = len(next(iter(held_out.values())))
        if num_examples == 0:
            return Evaluation({})
        step = int(state.step)
        with self.loss_tracker.stopwatch.paused():
            metrics, site_metrics = self.engine.evaluate(state, held_out)
        # If the loss or the data has changed and no step has followed, the metrics
        # describe no checkpoint, and so are not logged.
        if not (
            self.restorer.start.restarts_comparison and step == self.restorer.start.step
        ):
            self.log.write_evaluation(step, metrics, site_metrics)
        self.progress.report_evaluation(step, metrics)
        for note in describe_evaluation(step, metrics, site_metrics):
            if note not in self.warnings:
                self.progress.note(note)
            if isinstance(note, WarningNote):
                self.warnings.add(note)
        if self.controller.record_evaluation(step, metrics):
            self.store.checkpoints.best_step = step
            self._save(state)
        return Evaluation(metrics, site_metrics)

    def _show_start(self, state: Any) -> None:
        """Shows the metrics before the first step, and keeps them out of the log.

        `keep` and `stop` thus compare only steps that have been trained.
        """
        with fail_together(self.peers):
            held_out = self.dataset.held_out()
        if len(next(iter(held_out.values()))):
            activity = self.progress.show_activity("evaluating")
            with self.loss_tracker.pause(), activity, self.signals.exit_immediately():
                metrics = self.engine.evaluate(state, held_out).overall
            self.progress.note(f"step 0: held-out {format_metrics(metrics)}")

    def _should_stop_early(self) -> bool:
        """Returns whether the patience is exhausted, and tells the user if so."""
        if reason := self.controller.stop_reason:
            self.progress.note(f"stopping early: {reason}")
        return reason is not None

    def _save(self, state: Any) -> None:
        # Flushing checks the losses, so no checkpoint follows a non-finite one.
        self.loss_tracker.flush()
        step = int(state.step)
        if step != self.store.latest_step:
            with self.loss_tracker.stopwatch.paused(), self.save_clock.time_save():
                self.store.check_frozen(state, step)
                meta = self.restorer.make_meta(step) | self.engine.describe_state(state)
                # A branch does not archive its first state, which another run has.
                is_due = crosses_multiple(step - 1, step, self.schedule.archive_every)
                if is_due and step != self.restorer.start.step:
                    meta[ARCHIVED] = True
                self.store.save(state, **meta)
                # Under a privacy budget, every step that is repeated is paid for. If
                # the run trained on during the write, a crash could cost it the steps
                # of two intervals between checkpoints.
                if find_rationed(self.dataset):
                    self.store.wait()
            self.controller.record_save(step)
            self.controller.skipped.num_rollbacks = 0
            self.num_damages = 0

    def _save_and_wait(self, state: Any) -> None:
        self._save(state)
        with self.loss_tracker.stopwatch.paused():
            self.store.wait()

    def _stop_if_requested(self, state: Any, data_error: BaseException | None) -> None:
        """Saves and raises if all processes have agreed to stop after this step."""
        step = int(state.step)
        reason = self.stop_requests.poll(
            step, data_error, has_save_failed=self.store.has_failed
        )
        if reason == PAUSE and step < self.schedule.total_steps:
            self._pause(state)
        if reason is None or reason == PAUSE:
            return
        self._save_and_wait(state)
        if isinstance(reason, str):
            raise RunError(f"{reason}; {self.store.describe_latest()}")
        raise RunInterruptedError(
            f"stopped after step {step}; checkpoint saved, rerun the command to resume",
            signal_number=reason,
        )

    def _pause(self, state: Any) -> NoReturn:
        """Saves and raises, with an evaluation that leaves no trace in the log."""
        self._save_and_wait(state)
        step = int(state.step)
        if (metrics := self.controller.evaluations.get(step)) is None:
            metrics = {**self.engine.evaluate(state, self.dataset.held_out()).overall}
        raise PausedError(step, metrics)

    def _repeat_steps(self, damage: DamagedWeightsError) -> Any:
        """Returns the last saved state, with frozen weights that are loaded again."""
        self.num_damages += 1
        limit_damages(damage, self.num_damages)
        step = self.store.latest_step or 0
        warning = f"{damage}: loading it again, and repeating from step {step}"
        self.progress.note(as_warning(warning))
        self.controller.rewind(step)
        self.controller.skipped.num_discarded_steps += damage.step - step
        self.loss_tracker.discard()
        self.log.rewind(step)
        gc.collect()  # The device may have no room beside the damaged weights.
        return self.restorer.restore_latest()

    def _roll_back(self, failure: NonFiniteError) -> Any:
        """Skips the batches that led to `failure` and returns the last saved state."""
        step = self.store.latest_step or 0
        skipped = self.controller.roll_back(step, failure)
        self.progress.note(
            f"{failure}: rolling back to step {step} and skipping {len(skipped)} "
            "batches"
        )
        # The damage may be older than its symptom, as when Adam's moments overflow.
        self.check_until = failure.step - len(skipped)
        self.loss_tracker.discard()
        self.log.rewind(step)
        self.log.write({"step": step, "left_out": skipped})
        return self.restorer.restore_latest()
