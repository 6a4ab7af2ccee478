"""Has the locks, conditions and events of `threading`, which wait in virtual time.

Python builds its queues and futures from these, so those keep their own code.
"""

import math

import greenlet


class Lock:
    def __init__(self, scheduler):
        self._scheduler = scheduler
        self._is_locked = False
        self._waiters = []

    def acquire(self, blocking=True, timeout=-1):
        if self._is_locked and blocking:
            seconds = math.inf if timeout < 0 else timeout
            self._scheduler.wait(self._waiters, lambda: not self._is_locked, seconds)
        was_free = not self._is_locked
        self._is_locked = True
        return was_free

    def release(self, *exception):
        self._is_locked = False
        if self._waiters:
            self._scheduler.wake_all(self._waiters)

    def locked(self):
        return self._is_locked

    __enter__ = acquire
    __exit__ = release


class Condition:
    """Needs no lock, as only one thread runs. It checks that none waits inside."""

    def __init__(self, scheduler, lock=None):
        self._scheduler = scheduler
        self._waiters = []
        self._num_notices = 0
        self._owner = None

    def acquire(self):
        thread = greenlet.getcurrent()
        assert self._owner in (None, thread) or not thread.process.is_alive
        self._owner = thread

    def release(self, *exception):
        self._owner = None

    def wait_for(self, predicate, timeout=None):
        self._owner = None
        seconds = math.inf if timeout is None else timeout
        return predicate() or self._scheduler.wait(self._waiters, predicate, seconds)

    def wait(self, timeout=None):
        num_notices = self._num_notices
        return self.wait_for(lambda: self._num_notices > num_notices, timeout)

    def notify_all(self):
        if self._waiters:
            self._num_notices += 1
            self._scheduler.wake_all(self._waiters)

    def notify(self, n=1):
        self.notify_all()

    __enter__ = acquire
    __exit__ = release


class Event:
    def __init__(self, scheduler):
        self._scheduler = scheduler
        self._waiters = []
        self._is_set = False

    def is_set(self):
        return self._is_set

    def set(self):
        self._is_set = True
        self._scheduler.wake_all(self._waiters)

    def clear(self):
        self._is_set = False

    def wait(self, timeout=None):
        seconds = math.inf if timeout is None else timeout
        return self._scheduler.wait(self._waiters, self.is_set, seconds)
