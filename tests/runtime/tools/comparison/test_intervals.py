"""Verdicts on drawn times: rarely wrong for equal schemes, and sure of clear gains."""

import numpy as np
import pytest

from benchmarks.searches.self_comparison import count_verdicts
from diamond.runtime.tools.comparison.intervals import (
    Interval,
    estimate_mean,
    estimate_speedup,
    judge_speedup,
)

NUM_DRAWS = 2000


def draw_times(spread, *shape):
    return np.exp(spread * np.random.default_rng(0).normal(size=(NUM_DRAWS, *shape)))


@pytest.mark.parametrize("num_seeds", [2, 3, 8])
def test_an_interval_holds_the_true_mean_19_times_of_20(num_seeds):
    means = map(estimate_mean, draw_times(0.2, num_seeds).tolist())
    assert 0.935 < np.mean([mean.low < 1 < mean.high for mean in means]) < 0.965


@pytest.mark.fast_cases("0.02-1", "0.1-6", "0.3-1")
@pytest.mark.parametrize("num_others", [1, 6])
@pytest.mark.parametrize("spread", [0.02, 0.1, 0.3])
def test_equal_schemes_get_a_winner_less_than_once_in_20(spread, num_others):
    has_winner = [
        any(
            judge_speedup(estimate_speedup(first, other, num_others))
            != "no difference shown"
            for other in others
        )
        for first, *others in draw_times(spread, 1 + num_others, 3).tolist()
    ]
    assert np.mean(has_winner) < 0.05


@pytest.mark.parametrize(
    ("gain", "spread", "num_seeds"), [(1.2, 0.02, 3), (2, 0.1, 3), (1.4, 0.1, 6)]
)
def test_a_clear_gain_is_found_nine_times_of_ten(gain, spread, num_seeds):
    times = draw_times(spread, 2, num_seeds)
    for factor, verdict in ((gain, "faster"), (1 / gain, "slower")):
        found = [judge_speedup(estimate_speedup(a * factor, b)) for a, b in times]
        assert found.count(verdict) > 0.9 * NUM_DRAWS


def test_what_a_seed_does_to_both_sides_cancels():
    speedup = estimate_speedup([100, 200, 400], [80, 161, 318])
    assert judge_speedup(speedup) == "faster"


def test_a_gain_within_the_error_of_step_times_is_not_called():
    speedup = estimate_speedup([103, 206], [100, 200])
    assert speedup.low > 1
    assert judge_speedup(speedup) == "no difference shown"


def test_one_seed_gives_no_verdict():
    assert estimate_speedup([9], [1]) == Interval(9, None, None)
    assert judge_speedup(Interval(9)) is None


@pytest.mark.slow
def test_a_trained_scheme_differs_from_itself_at_most_once_in_20():
    assert count_verdicts(20)["no difference shown"] >= 19
