"""The benchmark of bottlenecks tunes all models alike, and goes on after a stop."""

import math
from collections import Counter

from benchmarks.thin_links import bottleneck
from benchmarks.thin_links.bottleneck import Trial
from diamond.runtime.tools.comparison.curves import NO_TARGET
from diamond.runtime.tools.comparison.journal import Journal


def test_the_table_comes_from_equal_tuning_and_fresh_seeds(tmp_path, monkeypatch):
    monkeypatch.setattr(bottleneck, "count_bytes", lambda trial: (0.0, 0))
    trained = []

    def train(trial, target, steps):
        trained.append(trial)
        pace = {"plain": 1.0, "bottleneck": 0.8, "alone": 0.1}[trial.model]
        start = 3 + abs(math.log(trial.lr / 3e-3)) + abs(trial.momentum - 0.8)
        return [(step, start - pace * step / 300) for step in (1, steps)]

    def make_rows(run):
        run = bottleneck.remember(Journal([tmp_path / "journal"], print), run)
        return list(bottleneck.iter_rows(128, "adamw", "none", run))

    rows = make_rows(train)
    assert "| 0.003, 0.8 | 2.000, 2.000, 2.000 | 375, 375, 375 | 1.25 |" in rows[1]
    assert "| >900, >900, >900 | not reached |" in rows[2]
    counts = Counter((trial.model, trial.seed == 0) for trial in trained)
    for model in bottleneck.MODELS:
        assert (counts[model, True], counts[model, False]) == (6, 3)
    assert make_rows(None) == rows


def test_bytes_are_those_of_bf16_in_both_directions():
    plain = Trial("plain", 128, "adamw", "none", 1e-3)
    assert bottleneck.count_bytes(plain)[0] == 2 * 2 * 128
    assert bottleneck.count_bytes(plain._replace(model="bottleneck"))[0] == 2 * 2 * 16


def test_a_trial_trains():
    trial = Trial("alone", 128, "adamw", "none", 1e-2)
    [(step, loss)] = bottleneck.train(trial, NO_TARGET, 20)
    assert step == 20
    assert loss < math.log(256) - 0.5
