"""Members that fail to start are retried with exponential backoff."""

import math
from types import SimpleNamespace

import numpy as np
import pytest

from diamond.runtime.actors.event_loop import run_event_loop
from diamond.runtime.actors.protocol import End, Ready
from diamond.runtime.failures import RunError
from tests.helpers.threads import ThreadTransport


def run_members(fates, start_times):
    """Keeps two members alive, of which member i behaves as `fates[i]`."""

    def receive(member, message, now):
        coordinator.step = 1
        return []

    def run(member, link):
        start_times.append(transport.now())
        if fates[member] in ("trains", "crashes"):
            link.send(Ready())
        if fates[member] == "trains":
            link.receive()
        if fates[member] == "ends":
            link.send(End())

    coordinator = SimpleNamespace(
        step=0, deadline=math.inf, receive=receive, remove_member=lambda *_: []
    )
    with ThreadTransport(run, seed=0, delays={0: 0.01}) as transport:
        run_event_loop(coordinator, transport, 2, lambda event, **fields: None)


def test_backoff_doubles_up_to_a_minute_and_resets_after_a_successful_start():
    start_times = []
    # Nine failures exceed the six restarts, but do not count while member 0 trains.
    fates = ["trains", *["cannot start"] * 9, "crashes", *["cannot start"] * 2, "ends"]
    run_members(fates, start_times)
    delays = np.diff(start_times[1:]).round().tolist()
    assert delays == [0, 1, 2, 4, 8, 16, 32, 60, 60, 0, 0, 1]


def test_a_run_in_which_no_member_starts_fails_quickly():
    start_times = []
    with pytest.raises(RunError, match="7 workers were lost without progress"):
        run_members(["cannot start"] * 9, start_times)
    assert max(start_times) < 5
