"""Keeps finished measurements in a file, so that a command goes on after a kill.

The first line is `{"format": 4}`. Each later one is a JSON array: the parts of a key,
then its value. Lines are only appended, and a later one replaces an earlier one of the
same key. A line that cannot be read, as a kill may leave, is measured again.
"""

import contextlib
import json
import os
import threading
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from diamond.runtime.base.storage.files import open_regular, sync, try_flock
from diamond.runtime.base.storage.untrusted_json import parse_json
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.failures import SetupError, format_reason

# A new format needs a migration in `upgrade/journals.py`.
FORMAT = 5
_HEADERS = [json.dumps({"format": n}).encode() for n in range(1, FORMAT + 1)]

Key = tuple[str | float | None, ...]


class Journal:
    """Values by key, shared with other threads and commands.

    Args:
        paths: All are read. The first that can be written receives new values.
        note: Told when a file cannot be written. Values are still kept in memory.
        needs_header: Whether a file without the first line is someone else's.
        command: Whose journal it is, for messages.
        way_out: What the user can do about a file that is of no use.

    Raises:
        SetupError: If a file is not a journal, or has a later format.

    Example:
        >>> import tempfile
        >>> paths = [Path(tempfile.mkdtemp()) / "journal.jsonl"]
        >>> Journal(paths, print).put(("pace", 16), [0.5])
        >>> Journal(paths, print).get(("pace", 16))
        [0.5]
    """

    def __init__(
        self,
        paths: Sequence[Path],
        note: Callable[[str], None],
        *,
        needs_header: bool = True,
        command: str = "compare",
        way_out: str = "name another file with --journal",
    ) -> None:
        self._paths, self._writable_paths = tuple(paths), list(paths)
        self._note, self._needs_header = note, needs_header
        self._command, self._way_out = command, way_out
        self._values: dict[Key, Any] = {}
        self._sizes: dict[Path, int] = {}  # when last read
        self._lock = threading.Lock()
        self._refresh()

    def get(self, key: Key) -> Any:
        """Returns the value of a key, or None. Another command may just have put it."""
        with self._lock:
            if key not in self._values:
                self._refresh()
            return self._values.get(key)

    def list_keys(self) -> list[Key]:
        """Returns all keys, in the order in which they were first put."""
        with self._lock:
            self._refresh()
            return list(self._values)

    def put(self, key: Key, value: Any) -> None:
        """Keeps a JSON value. It is on the disk when this returns."""
        self.put_all({key: value})

    def put_all(self, values: Mapping[Key, Any]) -> None:
        """Like `put` for each item, but waits for the disk once."""
        lines = (json.dumps([*key, value]) + "\n" for key, value in values.items())
        with self._lock:
            self._values |= values
            self._write("".join(lines).encode())

    def prepare(self) -> Path | None:
        """Creates and returns the file that will receive values, if any can."""
        with self._lock:
            return self._write(b"")

    def _write(self, line: bytes) -> Path | None:
        while self._writable_paths:
            path = self._writable_paths[0]
            try:
                _append(path, line)
                return path
            except OSError as error:
                del self._writable_paths[0]
                loss = f"; a kill will lose new results: {self._way_out}"
                problem = f"{path} cannot be written: {format_reason(error)}"
                self._note(as_warning(problem + ("" if self._writable_paths else loss)))
        return None

    def _refresh(self) -> None:
        for path in self._paths:
            # What cannot be read cannot be written either, which is reported.
            with contextlib.suppress(OSError):
                if path.stat().st_size != self._sizes.get(path):
                    with os.fdopen(open_regular(path.parent, path.name), "rb") as file:
                        data = file.read()
                    self._read_lines(path, data.splitlines())
                    self._sizes[path] = len(data)

    def _read_lines(self, path: Path, lines: list[bytes]) -> None:
        if lines and self._needs_header:
            _check_header(path, lines, self._command, self._way_out)
        for line in lines:
            with contextlib.suppress(ValueError, TypeError):
                if isinstance(row := parse_json(line), list):
                    *key, value = row
                    self._values[tuple(key)] = value


def open_result(journal: Path, note: Callable[[str], None]) -> Journal:
    """Opens the file beside a journal of `compare` that has its tables for reports."""
    return Journal([journal.with_name(f"{journal.name}.result")], note)


def open_evaluations(journals: Sequence[Path], note: Callable[[str], None]) -> Journal:
    """Opens the files beside journals of `compare` that have all metrics of a trial."""
    return Journal([x.with_name(f"{x.name}.evaluations") for x in journals], note)


def _check_header(path: Path, lines: list[bytes], command: str, way_out: str) -> None:
    line, *rest = lines
    # A kill may have torn even this line, but any JSON object starts like it.
    is_start = any(header.startswith(line) for header in _HEADERS)
    is_torn = is_start and all(x.startswith(b"[") for x in rest)
    if line in _HEADERS or (line and is_torn):
        return
    header = None
    with contextlib.suppress(ValueError):
        header = parse_json(line)
    if isinstance(header, dict) and list(header) == ["format"]:
        raise SetupError(
            f"{path} has format {header['format']}, and this release reads format "
            f"{FORMAT}: upgrade diamondc, or {way_out}"
        )
    raise SetupError(f"{path} is not a journal of `diamondc {command}`: {way_out}")


def _append(path: Path, line: bytes) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    flags = os.O_RDWR | os.O_APPEND | os.O_CREAT
    with os.fdopen(open_regular(path.parent, path.name, flags), "ab") as file:
        try_flock(file.fileno())  # Appending alone is not atomic on NFS.
        size = os.fstat(file.fileno()).st_size
        if size == 0:
            line = _HEADERS[-1] + b"\n" + line
        elif os.pread(file.fileno(), 1, size - 1) != b"\n":
            line = b"\n" + line  # A torn line must not swallow this one.
        file.write(line)
        file.flush()
        sync(file.fileno())
