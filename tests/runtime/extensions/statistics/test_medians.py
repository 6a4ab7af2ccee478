"""The medians of survival and of follow-up, from counts on a grid of times."""

import numpy as np
import pytest

from diamond.dsl.vocabulary import KaplanMeier
from tests.helpers.survival import fit_study, read_table


def make_patients(count, seed=0):
    random = np.random.default_rng(seed)
    death, end = random.exponential(700, count), random.uniform(200, 2000, count)
    return np.ceil(np.minimum(death, end)), death <= end


def read_medians(days, died, every, until=2000, min_rows=1):
    x, site = np.zeros((len(days), 0)), np.arange(len(days)) % 3
    term = KaplanMeier(every, until)
    fit = fit_study(term, x, days, event=died, site=site, min_rows=min_rows)
    return read_table(fit, "medians")[0], read_table(fit, "follow_up")[0]


def find_median(days, is_end):
    """Returns the median of the exact times as R defines it, or else infinity."""
    times = np.unique(days[is_end])
    curve = np.cumprod([1 - is_end[days == t].sum() / (days >= t).sum() for t in times])
    reached, passed = times[curve < 0.5 + 1e-9], times[curve < 0.5 - 1e-9]
    return (reached[0] + [*passed, reached[0]][0]) / 2 if len(reached) else np.inf


@pytest.mark.parametrize("every", [365, 180])
def test_the_interval_holds_the_median_of_the_exact_times(every):
    days, died = make_patients(6000)
    row, _ = read_medians(days, died, every)
    assert row["lower"] <= find_median(days, died) <= row["upper"]
    assert row["upper"] - row["lower"] == every
    assert row["estimate"] == pytest.approx(find_median(days, died), 0.06)


@pytest.mark.fast_cases("1-2000-5", "90", "365")
@pytest.mark.parametrize("min_rows", [1, 5])
@pytest.mark.parametrize(("every", "until"), [(1, 2000), (90, 2000), (365, 1100)])
def test_the_ranges_hold_the_exact_medians(every, until, min_rows):
    for seed in range(8):
        days, died = make_patients(150 + 60 * seed, seed)
        rows = read_medians(days, died, every, until, min_rows)
        for row, is_end in zip(rows, (died, ~died), strict=True):
            low, high = row["at_least"], row["at_most"] or np.inf
            assert low <= find_median(days, is_end) <= high
            assert row["estimate"] is None or low <= row["estimate"] <= high
            assert (low == high) == (every == min_rows == 1)
    # Pooling moves at most 12 of these 570 rows, so the range stays of use.
    assert rows[0]["at_most"] - rows[0]["at_least"] <= 2 * every + 100


def test_a_curve_that_rests_at_a_half_has_its_median_in_the_middle():
    row, follow_up = read_medians(np.array([1.0, 2, 6, 9]), np.ones(4, bool), 1)
    assert row["median"] == row["estimate"] == row["at_least"] == row["at_most"] == 4
    assert follow_up["estimate"] is follow_up["at_least"] is None
