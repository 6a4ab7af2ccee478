"""Lets the processes of a run exchange short messages and fail together.

The messages go through the key-value store of JAX's coordinator, which is in process 0.
They are rare: at the start, when losses are logged, at checkpoints and at the end.
"""

import contextlib
import hashlib
import json
import socket
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager
from typing import Any, Protocol, TypeVar

from diamond.runtime import failures
from diamond.runtime.failures import SetupError
from diamond.runtime.processes.stop_consensus import (
    KeyValueStore,
    LocalStop,
    SharedStop,
    StopConsensus,
)

T = TypeVar("T")
MAX_DIFFERENCES = 8  # in an error message


class Peers(Protocol):
    """The processes of a run.

    All processes must call the same methods in the same order, since calls are matched
    by their number.
    """

    @property
    def rank(self) -> int:
        """The number of this process, from 0."""

    @property
    def num_processes(self) -> int:
        """The number of processes."""

    def all_gather(self, value: Any) -> list[Any]:
        """Returns the values of all processes, by rank. Values must be JSON."""

    def run_on_first(self, function: Callable[[], T]) -> T:
        """Calls a function in process 0 only, and returns its result in all processes.

        The result must be JSON. If the function raises, all processes do.
        """

    def stop_consensus(self, step: int) -> AbstractContextManager[StopConsensus]:
        """Returns the consensus on when to stop, given the number of steps so far."""


class Alone:
    """The only process of a run.

    Example:
        >>> Alone().run_on_first(lambda: 3)
        3
    """

    rank = 0
    num_processes = 1

    def all_gather(self, value: Any) -> list[Any]:
        """See `Peers`."""
        return [value]

    def run_on_first(self, function: Callable[[], T]) -> T:
        """See `Peers`."""
        return function()

    def stop_consensus(self, step: int) -> AbstractContextManager[StopConsensus]:
        """See `Peers`."""
        return contextlib.nullcontext(LocalStop())


ALONE = Alone()


class CoordinatedPeers:
    """One process among several.

    Attributes:
        rank: The number of this process.
        num_processes: The number of processes.
    """

    def __init__(self, store: KeyValueStore, rank: int, num_processes: int) -> None:
        self.rank = rank
        self.num_processes = num_processes
        self._store = store
        self._num_calls = 0
        self._last_key: str | None = None

    def all_gather(self, value: Any) -> list[Any]:
        """See `Peers`."""
        name = self._next_name()
        keys = [f"{name}/{rank}" for rank in range(self.num_processes)]
        self._store.put(keys[self.rank], json.dumps(value))
        values = [json.loads(self._store.wait_for(key)) for key in keys]
        # All processes have written for this call, so all have read the values of the
        # last one.
        if self._last_key is not None:
            self._store.delete(self._last_key)
        self._last_key = keys[self.rank]
        return values

    def run_on_first(self, function: Callable[[], T]) -> T:
        """See `Peers`."""
        if self.rank:
            answer = self.all_gather(None)[0]
            if "failure" in answer:
                raise _make_failure(answer["failure"], answer["message"])
            return answer["value"]  # type: ignore[no-any-return]
        try:
            value = function()
        except Exception as error:
            # The others wait for an answer.
            self.all_gather({"failure": type(error).__name__, "message": str(error)})
            raise
        self.all_gather({"value": value})
        return value

    def stop_consensus(self, step: int) -> AbstractContextManager[StopConsensus]:
        """See `Peers`."""
        return SharedStop(
            self._store, self._next_name(), self.rank, self.num_processes, step
        )

    def _next_name(self) -> str:
        self._num_calls += 1
        return f"diamond/{self._num_calls}"


def _make_failure(name: str, message: str) -> failures.Failure:
    """Returns the failure of another process; other errors become `RunError`."""
    return getattr(failures, name, failures.RunError)(message)


@contextlib.contextmanager
def fail_together(peers: Peers) -> Iterator[None]:
    """Raises in all processes at the end of the block if one of them has raised.

    Otherwise, the others would continue and wait for it in their next exchange.

    Example:
        >>> with fail_together(ALONE):
        ...     pass
    """
    try:
        yield
    except Exception as error:
        peers.all_gather([type(error).__name__, str(error), socket.gethostname()])
        raise
    for rank, answer in enumerate(peers.all_gather(None)):
        if answer is not None:
            name, message, host = answer
            raise _make_failure(name, f"process {rank} on {host}: {message}")


def gather_results(peers: Peers, function: Callable[[], Any]) -> list[Any]:
    """Calls a function in all processes, and returns their results, by rank.

    The results must be JSON. If the function raises in one, all processes do.

    Example:
        >>> gather_results(ALONE, lambda: 3)
        [3]
    """
    with fail_together(peers):
        value = function()
    return peers.all_gather(value)


def check_same_settings(peers: Peers, settings: Mapping[str, str]) -> None:
    """Checks that all processes have the same settings.

    Args:
        peers: The processes.
        settings: The settings of this process, by name.

    Raises:
        SetupError: In all processes if settings differ, with values and hosts.

    Example:
        >>> check_same_settings(ALONE, {"train.seed": "0"})
    """
    text = json.dumps(settings, sort_keys=True)
    if len(set(peers.all_gather(hashlib.sha256(text.encode()).hexdigest()))) == 1:
        return
    (first_host, expected), *others = peers.all_gather(
        [socket.gethostname(), dict(settings)]
    )
    lines = [
        f"  {name}: {expected.get(name, 'nothing')} in process 0 on {first_host}, "
        f"{actual.get(name, 'nothing')} in process {rank} on {host}"
        for rank, (host, actual) in enumerate(others, start=1)
        for name in dict.fromkeys([*expected, *actual])
        if expected.get(name) != actual.get(name)
    ]
    if len(lines) > MAX_DIFFERENCES:
        lines[MAX_DIFFERENCES:] = [f"  and {len(lines) - MAX_DIFFERENCES} more"]
    title = "the processes have different settings:"
    advice = "use the same scheme, data and versions in all of them"
    raise SetupError("\n".join([title, *lines, advice]))
