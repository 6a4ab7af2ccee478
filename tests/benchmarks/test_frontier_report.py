"""Every contender is tuned alike, and its time is its steps times its pace."""

import math

import pytest

from benchmarks.frontier.contenders import (
    BATCHES,
    BY_NAME,
    CONTENDERS,
    TARGET,
    make_first_trial,
)
from benchmarks.frontier.contest import scheme_of
from benchmarks.frontier.curves import SPACING
from benchmarks.frontier.report import (
    Time,
    compute_lead,
    compute_share,
    compute_time,
    format_tables,
)
from benchmarks.frontier.results import Results
from benchmarks.frontier.tuning import iter_repeats, iter_tuning
from diamond.runtime.comparison.curves import Target, count_steps_to, follow

BATCH = BATCHES[0]
DDP, TORCHFT, SPARSELOCO, DIAMOND = (
    BY_NAME[name] for name in ("ddp", "torchft", "sparseloco", "diamond")
)


@pytest.fixture
def results(tmp_path):
    return Results(tmp_path / "frontier.jsonl")


def tune(results, contender, *steps):
    """Lets the trials take so many steps in turn; a negative count gives up there."""
    trials = []
    for trial, count in zip(iter_tuning(contender, BATCH, results), steps, strict=True):
        results.put_curve(trial, [(abs(count), TARGET + (count < 0))])
        trials.append(trial)
    return trials


@pytest.mark.parametrize("contender", CONTENDERS, ids=BY_NAME)
@pytest.mark.parametrize("steps", [(300, 200, 400), (200, -900, 400)])
def test_everyone_gets_three_different_trials(results, contender, steps):
    low, high, last = tune(results, contender, *steps)
    assert len({trial.overrides for trial in (low, high, last)}) == 3
    better, factor = (high, 2) if steps[1] > 0 else (low, 0.5)
    assert last.lr == better.lr * (factor if last.setting == low.setting else 1)


@pytest.mark.filterwarnings("ignore:D063")
@pytest.mark.parametrize("contender", CONTENDERS, ids=BY_NAME)
def test_every_setting_is_a_scheme_of_its_own(contender):
    for batch in BATCHES:
        first, settings = make_first_trial(contender, batch), contender.settings[batch]
        trials = [first._replace(setting=setting) for setting in settings]
        exchanges = {scheme_of("ddp", trial.overrides).replicas for trial in trials}
        assert len(exchanges) == len(settings)


def test_the_faster_setting_counts_at_each_rate_with_all_its_seeds(results, tmp_path):
    _, often, seldom = tune(results, DIAMOND, 500, 400, 600)
    for trial, rate, seconds in [
        (often, "2mbit", 0.1),
        (seldom, "2mbit", 0.1),
        (often, "500kbit", 0.3),
        (seldom, "500kbit", 0.1),
    ]:
        results.put_pace(trial, rate, seconds, 1000)
    repeats = list(iter_repeats(DIAMOND, BATCH, results))
    assert repeats == [t._replace(seed=s) for t in (often, seldom) for s in (1, 2)]
    for trial, count in zip(repeats, (410, 450, 600, 630), strict=True):
        results.put_curve(trial, [(count, TARGET)])
    reopened = Results(tmp_path / "frontier.jsonl")
    assert compute_time(DIAMOND, BATCH, "2mbit", reopened) == Time(42.0, False)
    assert compute_time(DIAMOND, BATCH, "500kbit", reopened) == Time(61.0, False)
    assert compute_time(DIAMOND, BATCH, "10mbit", reopened) is None


def test_a_step_that_was_timed_again_counts_with_its_median(results, tmp_path):
    trial, *_ = tune(results, DIAMOND, 400, 500, 600)
    for seconds in (0.5, 0.25, 0.125):
        results.put_pace(trial, "2mbit", seconds, 1000)
    reopened = Results(tmp_path / "frontier.jsonl")
    assert compute_time(DIAMOND, BATCH, "2mbit", reopened) == Time(100.0, False)
    assert "| 0.5, 0.25, 0.125 |" in format_tables(reopened)


def test_the_lead_is_over_the_best_rival_and_needs_them_all(results):
    ours, *_ = tune(results, DIAMOND, 400, 500, 600)
    results.put_pace(ours, "2mbit", 0.125, 1000)
    results.put_pace(ours, None, 0.1, 1000)
    for rival, steps, seconds in [
        (DDP, 300, 9),
        (TORCHFT, -900, 0.1),
        (SPARSELOCO, 500, 0.2),
    ]:
        assert compute_lead(DIAMOND, BATCH, "2mbit", results) is None
        trial, *_ = tune(results, rival, steps, -1000, -1000)
        results.put_pace(trial, "2mbit", seconds, 1000)
    # torchft gave up after 90 seconds, which counts as if it had arrived.
    assert compute_lead(DIAMOND, BATCH, "2mbit", results) == pytest.approx(90 / 50)
    assert compute_share(DIAMOND, BATCH, "2mbit", results) == pytest.approx(30 / 50)
    assert "| torchft, AdamW | not measured | not measured | > 90 |" in format_tables(
        results
    )
    assert not list(iter_repeats(TORCHFT, BATCH, results))


def test_a_loss_that_is_not_reached():
    assert count_steps_to(1.0, [(10, 2.0), (20, math.nan)]) == math.inf
    assert count_steps_to(2.0, [(10, 2.0)]) == 10


def test_evaluations_are_few_and_close_in_on_the_target():
    judges = (lambda step=step: 1 + 20 / step**0.5 for step in range(1, 2000))
    points = list(follow(judges, Target(2.0), SPACING))
    assert count_steps_to(2.0, points) == pytest.approx(400, abs=0.1)
    assert len(points) < 20 and points[-1][0] < 405


@pytest.mark.parametrize(("loss", "last"), [(3.0, 90), (math.nan, 20)])
def test_a_run_is_judged_at_its_end_unless_it_diverges(loss, last):
    assert list(follow([lambda: loss] * 90, Target(2.0), SPACING))[-1][0] == last


def test_a_trial_that_diverged_does_not_win(results):
    sound, _, diverged = tune(results, DIAMOND, 400, 500, 600)
    results.put_curve(diverged, [(20, math.nan)])
    for trial in (sound, diverged):
        results.put_pace(trial, None, 0.1, 1000)
    assert compute_time(DIAMOND, BATCH, None, results) == Time(40.0, False)
