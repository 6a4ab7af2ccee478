"""Keeps a site's `audit.jsonl`, which shows who agreed to what, and what has left.

The log has two kinds of line. An "agreed" line has the text that the user was shown,
and the names of the columns, categories and classes that may leave:

    agreed   who agreed and how, the run and scheme, the text, and the data's names
    sent     a message's kind, size and SHA-256, and its destination

A line is written before its message leaves. If the process has crashed in the middle of
a line, that line's message was thus never sent.
"""

import contextlib
import hashlib
import threading
from collections import Counter
from collections.abc import Generator
from pathlib import Path
from typing import Any

from diamond.runtime.actors.messages import Message, encode_message
from diamond.runtime.actors.protocol import Ready, Saved
from diamond.runtime.base.storage.event_log import Event, EventLog, iter_events
from diamond.runtime.failures import RunError, SetupError, wrap_os_errors
from diamond.runtime.federation.messages import protocol

AUDIT_FILE = "audit.jsonl"
AGREED = "agreed"
SENT = "sent"
# The lines for these kinds of message are synced to the disk, so that they outlast a
# power cut. The lines for other messages are not, since every round would then wait for
# the disk.
_DURABLE_KINDS = (protocol.SCAN, protocol.SUMMARY, protocol.Model.kind, Saved.kind)
# Hashing this much delays a heartbeat by under a tenth of a second.
_PIECE_BYTES = 2**24


class AuditLog:
    """Appends to the log until `stack` closes. All methods may raise `RunError`."""

    def __init__(
        self, run_dir: Path, address: str, stack: contextlib.ExitStack
    ) -> None:
        self._run_dir = run_dir
        self._address = address
        self._lock = threading.Lock()
        self._problem = f"nothing may leave, as {run_dir / AUDIT_FILE} cannot be used"
        with wrap_os_errors(self._problem, RunError):
            self._log = stack.enter_context(EventLog(run_dir, AUDIT_FILE))

    def find_consent(self, run: str) -> Event:
        """Returns the latest consent to a run, which is empty if there is none."""
        with wrap_os_errors(self._problem, RunError):
            events = iter_events(self._run_dir, [AGREED], AUDIT_FILE)
            return [{}, *(event for event in events if event.get("run") == run)][-1]

    def add_consent(self, **fields: Any) -> None:
        """Records that the site has agreed."""
        self._write(AGREED, fields, is_durable=True)

    def add_message(self, message: Message) -> None:
        """Records a message that is about to leave."""
        list(self.record(message))

    def record(self, message: Message, to: str = "") -> Generator[None]:
        """Does the same on the thread that iterates, and pauses after each piece.

        `to` names the recipient, as in "site 2", unless that is the coordinator.
        """
        digest = hashlib.sha256()
        buffers = encode_message(message)
        for buffer in buffers:
            for start in range(0, len(buffer), _PIECE_BYTES):
                digest.update(buffer[start : start + _PIECE_BYTES])
                yield
        kind = "ready" if isinstance(message, Ready) else message.kind
        size = sum(map(len, buffers))
        fields = {"kind": kind, "bytes": size, "sha256": digest.hexdigest()}
        fields["to"] = to or self._address
        self._write(SENT, fields, is_durable=kind in _DURABLE_KINDS)

    def _write(self, event: str, fields: Event, *, is_durable: bool) -> None:
        with self._lock, wrap_os_errors(self._problem, RunError):
            self._log.write(event, {**fields, "to": fields.get("to", self._address)})
            if is_durable:
                self._log.sync()


def copy_consents(source: Path, run_dir: Path) -> None:
    """Carries consent over from another run directory, or raises `SetupError`."""
    with (
        wrap_os_errors(f"cannot copy the consent from {source} to {run_dir}"),
        contextlib.suppress(FileNotFoundError),
        EventLog(run_dir, AUDIT_FILE) as log,
    ):
        for event in iter_events(source, [AGREED], AUDIT_FILE):
            event.pop("serial", None)
            log.write(AGREED, event | {"from": str(source)})


def summarize_audit(run_dir: Path) -> dict[str, Any]:
    """Returns a log's consents, totals by kind and by peer, and damaged lines."""
    path = run_dir / AUDIT_FILE
    consents = []
    sent = dict[str, Any]()
    peers = Counter[str]()
    if not path.is_file():
        raise SetupError(f"there is no {path}: name the run directory of a `join`")
    with wrap_os_errors(f"{path} cannot be read"), path.open("rb") as lines:
        # The lines are counted first, since a running `join` may be adding more. Lines
        # added later are then not mistaken for damaged ones.
        num_lines = sum(1 for _ in lines)
        for event in iter_events(run_dir, file_name=AUDIT_FILE):
            match event:
                case {"time": float(), "who": str(), "how": _, "text": str()}:
                    consents.append(event)
                case {"time": float(time), "kind": str(kind), "bytes": int(size)}:
                    row = sent.setdefault(
                        kind, {"messages": 0, "bytes": 0, "first": time}
                    )
                    row["messages"] += 1
                    row["bytes"] += size
                    row["last"] = time
                    if (to := str(event.get("to"))).startswith("site "):
                        peers[to] += size
    num_read = len(consents) + sum(row["messages"] for row in sent.values())
    damaged = max(num_lines - num_read, 0)
    return {AGREED: consents, SENT: sent, "damaged_lines": damaged, "peers": peers}
