"""Validates the statistics of a table that another site has sent.

A *scan* is the pair `(ColumnLayout, TableStats)` after a JSON round trip. If there are
any, a third entry has the keys of `find_unmatched` and the orders that files declare.
This module does not import pyarrow, which a coordinator without data need not have.
"""

import itertools
from collections.abc import Sequence
from typing import Any

from diamond.runtime.data.dataset import fold_name
from diamond.runtime.storage.untrusted_json import check_count, check_type

# Features and weights are read as float32, which also bounds their sums.
MAX_VALUE = 3.5e38
MAX_SUM = 1e100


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
        if len(_check_list(value)) == 3:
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


def _find_order(names: Sequence[str], wanted: Sequence[str]) -> list[int] | None:
    for spell in (str, fold_name):
        positions = {spell(name): index for index, name in enumerate(names)}
        order = [positions.get(spell(name), -1) for name in wanted]
        if sorted(order) == list(range(len(names))):
            return order
    return None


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
