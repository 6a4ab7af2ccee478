"""Validates the statistics of a table that another site has sent.

A *scan* is the pair `(ColumnLayout, TableStats)` after a JSON round trip. This module
does not import pyarrow, which a coordinator without data need not have.
"""

from typing import Any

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
        layout, stats = _check_list(value, 2)
        numbers, widths, categories, target, *flags = _check_list(layout, 6)
        for name in (*_check_list(numbers), *_check_list(categories), target):
            _check_name(name)
        width = sum(max(check_count(n), 1) for n in _check_list(widths, len(numbers)))
        has_classes, has_text_target = (check_type(bool, flag) for flag in flags)
        num_rows, num_train, *moments, names, targets, weight = _check_list(stats, 8)
        if check_count(num_train) > check_count(num_rows):
            raise ValueError("more training rows than rows")
        ranges = (0, num_train), (-MAX_VALUE, MAX_VALUE), (0, MAX_SUM)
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
        _check_number(weight, 0, MAX_SUM)
    except TypeError as error:
        raise ValueError(str(error)) from error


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
