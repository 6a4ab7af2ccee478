"""A run without `checkpoint` saves by the clock, and ends with the same bits."""

import itertools
from types import SimpleNamespace

import pytest

import diamond
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import Train
from diamond.runtime.base.processes.peers import CoordinatedPeers
from diamond.runtime.core.training import schedule
from diamond.runtime.core.training.saving import save_clock
from diamond.runtime.core.training.saving.run_store import RunStore
from diamond.runtime.core.training.saving.save_clock import SaveClock
from diamond.runtime.core.training.schedule import make_schedule
from tests.runtime.base.processes.stores import Texts, in_threads
from tests.runtime.core.training.test_loop import params_of, run
from tests.runtime.fakes import Drift, final_params


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(
        save_clock, "time", SimpleNamespace(monotonic=lambda: clock.now)
    )
    return clock


@pytest.mark.parametrize(
    ("checkpoint", "save_seconds", "expected"),
    [(None, 1, [10, 20, 30, 35]), (None, 24, [10, 30, 35]), (32, 1, [32, 35])],
    ids=["by default", "slow saves", "as the scheme says"],
)
def test_steps_of_a_minute(
    tmp_path, monkeypatch, clock, checkpoint, save_seconds, expected
):
    class Slow(Drift):
        def step(self, state, batch):
            clock.now += 60
            return super().step(state, batch)

    def save_slowly(store, state, **fields):
        clock.now += save_seconds
        saved.append(int(state.step))
        save(store, state, **fields)

    save, saved = RunStore.save, []
    monkeypatch.setattr(RunStore, "save", save_slowly)
    run(tmp_path, make_schedule(Train(steps=35, checkpoint=checkpoint)), Slow())
    assert saved == expected
    assert params_of(tmp_path, 35).tobytes() == final_params(35).tobytes()


@pytest.mark.parametrize(
    ("rule", "expected"),
    [
        ("local(every = 4)", [4, 8, 12]),
        ("local(every = 3) for 3 steps, then local(every = 9)", [3, 12]),
    ],
)
def test_sites_under_a_policy_save_at_the_end_of_a_round(
    tmp_path, monkeypatch, rule, expected
):
    def note_save(store, state, **fields):
        saved.append(int(state.step))
        save(store, state, **fields)

    save, saved = RunStore.save, []
    monkeypatch.setattr(RunStore, "save", note_save)
    # The time is always up.
    monkeypatch.setattr(save_clock, "TRAINING_PER_SAVE", 0)
    monkeypatch.setattr(schedule, "DEFAULT_SAVE_SECONDS", 1e-12)
    scheme, _ = load_text(
        "model mlp { width = 8; layers = 1 }\ndata digits { batch = 16 }\n"
        "train { steps = 12 }\nmesh { site = 2 }\npolicy { every = 3 }\n"
        f"replicas over site {{ consistency = {rule} }}"
    )
    diamond.run(scheme, tmp_path, progress=False)
    assert saved == expected


def test_processes_with_other_clocks_save_after_the_same_steps():
    store = Texts()

    def list_saves(rank):
        peers = CoordinatedPeers(store, rank, 2)
        # Only the time of the first process is ever up, and the other is ahead of it.
        with SaveClock(None if rank else 1e-9, peers, 0) as clock:
            first = [clock.is_due(step) for step in range(1, 5)] if rank else []
            peers.all_gather(None)
            if rank == 0:
                first = [clock.is_due(step) for step in range(1, 5)]
            peers.all_gather(None)
            saves = [*first, clock.is_due(5)]
            # The next save is agreed anew, wherever the other process is by then.
            return saves, next(filter(clock.is_due, itertools.count(6)))

    first, second = in_threads(2, list_saves)
    assert first == second
    assert first[0] == [False] * 4 + [True]
