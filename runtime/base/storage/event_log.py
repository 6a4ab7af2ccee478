"""Writes and reads a run's `events.jsonl`, with one JSON object per line.

Every event has a name under `event`, a `time` in seconds since 1970, and a `serial`
number that counts from 0 for each writer, so that missing lines show. Old logs have a
text as the `time` of "hosts". `supervisor/report.py` and `actors/journal.py` describe
the events.
"""

import contextlib
import os
import shutil
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Self

from diamond.runtime.base.storage import files
from diamond.runtime.base.storage.log_pieces import join_pieces, open_log
from diamond.runtime.base.storage.run_layout import EVENTS_FILE
from diamond.runtime.base.storage.untrusted_json import parse_json, to_json_line

Event = dict[str, Any]


class EventLog:
    """Appends to the event log in `run_dir`. All methods may raise `OSError`.

    Example:
        >>> import tempfile
        >>> run_dir = Path(tempfile.mkdtemp())
        >>> with EventLog(run_dir) as log:
        ...     log.write("saved", {"step": 5})
        >>> [event["step"] for event in iter_events(run_dir)]
        [5]
    """

    def __init__(self, run_dir: Path, file_name: str = EVENTS_FILE) -> None:
        is_torn = False
        join_pieces(run_dir)  # A line after the first piece would cut off the others.
        with contextlib.suppress(FileNotFoundError):
            is_torn = _prepare_to_append(run_dir, file_name)
        flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT
        descriptor = files.open_regular(run_dir, file_name, flags)
        self._file = os.fdopen(descriptor, "a", encoding="utf-8")
        if is_torn:
            self._file.write("\n")
        self._serial = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        # Closing fails where `write` has already raised, or for events left unflushed.
        with contextlib.suppress(OSError):
            self._file.close()

    def write(self, event: str, fields: Event, *, flush: bool = True) -> None:
        """Appends an event with JSON-serializable `fields`."""
        stamp = {"time": round(time.time(), 3), "serial": self._serial}
        self._serial += 1
        line = to_json_line({**stamp, "event": event, **fields})
        print(line, file=self._file, flush=flush)

    def sync(self) -> None:
        """Waits until the disk has the flushed events."""
        files.sync(self._file.fileno())


def _prepare_to_append(run_dir: Path, file_name: str) -> bool:
    """Detaches the log from backups, and returns whether a crash tore its last line."""
    with os.fdopen(files.open_regular(run_dir, file_name), "rb") as log:
        status = os.fstat(log.fileno())
        if status.st_nlink > 1:  # Appending would also change a hard-link backup.
            with files.open_atomic(run_dir / file_name) as copy:
                shutil.copyfileobj(log, copy)
        log.seek(max(status.st_size - 1, 0))
        return log.read(1) not in (b"", b"\n")


def iter_events(
    run_dir: Path, names: Sequence[str] = (), file_name: str = EVENTS_FILE
) -> Iterator[Event]:
    """Yields all events, or those in `names`, skipping lines that a crash has torn.

    Raises:
        OSError: If the log cannot be read.
    """
    # A long run logs millions of lines, and searching one is faster than parsing it.
    patterns = [f'"event": "{name}"'.encode() for name in names]
    with open_log(run_dir, file_name) as lines:
        for line in lines:
            if patterns and not any(pattern in line for pattern in patterns):
                continue
            try:
                event = parse_json(line)
            except ValueError:
                continue
            if isinstance(event, dict) and "event" in event:
                yield event
