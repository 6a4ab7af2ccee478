"""Host-side collectives for coordinating the processes of a run.

Training code is written against `Peers`, so it works unchanged in a single process.
Messages are small JSON values sent through the key-value store of JAX's coordinator.
They bypass the devices and therefore cannot deadlock with a step in flight. They are
meant for infrequent events: startup, logging, checkpoints and shutdown.

The text of an exception is never sent, since it may quote a site's private rows. Peers
learn only which process failed, and the kind of failure.
"""

import contextlib
import hashlib
import json
import socket
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import astuple
from typing import Any, Protocol

from diamond.dsl.vocabulary import Link
from diamond.runtime import failures
from diamond.runtime.base.processes.stop_consensus import (
    KeyValueStore,
    LocalStop,
    SharedStop,
    StopConsensus,
)
from diamond.runtime.failures import (
    DataError,
    Failure,
    InvalidSchemeError,
    PeerLostError,
    RunError,
    SetupError,
    UnavailableError,
)


class Peers(Protocol):
    """One process's handle on its process group.

    Calls are matched by sequence number, so all processes must call the same methods in
    the same order.

    Attributes:
        rank: Index of this process, in `range(num_processes)`.
        num_processes: Size of the group, including this process.
    """

    rank: int
    num_processes: int

    def all_gather(self, value: Any) -> list[Any]:
        """Returns every rank's JSON-serializable `value`, in order. Also a barrier."""

    def run_on_first[T](self, function: Callable[[], T]) -> T:
        """Calls `function` on rank 0 and broadcasts its result, or that it failed.

        Other ranks receive the result through JSON, so tuples arrive as lists and dict
        keys as strings.
        """

    def open_stop_consensus(self, step: int) -> AbstractContextManager[StopConsensus]:
        """Returns a context for agreeing on a last step, starting after `step`."""

    def open_channel(self) -> Peers:
        """Returns the same group with a sequence of its own, for another thread."""


class SingleProcess:
    """The trivial `Peers` of a single-process run.

    Example:
        >>> SingleProcess().run_on_first(lambda: 3)
        3
    """

    rank = 0
    num_processes = 1

    def all_gather(self, value: Any) -> list[Any]:
        """Returns `[value]`."""
        return [value]

    def run_on_first[T](self, function: Callable[[], T]) -> T:
        """Calls `function` directly."""
        return function()

    def open_stop_consensus(self, step: int) -> AbstractContextManager[StopConsensus]:
        """Returns a consensus that grants every stop request immediately."""
        return contextlib.nullcontext(LocalStop())

    def open_channel(self) -> Peers:
        """Returns this group, which has no sequence."""
        return self


ALONE = SingleProcess()


class CoordinatedPeers:
    """`Peers` that communicate through a shared key-value store.

    Args:
        store: A store that all processes can read and write.
        rank: Index of this process.
        num_processes: Size of the group.
        prefix: Begins all keys of this group in the store.

    Attributes:
        is_exposed: Whether any process listens or sends beyond loopback. It is the
            same in all of them.
    """

    is_exposed = False

    def __init__(
        self,
        store: KeyValueStore,
        rank: int,
        num_processes: int,
        prefix: str = "diamond",
    ) -> None:
        self._prefix = prefix
        self.rank = rank
        self.num_processes = num_processes
        self._store = store
        self._num_calls = 0
        self._previous_key: str | None = None

    def all_gather(self, value: Any) -> list[Any]:
        """Publishes `value` and blocks until every rank has published its own."""
        prefix = self._next_prefix()
        keys = [f"{prefix}/{rank}" for rank in range(self.num_processes)]
        self._store.put(keys[self.rank], json.dumps(value))
        values = [json.loads(self._store.wait_for(key)) for key in keys]
        # Every rank has entered this call, so none still needs the previous call's
        # value. The current key must stay, since slower ranks may not have read it yet.
        if self._previous_key is not None:
            self._store.delete(self._previous_key)
        self._previous_key = keys[self.rank]
        return values

    def run_on_first[T](self, function: Callable[[], T]) -> T:
        """Calls `function` on rank 0 while the other ranks wait for its outcome."""
        if self.rank != 0:
            outcome = self.all_gather(None)[0]
            if "failure" in outcome:
                raise _make_failure(0, *outcome["failure"])
            return outcome["value"]  # type: ignore[no-any-return]
        try:
            value = function()
        except Exception as error:
            # Unblock the other ranks before raising.
            self.all_gather({"failure": _classify_failure(error)})
            raise
        self.all_gather({"value": value})
        return value

    def open_stop_consensus(self, step: int) -> AbstractContextManager[StopConsensus]:
        """Returns a context that listens for stop requests from any rank."""
        prefix = self._next_prefix()
        consensus = SharedStop(self._store, prefix, self.rank, self.num_processes, step)
        return consensus.listen()

    def open_channel(self) -> Peers:
        """Returns peers whose keys never meet those of this group."""
        prefix = self._next_prefix()
        return CoordinatedPeers(self._store, self.rank, self.num_processes, prefix)

    def _next_prefix(self) -> str:
        self._num_calls += 1
        return f"{self._prefix}/{self._num_calls}"


class EveryRank:
    """The same group, in which all ranks do what rank 0 would, each on its own disk."""

    def __init__(self, peers: Peers) -> None:
        self._peers = peers
        self.rank, self.num_processes = peers.rank, peers.num_processes
        self.all_gather = peers.all_gather
        self.open_stop_consensus = peers.open_stop_consensus
        self.open_channel = peers.open_channel

    def run_on_first[T](self, function: Callable[[], T]) -> T:
        """Calls `function` on every rank, and checks that the results are equal."""
        first, *others = gather_results(self._peers, function)
        if any(other != first for other in others):
            raise SetupError("the processes found different checkpoints: try again")
        return first  # type: ignore[no-any-return]


# What a peer may learn about a failure. The first class that matches applies.
_FAILURE_KINDS: tuple[tuple[type[Failure], str], ...] = (
    (DataError, "could not read its data"),
    (InvalidSchemeError, "found that the scheme does not fit its data or model"),
    (UnavailableError, "could not reach a service"),
    (SetupError, "could not be set up"),
    (PeerLostError, "lost another process"),
    (RunError, "failed"),
)
# Ends the message of a process that is not the cause, so that a supervisor can tell.
SEE_ITS_OUTPUT = "its own output gives the reason"


def _classify_failure(error: Exception) -> tuple[int, str]:
    """Returns an index into `_FAILURE_KINDS`, and the name of this host."""
    kinds = (i for i, (cls, _) in enumerate(_FAILURE_KINDS) if isinstance(error, cls))
    return next(kinds, len(_FAILURE_KINDS) - 1), socket.gethostname()


def _make_failure(rank: int, kind: int, host: str) -> Failure:
    """Returns the error that ends this process because a peer has failed."""
    cls, phrase = _FAILURE_KINDS[kind]
    return cls(f"process {rank} on {host} {phrase}; {SEE_ITS_OUTPUT}")


@contextlib.contextmanager
def fail_together(peers: Peers) -> Iterator[None]:
    """Propagates an exception in the block on any rank to all ranks.

    Without this, the healthy ranks would hang in their next collective. The failing
    rank re-raises its exception, and the others raise a `Failure` that names that rank.

    Example:
        >>> with fail_together(ALONE):
        ...     pass
    """
    try:
        yield
    except Exception as error:
        peers.all_gather(_classify_failure(error))
        raise
    # Each rank makes exactly one `all_gather` call: the one above, or this one.
    for rank, outcome in enumerate(peers.all_gather(None)):
        if outcome is not None:
            raise _make_failure(rank, *outcome)


def gather_results(peers: Peers, function: Callable[[], Any]) -> list[Any]:
    """Calls `function` on every rank and returns all results, ordered by rank.

    The results must be JSON-serializable. If any rank raises, all ranks do.

    Example:
        >>> gather_results(ALONE, lambda: 3)
        [3]
    """
    with fail_together(peers):
        value = function()
    return peers.all_gather(value)


def share_links(peers: Peers, links: Sequence[Link]) -> tuple[Link, ...]:
    """Returns rank 0's links, by which all ranks must choose the same collectives."""
    first = peers.all_gather([astuple(link) for link in links])[0]
    return tuple(Link(*fields) for fields in first)


def check_same_settings(peers: Peers, settings: Mapping[str, str]) -> None:
    """Checks that every rank passes the same `settings`.

    Raises:
        SetupError: On all ranks, listing the values and hosts that differ from rank 0.

    Example:
        >>> check_same_settings(ALONE, {"train.seed": "0"})
    """
    # Compare digests first. The full settings are only sent to explain a mismatch.
    text = json.dumps(settings, sort_keys=True)
    digests = peers.all_gather(hashlib.sha256(text.encode()).hexdigest())
    if len(set(digests)) == 1:
        return
    reports = peers.all_gather([socket.gethostname(), dict(settings)])
    first_host, expected = reports[0]
    lines = []
    for rank, (host, actual) in enumerate(reports):
        lines += [
            f"  {name}: {expected.get(name, 'nothing')} in process 0 on {first_host}, "
            f"{actual.get(name, 'nothing')} in process {rank} on {host}"
            for name in expected | actual
            if expected.get(name) != actual.get(name)
        ]
    title = "the processes have different settings:"
    advice = "use the same scheme, data and versions in all of them"
    raise SetupError("\n".join([title, *failures.truncate_lines(lines), advice]))
