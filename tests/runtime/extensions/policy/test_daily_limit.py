"""The bytes that may leave a site in a day, over starts, runs and returns."""

import json

import pytest

from diamond.runtime.extensions.policy import ledger
from diamond.runtime.extensions.policy.daily_limit import DailyLimit
from diamond.runtime.extensions.policy.ledger import DAY_SECONDS
from diamond.runtime.failures import SetupError

EVERY, SIZE = 5, 100


def send_every(step):
    return SIZE if step % EVERY == EVERY - 1 else 0


@pytest.fixture
def file(tmp_path):
    return tmp_path / "site.diamond.sent"


def follow(limit, first, last):
    """Takes steps until the limit refuses one; returns how many were taken."""
    for step in range(first, last + 1):
        if limit.reserve_bytes(step):
            return step
    return last


def test_a_run_stops_before_it_sends_more(file, monkeypatch):
    now = 1e9
    monkeypatch.setattr(ledger.time, "time", lambda: now)
    limit = DailyLimit(file, 3 * SIZE, send_every, total_steps=100)
    # The third is kept for others that are in it when this process has to stop.
    assert follow(limit, 0, 100) == 2 * EVERY
    assert "300 B a day, and 300 B were sent" in limit.reserve_bytes(2 * EVERY)
    # Another start knows of it, and the next day is another day.
    limit = DailyLimit(file, 3 * SIZE, send_every, total_steps=100)
    assert follow(limit, 2 * EVERY, 100) == 2 * EVERY
    now += DAY_SECONDS + 1
    limit = DailyLimit(file, 3 * SIZE, send_every, total_steps=100)
    assert follow(limit, 2 * EVERY, 100) == 4 * EVERY


@pytest.mark.parametrize("every", [1, 2, 5])
def test_what_others_may_have_begun_is_reserved(file, every):
    def count(step):
        return 0 if (step + 1) % every else 1

    limit = DailyLimit(file, 20, count, total_steps=1000)
    stopped = follow(limit, 0, 1000)
    exchange = next(step for step in range(stopped, 1000) if count(step))
    # Others wait in that exchange, with one more step in flight.
    sent = sum(count(step) for step in range(exchange + 2))
    assert sent <= sum(size for _, size in json.loads(file.read_bytes())) <= 20
    assert sent >= 18


def test_a_run_that_goes_back_sends_again(file):
    limit = DailyLimit(file, 1000 * SIZE, send_every, total_steps=100)
    for _ in range(3):
        assert follow(limit, 1, 2 * EVERY - 1) == 2 * EVERY - 1
    assert sum(size for _, size in json.loads(file.read_bytes())) >= 3 * 2 * SIZE


def test_steps_that_all_send_are_reserved_together(file, monkeypatch):
    writes = []
    replace = ledger.files.write_atomic
    monkeypatch.setattr(
        ledger.files, "write_atomic", lambda *a: (writes.append(a), replace(*a))
    )
    limit = DailyLimit(file, 1000, lambda step: 1, total_steps=2000)
    taken = follow(limit, 0, 2000)
    assert 980 < taken <= 1000
    assert len(writes) < 150


def test_a_long_period_is_searched_once(file):
    steps = []

    def count(step):
        steps.append(step)
        return 0 if (step + 1) % 200 else 1

    follow(DailyLimit(file, 20, count, total_steps=1000), 0, 1000)
    assert len(steps) < 5 * 1000


def test_an_exchange_that_no_day_allows(file):
    limit = DailyLimit(file, SIZE - 1, send_every, total_steps=100)
    assert "the next two exchanges send 200 B" in limit.reserve_bytes(0)


def test_a_damaged_count_is_not_ignored(file):
    file.write_text("[[1")
    with pytest.raises(SetupError, match=r"site.diamond.sent cannot be used"):
        DailyLimit(file, 3 * SIZE, send_every, total_steps=100).reserve_bytes(0)
