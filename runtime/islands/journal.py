"""Writes what happens in a run into its folder, and tells the user."""

import contextlib
import json
import os
import time
from collections import Counter
from collections.abc import Iterator
from statistics import fmean
from typing import Any, TextIO

from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.members import count_batch_shards
from diamond.runtime import files
from diamond.runtime.failures import RunError, SetupError, format_reason
from diamond.runtime.progress import Progress
from diamond.runtime.supervisor.report import EVENTS
from diamond.runtime.training.metrics import (
    MetricsLog,
    format_metrics,
    to_json_line,
)
from diamond.runtime.training.run_folder import RunFolder

LOG_EVERY = 10  # steps


class Journal:
    """The events and metrics of a run.

    Attributes:
        log: Its `metrics.jsonl`.
        metrics: Those of the last evaluation.
        step: The last step that was saved.
        num_steps: Steps of the run; 0 until it has begun.
        counts: How often each kind of event has happened.
    """

    def __init__(
        self,
        scheme: Scheme,
        events: TextIO,
        log: MetricsLog,
        progress: Progress,
        sent_bytes: int,
    ) -> None:
        self._events, self.log, self._progress = events, log, progress
        self._axis, self._num_shares = scheme.mesh[0], count_batch_shards(scheme)
        self._batch = getattr(scheme.data, "batch", 0)
        self._sent_bytes = sent_bytes * self._axis.size  # by all members
        self._losses: list[float] = []
        self._logged = time.monotonic()
        self._latecomers: set[int] = set()
        self.metrics: dict[str, float] = {}
        self.step = self.num_steps = 0
        self.counts = Counter[str]()

    def note(self, event: dict[str, Any]) -> None:
        """Records an event.

        Raises:
            RunError: If it cannot be written.
        """
        kind, step = event["event"], event.get("step", 0)
        try:
            stamp = {"time": round(time.time(), 3), "serial": self.counts.total()}
            line = to_json_line(stamp | event)
            print(line, file=self._events, flush=kind != "heard")
        except OSError as error:
            raise RunError(
                f"{EVENTS} cannot be written: {format_reason(error)}"
            ) from error
        self.counts[kind] += 1
        who, say = f"{self._axis.name} {event.get('place')}", self._progress.note
        match kind:
            case "heard":
                self._sent_bytes += event["num_bytes"]
            case "met":
                self._note_losses(step, event["losses"])
            case "begun":
                if self.num_steps:
                    say(f"too few members were left: all go back to step {step:,}")
                    self.log.rewind(step)
                self.num_steps = event["steps"]
                self._losses, self._logged = [], time.monotonic()
                self._progress.start(step, self.num_steps)
            case "running":
                say("member {member} is process {pid} on {host}".format(**event))
            case "gone":
                say(f"member {event['member']} {event['reason']}; another one starts")
            case "lost":
                say(f"step {step:,}: {who} is lost")
            case "joined":
                say(f"step {step:,}: {who} is back")
            case "late" if event["place"] not in self._latecomers:
                self._latecomers.add(event["place"])
                say(f"step {step:,}: {who} is late, and the others meet without it")
            case "measured" if event["metrics"]:
                self.metrics = event["metrics"]
                self.log.write_evaluation(step, self.metrics)
                say(f"step {step:,}: held-out {format_metrics(self.metrics)}")
            case "saved":
                self.step = step

    def _note_losses(self, step: int, losses: list[list[float]]) -> None:
        self._progress.advance(step)
        self._losses += [loss for of_member in losses for loss in of_member]
        num_steps, now = len(self._losses) / self._num_shares, time.monotonic()
        if num_steps >= LOG_EVERY or (num_steps and step == self.num_steps):
            loss, rate = (
                fmean(self._losses),
                num_steps * self._batch / (now - self._logged),
            )
            sent = {self._axis.name: self._sent_bytes // self._axis.size}
            record = {"step": step, "loss": loss, "examples_per_second": round(rate, 1)}
            self.log.write({**record, "sent_bytes": sent})
            self._progress.measure(loss, rate)
            self._losses, self._logged = [], now


@contextlib.contextmanager
def open_journal(
    run: RunFolder, scheme: Scheme, progress: Progress
) -> Iterator[Journal]:
    """Opens the logs of a run, to go on after its newest checkpoint.

    Raises:
        SetupError: If they cannot be used.
    """
    start = max(run.saved_steps(), default=0)
    with MetricsLog(run.metrics, start) as log:
        events = _open_events(run, os.O_WRONLY | os.O_APPEND | os.O_CREAT, "a")
        try:
            yield Journal(
                scheme, events, log, progress, log.sent_bytes[scheme.mesh[0].name]
            )
        finally:
            progress.stop()
            with contextlib.suppress(OSError):  # `note` has said it
                events.close()


def read_events(run: RunFolder) -> list[dict[str, Any]]:
    """Returns the events of a run, without lines that a crash has cut short.

    Raises:
        SetupError: If they cannot be read.
    """
    events = []
    with _open_events(run, os.O_RDONLY, "r") as lines:
        for line in lines:
            with contextlib.suppress(ValueError):
                events.append(json.loads(line))
    return [event for event in events if isinstance(event, dict) and "event" in event]


def _open_events(run: RunFolder, flags: int, mode: str) -> Any:
    try:
        return os.fdopen(
            files.open_regular(run.path, EVENTS, flags), mode, errors="replace"
        )
    except OSError as error:
        raise SetupError(
            f"{run.path / EVENTS} cannot be used: {format_reason(error)}"
        ) from error
