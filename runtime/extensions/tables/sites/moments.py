"""Converts the means and variances of a table to sums that add up over sites.

Under *masked sums*, a form of secure aggregation, nobody sees the numbers of one site,
but only their totals over all sites. A site normally tells the others the counts, means
and variances of its features, its *moments*, in its *scan* (`tables/scans.py`). Under
masked sums it sets them to zero there, and instead adds each feature's count, sum and
sum of squares to a masked total. The totals give the mean and the variance of all rows.
The sums are exact fractions, because the variance is the mean square minus the squared
mean, and in floating point that subtraction could lose most digits.
"""

import json
from collections import Counter
from collections.abc import Iterator, Sequence
from fractions import Fraction
from typing import Any

from diamond.runtime.extensions.tables.scans import (
    ColumnLayout,
    Extras,
    Scan,
    TableStats,
    align_scan,
    to_scan,
)
from diamond.runtime.extensions.tables.sites import meanings

# A total of one site's rough mean is that mean, and a total of two tells each site the
# other's. So a rough mean is added up only if this many sites give one, or all do.
MIN_ROUGH_SITES = 3


def list_sums(value: Any, layout: ColumnLayout) -> list[Fraction]:
    """Returns the numbers that a site adds to the masked totals.

    `value` is the site's scan. The first number is the total weight of its rows. Each
    feature's count, sum and sum of squares follow, in the order of `layout`.
    """
    stats = align_scan(to_scan(value), layout).stats
    sums = [Fraction(stats.total_weight)]
    for moments in zip(stats.counts, stats.means, stats.sum_squares, strict=True):
        count, mean, squares = map(Fraction, moments)
        sums += [count, count * mean, squares + count * mean**2]
    return sums


def blank_scan(value: Any) -> Scan:
    """Returns the part of a scan that may be sent unmasked.

    The moments are set to zero. The profile, which has each column's rough mean and
    share of missing values, is removed. Only the names of the measured columns remain,
    whose rough means are added up under masks too (`list_rough_sums`).
    """
    layout, stats, remarks, profile, extras = to_scan(value)
    names = dict.fromkeys([*profile.scales, *extras.scales], ())
    zeros = [(0.0, 0.0, 0.0)] * len(stats.counts)
    return Scan(
        layout,
        _replace_moments(stats, 0.0, zeros),
        remarks,
        extras=Extras({}, names, extras.labels, extras.codes),
    )


def list_rough(values: Sequence[Any]) -> list[str]:
    """Returns the columns whose rough means the sites with these scans add up."""
    counts = Counter(name for value in values for name in to_scan(value).extras.scales)
    minimum = min(MIN_ROUGH_SITES, len(values))
    return sorted(name for name, count in counts.items() if count >= minimum)


def list_rough_sums(value: Any, names: Sequence[str]) -> list[Fraction]:
    """Returns a count, a sum and a sum of squares for each of `names`, from its scale.

    The moments cover only the inputs, and only if the table's settings need them. These
    sums let the sites compare the other columns too. They are 0 for a column whose
    scale the site withholds.
    """
    scan, sums = to_scan(value), list[Fraction]()
    scales = {**scan.profile.scales, **scan.extras.scales}
    for name in names:
        count = Fraction(scan.stats.num_train * (name in scales))
        mean, spread = map(Fraction, scales.get(name, (0, 0)))
        sums += [count, count * mean, count * (spread**2 + mean**2)]
    return sums


def put_totals(values: Sequence[Any], totals: Sequence[Fraction]) -> list[Any]:
    """Returns the sites' scans as JSON, with the totals of all sites in the first scan.

    The counts of rows and the moments of the other scans are set to zero. The ordinary
    merging of scans thus gives the totals, and needs no special case for masks.
    """
    blanks = list(map(blank_scan, values))
    stats = [scan.stats._replace(num_rows=0, num_train=0) for scan in blanks]
    stats[0] = _replace_moments(stats[0], totals[0], _to_moments(totals))._replace(
        num_rows=sum(scan.stats.num_rows for scan in blanks),
        num_train=sum(scan.stats.num_train for scan in blanks),
    )
    scans = [scan._replace(stats=own) for scan, own in zip(blanks, stats, strict=True)]
    return list(json.loads(json.dumps(scans)))


def pool_stats(scans: Sequence[Scan]) -> TableStats:
    """Returns the statistics that masked sums of these scans would give.

    A simulation of the sites uses them, to get the same bits as a real run.
    """
    sums = [list_sums(scan, scans[0].layout) for scan in scans]
    totals = [sum(x, Fraction()) for x in zip(*sums, strict=True)]
    return to_scan(put_totals(scans, totals)[0]).stats


def _replace_moments(
    stats: TableStats, weight: float | Fraction, moments: Sequence[Sequence[float]]
) -> TableStats:
    """Sets the total weight, and each feature's count, mean and squared deviations."""
    counts, means, squares = (tuple(each[i] for each in moments) for i in range(3))
    stats = stats._replace(counts=counts, means=means, sum_squares=squares)
    return stats._replace(total_weight=float(weight))


def find_unlike_columns(
    layout: ColumnLayout,
    own: Sequence[Fraction],
    totals: Sequence[Fraction],
    rough: Sequence[str] = (),
) -> Iterator[tuple[str, str]]:
    """Yields each column whose mean or spread here is far from the other sites'.

    `own` is this site's result of `list_sums`, followed by that of `list_rough_sums`
    for the columns in `rough`. The others' sums are the `totals` minus it. Each
    column's name comes with a phrase for a warning.
    """
    others = [total - x for total, x in zip(totals, own, strict=True)]
    widths = zip(layout.numbers, layout.widths, strict=True)
    names = [x for name, width in widths for x in [""] * width or [name]]
    # The inputs have no moments if the table's settings need no means.
    names = [*names[: len(own) // 3 - len(rough)], *rough]
    for name, *pair in zip(names, _to_moments(own), _to_moments(others), strict=True):
        if name and all(count > 1 and squares > 0 for count, _, squares in pair):
            a, b = ([mean, (squares / count) ** 0.5] for count, mean, squares in pair)
            if meanings.have_other_units(a, b) or meanings.are_far_apart(a, b):
                here, there = ("{:.4g} (sd {:.2g})".format(*x) for x in (a, b))
                phrase = f"`{name}` as {here}, but the others together as {there}"
                doubted = "codes" if meanings.is_binary(a) else "unit"
                yield name, f"{phrase}: check its {doubted}"


def _to_moments(sums: Sequence[Fraction]) -> list[tuple[float, float, float]]:
    """Returns each feature's count, mean and sum of squared deviations."""
    moments = []
    for start in range(1, len(sums), 3):
        count, total, squares = sums[start : start + 3]
        mean = total / (count or 1)
        moments.append(
            (float(count), float(mean), max(float(squares - total * mean), 0.0))
        )
    return moments
