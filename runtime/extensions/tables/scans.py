"""Defines the column names and statistics that a site shares, called its *scan*.

A site is one holder of data. Before training, the sites exchange scans, so that all of
them can scale features and number classes alike. A scan has the names and the
statistics of the columns, and no rows.

A scan is sent and stored as nested JSON lists, so the order of the fields of these
classes must not change. `check_scan` validates the JSON of another site, and `to_scan`
gives names to its parts. This module does not import pyarrow, because the coordinator
of the sites has no data and may lack that library.
"""

import itertools
import json
from collections.abc import Mapping, Sequence
from typing import Annotated, Any, NamedTuple

import numpy as np
from msgspec import Meta
from numpy.typing import NDArray

from diamond.dsl.diagnostics.wording import escape_text
from diamond.dsl.vocabulary.cohort import Among, Within
from diamond.dsl.vocabulary.data import Table
from diamond.runtime.base.storage.untrusted_json import Count, from_json
from diamond.runtime.core.data.dataset import fold_name
from diamond.runtime.core.data.source import ScanFormat

# Features and weights must fit float32, so no real value exceeds `MAX_VALUE`.
# `MAX_SUM` leaves ample room for sums of such values or of their squares. A scan with
# larger numbers is refused.
MAX_VALUE = 3.5e38
MAX_SUM = 1e100
_Value = Annotated[float, Meta(ge=-MAX_VALUE, le=MAX_VALUE)]
_Sum = Annotated[float, Meta(ge=0, le=MAX_SUM)]
_Name = Annotated[str, Meta(pattern=r"\A[^\ud800-\udfff]*\Z")]  # valid Unicode
_Names = list[_Name]
_Sums = list[_Sum]
_Gaps = dict[str, Count | None]
_Scale = tuple[_Value, Annotated[float, Meta(ge=0, le=MAX_VALUE)]]
_Targets = list[tuple[Any, Count]]
# These are the parts of a `Scan` as a site must send them, with no field left out.
_PARTS = (
    tuple[_Names, list[Count], _Names, _Name, bool, bool],
    tuple[Count, Count, _Sums, list[_Value], _Sums, list[_Names], _Targets, _Sum],
    tuple[list[Count], list[tuple[_Name, dict[str, Count]]]],
    tuple[_Gaps, dict[str, _Scale]],
    tuple[_Gaps, dict[str, Any], dict[str, _Names], dict[str, dict[str, _Name]]],
)


class ColumnLayout(NamedTuple):
    """The columns that form a table's examples.

    It is saved as a JSON list, so the order of the fields must not change.

    Attributes:
        numbers: Names of the numeric input columns, scalar or vector-valued.
        widths: Vector length of each of these columns, or 0 for a scalar column.
        categories: Names of the input columns to one-hot encode.
        target: Name of the target column, or "" if there is none.
        has_classes: Whether the task is classification.
        has_text_target: Whether the target values are strings.

    Example:
        >>> layout = ColumnLayout(("age", "scan"), (0, 3), (), "sick", True, False)
        >>> layout.numeric_width, layout.find_column(2)
        (4, 'scan')
    """

    numbers: tuple[str, ...]
    widths: tuple[int, ...]
    categories: tuple[str, ...]
    target: str
    has_classes: bool
    has_text_target: bool

    @property
    def numeric_width(self) -> int:
        """Number of numeric features, counting each vector element."""
        return sum(max(width, 1) for width in self.widths)

    @property
    def names(self) -> list[str]:
        """The names of the input columns and of the target column."""
        return [*self.numbers, *self.categories, *filter(None, [self.target])]

    def find_column(self, index: int) -> str:
        """Returns the name of the column that provides numeric feature `index`."""
        ends = np.cumsum([max(width, 1) for width in self.widths])
        return self.numbers[int(np.searchsorted(ends, index, "right"))]


class TableStats(NamedTuple):
    """The statistics of a set of rows, which can be merged with those of others.

    Fields that the table's settings do not need are empty. The tuple is saved as a JSON
    list, so the order of the fields must not change.

    Attributes:
        num_rows: Number of rows, including held-out rows.
        num_train: Number of training rows.
        counts: The number of finite training values of each numeric feature. For a
            model that learns by sums it is the total weight of those values, and the
            means and the sums of squares are weighted too.
        means: Training mean of each numeric feature.
        sum_squares: Sum of squared deviations from that mean.
        categories: Ordered distinct values of each categorical column.
        target_counts: Ordered pairs of a target value and its number of training rows.
        total_weight: Sum of the example weights of the training rows.
    """

    num_rows: int
    num_train: int
    counts: tuple[float, ...] = ()
    means: tuple[float, ...] = ()
    sum_squares: tuple[float, ...] = ()
    categories: tuple[tuple[str, ...], ...] = ()
    target_counts: tuple[tuple[Any, int], ...] = ()
    total_weight: float = 0.0

    @property
    def stddevs(self) -> NDArray[np.float64]:
        """Population standard deviation of each numeric feature."""
        return np.asarray(np.sqrt(np.array(self.sum_squares) / np.array(self.counts)))


class Remarks(NamedTuple):
    """Which of the scheme's values a site lacks, and how its files order values.

    Attributes:
        unmatched: Which of the values that the scheme names, as in its conditions on
            rows, are in none of the site's rows. Each is given by its index among all
            such values, which is the same at all sites (`rows/cohort.py`).
        declarations: The orders that the site's files store for the values of
            categorical columns, as an R factor does (`rows/levels.py`).
    """

    unmatched: Sequence[int] = ()
    declarations: Sequence[Any] = ()


class Profile(NamedTuple):
    """A summary of a site's columns, which reveals if sites use different units.

    Attributes:
        gaps: The percentage of missing values in each column that has any. It is None
            if it would reveal a count of rows that the site's policy forbids sending.
        scales: The rounded mean and standard deviation of each numeric column, with
            outliers clipped. A column is absent if these two numbers would be computed
            from too few rows.
    """

    gaps: Mapping[str, int | None] = {}
    scales: Mapping[str, Sequence[float]] = {}


class Extras(NamedTuple):
    """The profile of the columns besides the inputs and the target, such as the event.

    These fields are not part of `Profile`, because a coordinator takes any change in a
    part of a stored scan for a change of the site's data.

    Attributes:
        gaps: As in `Profile`.
        scales: As in `Profile`. Dates are measured in years. Under masked sums, this
            also covers the event and a target of two classes, and a site sends only the
            names of all measured columns, without their numbers.
        labels: The values of the event, and of each column that `among` tests, in lower
            case. A value that few rows have is left out.
        codes: For any column that is read as numbers but has value labels, as in Stata,
            the label of each number that enough rows have.
    """

    gaps: Mapping[str, int | None] = {}
    scales: Mapping[str, Sequence[float]] = {}
    labels: Mapping[str, Sequence[str]] = {}
    codes: Mapping[str, Mapping[str, str]] = {}


class Scan(NamedTuple):
    """All that a site tells others of its table.

    A scan that an earlier release has stored may lack the parts from `remarks` on,
    which are then empty.
    """

    layout: ColumnLayout
    stats: TableStats
    remarks: Remarks = Remarks()
    profile: Profile = Profile()
    extras: Extras = Extras()


def to_scan(value: Any) -> Scan:
    """Converts the JSON of a scan to a `Scan`. A `Scan` is accepted too."""
    parts = zip(Scan.__annotations__.values(), lists_to_tuples(value), strict=False)
    return Scan(*(kind(*part) for kind, part in parts))


def lists_to_tuples(value: Any) -> Any:
    """Recursively restores the tuples that a JSON round trip turned into lists."""
    return tuple(map(lists_to_tuples, value)) if isinstance(value, list) else value


def list_measured(layout: ColumnLayout, exposure: str | None) -> list[str]:
    """Returns the columns that hold measurements, and so may differ in their unit.

    These are the scalar inputs, a numeric target, and the `exposure` column of a
    regression, such as the years for which each patient was observed.
    """
    widths = zip(layout.numbers, layout.widths, strict=True)
    roles = "" if layout.has_classes else layout.target, exposure
    return [*(name for name, width in widths if not width), *filter(None, roles)]


def list_extras(layout: ColumnLayout, config: Table) -> tuple[list[str], list[str]]:
    """Returns the further columns to compare by scale, and those to compare by values.

    The columns of `group` and `time` are not compared for those roles, since each site
    uses them only to order or to group its own rows. The values of `group` name
    persons, so they stay at the site even if a condition tests them.
    """
    ranged = [each.column for each in config.where if isinstance(each, Within)]
    listed = [each.column for each in config.where if isinstance(each, Among)]
    known = {*layout.names, config.exposure, config.group}
    measured, labelled = (
        [name for name in dict.fromkeys(names) if name and name not in known]
        for names in ((*ranged, config.weight, config.offset), (config.event, *listed))
    )
    return measured, labelled


def check_scan(value: Any) -> None:
    """Raises a `ValueError` unless `value` is a scan that can be merged.

    The value comes from another site and could contain anything, such as terminal
    escape codes, so the error message quotes no text from it.

    Example:
        >>> layout = [["age"], [0], [], "cost", False, False]
        >>> check_scan([layout, [9, 8, [8.0], [41.5], [2.0], [], [], 0.0]])
        >>> check_scan([layout, [9, 8, [8.0], [], [2.0], [], [], 0.0]])
        Traceback (most recent call last):
        ValueError: a list has 0 entries, not 1
    """
    parts = from_json(value, Annotated[list[Any], Meta(min_length=2, max_length=5)])
    layout, stats, *rest = map(_convert, parts, _PARTS)
    for _, scales, *_ in rest[2:]:  # Under masked sums, the extras name empty scales.
        _convert([x for x in scales.values() if x != []], list[_Scale])
    layout, stats = ColumnLayout(*layout), TableStats(*stats)
    if stats.num_train > stats.num_rows:
        raise ValueError("more training rows than rows")
    # A count is at most the number of rows, or their total weight plus a margin for
    # rounding.
    most = max(stats.num_train, stats.total_weight * (1 + 1e-6))
    if max(stats.counts, default=0) > most:
        raise ValueError("a number is out of range")
    _check_length(layout.widths, len(layout.numbers))
    for moments in (stats.counts, stats.means, stats.sum_squares):
        _check_length(moments, layout.numeric_width if stats.counts else 0)
    _check_length(stats.categories, len(layout.categories))
    if not layout.has_classes:
        _check_length(stats.target_counts, 0)
    labels = [label for label, _ in stats.target_counts]
    _convert(labels, list[_Name] if layout.has_text_target else list[_Value])


def _convert(value: Any, hint: Any) -> Any:
    converted = from_json(value, hint)
    # The scan is used as it came, so an integer must not have passed for a float.
    if json.dumps(converted) != json.dumps(value):
        raise ValueError("an integer stands in place of a float")
    return converted


def _check_length(values: Sequence[Any], length: int) -> None:
    if len(values) != length:
        raise ValueError(f"a list has {len(values)} entries, not {length}")


def align_scan(scan: Scan, layout: ColumnLayout) -> Scan:
    """Reorders and respells the columns of a scan to match another site's `layout`.

    The scan is returned unchanged unless both have the same columns, apart from their
    order and the case of their names.
    """
    own, stats = scan.layout, scan.stats
    order = _find_order(own.numbers, layout.numbers)
    others = _find_order(own.categories, layout.categories)
    if order is None or others is None:
        return scan
    ends = [0, *itertools.accumulate(max(width, 1) for width in own.widths)]
    counts, means, sum_squares = (
        tuple(x for i in order for x in values[ends[i] : ends[i + 1]])
        for values in (stats.counts, stats.means, stats.sum_squares)
    )
    stats = stats._replace(counts=counts, means=means, sum_squares=sum_squares)
    stats = stats._replace(categories=tuple(stats.categories[i] for i in others))
    own = own._replace(numbers=layout.numbers, categories=layout.categories)
    own = own._replace(widths=tuple(own.widths[i] for i in order))
    return scan._replace(layout=own, stats=stats)


def compare_layouts(value: Any, other_value: Any, other_site: int) -> str | None:
    """Returns how the columns of two sites' scans differ, or None if they agree.

    The result is a phrase about the first scan, which the caller puts after "site N".
    """
    scan, layout = to_scan(value), to_scan(other_value).layout
    own, other = _describe_roles(scan.layout), _describe_roles(layout)
    for name in own | other:
        if own.get(name) != other.get(name):
            has, expected = (x.get(name, "absent") for x in (own, other))
            advice = (
                "name the common columns in `inputs` and `categories`, or give its name"
            )
            if name == fold_name(layout.target):
                advice = "set `target_type`, or give its codes"
            return escape_text(
                f"differs in the column `{name}`, which is {has} there and {expected} "
                f"at site {other_site}: {advice} in the site's description of its data "
                "(--site-data)"
            )
    if align_scan(scan, layout).layout != layout:
        return f"spells its columns unlike site {other_site}: name each in the scheme"
    return None


TABLE_SCANS = ScanFormat(check_scan, compare_layouts)


def _describe_roles(layout: ColumnLayout) -> dict[str, str]:
    """Returns a phrase such as "a category" for each column, by its caseless name."""
    numbers, widths, categories, target, has_classes, has_text = layout
    roles = dict.fromkeys(categories, "a category")
    for name, width in zip(numbers, widths, strict=True):
        roles[name] = f"a list of {width:,} numbers" if width else "a number"
    kind = "named" if has_text else "numbered"
    roles[target] = f"a target of {kind} classes" if has_classes else "a numeric target"
    return {fold_name(name): role for name, role in roles.items()}


def _find_order(names: Sequence[str], wanted: Sequence[str]) -> list[int] | None:
    """Returns the index in `names` of each wanted name, or None if they differ.

    Names are matched exactly if that is possible, and otherwise regardless of case.
    """
    for spell in (str, fold_name):
        positions = {spell(name): index for index, name in enumerate(names)}
        order = [positions.get(spell(name), -1) for name in wanted]
        if sorted(order) == list(range(len(names))):
            return order
    return None
