"""Recognizes a column that means something else at one site than at another.

Sites such as hospitals have different patients, so a difference alone proves nothing.
These rules of thumb look for the patterns that another coding or another unit produces,
and that another population rarely does. A categorical column is judged by its *labels*,
which are its distinct values, and a numeric column by its *scale*, which is its mean
and standard deviation.
"""

import math
from collections.abc import Sequence

from diamond.runtime.core.data.dataset import fold_name
from diamond.runtime.extensions.tables.values import Value, parse_number

Labels = frozenset[str]
Scale = Sequence[float]  # A scale is a mean and a standard deviation.
# If two sites have equally many labels and none in common, the labels may be the same
# words in two languages. That is assumed for up to this many labels. Longer lists are
# more likely the names of each site's own wards or doctors.
MAX_TRANSLATED = 5
BINARY_CODES = [{0, 1}, {1, 2}, {-1, 1}]
# These slopes and shifts convert degrees Celsius to Fahrenheit and to Kelvin.
FROM_CELSIUS = (1.8, 32.0), (1.0, 273.15)
# The share of the higher of two codes may differ by this much without a warning.
MAX_SHARE_GAP = 0.3


def have_other_codes(a: Labels, b: Labels, elsewhere: Labels) -> bool:
    """Returns whether two sites seem to use different labels for the same things.

    Args:
        a: The labels of one site.
        b: The labels of another site.
        elsewhere: All labels of the sites whose set of labels is neither `a` nor `b`.
    """
    only_a, only_b = {*map(_normalize, a - b)}, {*map(_normalize, b - a)}
    # A label is spelled in two ways, such as `1.0` and `1`, or `Yes` and `yes`.
    if only_a & only_b:
        return True
    # If other sites have some labels that only `a` has and some that only `b` has, then
    # all probably use one coding, and these two sites merely have different values of
    # it.
    is_apart = not ((a - b) & elsewhere and (b - a) & elsewhere)
    if only_a and all({*map(_normalize, x)} in BINARY_CODES for x in (a, b)):
        return is_apart
    if min(len(only_a), len(only_b)) < 2:
        return False
    # The codings differ if one site has numbers where the other has words.
    if {*map(type, only_a)}.isdisjoint(map(type, only_b)):
        return True
    if any(char.isdigit() for label in a ^ b for char in label):
        return False
    for short, long in ((only_a, only_b), (only_b, only_a)):
        initials = short & {str(word)[:1] for word in long}
        # One site abbreviates, as with `F` and `M` for `female` and `male`.
        if len(initials) >= (2 if a & b else 1):
            return True
    return is_apart and not a & b and len(a) == len(b) <= MAX_TRANSLATED


def have_other_event_codes(a: Labels, b: Labels) -> bool:
    """Returns whether two sites seem to number censoring and the event differently.

    Most registries write 0 for a censored row and 1 for the event, but some write 1 and
    2. Either kind may have further codes, such as 9 for unknown. Unlike in
    `have_other_codes`, a third site with the codes of both proves nothing here. Nearly
    every site has censored rows, so sites with one coding all have the code for them.
    """
    first, second = {*map(_normalize, a)}, {*map(_normalize, b)}
    if first in BINARY_CODES and second in BINARY_CODES:
        return first != second
    lowest = [codes & {0, 1, 2} for codes in (first, second)]
    return {0, 1} in lowest and {1, 2} in lowest


def have_other_units(a: Scale, b: Scale) -> bool:
    """Returns whether one scale seems to be the other in another unit."""
    (low, narrow), (high, wide) = sorted((a, b), key=lambda x: math.hypot(*x))
    if not (narrow and wide):
        return False
    # A change of unit multiplies the size of the values (`factor`) and their standard
    # deviation (`stretch`) by the same number. Only a large number counts, since a
    # small one may come from another population. A change between units of temperature
    # also shifts the values. So if the means are far apart (`gap`), the final test
    # checks whether a conversion from Celsius maps one onto the other.
    factor, stretch = math.hypot(high, wide) / math.hypot(low, narrow), wide / narrow
    gap = abs(high - low) / (narrow + wide)
    if min(factor, stretch) >= 25 or (factor >= 8 and 0.5 < factor / stretch < 2):
        return True
    return gap > 5 and any(
        abs(slope * low + shift - high) < 2 * wide and 0.5 < stretch / slope < 2
        for slope, shift in FROM_CELSIUS
    )


def are_far_apart(a: Scale, b: Scale) -> bool:
    """Returns whether two scales hardly overlap, or one is much wider.

    Two codes such as 0 and 1 always overlap, so their means are compared instead. A
    site that has swapped them has a mean of 0.8 where the others have 0.2.
    """
    if is_binary(a) and is_binary(b) and abs(a[0] - b[0]) > MAX_SHARE_GAP:
        return True
    narrow, wide = sorted((a[1], b[1]))
    return abs(a[0] - b[0]) > 1.5 * (narrow + wide) or wide > 5 * narrow


def is_binary(scale: Scale) -> bool:
    """Returns whether a scale is that of a column of 0 and 1, or of 1 and 2."""
    mean, spread = scale
    share = mean % 1
    # The tolerance allows for a standard deviation that was rounded to two digits.
    return 0 < mean < 2 and abs(spread - math.sqrt(share * (1 - share))) < 0.01


def _normalize(label: str) -> Value:
    """Returns a label as a number if it is one, or else without case and spaces."""
    number = parse_number(label)
    return "".join(fold_name(label).split()) if number is None else number
