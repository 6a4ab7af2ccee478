"""Trains a trial for a *slice* of time: until it ends, or is asked to pause.

A trial is an ordinary run in a directory of its own, so it evaluates, stops early,
saves and resumes as it would under `diamondc run`.
"""

import contextlib
import math
import signal
import time
from collections.abc import Callable, Iterator

from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.runtime.checkpoints import CheckpointReader
from diamond.runtime.comparison.identity import hash_held_out
from diamond.runtime.comparison.trials import use_precision
from diamond.runtime.console.progress import Progress
from diamond.runtime.data.dataset import LogFn
from diamond.runtime.failures import (
    DataError,
    InvalidSchemeError,
    RunError,
    RunInterruptedError,
    is_out_of_memory,
)
from diamond.runtime.storage.run_layout import RunDirectory
from diamond.runtime.sweeps.programs import TrialSession
from diamond.runtime.sweeps.search import Search
from diamond.runtime.sweeps.trial import Status, Trial
from diamond.runtime.training.result import TrainingResult
from diamond.runtime.training.run import run_session
from diamond.runtime.training.skipped_batches import NonFiniteError
from diamond.runtime.training.stack import open_engine
from diamond.runtime.training.stop_requests import PAUSED

# Before this share of its steps, a trial with a high rate often looks worse than it is.
GRACE = 1 / 3
# A slice lasts so many times as long as resuming took, if it is the shares that end it.
LEAST_PAYOFF = 20
PROGRESS_SECONDS = 10


class _PrunedError(Exception):
    """Leaves the training loop without saving."""


class Slice(Progress):
    """One stretch of a trial. It follows the training loop, and keeps the time.

    Args:
        search: Whose trial it is.
        trial: Changed as it trains, and kept in the journal.
        note: Receives warnings and progress.
        max_seconds: The slice ends at the first step after so long.
        is_outbid: Asked after evaluations whether another search should go on.
        clock: Returns the time in seconds.
    """

    def __init__(
        self,
        search: Search,
        trial: Trial,
        note: LogFn,
        max_seconds: float,
        is_outbid: Callable[[], bool],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._search, self._trial, self._note = search, trial, note
        self._is_outbid, self._clock = is_outbid, clock
        now = self._counted = self._noted = clock()
        self._deadline = now + max_seconds
        self._resuming_since = self._training_since = self._earliest_pause = now
        self._num_steps = 0
        self._signal: int | None = None

    def run(self) -> None:
        """Trains. Whatever is wrong with the trial's values becomes its result."""
        try:
            self._end(self._train())
        except _PrunedError:
            self._end("pruned")
        except SchemeError as error:
            first = next(d for d in error.diagnostics if d.severity == "error")
            self._end("failed", f"{first.code}: {first.message}")
        except InvalidSchemeError as error:
            self._end("failed", str(error))
        except RunError as error:
            if cause := _find_cause(error, lambda x: isinstance(x, NonFiniteError)):
                self._end("diverged", cause)
            elif _find_cause(error, is_out_of_memory):
                self._end("failed", "out of memory")
            elif isinstance(error, DataError) and not self._num_steps:
                # The scheme as written has opened its data, so the values are to blame.
                self._end("failed", str(error))
            else:
                raise
        finally:
            if self._trial.status == "paused":
                self._keep()
        if self._signal is not None:  # The trial ended before the loop could stop.
            raise RunInterruptedError(
                f"stopped after trial {self._trial.number}; rerun the command to go on",
                signal_number=self._signal,
            )

    def _train(self) -> Status:
        search, trial = self._search, self._trial
        scheme, _, source_map = search.subject.load(trial)
        with use_precision(scheme), source_map.locate_errors():
            session = search.programs.prepare(scheme)
            self._warn_of_doubts(session)
            _ = session.program  # Building it is no part of resuming.
            self._resuming_since = self._clock()
            try:
                result: TrainingResult | None = run_session(
                    session,
                    search.find_run(trial),
                    self,
                    log=self._receive,
                    pauses=self._should_pause,
                )
            except RunError as error:
                if not str(error).startswith(PAUSED):
                    raise
                result = None
            # Only now is the state free that the error's traceback has held.
            if result is None:
                self._evaluate_checkpoint(session)
                return "paused"
        # With `keep`, the model of a run is that of its best checkpoint.
        value = (result.best_metrics or result.metrics)[search.metric]
        trial.step, trial.value = result.steps, value
        return "finished" if math.isfinite(value) else "diverged"

    def _warn_of_doubts(self, session: TrialSession) -> None:
        search = self._search
        scheme, start = session.scheme, search.subject.start.scheme
        is_split_alike = (scheme.data, scheme.train.seed) == (
            start.data,
            start.train.seed,
        )
        if search.metric == "loss" and scheme.train.loss != start.train.loss:
            subject = "losses: compare another one with --metric"
        elif not is_split_alike and hash_held_out(session) != search.held_out:
            subject = "held-out examples"
        else:
            return
        self._note(f"warning: the trials of {search.name} have different {subject}")

    def _receive(self, numbers: dict[str, float], step: int) -> None:
        """Takes a record of the run's log."""
        search, trial = self._search, self._trial
        if not any(name.startswith("evaluation/") for name in numbers):
            return
        value = numbers.get(f"evaluation/{search.metric}", math.nan)
        self._note_value(step, value)
        # Later points are from before a kill or a rollback.
        trial.points = {s: x for s, x in trial.points.items() if s < step}
        if trial.value is not None:
            trial.points[step] = value
        if GRACE * self._num_steps <= step < self._num_steps and (
            trial.value is not None and search.should_prune(trial)
        ):
            raise _PrunedError
        self._keep()
        if self._clock() >= self._earliest_pause and self._is_outbid():
            self._deadline = -math.inf

    def _note_value(self, step: int, value: float) -> None:
        self._trial.step = step
        self._trial.value = value if math.isfinite(value) else None
        now = self._clock()
        self._search.add_value(value, now - self._training_since)
        self._training_since = now

    def _should_pause(self, step: int) -> bool:
        now, trial = self._clock(), self._trial
        if now - self._noted > PROGRESS_SECONDS:
            self._noted = now
            text = f"trial {trial.number}: step {step:,} of {self._num_steps:,}"
            if trial.value is not None:
                text += f", {self._search.metric} {trial.value:.4g} at {trial.step:,}"
            self._note(f"{self._search.name}: {text}")
        return now >= self._deadline and step < self._num_steps

    def _evaluate_checkpoint(self, session: TrialSession) -> None:
        """Judges a pause between evaluations, without a trace in the run's log."""
        run = RunDirectory(self._search.find_run(self._trial))
        reader = CheckpointReader(run.checkpoints)
        step = max(reader.all_steps())
        if step != self._trial.step:
            program, data = session.program, session.data
            state = reader.restore(step, program.abstract_state)
            metrics = open_engine(session).evaluate(state, data.held_out()).overall
            self._note_value(step, metrics[self._search.metric])

    def _end(self, status: Status, reason: str | None = None) -> None:
        if status == "paused":
            return
        self._trial.status, self._trial.reason = status, reason
        if status in ("diverged", "failed"):
            self._trial.value = None
            self._search.add_value(math.nan, self._clock() - self._training_since)
        self._keep()

    def _keep(self) -> None:
        now = self._clock()
        self._trial.seconds += now - self._counted
        self._counted = now
        self._search.keep(self._trial)

    def start(self, step: int, num_steps: int) -> None:
        """Notes that the state is on the devices, and how long that took."""
        self._num_steps = num_steps
        now = self._training_since = self._clock()
        self._earliest_pause = now + LEAST_PAYOFF * max(0, now - self._resuming_since)

    @contextlib.contextmanager
    def show_activity(self, activity: str) -> Iterator[None]:
        """Leaves compiling out of the times that predict the next slice."""
        start = self._clock()
        yield
        self._training_since += self._clock() - start
        self._resuming_since += self._clock() - start

    def note(self, text: str) -> None:
        """Passes on warnings and signals, and drops what every run says."""
        word = text.partition(":")[0]
        if word in signal.Signals.__members__:
            self._signal = signal.Signals[word]
        if word == "warning" or self._signal is not None:
            self._note(text)


def _find_cause(error: BaseException, matches: Callable[[BaseException], bool]) -> str:
    """Returns the text of the error or of its cause if one matches, and else none.

    A reference to either in the caller's frame would form a cycle with the traceback,
    which keeps the trial's state on the devices while the next trial starts.
    """
    causes = (error, error.__cause__, error.__context__)
    return next((str(x) or repr(x) for x in causes if x and matches(x)), "")
