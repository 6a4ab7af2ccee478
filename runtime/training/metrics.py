"""`metrics.jsonl`: one JSON object a line, in the order of steps.

A training record has `step`, `loss` (mean over the members and over the steps since
the record before), `examples_per_second`, `sent_bytes` and `seconds`; an evaluation has
`step`, `evaluation` and `seconds`, and where sites have examples of their own, `sites`
with the metrics of each. `seconds` and `sent_bytes`, those that a device has sent over
each axis, count from the first step on, over all starts of the run. NaN and infinities
are written as null, since JSON has neither.
"""

import contextlib
import json
import math
import os
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from types import NoneType
from typing import Any, TypeAlias, TypeGuard

from diamond.runtime import files
from diamond.runtime.failures import Failure, RunError, SetupError, format_reason

MAX_BYTES = 2**30
Metrics = dict[str, float]
Record = dict[str, Any]
Log: TypeAlias = Callable[[dict[str, float], int], object]
"""Receives metrics by their names, and the step: `wandb.log`, `mlflow.log_metrics`."""


class MetricsLog:
    """Appends records to a file that other programs may read meanwhile.

    Attributes:
        last_loss: The loss of the last record; None where there was none.
        evaluations: The metrics of each evaluation, by its step.
        sent_bytes: Those of the last record, by axis.

    Example:
        >>> import tempfile
        >>> path = Path(tempfile.mkdtemp()) / "metrics.jsonl"
        >>> with MetricsLog(path, after=0) as log:
        ...     log.write({"step": 10, "loss": 0.5})
        >>> json.loads(path.read_text())["loss"]
        0.5
    """

    def __init__(
        self,
        path: Path,
        after: int,
        count_sent: Callable[[int], Mapping[str, int]] | None = None,
        log: Log | None = None,
    ) -> None:
        """Opens the file, and drops records of steps that will be taken again.

        Args:
            path: The file; it need not exist.
            after: The step of the checkpoint that training goes on from.
            count_sent: Step -> the bytes that a device sends in it, by axis.
            log: Receives the numbers of each record, too.

        Raises:
            SetupError: If the file cannot be used.
        """
        self._path = path
        self._count_sent = count_sent
        self._log = log
        self._start = time.monotonic() - self._open(after)

    def rewind(self, after: int) -> None:
        """Drops the records of steps that will be taken again.

        Args:
            after: The step of the checkpoint that training goes on from.

        Raises:
            SetupError: If the file cannot be used.
        """
        self._file.close()
        self._open(after)

    def _open(self, after: int) -> float:
        """Returns the seconds that the steps whose records are kept have taken."""
        path = self._path
        with _explain_os_errors(path, SetupError):
            records = read_records(path, after)
            text = b"".join(line + b"\n" for line in records)
            files.write_atomic(path.parent, path.name, text)
            flags = os.O_WRONLY | os.O_APPEND
            descriptor = files.open_regular(path.parent, path.name, flags)
            self._file = os.fdopen(descriptor, "a", encoding="utf-8")
        self._sent_step, self.sent_bytes = 0, Counter[str]()
        for record in records.values():
            sent = record.get("sent_bytes")
            if isinstance(sent, dict) and all(map(is_number, sent.values())):
                self._sent_step, self.sent_bytes = record["step"], Counter(sent)
        losses = [record["loss"] for record in records.values() if "loss" in record]
        self.last_loss: float | None = losses[-1] if losses else None
        self.evaluations = list_evaluations(records.values())
        seconds = (record.get("seconds") for record in records.values())
        return max((each for each in seconds if is_number(each)), default=0.0)

    def __enter__(self) -> "MetricsLog":
        return self

    def __exit__(self, *exception: object) -> None:
        # Every record was flushed; only one that could not be written is still here.
        with contextlib.suppress(OSError):
            self._file.close()

    def write(self, record: dict[str, Any]) -> None:
        """Writes a record, adding `seconds`, and `sent_bytes` to one with a loss.

        Raises:
            RunError: If it cannot be written.
        """
        if "loss" in record and self._count_sent:
            for step in range(self._sent_step, record["step"]):
                self.sent_bytes.update(self._count_sent(step))
            self._sent_step = record["step"]
            record = {**record, "sent_bytes": dict(self.sent_bytes)}
        seconds = round(time.monotonic() - self._start, 3)
        with _explain_os_errors(self._path, RunError):
            self._file.write(to_json_line({**record, "seconds": seconds}) + "\n")
            self._file.flush()
        self.last_loss = record.get("loss", self.last_loss)
        numbers = flatten_numbers(record)
        del numbers["step"]
        if self._log and numbers:
            self._log(numbers, record["step"])

    def write_evaluation(
        self, step: int, metrics: Metrics, sites: Sequence[Metrics] = ()
    ) -> None:
        """Writes the metrics of held-out data, unless an earlier start has done so.

        Args:
            step: Steps taken.
            metrics: Those of all examples.
            sites: Those of each site.
        """
        if step not in self.evaluations:
            self.evaluations[step] = dict(metrics)
            record: dict[str, Any] = {"step": step, "evaluation": metrics}
            self.write({**record, "sites": sites} if sites else record)


def format_metrics(metrics: Metrics) -> str:
    """Returns names and values of metrics.

    Example:
        >>> format_metrics({"loss": 0.5, "accuracy": 0.9})
        'loss 0.5  accuracy 0.9'
    """
    return "  ".join(f"{name} {value:.4g}" for name, value in metrics.items())


class NullMetricsLog:
    """Writes nothing: the log of processes other than the first.

    Attributes:
        last_loss: The loss of the last record; None where there was none.
        evaluations: Nothing.
    """

    def __init__(self) -> None:
        self.last_loss: float | None = None
        self.evaluations: dict[int, dict[str, float | None]] = {}

    def write(self, record: dict[str, Any]) -> None:
        """Remembers the loss."""
        self.last_loss = record.get("loss", self.last_loss)

    def write_evaluation(
        self, step: int, metrics: Metrics, sites: Sequence[Metrics] = ()
    ) -> None:
        """Does nothing."""

    def rewind(self, after: int) -> None:
        """Does nothing."""


def read_records(path: Path, last_step: int | None = None) -> dict[bytes, Record]:
    """Returns the records, or those up to a step, by their lines.

    Lines that a crash cut short, or that something else wrote, are left out.
    """
    try:
        data = files.read_regular(path.parent, path.name, MAX_BYTES)
    except FileNotFoundError:
        return {}
    records = {}
    for line in data.splitlines():
        try:
            record = files.parse_json(line)
        except ValueError:
            continue
        if (
            isinstance(record, dict)
            and type(record.get("step")) is int
            and (last_step is None or record["step"] <= last_step)
            and isinstance(record.get("loss", 0.0), (int, float, NoneType))
        ):
            records[line] = record
    return records


def list_evaluations(records: Iterable[Record]) -> dict[int, dict[str, float | None]]:
    """Returns the metrics of each evaluation, by its step.

    Example:
        >>> list_evaluations([{"step": 9, "evaluation": {"loss": 0.5}}, {"step": 10}])
        {9: {'loss': 0.5}}
    """
    return {
        record["step"]: record["evaluation"]
        for record in records
        if isinstance(record.get("evaluation"), dict)
    }


def flatten_numbers(record: Mapping[str, Any]) -> dict[str, float]:
    """Returns the numbers of a record by their paths, as loggers show them.

    Example:
        >>> flatten_numbers({"step": 9, "evaluation": {"loss": 0.5}, "left_out": [3]})
        {'step': 9, 'evaluation/loss': 0.5}
    """
    numbers: dict[str, float] = {}
    for name, value in record.items():
        if name == "sites" and isinstance(value, Sequence):  # the metrics of each
            value = {str(site): metrics for site, metrics in enumerate(value)}
        if isinstance(value, Mapping):
            inner = flatten_numbers(value)
            numbers |= {f"{name}/{path}": number for path, number in inner.items()}
        elif is_number(value):
            numbers[name] = value
    return numbers


def is_number(value: object) -> TypeGuard[float]:
    """Whether a value of a record is a number.

    Example:
        >>> is_number(1.5), is_number(None), is_number(True)
        (True, False, False)
    """
    return isinstance(value, (int, float)) and not isinstance(value, bool)


@contextlib.contextmanager
def _explain_os_errors(path: Path, failure: type[Failure]) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise failure(f"{path} cannot be written: {format_reason(error)}") from error


def to_json_line(data: Any) -> str:
    """Returns data as one line of JSON.

    Example:
        >>> to_json_line({"loss": float("nan"), "step": 3})
        '{"loss": null, "step": 3}'
    """
    return json.dumps(_replace_non_finite(data), allow_nan=False)


def _replace_non_finite(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _replace_non_finite(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [_replace_non_finite(item) for item in value]
    if isinstance(value, float) and not math.isfinite(value):
        return None
    return value
