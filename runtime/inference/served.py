"""Connects `diamondc sample` to a running `diamondc serve` on the same machine.

The two exchange lines of JSON over a Unix socket. `sample` sends `null` for the run's
`Offer`, and then a `Request` for each token. Each is answered by any number of
`{"note": ...}`, and then by `{"result": ...}` or `{"error": ...}`.
`federation/generation/` has the other end, and the way through the sites.

The socket is in Linux's abstract namespace, so it opens no port, and leaves no file
that a crash could strand or a backup could trip over. Such a socket has no permissions
either, so each end checks that the other belongs to the same user.
"""

import json
import os
import socket
import struct
from pathlib import Path
from typing import Any, NamedTuple

from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.base.storage.sites import BLOCKS_FIELD, peek_at_record
from diamond.runtime.core.data.dataset import LogFn, no_log
from diamond.runtime.failures import RunError
from diamond.runtime.inference.decoders import Decoder, Sampling

HOW_TO_STAY = (
    "to ask its sites, repeat the run's `diamondc serve` with --stay, have each site "
    "repeat its `diamondc join`, and repeat this command once the sites stay"
)
_CREDENTIALS = struct.Struct("iII")  # These are the ids of a process, user and group.


class Offer(NamedTuple):
    """What `sample` needs of a served run, which may have no checkpoint here yet.

    Attributes:
        meta: The run's settings, as a checkpoint has them.
        inputs: What the coordinator knows by itself of the run's `inputs.json`.
        files: The tokenizer and the templates of an imported model, in Base64.
        num_positions: The most tokens that the sites take.
    """

    meta: dict[str, Any]
    inputs: dict[str, Any]
    files: dict[str, str]
    num_positions: int


class Request(NamedTuple):
    """Asks for the token after `ids`, with the arguments of `Decoder.draw`."""

    ids: list[int]
    sampling: Sampling
    vocab_size: int | None
    uses_adapters: bool


class UnavailableError(Exception):
    """The run is a pipeline whose sites cannot answer. The text says what to do."""


def name_socket(run_dir: Path) -> str:
    """Returns the socket's address, which is the same by any path to the directory."""
    status = run_dir.stat()
    return f"\0diamond-sample-{status.st_dev}-{status.st_ino}"


def is_same_user(connection: socket.socket) -> bool:
    """Returns whether the other end of a Unix socket runs as this process's user."""
    data = connection.getsockopt(
        socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size
    )
    _, user, _ = _CREDENTIALS.unpack(data)
    return bool(user == os.geteuid())


def encode_line(value: object) -> bytes:
    """Returns a value as it crosses the socket. NumPy's scalars become Python's."""
    return json.dumps(value, default=lambda scalar: scalar.item()).encode() + b"\n"


def read_offer(run_dir: Path) -> Offer | None:
    """Returns the offer of a served pipeline, or None for any other kind of run.

    Raises:
        UnavailableError: If its sites cannot answer now.
    """
    try:
        with _connect(run_dir) as connection:
            return Offer(*_ask(connection, None, no_log))
    except RunError as error:
        raise UnavailableError(str(error)) from None
    except OSError:
        match record := peek_at_record(run_dir):
            case {"meta": {"fields": dict(fields)}} if BLOCKS_FIELD in fields:
                advice = _advise_on_serving(run_dir, bool(record.get("result")))
                raise UnavailableError(advice) from None
        if RunDirectory(run_dir).final_model.list_saved_steps():
            raise UnavailableError(
                f"{run_dir} is a site's: to ask all stages, run this command at the "
                "coordinator, while it serves with --stay"
            ) from None
        return None


def _advise_on_serving(run_dir: Path, has_ended: bool) -> str:
    if has_ended:
        return f"{run_dir} is not being served: {HOW_TO_STAY}"
    return (
        f"{run_dir} is not training: to ask its sites, have its `diamondc serve` and "
        "each `diamondc join` running, and repeat this command once they take steps"
    )


class ServedDecoder(Decoder):
    """Has the sites of a served pipeline draw each token."""

    def __init__(
        self, run_dir: Path, num_positions: int, *, uses_adapters: bool, note: LogFn
    ) -> None:
        self.num_positions = num_positions
        self._run_dir = run_dir
        self._uses_adapters = bool(uses_adapters)  # A site would refuse 0, and exit.
        self._note = note
        self._connection: socket.socket | None = None

    def draw(self, ids: list[int], sampling: Sampling, vocab_size: int | None) -> int:
        """Returns a token that follows `ids`, or raises `RunError`."""
        request = Request(ids, sampling, vocab_size, self._uses_adapters)
        try:
            self._connection = self._connection or _connect(self._run_dir)
            return int(_ask(self._connection, request, self._note))
        except OSError:
            has_ended = bool(peek_at_record(self._run_dir).get("result"))
            advice = _advise_on_serving(self._run_dir, has_ended)
            raise RunError(f"the coordinator has hung up, and {advice}") from None

    def close(self) -> None:
        """Lets the sites go on with their training."""
        if self._connection:
            self._connection.close()


def _connect(run_dir: Path) -> socket.socket:
    connection = socket.socket(socket.AF_UNIX)
    try:
        connection.connect(name_socket(run_dir))
        if not is_same_user(connection):
            raise RunError(f"only the user who serves {run_dir} can ask its sites")
    except BaseException:
        connection.close()
        raise
    return connection


def _ask(connection: socket.socket, request: Request | None, note: LogFn) -> Any:
    """Returns the result of a request, or raises `RunError` or `OSError`."""
    connection.sendall(encode_line(request))
    with connection.makefile("rb") as lines:
        while (line := lines.readline()).endswith(b"\n"):
            match json.loads(line):
                case {"note": text}:
                    note(text)
                case {"error": text}:
                    raise RunError(text)
                case {"result": result}:
                    return result
    raise ConnectionError
