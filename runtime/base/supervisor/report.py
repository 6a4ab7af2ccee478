"""The supervisor's reports of worker failures and host changes.

`crash.json` in the run directory describes the most recent crash, and `events.jsonl`
gets a line whenever an elastic run changes its set of hosts. Both are informational, so
a failure to write them prints a warning and does not end the run.
"""

import contextlib
import json
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from diamond.runtime.base.processes import ALONE
from diamond.runtime.base.run_storage import find_run_storage
from diamond.runtime.base.storage import files
from diamond.runtime.base.storage.bucket_paths import show_urls
from diamond.runtime.base.storage.event_log import EventLog
from diamond.runtime.base.storage.run_layout import CRASH_FILE, EVENTS_FILE
from diamond.runtime.base.supervisor.blame import PAUSED, Cause
from diamond.runtime.base.supervisor.hosts import HostIndices
from diamond.runtime.failures import Failure, format_reason


def write_crash(
    run_dir: Path, cause: Cause, attempt_index: int, restarts_left: int
) -> None:
    """Writes `crash.json`, replacing any earlier report.

    Args:
        run_dir: The run directory. Created if necessary.
        cause: The worker that failed, and how.
        attempt_index: Zero-based index of the attempt that crashed.
        restarts_left: Number of restarts that the supervisor may still make.

    Example:
        >>> import tempfile
        >>> run_dir = Path(tempfile.mkdtemp())
        >>> cause = Cause(1, 12, "signal", 9, "was killed by SIGKILL")
        >>> write_crash(run_dir, cause, 0, 3)
        >>> json.loads((run_dir / "crash.json").read_text())["rank"]
        1
    """
    record = {
        "rank": cause.rank,
        "step": cause.step,
        "kind": cause.kind,
        "code": cause.code,
        "cause": describe_cause(cause),
        "time": time.strftime("%Y-%m-%d %H:%M:%S %z"),
        "start": attempt_index,
        "restarts_left": restarts_left,
    }
    with _warn_on_write_error(run_dir, CRASH_FILE):
        text = json.dumps(record, indent=1) + "\n"
        files.write_atomic(run_dir, CRASH_FILE, text.encode())


def write_host_change(
    run_dir: Path, old_hosts: HostIndices, new_hosts: HostIndices, cause: Cause
) -> None:
    """Adds a change of the active hosts to `events.jsonl`.

    Args:
        run_dir: The run directory. Created if necessary.
        old_hosts: Host indices of the attempt that just ended.
        new_hosts: Host indices of the next attempt.
        cause: The event that ended the previous attempt.

    Example:
        >>> import tempfile
        >>> run_dir = Path(tempfile.mkdtemp())
        >>> cause = Cause(1, 12, "signal", 9, "was killed by SIGKILL")
        >>> write_host_change(run_dir, (0, 1, 2), (0, 2), cause)
        >>> json.loads((run_dir / "events.jsonl").read_text())["hosts"]
        [0, 2]
    """
    text = describe_cause(cause)
    if cause.kind == PAUSED:
        text = "trying the lost hosts again"
    record = {
        "before": old_hosts,
        "hosts": new_hosts,
        "step": cause.step,
        "cause": text,
    }
    with _warn_on_write_error(run_dir, EVENTS_FILE), EventLog(run_dir) as log:
        log.write("hosts", record)


@contextlib.contextmanager
def _warn_on_write_error(run_dir: Path, name: str) -> Iterator[None]:
    """Creates `run_dir` and downgrades I/O errors in the block to a warning."""
    try:
        # The workers may have crashed before creating the run directory.
        run_dir.mkdir(parents=True, exist_ok=True)
        with find_run_storage(run_dir).hold(ALONE, print_note):
            yield
    except (OSError, Failure) as error:
        print_note(f"{run_dir / name} could not be written: {format_reason(error)}")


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
    print(show_urls(text), file=sys.stderr, flush=True)
