"""Runs the threads of many processes one at a time, in virtual time.

Each thread is a greenlet, and runs until it waits. A seeded generator then chooses
among those that can go on. When all wait, the clock jumps to the next timeout.
"""

import contextlib
import heapq
import itertools
import math
import os
import queue
import random
import secrets
import signal
import threading
import time
from functools import partial

import greenlet

from diamond.runtime.base.storage import files
from tests.simulation.locks import Condition, Event, Lock

# This is in the past, so that no file seems old by the time that the real disk gave it.
EPOCH = 1e9
COORDINATOR = "coordinator"  # The other hosts are "site0" and so on.
PEOPLE = "people"  # This is the host of the threads that play people and faults.


class Killed(BaseException):
    """Unwinds a thread whose process is gone."""


class Process:
    """The threads and the signal handlers of one command on one host.

    Attributes:
        command: Receives what the process prints.
    """

    def __init__(self, pid, host):
        self.pid = pid
        self.host = host
        self.command = None
        self.threads = []  # The first is the main thread.
        self.is_alive = True
        self.suspended_until = 0.0
        self.handlers = {}
        self.pending_signals = []
        self.was_interrupted = False


class Thread(greenlet.greenlet):
    """A simulated thread.

    Attributes:
        handle: The `threading.Thread` by which the code under test knows it.
        wait_number: Identifies its present wait, and is None if it can run.
        joiners: The threads that wait for its end.
    """

    def __init__(self, run, parent, process, handle):
        super().__init__(run, parent)
        self.process = process
        self.handle = handle
        self.wait_number = None
        self.joiners = []


def get_process():
    """Returns the process of the thread that is running."""
    return greenlet.getcurrent().process


class Scheduler:
    """The clock, and the threads of all processes."""

    def __init__(self, seed):
        self.now = 0.0
        self.random = random.Random(f"schedule {seed}")
        self.processes = {}
        self._loop = greenlet.getcurrent()
        self._ready = []
        self._timeouts = []
        self._wait_numbers = itertools.count()

    def add_process(self, host):
        process = Process(pid=len(self.processes) + 1, host=host)
        self.processes[process.pid] = process
        return process

    def spawn(self, work, process=None, handle=None):
        """Starts a thread, by default in the caller's process."""
        process = process or get_process()
        if not process.is_alive:
            raise Killed

        def run():
            work()
            process.threads.remove(thread)
            self.wake_all(thread.joiners)

        thread = Thread(run, self._loop, process, handle or threading.main_thread())
        process.threads.append(thread)
        self._ready.append(thread)
        return thread

    def run(self, main):
        """Runs until `main` returns. An error that ends any thread is raised here."""
        self._loop.process = self.add_process(PEOPLE)
        first = self.spawn(main)
        try:
            while not first.dead:
                self._take_next().switch()
        finally:
            for process in list(self.processes.values()):
                self.end_process(process)

    def abort(self, error):
        """Has `run` raise an error, which the calling thread cannot catch."""
        self._loop.throw(error)

    def _take_next(self):
        while True:
            while not self._ready:
                due, number, thread = heapq.heappop(self._timeouts)
                if thread.wait_number == number:
                    self.now = due
                    self._wake(thread)
            thread = self._ready.pop(int(self.random.random() * len(self._ready)))
            if thread.process.suspended_until > self.now:
                self._begin_wait(thread, thread.process.suspended_until)
            elif not thread.dead:
                return thread

    def _begin_wait(self, thread, deadline):
        thread.wait_number = next(self._wait_numbers)
        if deadline < math.inf:
            heapq.heappush(self._timeouts, (deadline, thread.wait_number, thread))

    def _wake(self, thread):
        if thread.wait_number is not None:
            thread.wait_number = None
            self._ready.append(thread)

    def wake_all(self, waiters):
        for thread in waiters:
            self._wake(thread)

    def wake_at(self, waiters, due):
        for thread in waiters:
            if thread.wait_number is not None:
                self._begin_wait(thread, due)

    def wait(self, waiters, is_over, seconds=math.inf):
        """Returns whether `is_over()` came true in time.

        Whoever may have made it true has to pass the list `waiters` to `wake_all`.
        """
        thread = greenlet.getcurrent()
        process = thread.process
        # Every wait takes some time, or a loop could wait for a rounding error forever.
        deadline = self.now + max(seconds, 1e-6)
        while not is_over():
            if not process.is_alive:
                raise Killed
            if self.now >= deadline:
                return False
            self._begin_wait(thread, deadline)
            waiters.append(thread)
            try:
                self._loop.switch()
            finally:
                waiters.remove(thread)
            if process.pending_signals and thread is process.threads[0]:
                number = process.pending_signals.pop(0)
                _get_handler(number)(number, None)
        return True

    def sleep(self, seconds):
        self.wait([], lambda: False, seconds)

    def join(self, thread, seconds=math.inf):
        self.wait(thread.joiners, lambda: thread.dead, seconds)

    def interrupt(self, process, number=signal.SIGINT):
        """Sends a signal. As in Python, its handler runs on the main thread."""
        process.pending_signals.append(number)
        process.was_interrupted = True
        self.wake_all(process.threads[:1])

    def end_process(self, process):
        """Unwinds a process's threads at once, which closes their files."""
        process.is_alive = False
        caller = greenlet.getcurrent()
        for thread in list(process.threads):
            if thread is caller or thread.dead:
                continue
            thread.parent = caller
            # A real process would run no cleanup, so its errors mean nothing.
            with contextlib.suppress(Killed, Exception):
                thread.throw(Killed)
            self.wake_all(thread.joiners)

    def install(self, patches):
        """Replaces clocks, locks, threads, signals and random names."""
        patches.setattr(time, "time", lambda: EPOCH + self.now)
        # A shorter sleep belongs to a busy loop, which would only cost time.
        patches.replace_everywhere(time, "sleep", lambda x: self.sleep(max(x, 0.2)))
        patches.replace_everywhere(time, "monotonic", lambda: self.now)
        for clock in ("threading._time", "queue.time"):
            patches.setattr(clock, lambda: self.now)

        patches.setattr(threading, "Lock", partial(Lock, self))
        patches.setattr(threading, "_allocate_lock", partial(Lock, self))
        patches.setattr(threading, "Condition", partial(Condition, self))
        patches.setattr(threading, "Event", partial(Event, self))
        patches.setattr(threading, "RLock", threading._PyRLock)
        patches.setattr(queue, "SimpleQueue", queue.Queue)

        def start(handle):
            handle.simulated = self.spawn(handle.run, handle=handle)

        def join(handle, timeout=None):
            self.join(handle.simulated, math.inf if timeout is None else timeout)

        self._loop.handle = threading.main_thread()
        patches.setattr(threading.Thread, "start", start)
        patches.setattr(threading.Thread, "join", join)
        patches.setattr(threading.Thread, "is_alive", _is_alive)
        patches.setattr(threading, "get_ident", lambda: id(greenlet.getcurrent()))
        patches.setattr(
            threading, "current_thread", lambda: greenlet.getcurrent().handle
        )

        patches.setattr(signal, "signal", _set_handler)
        patches.setattr(signal, "getsignal", _get_handler)
        patches.setattr(os, "getpid", lambda: get_process().pid)
        patches.setattr(
            os, "kill", lambda pid, number: self.interrupt(self.processes[pid], number)
        )
        patches.setattr(files, "is_running", lambda pid: self.processes[pid].is_alive)

        def draw_bytes(count=None):
            return self.random.randbytes(count or secrets.DEFAULT_ENTROPY)

        patches.setattr(os, "urandom", self.random.randbytes)
        patches.setattr(secrets, "token_bytes", draw_bytes)
        patches.setattr(secrets, "randbits", self.random.getrandbits)
        patches.setattr(random, "uniform", self.random.uniform)


def _is_alive(handle):
    return hasattr(handle, "simulated") and not handle.simulated.dead


def _get_handler(number):
    is_ctrl_c = number == signal.SIGINT
    default = signal.default_int_handler if is_ctrl_c else signal.SIG_DFL
    return get_process().handlers.get(number, default)


def _set_handler(number, handler):
    former = _get_handler(number)
    get_process().handlers[number] = handler
    return former
