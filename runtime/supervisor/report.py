"""Writes `crash.json` and `events.jsonl`: causes of failures, and changes of hosts."""

import contextlib
import json
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from diamond.runtime import files
from diamond.runtime.failures import format_reason
from diamond.runtime.supervisor.blame import PAUSED, Cause
from diamond.runtime.supervisor.hosts import Hosts

CRASH = "crash.json"
EVENTS = "events.jsonl"
MAX_BYTES = 2**26


def write_crash(folder: Path, cause: Cause, start: int, restarts_left: int) -> None:
    """Writes why processes ended to the run folder, replacing an earlier cause.

    Args:
        folder: The run folder, which need not exist.
        cause: The process that caused the end, and the reason.
        start: The number of the start, from 0.
        restarts_left: The number of restarts that are left.

    Example:
        >>> import tempfile
        >>> folder = Path(tempfile.mkdtemp())
        >>> cause = Cause(1, 12, "signal", 9, "was killed by SIGKILL")
        >>> write_crash(folder, cause, 0, 3)
        >>> json.loads((folder / "crash.json").read_text())["rank"]
        1
    """
    record = {
        "rank": cause.rank,
        "step": cause.step,
        "kind": cause.kind,
        "code": cause.code,
        "cause": describe_cause(cause),
        "time": _now(),
        "start": start,
        "restarts_left": restarts_left,
    }
    with _ignore_os_errors(folder, CRASH):
        text = json.dumps(record, indent=1) + "\n"
        files.write_atomic(folder, CRASH, text.encode())


def write_host_change(folder: Path, before: Hosts, now: Hosts, cause: Cause) -> None:
    """Records a change of the active hosts in the events of the run folder.

    Args:
        folder: The run folder, which need not exist.
        before: The old active hosts.
        now: The new active hosts.
        cause: Why the last start ended.

    Example:
        >>> import tempfile
        >>> folder = Path(tempfile.mkdtemp())
        >>> cause = Cause(1, 12, "signal", 9, "was killed by SIGKILL")
        >>> write_host_change(folder, (0, 1, 2), (0, 2), cause)
        >>> json.loads((folder / "events.jsonl").read_text())["hosts"]
        [0, 2]
    """
    text = describe_cause(cause)
    if cause.kind == PAUSED:
        text = "trying the lost hosts again"
    record = {
        "time": _now(),
        "event": "hosts",
        "before": before,
        "hosts": now,
        "step": cause.step,
        "cause": text,
    }
    with _ignore_os_errors(folder, EVENTS):
        earlier = b""
        with contextlib.suppress(FileNotFoundError):
            earlier = files.read_regular(folder, EVENTS, MAX_BYTES)
        # Replaced, not appended to, since backups with hard links share the file.
        line = json.dumps(record) + "\n"
        files.write_atomic(folder, EVENTS, earlier + line.encode())


@contextlib.contextmanager
def _ignore_os_errors(folder: Path, name: str) -> Iterator[None]:
    """Prints errors while writing a report, which must not end the run."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
        yield
    except OSError as error:
        print_note(f"{folder / name} could not be written: {format_reason(error)}")


def _now() -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S %z")


def describe_cause(cause: Cause) -> str:
    """Describes a cause in one line: the process, what happened, and its last step.

    Example:
        >>> describe_cause(Cause(1, 1200, "signal", 9, "was killed by SIGKILL"))
        'rank 1 was killed by SIGKILL after step 1,200'
    """
    step = "" if cause.step is None else f" after step {cause.step:,}"
    reason = "" if cause.reason is None else f": {cause.reason}"
    return f"rank {cause.rank} {cause.text}{step}{reason}"


def print_note(text: str) -> None:
    """Writes a line to stderr."""
    print(text, file=sys.stderr, flush=True)
