"""Lets all processes stop after the same step when any one of them needs to stop.

A checkpoint needs every process at the same step, but processes that exchange only
occasionally can be many steps apart. They agree on a last step as follows:

1. The process that wants to stop, e.g. on SIGTERM, publishes its reason.
2. Every process announces the last step that it has started, and starts no further
   step until all announcements are in.
3. Every process continues up to the largest announced step.

A background thread makes the announcement, because the main thread may be blocked in a
collective, waiting for the very process that wants to stop. The same thread learns
whether a process waits for its data, so that the others do not take that for a hang.
"""

import contextlib
import threading
from collections.abc import Iterator
from typing import Protocol

from diamond.runtime.base.system import waits
from diamond.runtime.base.system.background import repeat_in_background

POLL_SECONDS = 0.25


class KeyValueStore(Protocol):
    """A key-value store of strings that all processes share."""

    def put(self, key: str, value: str) -> None:
        """Sets `key`, overwriting any existing value."""

    def get(self, key: str) -> str | None:
        """Returns the value of `key` without waiting, or None if it is unset."""

    def wait_for(self, key: str) -> str:
        """Blocks until `key` is set and returns its value."""

    def delete(self, key: str) -> None:
        """Removes `key`."""


class StopConsensus(Protocol):
    """Decides after which step all processes stop."""

    def decide_stop(self, step: int, reason: int | None) -> int | None:
        """Decides whether to stop. Must be called after every step.

        Args:
            step: Number of steps that this process has dispatched.
            reason: A code such as a signal number to request a stop, otherwise None.

        Returns:
            A requester's reason if this process must stop now, or None if it must take
            another step, which can happen even after its own request.
        """


class LocalStop:
    """The `StopConsensus` of a single process."""

    def decide_stop(self, step: int, reason: int | None) -> int | None:
        """Grants a stop request immediately."""
        return reason


class SharedStop:
    """The `StopConsensus` of several processes. Use it inside `listen()`.

    Args:
        store: A store shared by all processes.
        prefix: Unused key prefix in `store`, equal across processes.
        rank: Index of this process.
        num_processes: Total number of processes.
        step: Number of steps completed so far.
    """

    def __init__(
        self,
        store: KeyValueStore,
        prefix: str,
        rank: int,
        num_processes: int,
        step: int,
    ) -> None:
        self._store = store
        self._request_key = f"{prefix}/signal"
        self._wait_key = f"{prefix}/wait"
        self._last_wait: str | None = None
        self._rank = rank
        self._step_keys = [f"{prefix}/begun/{i}" for i in range(num_processes)]
        self._started_step = step + 1
        self._has_announced = False
        self._agreed_step: int | None = None
        # Guards `_started_step` and `_has_announced`, so that the main thread cannot
        # start a step while the background thread announces the previous one.
        self._lock = threading.Lock()

    @contextlib.contextmanager
    def listen(self) -> Iterator[StopConsensus]:
        """Answers other processes' stop requests in the background during the block."""
        # The store raises `RuntimeError` once its server has shut down.
        with (
            repeat_in_background(self._poll, POLL_SECONDS, ignore=RuntimeError),
            waits.listen(self._publish_wait),
        ):
            yield self

    def decide_stop(self, step: int, reason: int | None) -> int | None:
        """Implements `StopConsensus`. Only uses the store once a stop is requested."""
        with self._lock:
            if reason is not None and not self._has_announced:
                self._store.put(self._request_key, str(reason))
                self._announce(step)
            if not self._has_announced:
                self._started_step = step + 1
                return None
        if self._agreed_step is None:
            # This cannot deadlock: each peer's background thread announces its step
            # even while its main thread is waiting for this process.
            self._agreed_step = max(
                int(self._store.wait_for(key)) for key in self._step_keys
            )
        if step < self._agreed_step:
            return None
        return int(self._store.wait_for(self._request_key))

    def _announce(self, step: int) -> None:
        self._has_announced = True
        self._store.put(self._step_keys[self._rank], str(step))

    def _publish_wait(self, seconds: float) -> None:
        if seconds:  # Otherwise the wait is another process's.
            self._store.put(self._wait_key, f"{self._rank} {seconds}")

    def _poll(self) -> None:
        """Passes on any wait, and announces the step if a stop has been requested."""
        if (wait := self._store.get(self._wait_key)) != self._last_wait:
            self._last_wait = wait
            waits.report_wait(0)
        if self._has_announced or self._store.get(self._request_key) is None:
            return
        with self._lock:
            if not self._has_announced:
                self._announce(self._started_step)
