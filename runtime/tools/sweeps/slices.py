"""Trains one trial of a hyperparameter search for a *slice* of time.

A *trial* is an ordinary run in a directory of its own, so it evaluates, stops early,
saves and resumes as it would under `diamondc run`. A slice ends when the trial does,
when its time is up, or when another search should get the devices. A trial that lags
behind the finished ones is *pruned*, which ends it for good.
"""

import contextlib
import math
import threading
from collections.abc import Callable, Iterator

from diamond.runtime.assembly.run import run_session
from diamond.runtime.base.console.progress import Progress
from diamond.runtime.base.processes.layout import check_process_count
from diamond.runtime.base.system.notes import WarningNote, as_warning
from diamond.runtime.core.data.dataset import LogFn
from diamond.runtime.core.training.session import Session
from diamond.runtime.core.training.stop_requests import PausedError
from diamond.runtime.core.training.trial import Outcome, Status, run_trial
from diamond.runtime.extensions.policy.daily_limit import find_quota_share
from diamond.runtime.failures import (
    InvalidSchemeError,
    RunError,
    RunInterruptedError,
    SetupError,
)
from diamond.runtime.tools.comparison.identity import hash_held_out
from diamond.runtime.tools.sweeps.search import Search
from diamond.runtime.tools.sweeps.trial import Trial

# No trial is pruned before this share of its steps, since one with a high learning rate
# often looks worse than it is at first.
GRACE = 1 / 3
# A slice yields to another search only after this many times as long as resuming took.
LEAST_PAYOFF = 20
PROGRESS_SECONDS = 10
# A process in which a trial has failed waits this long for it to fail in the others.
FAILURE_SECONDS = 120


class _PrunedError(Exception):
    """Leaves the training loop without saving."""


class Slice(Progress):
    """One stretch of a trial. It follows the training loop, and keeps the time.

    Args:
        search: The search to which the trial belongs.
        trial: The trial, which is updated and written to the journal as it trains.
        note: Receives warnings and progress.
        max_seconds: The slice ends with the first call of steps after so long.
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
        clock: Callable[[], float],
    ) -> None:
        self._search, self._trial, self._note = search, trial, note
        self._is_outbid, self._clock = is_outbid, clock
        self._peers = search.options.peers
        now = self._counted = self._noted = clock()
        self._deadline = now + max_seconds
        self._resuming_since = self._training_since = self._earliest_pause = now
        self._num_steps = 0
        self._signal: int | None = None

    def run(self) -> None:
        """Trains. Whatever is wrong with the trial's values becomes its result."""
        channel = self._peers.open_channel()
        try:
            outcome = run_trial(self._open, self._train)
        except BaseException:
            self._keep()
            raise
        self._end(outcome)
        # If the trial has failed only here, the others wait in a collective for ever.
        meeting = threading.Thread(target=channel.all_gather, args=[None], daemon=True)
        meeting.start()
        meeting.join(FAILURE_SECONDS if outcome.failure else None)
        name = f"trial {self._trial.number}"
        if meeting.is_alive():
            raise RunError(f"{name} failed only in some processes: {outcome.reason}")
        # The trial may have ended before the loop could stop.
        if signal := max(channel.all_gather(self._signal or 0)):
            text = f"stopped after {name}; rerun the command to resume"
            raise RunInterruptedError(text, signal)

    def _open(self) -> Session:
        scheme = self._search.subject.load(self._trial)
        try:
            check_process_count(scheme.mesh, self._peers.num_processes)
        except SetupError as error:
            raise InvalidSchemeError(str(error)) from error
        session = self._search.programs.prepare(scheme)
        self._warn_of_doubts(session)
        return session

    def _train(self, session: Session) -> Outcome:
        out, metric = self._search.find_run(self._trial), self._search.metric
        size, limit = find_quota_share(session.scheme, session.plan)

        def find_refusal() -> str | None:
            search, scheme = self._search, session.scheme
            return search.check_budget(self._trial, scheme) or search.charge(
                self._trial, size=size, limit=limit
            )

        if refusal := self._peers.run_on_first(find_refusal):
            return Outcome("paused", reason=refusal)
        _ = session.program  # This builds it outside the time measured for resuming.
        self._resuming_since = self._clock()
        try:
            result = run_session(
                session,
                out,
                self,
                pauses=self._should_pause,
                ledger_dir=out.parent,
                is_vetted=True,
            )
        except _PrunedError:
            return Outcome("pruned")
        except PausedError as pause:
            value = pause.metrics.get(metric)
            if pause.step != self._trial.step:
                self._note_value(pause.step, math.nan if value is None else value)
            return Outcome("paused")
        # With `keep`, the model of a run is that of its best checkpoint.
        value = (result.best_metrics or result.metrics)[metric]
        status: Status = "finished" if math.isfinite(value) else "diverged"
        return Outcome(status, [(result.steps, value)])

    def _warn_of_doubts(self, session: Session) -> None:
        """Warns if this trial's metric cannot be compared with that of the others."""
        search = self._search
        scheme, start = session.scheme, search.subject.start.scheme
        is_split_alike = (
            scheme.data == start.data and scheme.train.seed == start.train.seed
        )
        if search.metric == "loss" and scheme.train.loss != start.train.loss:
            subject = "losses: compare another one with --metric"
        elif not is_split_alike and hash_held_out(session) != search.held_out:
            subject = "held-out examples"
        else:
            return
        self._note(as_warning(f"the trials of {search.name} have different {subject}"))

    def report_evaluation(self, step: int, metrics: dict[str, float]) -> None:
        """Ends the trial in all processes if the first one prunes it."""
        value = float(metrics.get(self._search.metric, math.nan))
        if self._peers.run_on_first(lambda: self._receive(step, value)):
            raise _PrunedError

    def _receive(self, step: int, value: float) -> bool:
        """Records an evaluation, and returns whether the trial is to be pruned."""
        search, trial = self._search, self._trial
        self._note_value(step, value)
        # Points at later steps are left from before a kill or a rollback.
        trial.points = {s: x for s, x in trial.points.items() if s < step}
        if trial.value is not None:
            trial.points[step] = value
        if GRACE * self._num_steps <= step < self._num_steps and (
            trial.value is not None and search.should_prune(trial)
        ):
            return True
        self._keep()
        if self._clock() >= self._earliest_pause and self._is_outbid():
            self._deadline = -math.inf
        return False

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

    def _end(self, outcome: Outcome) -> None:
        trial = self._trial
        trial.status = outcome.status
        trial.reason = outcome.reason and outcome.reason.splitlines()[0]
        if outcome.points:
            trial.step, trial.value = outcome.points[-1]
        if trial.status in ("diverged", "failed"):
            trial.value = None
            self._search.add_value(math.nan, self._clock() - self._training_since)
        self._keep()

    def _keep(self) -> None:
        now = self._clock()
        self._trial.seconds += now - self._counted
        self._counted = now
        if self._peers.rank == 0:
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

    def report_signal(self, number: int) -> None:
        """Remembers a stop signal, since the trial may end before the loop sees it."""
        self._signal = number

    def note(self, text: str) -> None:
        """Passes on warnings and any note after a stop signal, and drops the rest."""
        if isinstance(text, WarningNote) or self._signal is not None:
            self._note(text)
