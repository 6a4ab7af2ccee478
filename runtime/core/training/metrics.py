"""Reads and writes a run's `metrics.jsonl`, with one JSON record per line.

Every record has `step` and `seconds`. The two main types add:

- Training: `loss` (averaged over replicas and over the steps since the last record),
  `examples_per_second`, and `sent_bytes` (per device, keyed by mesh axis). Where they
  are known, also `tokens_per_second` and `mfu`, the share of the devices' peak. An
  adaptive `local` adds the `period` that was in force. `grad_norm` is the root mean
  square of the gradients' norms before clipping, over the same replicas and steps.
  `learning_rate` is that of the last of those steps, and `skipped_steps` is how many of
  them `skip_spikes` has skipped, as a mean over replicas.
- Evaluation: `evaluation` with the held-out metrics and, in a federated run, `sites`
  with the metrics of each participant. `evaluation/replica_metrics.py` describes
  `replica_distance` and the metrics that begin with `own_`.

The coordinator of a pipeline logs the metrics of step 0 as `initial_evaluation`.

`seconds` and `sent_bytes` are cumulative across restarts. NaN and infinities are
written as null, since JSON cannot represent them.
"""

import contextlib
import errno
import os
import re
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from types import NoneType
from typing import Any, BinaryIO, TypeGuard

from diamond.dsl.vocabulary.evaluation import REPLICA_DISTANCE
from diamond.runtime.base.storage import files
from diamond.runtime.base.storage.log_pieces import open_log
from diamond.runtime.base.storage.untrusted_json import parse_json, to_json_line
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.failures import RunError, wrap_os_errors

# The log has no limit, so it is read line by line. One line has room for the metrics of
# 100,000 sites, and a file with a longer line is not a log.
MAX_LINE_BYTES = 2**24
BLOCK_BYTES = 2**20  # This much of the file is read at once.
# This key marks a change of settings after which evaluations measure something else.
RESTARTS_COMPARISON = "restarts_comparison"
# `extract_evaluations` needs only the records that have one of these keys.
EVALUATION_KEYS = "evaluation", RESTARTS_COMPARISON
# The metrics before the first step have their own key, so that `keep` and `stop`
# compare only steps that have been trained.
INITIAL_EVALUATION = "initial_evaluation"
# This key marks the step at which a statistical model has converged.
CONVERGED = "converged"
# If a sum has the noise of differential privacy, the variance of that noise comes with
# it, under the sum's name with this ending. Variances add up over sites, as sums do.
NOISE = "/noise"
NOT_CONVERGED = as_warning(
    "the model has not converged: raise `train.steps` to continue, or start "
    "anew with a larger `tolerance`"
)
Metrics = dict[str, float]
Record = dict[str, Any]
type MetricsCallback = Callable[[dict[str, float], int], object]
"""A callback `(metrics, step)`, such as `wandb.log` or `mlflow.log_metrics`."""


class MetricsLog:
    """Appends records to a metrics file, flushing each so that others can tail it.

    Args:
        path: The file. Created if it does not exist.
        resume_step: The step from which training resumes. Later records are dropped,
            because their steps will be repeated.
        count_bytes: Maps a zero-based step to the bytes sent per device, by mesh axis.
            If it gives None, `sent_bytes` is not added to the records.
        callback: Optional function that receives the numbers of each record.
        describe_step: Maps a zero-based step to more fields of its training record.

    Attributes:
        last_loss: The most recently logged training loss, or None.
        evaluations: The held-out metrics that can be compared, keyed by step.
        restart_step: The step at which the loss or the data has last changed, or None.
        sent_bytes: Cumulative bytes per mesh axis, as of the last training record.

    Raises:
        SetupError: If the file cannot be read or written.

    Example:
        >>> import json, tempfile
        >>> path = Path(tempfile.mkdtemp()) / "metrics.jsonl"
        >>> with MetricsLog(path, resume_step=0) as log:
        ...     log.write({"step": 10, "loss": 0.5})
        >>> json.loads(path.read_text())["loss"]
        0.5
    """

    def __init__(
        self,
        path: Path,
        resume_step: int,
        count_bytes: Callable[[int], Mapping[str, int] | None] = lambda step: None,
        callback: MetricsCallback | None = None,
        describe_step: Callable[[int], Record] = lambda step: {},
    ) -> None:
        self._path = path
        self._count_bytes = count_bytes
        self._callback = callback
        self._describe_step = describe_step
        seconds = self._truncate_and_open(resume_step, is_rollback=False)
        # Backdate the clock, so that `seconds` continues from the previous start.
        self._start_time = time.monotonic() - seconds

    @property
    def converged_step(self) -> int | None:
        """The step at which the file says that the model has converged, or None."""
        with wrap_os_errors(f"{self._path} cannot be read"):
            return find_converged_step(iter_records(self._path, [CONVERGED]))

    def rewind(self, resume_step: int) -> None:
        """Drops the records beyond `resume_step`, following a rollback."""
        self._file.close()
        self._truncate_and_open(resume_step, is_rollback=True)

    def _truncate_and_open(self, resume_step: int, *, is_rollback: bool) -> float:
        """Truncates the log at a step, reloads the totals and returns its seconds."""
        path, seconds = self._path, 0.0
        self._num_counted_steps = 0
        self.restart_step: int | None = None
        self.sent_bytes = Counter[str]()
        self.last_loss: float | None = None
        self.evaluations: dict[int, dict[str, float | None]] = {}

        def keep_lines() -> Iterator[bytes]:
            nonlocal seconds
            for line, record in _parse_lines(path):
                # A rollback stays under the settings that this process resumed with.
                if is_saved(record, resume_step) or (
                    is_rollback and record["step"] == resume_step
                ):
                    self._reload(record)
                    if is_number(record.get("seconds")):
                        seconds = max(seconds, record["seconds"])
                    yield line + b"\n"

        with wrap_os_errors(f"{path} cannot be written"):
            # Rewriting also removes a line torn by a crash, and detaches the file from
            # any hard-link backup before we append to it.
            files.write_atomic(path.parent, path.name, keep_lines())
            flags = os.O_WRONLY | os.O_APPEND
            descriptor = files.open_regular(path.parent, path.name, flags)
            self._file = os.fdopen(descriptor, "a", encoding="utf-8")
        return seconds

    def _reload(self, record: Record) -> None:
        """Brings the attributes up to a record that was written earlier."""
        sent = record.get("sent_bytes")
        if isinstance(sent, dict) and all(map(is_number, sent.values())):
            self._num_counted_steps, self.sent_bytes = record["step"], Counter(sent)
        self.last_loss = record.get("loss", self.last_loss)
        if record.get(RESTARTS_COMPARISON):
            self.evaluations = {}
            self.restart_step = record["step"]
        self.evaluations |= extract_evaluations([record])

    def __enter__(self) -> MetricsLog:
        return self

    def __exit__(self, *exception: object) -> None:
        # Closing can only fail on a record for which `write` has already raised.
        with contextlib.suppress(OSError):
            self._file.close()

    def write(self, record: Record) -> None:
        """Appends a record, which must have a `step`, adding the cumulative fields.

        Raises:
            RunError: If writing fails.
        """
        if "loss" in record and self._count_bytes(record["step"] - 1) is not None:
            for step in range(self._num_counted_steps, record["step"]):
                self.sent_bytes.update(self._count_bytes(step))
            self._num_counted_steps = record["step"]
            record = {**record, "sent_bytes": dict(self.sent_bytes)}
        if "loss" in record:
            record = record | self._describe_step(record["step"] - 1)
        seconds = round(time.monotonic() - self._start_time, 3)
        with wrap_os_errors(f"{self._path} cannot be written", RunError):
            self._file.write(to_json_line({**record, "seconds": seconds}) + "\n")
            self._file.flush()
        self.last_loss = record.get("loss", self.last_loss)
        if record.get(RESTARTS_COMPARISON):
            self.evaluations = {}
            self.restart_step = record["step"]
        numbers = flatten_numbers(record)
        del numbers["step"]
        if self._callback and numbers:
            self._callback(numbers, record["step"])

    def write_evaluation(
        self,
        step: int,
        metrics: Mapping[str, float | None],
        sites: Sequence[Metrics] = (),
    ) -> None:
        """Appends the overall and per-site held-out metrics for `step`."""
        # Rerunning a finished run evaluates its last step again. Log each metric once.
        logged = self.evaluations.get(step, {})
        if not logged.keys() >= metrics.keys():
            self.evaluations[step] = {**metrics, **logged}
            record: Record = {"step": step, "evaluation": self.evaluations[step]}
            if sites:
                record["sites"] = sites
            self.write(record)


class NullMetricsLog:
    """A `MetricsLog` without a file, for ranks other than 0.

    Attributes:
        last_loss: The most recent training loss, or None.
        evaluations: Always empty.
    """

    def __init__(self) -> None:
        self.last_loss: float | None = None
        self.evaluations: dict[int, dict[str, float | None]] = {}

    def write(self, record: Record) -> None:
        """Remembers the loss."""
        self.last_loss = record.get("loss", self.last_loss)

    def write_evaluation(
        self,
        step: int,
        metrics: Mapping[str, float | None],
        sites: Sequence[Metrics] = (),
    ) -> None:
        """Does nothing."""

    def rewind(self, resume_step: int) -> None:
        """Does nothing."""


def read_records(path: Path) -> list[Record]:
    """Returns all of `iter_records` at once, which suits only a short log."""
    return list(iter_records(path))


def iter_records(
    path: Path, keys: Sequence[str] = (), *, backwards: bool = False
) -> Iterator[Record]:
    """Yields the records of a metrics file, or none if it does not exist.

    Malformed lines are skipped. Every record has an integer `step`, and a `loss` that
    is a number or None if present. Other fields are not validated.

    Args:
        path: The file.
        keys: If there are any, only the records with one of these keys are yielded.
        backwards: Whether to begin with the last record.

    Raises:
        OSError: If the file cannot be read, or has a line above `MAX_LINE_BYTES`.
    """
    return (record for _, record in _parse_lines(path, keys, backwards))


def _parse_lines(
    path: Path, keys: Sequence[str] = (), backwards: bool = False
) -> Iterator[tuple[bytes, Record]]:
    """Yields each valid line of a metrics file with its parsed record."""
    try:
        file = open_log(path.parent, path.name)
    except FileNotFoundError:
        return
    # A long run logs millions of lines, and searching one is faster than parsing it.
    has_key = re.compile("|".join(f'"{key}"' for key in keys).encode()).search
    with file:
        for line in filter(has_key, _read_lines(file, backwards)):
            try:
                record = parse_json(line)
            except ValueError:
                continue
            if (
                isinstance(record, dict)
                and type(record.get("step")) is int
                and isinstance(record.get("loss", 0.0), (int, float, NoneType))
                and not (keys and record.keys().isdisjoint(keys))
            ):
                yield line, record


def _read_lines(file: BinaryIO, backwards: bool) -> Iterator[bytes]:
    """Yields the lines that a file has now, without their ends, from either side."""
    size, rest = os.fstat(file.fileno()).st_size, b""
    starts = range(0, size, BLOCK_BYTES)
    for start in reversed(starts) if backwards else starts:
        file.seek(start)
        block = file.read(min(BLOCK_BYTES, size - start))
        # `rest` is the part of a line that goes on in the next block.
        lines = (block + rest if backwards else rest + block).split(b"\n")
        *whole_lines, rest = lines[::-1] if backwards else lines
        if len(rest) > MAX_LINE_BYTES:
            raise OSError(errno.EFBIG, "the log of metrics has a line that is too long")
        yield from whole_lines
    yield rest


def is_saved(record: Record, step: int) -> bool:
    """Returns whether a record describes the training behind the checkpoint of `step`.

    Settings that changed on resuming from that checkpoint have had no effect on it.
    """
    return bool(
        record["step"] < step or (record["step"] == step and "changed" not in record)
    )


def extract_evaluations(
    records: Iterable[Record],
) -> dict[int, dict[str, float | None]]:
    """Extracts the held-out metrics from log records, keyed by step.

    Those from before a change of the loss or the data are left out: they measure
    something else.

    Example:
        >>> extract_evaluations(
        ...     [{"step": 9, "evaluation": {"loss": 0.5}}, {"step": 10}]
        ... )
        {9: {'loss': 0.5}}
    """
    evaluations: dict[int, dict[str, float | None]] = {}
    for record in records:
        if record.get(RESTARTS_COMPARISON):
            evaluations.clear()
        if isinstance(record.get("evaluation"), dict):
            evaluations[record["step"]] = record["evaluation"]
    return evaluations


def read_evaluations(
    path: Path, saved_steps: Sequence[int]
) -> dict[int, dict[str, float | None]]:
    """Returns the comparable evaluations of a run's checkpoints, given in order."""
    return extract_evaluations(
        record
        for record in iter_records(path, EVALUATION_KEYS)
        if is_saved(record, saved_steps[-1])
        and (record["step"] in saved_steps or record.get(RESTARTS_COMPARISON))
    )


def find_converged_step(records: Iterable[Record]) -> int | None:
    """Returns the step at which a statistical model has converged, if it has."""
    return next((record["step"] for record in records if record.get(CONVERGED)), None)


def flatten_numbers(record: Mapping[str, Any]) -> dict[str, float]:
    """Flattens a record's numbers into `/`-separated names for experiment trackers.

    Example:
        >>> flatten_numbers({"step": 9, "evaluation": {"loss": 0.5}, "left_out": [3]})
        {'step': 9, 'evaluation/loss': 0.5}
    """
    numbers: dict[str, float] = {}
    for name, value in record.items():
        if name == "sites" and isinstance(value, Sequence):  # Yields `sites/0/loss`.
            value = {str(site): metrics for site, metrics in enumerate(value)}
        if isinstance(value, Mapping):
            inner = flatten_numbers(value)
            numbers |= {f"{name}/{path}": number for path, number in inner.items()}
        elif is_number(value):
            numbers[name] = value
    return numbers


def format_metrics(metrics: Metrics) -> str:
    """Formats metrics on one line, with four significant digits.

    The replicas' distance says nothing of the held-out data, and is only in the log.

    Example:
        >>> format_metrics({"loss": 0.5, "accuracy": 0.9})
        'loss 0.5  accuracy 0.9'
    """
    names = (name for name in metrics if name != REPLICA_DISTANCE)
    return "  ".join(f"{name} {metrics[name]:.4g}" for name in names)


def is_number(value: object) -> TypeGuard[float]:
    """Returns whether `value` is an int or a float, excluding bools.

    Example:
        >>> is_number(1.5), is_number(None), is_number(True)
        (True, False, False)
    """
    return isinstance(value, (int, float)) and not isinstance(value, bool)
