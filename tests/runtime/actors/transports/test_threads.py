"""In simulated time, the seed determines the order and times of all messages."""

import random
import time
from collections import Counter

import pytest

from diamond.runtime.actors.messages import RawMessage
from tests.helpers.threads import MortalThreads, ThreadTransport


def converse(until=3.0, **options):
    """Answers three members; returns what was heard, and in which order they ran."""
    heard, turns = [], []

    def ask(member, link):
        while True:
            time.sleep(random.uniform(0, 1e-3))  # real time, which must not matter
            turns.append(member)
            link.send(RawMessage({}))
            link.receive()

    with MortalThreads(ask, **options) as transport:
        for member in range(3):
            transport.start(member)
        while transport.now() < until:
            match transport.receive(0.05):
                case member, str(reason):
                    heard.append((transport.now(), member, reason))
                case member, message:
                    heard.append((transport.now(), member, "asks"))
                    transport.send(member, message)
    return heard, turns


def test_a_seed_decides_order_and_times():
    heard, turns = converse(seed=0)
    assert heard == sorted(heard)
    assert converse(seed=0) == (heard, turns)
    assert converse(seed=1)[1] != turns


def test_a_member_has_its_own_pace():
    counts = Counter(converse(20.0, seed=0, delays={1: 1.0})[1])
    assert counts == pytest.approx({0: 200, 1: 20, 2: 200}, rel=0.2)


def test_a_member_is_killed_at_its_time_and_the_others_keep_theirs():
    undisturbed, _ = converse(seed=0)
    heard, _ = converse(seed=0, kill_at={1: 1.25})
    kept = [each for each in undisturbed if each[1] != 1 or each[0] < 1.25]
    assert heard[:60] == sorted([*kept, (1.25, 1, "was killed")])[:60]


def test_a_deadlock_fails_and_does_not_hang():
    with ThreadTransport(lambda member, link: link.receive(), seed=0) as transport:
        transport.start(0)
        with pytest.raises(AssertionError, match="wait for each other"):
            for _ in range(100):
                transport.receive(60.0)
