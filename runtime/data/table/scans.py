"""Validates the statistics of a table that another site has sent.

A *scan* is the pair `(ColumnLayout, TableStats)` after a JSON round trip. A third entry
has the keys of `find_unmatched` and the orders that files declare, and a fourth the
`Profile`. Stored scans may lack both.
This module does not import pyarrow, which a coordinator without data need not have.
"""

import itertools
import json
from collections.abc import Sequence
from typing import Any, NamedTuple

from diamond.dsl.diagnostics.wording import escape_text
from diamond.runtime.data.dataset import fold_name
from diamond.runtime.storage.untrusted_json import check_count, check_type

# Features and weights are read as float32, which also bounds their sums.
MAX_VALUE = 3.5e38
MAX_SUM = 1e100


class Profile(NamedTuple):
    """What a site says of its columns only so that they can be compared.

    Attributes:
        gaps: The percentage of missing values, if there are any. None is withheld.
        scales: The winsorized mean and standard deviation, rounded, unless withheld.
    """

    gaps: dict[str, int | None]
    scales: dict[str, list[float]]


def list_measured(layout: Any, exposure: str | None) -> list[str]:
    """Returns the columns that have a unit."""
    widths = zip(layout.numbers, layout.widths, strict=True)
    roles = "" if layout.has_classes else layout.target, exposure
    return [*(name for name, width in widths if not width), *filter(None, roles)]


def check_scan(value: Any) -> None:
    """Raises a `ValueError` unless `value` is a scan that can be merged.

    The message quotes nothing from `value`.

    Example:
        >>> layout = [["age"], [0], [], "cost", False, False]
        >>> check_scan([layout, [9, 8, [8.0], [41.5], [2.0], [], [], 0.0]])
        >>> check_scan([layout, [9, 8, [8.0], [], [2.0], [], [], 0.0]])
        Traceback (most recent call last):
        ValueError: a list has 0 entries, not 1
    """
    try:
        if len(_check_list(value)) == 4:
            *value, profile = value
            _check_profile(*_check_list(profile, 2))
        if len(value) == 3:
            *value, remarks = value
            _check_remarks(*_check_list(remarks, 2))
        layout, stats = _check_list(value, 2)
        numbers, widths, categories, target, *flags = _check_list(layout, 6)
        for name in (*_check_list(numbers), *_check_list(categories), target):
            _check_name(name)
        width = sum(max(check_count(n), 1) for n in _check_list(widths, len(numbers)))
        has_classes, has_text_target = (check_type(bool, flag) for flag in flags)
        num_rows, num_train, *moments, names, targets, weight = _check_list(stats, 8)
        if check_count(num_train) > check_count(num_rows):
            raise ValueError("more training rows than rows")
        _check_number(weight, 0, MAX_SUM)
        most = max(num_train, weight * (1 + 1e-6))  # Sums of weights are rounded.
        ranges = (0, most), (-MAX_VALUE, MAX_VALUE), (0, MAX_SUM)
        for values, (lowest, highest) in zip(moments, ranges, strict=True):
            for each in _check_list(values, width if moments[0] else 0):
                _check_number(each, lowest, highest)
        for values in _check_list(names, len(categories)):
            for name in _check_list(values):
                _check_name(name)
        for pair in _check_list(targets, None if has_classes else 0):
            label, count = _check_list(pair, 2)
            check_count(count)
            if has_text_target:
                _check_name(label)
            else:
                _check_number(label, -MAX_VALUE, MAX_VALUE)
    except TypeError as error:
        raise ValueError(str(error)) from error


def align_scan(scan: Any, layout: Any) -> list[Any]:
    """Returns a scan's pair in the order and case of `layout`, if the names agree."""
    (numbers, widths, categories, *rest), stats = scan[0], list(scan[1])
    order, others = _find_order(numbers, layout[0]), _find_order(categories, layout[2])
    if order is None or others is None:
        return list(scan[:2])
    ends = [0, *itertools.accumulate(max(width, 1) for width in widths)]
    for field in (2, 3, 4):  # the moments
        stats[field] = [x for i in order for x in stats[field][ends[i] : ends[i + 1]]]
    stats[5] = [stats[5][i] for i in others]
    return [[layout[0], [widths[i] for i in order], layout[2], *rest], stats]


def compare_layouts(scan: Any, layout: Any, other_site: int) -> str | None:
    """Returns why a scan lacks another site's `layout`, to follow "site N", or None."""
    own, other = _describe_roles(scan[0]), _describe_roles(layout)
    for name in own | other:
        if own.get(name) != other.get(name):
            has, expected = (x.get(name, "absent") for x in (own, other))
            advice = (
                "name the common columns in `inputs` and `categories`, or give its name"
            )
            if name == fold_name(layout[3]):
                advice = "set `target_type`, or give its codes"
            return escape_text(
                f"differs in the column `{name}`, which is {has} there and {expected} "
                f"at site {other_site}: {advice} in the site's description of its data "
                "(--site-data)"
            )
    if json.dumps(align_scan(scan, layout)[0]) != json.dumps(layout):
        return f"spells its columns unlike site {other_site}: name each in the scheme"
    return None


def _describe_roles(layout: Any) -> dict[str, str]:
    numbers, widths, categories, target, has_classes, has_text = layout
    roles = dict.fromkeys(categories, "a category")
    for name, width in zip(numbers, widths, strict=True):
        roles[name] = f"a list of {width:,} numbers" if width else "a number"
    kind = "named" if has_text else "numbered"
    roles[target] = f"a target of {kind} classes" if has_classes else "a numeric target"
    return {fold_name(name): role for name, role in roles.items()}


def _find_order(names: Sequence[str], wanted: Sequence[str]) -> list[int] | None:
    for spell in (str, fold_name):
        positions = {spell(name): index for index, name in enumerate(names)}
        order = [positions.get(spell(name), -1) for name in wanted]
        if sorted(order) == list(range(len(names))):
            return order
    return None


def _check_profile(gaps: Any, scales: Any) -> None:
    for share in check_type(dict, gaps).values():
        check_count(0 if share is None else share)
    for scale in check_type(dict, scales).values():
        mean, spread = _check_list(scale, 2)
        _check_number(mean, -MAX_VALUE, MAX_VALUE)
        _check_number(spread, 0, MAX_VALUE)


def _check_remarks(unmatched: Any, declarations: Any) -> None:
    for key in _check_list(unmatched):
        check_count(key)
    for declaration in _check_list(declarations):
        name, positions = _check_list(declaration, 2)
        _check_name(name)
        for position in check_type(dict, positions).values():
            check_count(position)


def _check_list(value: Any, length: int | None = None) -> list[Any]:
    values: list[Any] = check_type(list, value)
    if length not in (None, len(values)):
        raise ValueError(f"a list has {len(values)} entries, not {length}")
    return values


def _check_name(value: Any) -> None:
    try:
        check_type(str, value).encode()
    except UnicodeEncodeError:
        raise ValueError("a name is not valid Unicode") from None


def _check_number(value: Any, lowest: float, highest: float) -> None:
    if not lowest <= check_type(float, value) <= highest:  # also true for NaN
        raise ValueError("a number is out of range")
