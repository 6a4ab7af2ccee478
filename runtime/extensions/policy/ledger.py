"""Records the bytes that a site, or holder of data, has sent in the last 24 hours.

The site's policy may limit those bytes, so all runs under it share one file beside it:

    site.diamond         the policy
    site.diamond.sent    [[unix_time, bytes], ...] for the last 24 hours

Bytes are recorded before they are sent, so a killed process can only overcount.
"""

import contextlib
import json
import time
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import NamedTuple

from diamond.dsl.diagnostics.wording import format_bytes
from diamond.runtime.base.storage import files
from diamond.runtime.base.storage.untrusted_json import parse_json
from diamond.runtime.failures import SetupError, format_reason

DAY_SECONDS = 24 * 60 * 60
MAX_LEDGER_BYTES = 2**20


class _LedgerEntry(NamedTuple):
    timestamp: float
    num_bytes: float


@dataclass(frozen=True, slots=True)
class Ledger:
    """A site's traffic, in a file that is created on first use.

    Each charge rewrites the file, so charge many small messages at once.

    Example:
        >>> import tempfile
        >>> ledger = Ledger(Path(tempfile.mkdtemp()) / "site.diamond.sent")
        >>> ledger.charge(60, max_bytes=100), ledger.charge(60, max_bytes=100)
        (None, "this site's policy allows 100 B a day, and 60 B ... resume after ...")
    """

    path: Path

    def charge(self, num_bytes: float, max_bytes: float) -> str | None:
        """Records `num_bytes`, or returns why they exceed `max_bytes` in 24 hours.

        Raises:
            SetupError: If the file cannot be read or written.
        """
        limit = format_bytes(max_bytes)
        if num_bytes > max_bytes:
            return (
                f"this site's policy allows {limit} a day, and the next two exchanges "
                f"send {format_bytes(num_bytes)}: choose a smaller codec"
            )
        with self._edit() as entries:
            used_bytes = sum(entry.num_bytes for entry in entries)
            if used_bytes + num_bytes <= max_bytes:
                entries.append(_LedgerEntry(int(time.time()), num_bytes))
                return None
        sent = format_bytes(used_bytes)
        # Expire entries, oldest first, to find out when the request will fit.
        for entry in entries:
            used_bytes -= entry.num_bytes
            if used_bytes + num_bytes <= max_bytes:
                break
        expiry = datetime.fromtimestamp(entry.timestamp + DAY_SECONDS)
        return (
            f"this site's policy allows {limit} a day, and {sent} were sent in the "
            f"last 24 hours: rerun the command to resume after {expiry:%Y-%m-%d %H:%M}"
        )

    @contextlib.contextmanager
    def _edit(self) -> Iterator[list[_LedgerEntry]]:
        """Yields the unexpired entries under a lock, then writes the list back."""
        directory, name = self.path.parent, self.path.name
        try:
            with files.lock_directory(directory):
                entries = []
                with contextlib.suppress(FileNotFoundError):
                    data = files.read_regular(directory, name, MAX_LEDGER_BYTES)
                    entries = [_LedgerEntry(*row) for row in parse_json(data)]
                cutoff = time.time() - DAY_SECONDS
                recent = [entry for entry in entries if entry.timestamp > cutoff]
                yield recent
                files.write_atomic(directory, name, json.dumps(recent).encode())
        except (OSError, ValueError, TypeError, LookupError) as error:
            raise SetupError(
                f"the traffic ledger {self.path} cannot be used: {format_reason(error)}"
            ) from error
