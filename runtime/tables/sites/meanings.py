"""Recognizes a column that means something else at one site than at another.

Sites differ in their patients, so a difference alone proves nothing. These rules name
the patterns that another code or unit leaves, and another population rarely does.
"""

import math
from collections.abc import Sequence

from diamond.runtime.data.dataset import fold_name
from diamond.runtime.tables.values import Value, parse_number

Labels = frozenset[str]
Scale = Sequence[float]  # a mean and a standard deviation
MAX_TRANSLATED = 5  # Longer lists of other words are rather wards or doctors.
BINARY_CODES = [{0, 1}, {1, 2}, {-1, 1}]
FROM_CELSIUS = (1.8, 32.0), (1.0, 273.15)


def have_other_codes(a: Labels, b: Labels, elsewhere: Labels) -> bool:
    """Returns whether two sites seem to have other labels for the same things.

    Args:
        a: The labels of one site.
        b: Those of another.
        elsewhere: The labels of all sites that have a third set of them.
    """
    only_a, only_b = {*map(_normalize, a - b)}, {*map(_normalize, b - a)}
    if only_a & only_b:  # `1.0` and `1`, or `Yes` and `yes`
        return True
    # Where sites have different parts of one list, a third one has some of both.
    is_apart = not ((a - b) & elsewhere and (b - a) & elsewhere)
    if only_a and all({*map(_normalize, x)} in BINARY_CODES for x in (a, b)):
        return is_apart
    if min(len(only_a), len(only_b)) < 2:
        return False
    if {*map(type, only_a)}.isdisjoint(map(type, only_b)):  # codes and names
        return True
    if any(char.isdigit() for label in a ^ b for char in label):
        return False
    for short, long in ((only_a, only_b), (only_b, only_a)):
        initials = short & {str(word)[:1] for word in long}
        if len(initials) >= (2 if a & b else 1):  # `F`, `M` and `woman`, `man`
            return True
    return is_apart and not a & b and len(a) == len(b) <= MAX_TRANSLATED


def have_other_units(a: Scale, b: Scale) -> bool:
    """Returns whether one scale seems to be the other in another unit."""
    (low, narrow), (high, wide) = sorted((a, b), key=lambda x: math.hypot(*x))
    if not (narrow and wide):
        return False
    # A unit multiplies the values and their spread alike.
    factor, stretch = math.hypot(high, wide) / math.hypot(low, narrow), wide / narrow
    gap = abs(high - low) / (narrow + wide)
    if min(factor, stretch) >= 25 or (factor >= 8 and 0.5 < factor / stretch < 2):
        return True
    return gap > 5 and any(
        abs(slope * low + shift - high) < 2 * wide and 0.5 < stretch / slope < 2
        for slope, shift in FROM_CELSIUS
    )


def are_far_apart(a: Scale, b: Scale) -> bool:
    """Returns whether two scales hardly overlap, or one is much wider."""
    narrow, wide = sorted((a[1], b[1]))
    return abs(a[0] - b[0]) > 1.5 * (narrow + wide) or wide > 5 * narrow


def _normalize(label: str) -> Value:
    number = parse_number(label)
    return "".join(fold_name(label).split()) if number is None else number
