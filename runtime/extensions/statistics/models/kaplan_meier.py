"""`kaplan_meier`: survival curves from counts in fixed bins, and the log-rank test.

Each row has a time, at which its subject either had the *event*, such as death, or was
*censored*, which means no longer observed. Until that time the row is *at risk*. A
survival curve estimates the share of subjects without the event by each time.

A site, which is one holder of data, sends no exact times. It counts its events and
censored rows on a grid of the times 0, `every`, 2 `every` and so on, up to `until`,
where `every` and `until` are settings of the model. There is a bin for each exact time
of the grid, one for the gap between each two neighbouring times, and one for all times
after the last. The numbers at risk at the times of the grid are thus exact, unless a
site's policy forbids small counts. The site then *pools* them, by moving rows to nearby
bins until each count is 0 or large enough (`training/evaluation/bins.py`). Within a
gap, the order of events and censoring is unknown, so a row that is censored there
counts as half a row at risk of the gap's events, as in an actuarial life table.

The counts may leave a median uncertain, so it comes with a range that is sure to hold
the median of the exact times. The *median follow-up* is the median of the curve in
which events and censored rows have changed places (the reverse Kaplan-Meier method).

The log-rank test asks whether the groups of rows that the setting `by` defines have the
same survival. It is *stratified* by site, which means that it compares only rows of the
same site. Each site can therefore use its exact times without sending them. For the
test, a site sends the observed minus the expected events of each group, and their
covariance.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np

from diamond.dsl.vocabulary.sums import KaplanMeier
from diamond.runtime.core.data.dataset import EVENT
from diamond.runtime.core.tasks.sums_contract import (
    Arrays,
    Columns,
    Records,
    StudyRows,
    Sums,
)
from diamond.runtime.core.training.evaluation.bins import pool_counts
from diamond.runtime.extensions.statistics.models.groups import Groups, find_groups
from diamond.runtime.extensions.statistics.moments import Array
from diamond.runtime.extensions.statistics.regressions import inference
from diamond.runtime.extensions.statistics.regressions.risk_sets import sort_by_time


def kaplan_meier(
    term: KaplanMeier,
    columns: Columns,
    tolerance: float,
    unfitted: tuple[str, ...] = (),
) -> Sums:
    """Builds the model, which needs one pass. `unfitted` columns may lack values."""
    count = int(round(term.until / term.every, 9)) + 1
    times = [float(f"{k * term.every:.15g}") for k in range(count)]
    model = _Curves(times, find_groups(term.by, columns, unfitted))
    return Sums(
        model.init,
        model.statistics,
        # The all-reduce adds the sites' sums by multiplying them by the number of
        # devices and taking their mean. Its rounding errors may leave a count slightly
        # off a whole number, so the counts are rounded.
        lambda params, totals: totals | {"counts": totals["counts"].round()},
        lambda before, after: True,
        max_passes=1,
        tabulate=lambda params: model.tabulate_more(params)["medians"],
        needs_whole_site=lambda params: True,
        tabulate_more=model.tabulate_more,
    )


@dataclass(frozen=True)
class _Curves:
    times: list[float]
    groups: Groups

    def init(self, seed: int) -> Arrays:
        size = len(self.groups.names)
        return {
            # For each group and bin, this counts the censored rows and the events.
            "counts": np.zeros((size, 2, 2 * len(self.times))),
            # This bounds the error that pooling causes in the number of events, or of
            # censored rows, up to any time.
            "slack": np.zeros(()),
            "excess": np.zeros(size),
            "covariance": np.zeros((size, size)),
        }

    def statistics(self, params: Arrays, rows: StudyRows) -> Arrays:
        members, counts = self.groups.mark(rows), np.zeros_like(params["counts"])
        # Even bins are the times of the grid, and odd bins are the gaps. The margin of
        # 1e-7 lets a time such as 0.3 count as exactly on a grid of 0.1, even if
        # rounding to single precision has moved it slightly.
        places = np.minimum(rows.y / self.times[1], len(self.times) - 0.5)
        bins = np.floor(places * (1 + 1e-7)) + np.ceil(places * (1 - 1e-7))
        for group, event in np.ndindex(counts.shape[:2]):
            own = bins[members[group] & (rows.roles[EVENT] == event)].astype(int)
            exact = np.bincount(own, minlength=counts.shape[2])
            counts[group, event] = pool_counts(exact, rows.min_rows)
        sums = {"counts": counts, "slack": np.array(rows.min_rows - 1.0)}
        return sums | _sum_log_rank(rows, members)

    def tabulate_more(self, params: Arrays) -> dict[str, Records]:
        curves: Records = []
        medians: Records = []
        slack = round(float(params["slack"]))
        for name, counts in zip(self.groups.names, params["counts"], strict=True):
            if not (curve := _tabulate_curve(self.times, counts, params["slack"])):
                continue
            label = {"group": name, "by": self.groups.column}
            curves += [label | row for row in curve]
            sizes = {"rows": int(counts.sum()), "events": int(counts[1].sum())}
            interval = self._find_interval(curve, counts, slack)
            medians.append(
                label | sizes | interval | self._estimate_median(counts, slack)
            )
        test = _test_log_rank(params["excess"], params["covariance"])
        notes = [{"note": note} for note in self._iter_notes(params, bool(test))]
        return {
            "survival": curves,
            "medians": medians,
            "follow_up": self._tabulate_follow_up(params["counts"], slack),
            "log_rank": test,
            "notes": notes,
        }

    def _find_interval(
        self, curve: Records, counts: Array, slack: int
    ) -> dict[str, Any]:
        """Returns a group's median on the grid, with its confidence interval."""
        median, lower, upper = (
            _find_median(curve, key) for key in ("survival", "lower", "upper")
        )
        if slack or counts[:, 1:-1:2].any():
            # The lower curve is known only on the grid, and may have reached a half at
            # any time since the one before. The interval must also hold every median
            # that the exact times can have.
            least, most = _bound_median(self.times, counts, slack)
            lower, upper = max(min(lower - self.times[1], least), 0), max(upper, most)
        return _drop_infinite(median=median, lower=lower, upper=upper)

    def _estimate_median(self, counts: Array, slack: int) -> dict[str, Any]:
        """Returns an estimate of the exact times' median, and a range that holds it."""
        least, most = _bound_median(self.times, counts, slack)
        curve = _tabulate_curve(self.times, counts, np.zeros(()))
        falls, times = ([row[key] for row in curve] for key in ("survival", "time"))
        estimate = np.interp(-0.5, np.negative(falls), times, right=np.inf)
        if least == most or estimate < np.inf:
            estimate = np.clip(estimate, least, most)
        return _drop_infinite(estimate=estimate, at_least=least, at_most=most)

    def _tabulate_follow_up(self, counts: Array, slack: int) -> Records:
        """Returns the median follow-up of all rows, and that of each group."""
        parts: dict[str | None, Any] = {
            None: (counts.sum(0), slack * np.count_nonzero(counts.any((1, 2))))
        }
        parts |= {k: (x, slack) for k, x in zip(self.groups.names, counts, strict=True)}
        return [
            {"group": name, "by": self.groups.column}
            | self._estimate_median(own[::-1], own_slack)
            for name, (own, own_slack) in parts.items()
            if own.any()
        ]

    def _iter_notes(self, params: Arrays, has_test: bool) -> Iterator[str]:
        if not params["counts"][:, 1].any():
            yield "No row has had the event. Check `event` and `event_class`."
        yield (
            f"Survival curves end by {self.times[-1]:g}. Their intervals are "
            "Greenwood's, on the logarithmic scale. The median follow-up is that of "
            "the reverse Kaplan-Meier curve."
        )
        if params["counts"][..., 1:-1:2].any():
            yield (
                f"Some times lie between the multiples of {self.times[1]:g}, so the "
                "curves are those of a life table, and the interval of a median is "
                "rounded outwards. A smaller `every` narrows it."
            )
        if params["slack"]:
            yield (
                "Under a policy, sites pool small counts of neighbouring times, "
                "so curves and medians are coarsened. A group's events by a time may "
                f"be off by up to {params['slack']:.0f}, and so may its censored rows. "
                "Intervals are widened by that share of the rows at risk, and a curve "
                "ends where no more rows than that are left."
            )
        if has_test:
            yield "The log-rank test takes all exact times, and is stratified by site."
        elif len(self.groups.names) > 1:
            yield "There is no log-rank test: no site can compare two groups."


@np.errstate(divide="ignore", invalid="ignore")
def _tabulate_curve(times: list[float], counts: Array, slack: Array) -> Records:
    """Returns a record for each time of the grid, until no row is left.

    `counts` holds one group's censored rows and events in each bin. `slack` bounds how
    many rows the pooling of small counts may have moved past any time.
    """
    # SciPy is slow to import, so it is loaded only when results are tabulated.
    from scipy import special

    censored, events = counts
    at_risk = (censored + events)[::-1].cumsum()[::-1]
    # Pooling may move the last rows to an earlier bin. If those are events, it would
    # seem that nobody survives that bin, and the curve would wrongly drop to 0. So the
    # curve is cut off at the last bin after which more than `slack` rows remain.
    end = max(np.sum(at_risk - events > slack), 1) if slack else len(events)
    is_gap = np.arange(len(events)) % 2
    exposed = np.maximum(at_risk - is_gap * censored / 2, 1)
    survival = np.cumprod(1 - events / exposed)
    error = np.sqrt(np.cumsum(events / exposed / (exposed - events)))
    margin = special.ndtri((1 + inference.CONFIDENCE) / 2) * error
    # The confidence interval is widened by the share of the rows at risk that pooling
    # may have moved.
    factor = np.exp(np.hypot(margin, slack / exposed))
    return [
        {
            "time": times[i // 2],
            "at_risk": int(at_risk[i]),
            "events": int(events[gap : i + 1].sum()),
            "events_in_gap": int(events[gap:i].sum()),
            "censored": int(censored[gap : i + 1].sum()),
            "survival": float(survival[i]),
            "lower": float(survival[i] / factor[i]) if survival[i] else None,
            "upper": float(min(survival[i] * factor[i], 1)) if survival[i] else None,
        }
        for i in range(0, end, 2)
        if at_risk[gap := max(i - 1, 0)]
    ]


def _drop_infinite(**times: float) -> dict[str, Any]:
    """Returns the times as cells, with None for one that is never reached."""
    return {key: float(x) if x < np.inf else None for key, x in times.items()}


def _find_median(curve: Records, key: str) -> float:
    """Returns the first time at which a curve is at most 0.5, or else infinity.

    If the curve is exactly 0.5 for a while and then falls, the result is halfway
    between the time at which it reaches 0.5 and the time at which it falls.
    """
    points = [(row["time"], row[key]) for row in curve if row[key] is not None]
    reached = [time for time, value in points if value < 0.5 + 1e-9]
    passed = [time for time, value in points if value < 0.5 - 1e-9]
    return float(reached[0] + (passed or reached)[0]) / 2 if reached else np.inf


def _bound_median(times: list[float], counts: Array, slack: int) -> tuple[float, float]:
    """Returns the least and the greatest median that the exact times can have.

    The events are taken one by one, in the order of time. The counts tell between which
    bins each lies, and so how many rows can have been censored before it. The most and
    the fewest such rows give a lowest and a highest curve. Infinity stands for a median
    that is not reached.
    """
    censored, events = counts.cumsum(1)
    ranks = np.arange(1, events[-1] + 1)
    first = np.searchsorted(events, ranks - slack)
    last = np.minimum(np.searchsorted(events, ranks + slack), len(events) - 1)
    # A row that is censored at the very time of an event is still at risk of it. One
    # that is censored in the same gap, which has an odd index, may not be.
    before = np.r_[0, censored]
    fewest, most = before[first] - slack, before[last + last % 2] + slack
    starts, ends = np.array(times)[first // 2], np.r_[times, np.inf][(last + 1) // 2]

    def find_halves(gone: Array, moments: Array) -> Array:
        """Returns when a curve reaches a half, and when it falls below a half."""
        at_risk = counts.sum() - (ranks - 1) - gone.clip(0, censored[-1])
        curve = np.cumprod(1 - 1 / at_risk)
        places = np.searchsorted(-curve, [-0.5 - 1e-9, -0.5 + 1e-9])
        return np.asarray(np.r_[moments, np.inf][places])

    early, late = find_halves(most, starts), find_halves(fewest, ends)
    # As in `_find_median`, the median lies halfway between the two times. If the curve
    # may never fall below a half, the median may be the first of them.
    return early.mean() if late[1] < np.inf else early[0], late.mean()


def _sum_log_rank(rows: StudyRows, members: Array) -> Arrays:
    """Returns each group's observed minus expected events, and their covariance."""
    order, starts, ends = sort_by_time(rows)
    shares = np.array([each[order].cumsum()[ends - 1] / ends for each in members])
    ties = ends - starts
    # Given the number of events at a time, their split among the groups is
    # hypergeometric. This is the factor of its covariance that all groups share.
    variances = ties * (ends - ties) / np.maximum(ends - 1, 1)
    products = (shares * variances) @ shares.T
    # The covariance below adds the diagonal of `products` and subtracts it again.
    # Setting it to zero gives the same result without the rounding errors.
    np.fill_diagonal(products, 0)
    return {
        "excess": members @ rows.roles[EVENT] - shares @ ties,
        "covariance": np.diag(products.sum(0)) - products,
    }


def _test_log_rank(excess: Array, covariance: Array) -> Records:
    from scipy import special

    solution, _, freedom, _ = np.linalg.lstsq(covariance, excess, rcond=1e-10)
    statistic = excess @ solution
    test = {"chi_squared": statistic, "degrees_of_freedom": freedom}
    test["p_value"] = special.chdtrc(freedom, statistic)
    return inference.tabulate_statistics(test) if freedom else []
