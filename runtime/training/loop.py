"""The training loop: start or resume, step, evaluate, save, end.

JAX runs steps asynchronously, and the loop keeps two in flight: while one computes, the
host dispatches the next. Losses are fetched every few steps, once that is done.
"""

import contextlib
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NoReturn

import jax
import numpy as np

from diamond.runtime.checkpoints import CheckpointStore, abstract_state
from diamond.runtime.checkpoints.block_record import ChecksumStore
from diamond.runtime.data import Batch, DataError, Dataset, Prefetcher
from diamond.runtime.failures import RunError
from diamond.runtime.processes import ALONE, Peers
from diamond.runtime.processes.arrays import FiniteCheck, addressable_mean
from diamond.runtime.processes.peers import fail_together
from diamond.runtime.processes.stop_consensus import StopConsensus
from diamond.runtime.progress import NoProgress, Progress, Stopwatch
from diamond.runtime.training.engine import Engine
from diamond.runtime.training.evaluations import find_best, should_stop_early
from diamond.runtime.training.left_out import LeftOut, NonFiniteError
from diamond.runtime.training.metrics import MetricsLog, NullMetricsLog
from diamond.runtime.training.restore import restore_or_init, restore_step
from diamond.runtime.training.result import TrainingResult
from diamond.runtime.training.run_folder import RunFolder
from diamond.runtime.training.schedule import TrainingSchedule, is_due
from diamond.runtime.training.signals import SignalListener
from diamond.runtime.training.site_metrics import Evaluation, describe_metrics
from diamond.runtime.training.stopping import NO_BYTES, NO_DATA, explain_stop


def train(
    engine: Engine,
    dataset: Dataset,
    schedule: TrainingSchedule,
    run: RunFolder,
    *,
    seed: int = 0,
    meta: Mapping[str, Any] | None = None,
    progress: Progress | None = None,
    peers: Peers = ALONE,
    may_resize: bool = False,
    may_change: bool = False,
    evaluate: Evaluation | None = None,
    open_log: Callable[[Path, int], MetricsLog] = MetricsLog,
) -> TrainingResult:
    """Trains from the newest checkpoint of a run folder, or from the start.

    Args:
        engine: Takes the steps.
        dataset: The data, whose batches are a function of the step alone.
        schedule: How long to train, and how often to evaluate, save and log.
        run: The folder of the run, opened.
        seed: Seed of the initial parameters.
        meta: What a checkpoint must share with this run; see `describe_run`.
        progress: Reports to the user; by default nothing does.
        peers: The processes that train together; the first one writes the log.
        may_resize: Whether the number of outermost replicas may have changed.
        may_change: Whether settings of the scheme may have changed.
        evaluate: (state, held-out examples) -> their metrics, and then those of each
            site; by default, what the engine returns.
        open_log: (file, step that training goes on from) -> the log of metrics.

    Raises:
        RunError: If the loss or the state stops being finite, or if the data cannot be
            read any more; the last good state is saved.
        RunInterruptedError: If SIGINT, SIGTERM or SIGHUP came; the state is saved.
        SetupError: If the folder's checkpoint belongs to another scheme, or
            there is no room for one.
    """
    progress, meta = progress or NoProgress(), dict(meta or {})
    store = CheckpointStore(run.checkpoints, warn=progress.note, peers=peers)
    checksums = ChecksumStore(run.blocks, peers.rank, dataset.fingerprint.files)
    with contextlib.ExitStack() as stack:
        stack.callback(progress.stop)
        listener = stack.enter_context(SignalListener(progress))
        with listener.nothing_to_save():
            state, finite, left_out, changes = restore_or_init(
                engine,
                store,
                schedule.steps,
                seed,
                meta,
                dataset.fingerprint,
                progress,
                may_resize=may_resize,
                may_change=may_change,
            )
            with fail_together(peers):
                checksums.load()
                if refusal := schedule.reserve_bytes(int(state.step)):
                    raise RunError(refusal)
            abstract = abstract_state(state)
            if int(state.step) < schedule.steps:
                store.check_free_space(state)
        consensus = stack.enter_context(peers.stop_consensus(int(state.step)))
        log: MetricsLog | NullMetricsLog = NullMetricsLog()
        with fail_together(peers):
            if peers.rank == 0:
                log = stack.enter_context(open_log(run.metrics, int(state.step)))
        if changes:
            log.write({"step": int(state.step), "changed": changes})
        # All processes decide by the same evaluations, those in the log of the first.
        evaluations, saved_steps = peers.run_on_first(
            lambda: (list(log.evaluations.items()), store.all_steps())
        )
        return _Loop(
            engine,
            dataset,
            schedule,
            store,
            checksums,
            log,
            meta,
            progress,
            peers,
            finite,
            listener,
            consensus,
            dict(evaluations),
            set(saved_steps),
            LeftOut(left_out),
            lambda step: restore_step(engine, store, step, seed, abstract),
            evaluate or (lambda state, data: [engine.evaluate(state, data)]),
        ).run(state)


@dataclass(slots=True)
class _Loop:
    """One start of a run, from a checkpoint or the first step.

    Attributes:
        evaluations: The metrics of each evaluation of the run, by its step.
        saved_steps: The steps that were saved.
        left_out: The batches that the run leaves out, since a step was not finite.
        restore: Step -> the state of its checkpoint; None for the initial state.
        pending: (step, metrics) pairs that are not fetched from the devices yet.
        saved_step: The step of the newest checkpoint, or None.
        examples_since_lap: Examples of the steps dispatched since the last rate.
    """

    engine: Engine
    dataset: Dataset
    schedule: TrainingSchedule
    store: CheckpointStore
    checksums: ChecksumStore
    log: MetricsLog | NullMetricsLog
    meta: dict[str, Any]
    progress: Progress
    peers: Peers
    finite: FiniteCheck
    listener: SignalListener
    consensus: StopConsensus
    evaluations: dict[int, Mapping[str, float | None]]
    saved_steps: set[int]
    left_out: LeftOut
    restore: Callable[[int | None], Any]
    evaluate: Evaluation
    stopwatch: Stopwatch = field(default_factory=Stopwatch)
    pending: list[tuple[int, Any]] = field(default_factory=list)
    saved_step: int | None = None
    batch_size: int = 0
    examples_since_lap: int = 0
    examples_per_second: float = 0.0

    def run(self, state: Any) -> TrainingResult:
        """Takes the remaining steps, evaluates and saves."""
        first, steps = int(state.step), self.schedule.steps
        self.saved_step = first or None
        if first and (non_finite := self._find_non_finite(state)):
            raise RunError(
                f"`{non_finite}` in the checkpoint of step {first} is not finite: move"
                f" {self.store.path(first)} away, or give another folder with --out"
            )
        self.progress.start(first, steps)
        self.batch_size = next(iter(self.dataset.example_shapes().values())).shape[0]
        while True:
            # Again after a roll-back: the best step may have failed to be saved.
            if keep := self.schedule.keep:
                best_step = find_best(self.evaluations, keep, self.saved_steps)
                self.store.best_step = best_step
            try:
                state, (metrics, *sites) = self._take_steps(state)
                break
            except NonFiniteError as error:
                failure = error.with_traceback(None)  # which holds the old state
            del state
            state = self._roll_back(failure)
        self.progress.stop()
        step = int(state.step)
        best = self.evaluations.get(self.store.best_step or 0, {})
        return TrainingResult(
            step,
            self.log.last_loss,
            metrics,
            (step - first) / self.stopwatch.total if step > first else None,
            self.store.path(step),
            self.store.best_step,
            # The log of an earlier start has None for what is not finite.
            {name: math.nan if x is None else x for name, x in best.items()},
            sites=tuple(sites),
        )

    def _take_steps(self, state: Any) -> tuple[Any, list[dict[str, float]]]:
        """Takes the remaining steps; returns the last state, saved, and its metrics.

        Raises:
            NonFiniteError: If a loss or a state is not finite.
        """
        first, steps = int(state.step), self.schedule.steps
        stop = first if self._is_patience_over() else steps
        prefetcher = Prefetcher(self._read_batch, first, stop)
        try:
            with prefetcher as batches:
                for batch in batches:
                    state = self._take_step(state, batch)
                    step = int(state.step)
                    # After the last step both are done below, whether due or not.
                    if step < steps and is_due(step, self.schedule.evaluate_every):
                        self._evaluate(state)
                        if self._is_patience_over():
                            break
                    if step < steps and is_due(step, self.schedule.checkpoint_every):
                        self._save(state)
                    reason = self.listener.signal_number
                    # Others may still have batches, and would wait for this process in
                    # their next exchange.
                    others_wait = prefetcher.error and self.peers.num_processes > 1
                    if reason is None and others_wait:
                        reason = NO_DATA
                    refusal = self.schedule.reserve_bytes(step)
                    if reason is None and refusal is not None:
                        reason = NO_BYTES
                    reason = self._decide_stop(step, reason)
                    if reason is not None:
                        self._stop(state, reason, prefetcher.error or refusal)
            self._save(state)
            with self.listener.nothing_to_save():
                return state, self._evaluate(state)
        except DataError as error:
            # Saved as it is, unless other processes have begun another step: then no
            # state is left that all processes have.
            step = int(state.step)
            if step and self._decide_stop(step, NO_DATA) is not None:
                self._save(state)
            raise RunError(f"{error}; {self._describe_saved()}") from error

    def _decide_stop(self, step: int, reason: int | None) -> int | None:
        # The consensus counts the steps that processes take, and never goes back.
        return self.consensus.decide_stop(step + self.left_out.num_retaken, reason)

    def _read_batch(self, step: int) -> Batch:
        return self.dataset.batch_at(self.left_out.find_batch(step))

    def _roll_back(self, failure: NonFiniteError) -> Any:
        """Returns the state of the newest checkpoint, to go on with other batches."""
        saved, all_since = self.saved_step or 0, self.schedule.non_finite == "roll_back"
        added = self.left_out.add(saved, failure, all_since=all_since)
        self.progress.note(
            f"{failure}: going on from step {saved} without the {len(added)} batches "
            "before it"
        )
        self.pending, self.examples_since_lap = [], 0
        self.evaluations = {n: m for n, m in self.evaluations.items() if n <= saved}
        self.log.rewind(saved)
        self.log.write({"step": saved, "left_out": added})
        state = self.restore(self.saved_step)
        self.progress.start(saved, self.schedule.steps)
        return state

    def _take_step(self, state: Any, batch: Batch) -> Any:
        """Dispatches the next step, and waits for the one before it."""
        step = int(state.step)
        with contextlib.ExitStack() as stack:
            if not self.engine.is_compiled(state):
                stack.enter_context(self.stopwatch.paused())
                stack.enter_context(self.progress.busy("compiling"))
                # Compiling may take minutes, which a signal need not wait for if the
                # state is that of a checkpoint.
                if not self.pending and step == (self.saved_step or 0):
                    stack.enter_context(self.listener.nothing_to_save())
            state, output = self.engine.step(state, batch)
        loss = output["loss"]
        self.examples_since_lap += self.batch_size
        if self.pending:
            jax.block_until_ready(self.pending[-1])
            self.progress.advance(step)
        if step % self.schedule.log_every == 0:
            is_ready = not hasattr(loss, "is_ready") or loss.is_ready()
            self._log_losses(0 if is_ready else self.batch_size)
        self.pending.append((step + 1, dict(output)))
        return state

    def _log_losses(self, in_flight: int = 0) -> None:
        """Waits for the pending losses, checks them and logs their mean.

        The rate leaves out examples in flight, of a step that is not finished.
        """
        if not self.pending:
            return
        steps, metrics = zip(*self.pending, strict=True)
        names = ["loss", *(name for name in metrics[0] if name != "loss")]
        # Through the coordinator: a collective could deadlock with those of the step
        # in flight.
        means = self.peers.all_gather(
            [[addressable_mean(of_step[name]) for of_step in metrics] for name in names]
        )
        values, *others = np.mean(means, axis=0)
        for step, value in zip(steps, values, strict=True):
            if not math.isfinite(value):
                raise self._not_finite(f"the loss of step {step}", step)
        self.pending = []
        finished = self.examples_since_lap - in_flight
        if finished:  # else the last rate stands
            self.examples_per_second = finished / self.stopwatch.lap()
            self.examples_since_lap = in_flight
        loss, rate = float(np.mean(values)), self.examples_per_second
        aux = zip(names[1:], (float(np.mean(other)) for other in others), strict=True)
        record = {"step": steps[-1], "loss": loss}
        self.log.write(record | {"examples_per_second": round(rate, 1)} | dict(aux))
        self.progress.advance(steps[-1])
        self.progress.measure(loss, rate)

    def _evaluate(self, state: Any) -> list[dict[str, float]]:
        """Returns held-out metrics, overall and by site; saves a new best state."""
        self._log_losses()
        with fail_together(self.peers):
            data = self.dataset.held_out()
        if not len(next(iter(data.values()))):
            return [{}]
        step = int(state.step)
        with self.stopwatch.paused():
            metrics, *sites = self.evaluate(state, data)
        self.log.write_evaluation(step, metrics, sites)
        self.evaluations[step] = metrics
        for line in describe_metrics(metrics, sites):
            self.progress.note(f"step {step:,}: {line}")
        keep, candidates = self.schedule.keep, {*self.saved_steps, step}
        if keep and find_best(self.evaluations, keep, candidates) == step:
            self.store.best_step = step
            self._save(state)
        return [metrics, *sites]

    def _is_patience_over(self) -> bool:
        """Whether the run stops early, after its last evaluation."""
        stop = self.schedule.stop
        if stop is None or not should_stop_early(self.evaluations, stop):
            return False
        self.progress.note(
            f"stopping early: no better {stop.metric} in {stop.evaluations} evaluations"
        )
        return True

    def _save(self, state: Any) -> None:
        """Saves a state, after checking that it and its losses are finite."""
        self._log_losses()
        step = int(state.step)
        if step == self.saved_step:
            return
        with self.stopwatch.paused():
            if non_finite := self._find_non_finite(state):
                raise self._not_finite(f"`{non_finite}` after step {step}", step)
            # First, so that no checkpoint comes of data whose checksums are unknown.
            with fail_together(self.peers):
                self.checksums.write()
            self.store.save(step, state, self.meta | self.left_out.describe())
        self.saved_step, self.left_out.num_returns = step, 0
        self.saved_steps.add(step)

    def _stop(self, state: Any, reason: int, finding: object) -> NoReturn:
        """Saves and ends the run after the step that all processes have agreed on."""
        self._save(state)
        raise explain_stop(reason, finding, int(state.step), self._describe_saved())

    def _find_non_finite(self, state: Any) -> str | None:
        """Returns the name of an array that is not finite in some process, or None."""
        names = self.peers.all_gather(self.finite.find_non_finite(state))
        name: str | None = next(filter(None, names), None)
        return name and name.removeprefix("params/")

    def _not_finite(self, subject: str, step: int) -> RunError:
        if self.schedule.non_finite != "stop":
            return NonFiniteError(f"{subject} is not finite", step)
        return RunError(
            f"{subject} is not finite, so training stopped; {self._describe_saved()}"
        )

    def _describe_saved(self) -> str:
        if self.saved_step is None:
            return "nothing was saved yet"
        return f"the checkpoint of step {self.saved_step} is kept"
