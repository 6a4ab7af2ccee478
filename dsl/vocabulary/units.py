"""Units of numbers, and their conversion to the base unit."""

import math
from fractions import Fraction
from typing import NamedTuple

from diamond.dsl.diagnostics.wording import did_you_mean, join_words
from diamond.dsl.records import record
from diamond.dsl.vocabulary.arguments import MAX_INT64, Unit

_DECIMAL = {"": 1, "k": 1000, "M": 1000**2, "G": 1000**3, "T": 1000**4}
_BINARY = {"Ki": 1024, "Mi": 1024**2, "Gi": 1024**3, "Ti": 1024**4}
_BYTES = {f"{p}B": Fraction(f) for p, f in (_DECIMAL | _BINARY).items()}

# The units of each kind, with their factors to the base unit.
UNITS: dict[Unit, dict[str, Fraction]] = {
    "steps": {"steps": Fraction(1), "step": Fraction(1)},
    "epochs": {"epochs": Fraction(1), "epoch": Fraction(1)},
    "ratio": {"%": Fraction(1, 100)},
    "seconds": {
        "ns": Fraction(1, 10**9),
        "us": Fraction(1, 10**6),
        "ms": Fraction(1, 1000),
        "s": Fraction(1),
        "min": Fraction(60),
        "h": Fraction(3600),
    },
    "bits_per_second": {
        **{f"{prefix}bit/s": Fraction(factor) for prefix, factor in _DECIMAL.items()},
        **{f"{size}/s": 8 * factor for size, factor in _BYTES.items()},
    },
    "bytes": _BYTES,
}


class Measure(NamedTuple):
    """What a kind of unit measures, an example, and whether it can be omitted."""

    noun: str
    example: str
    is_optional: bool


MEASURES: dict[Unit, Measure] = {
    "steps": Measure("a number of steps", "`50` or `50 steps`", True),
    "epochs": Measure("a number of epochs", "`10 epochs`", False),
    "ratio": Measure("a fraction", "`0.01` or `1 %`", True),
    "seconds": Measure("a time", "`30 ms`, `5 min` or `6 h`", False),
    "bits_per_second": Measure("a bandwidth", "`1 Gbit/s` or `400 Gbit/s`", False),
    "bytes": Measure("a size", "`4 GiB` or `512 MB`", False),
}


@record
class UnitMismatch:
    """Why the unit of a number is invalid.

    `message` follows the name of the argument, as in "`every` needs a unit".
    """

    message: str
    expected: str | None = None
    help: str | None = None


def to_base_unit(
    value: int | float, unit: str | None, kind: Unit | None
) -> int | float | UnitMismatch:
    """Converts a number to the base unit of its kind, or returns why its unit is wrong.

    The result is the nearest double, or an int if it is whole.

    Args:
        value: The number.
        unit: The unit that it has, if any.
        kind: The expected kind of unit; None for a number without a unit.

    Example:
        >>> (
        ...     to_base_unit(30, "ms", "seconds"),
        ...     to_base_unit(1, "Gbit/s", "bits_per_second"),
        ... )
        (0.03, 1000000000)
        >>> to_base_unit(30, "ms", "steps").message
        'takes a number of steps, not a time'
    """
    if unit is None:
        if kind is None or MEASURES[kind].is_optional:
            return value
        measure = MEASURES[kind]
        return UnitMismatch(
            "needs a unit", f"{measure.noun}, such as {measure.example}"
        )
    factor = UNITS[kind].get(unit) if kind else None
    if factor is None:
        return _explain_mismatch(unit, kind)
    if isinstance(value, float) and not math.isfinite(value):
        return value
    exact = _to_fraction(value) * factor
    # Beyond 2**53 a double cannot represent all whole numbers.
    largest = MAX_INT64 if isinstance(value, int) else 2**53
    is_whole = exact.denominator == 1 and abs(exact) <= largest
    return int(exact) if is_whole else _to_float(exact)


def _to_fraction(value: int | float) -> Fraction:
    """Returns the decimal that was written for a float, not its binary value."""
    return Fraction(value) if isinstance(value, int) else Fraction(repr(value))


def _to_float(exact: Fraction) -> float:
    try:
        return float(exact)
    except OverflowError:
        return math.inf


def _explain_mismatch(unit: str, kind: Unit | None) -> UnitMismatch:
    """Describes why a unit is not of the expected kind."""
    measure = MEASURES[kind] if kind else None
    expected = "a number without a unit"
    if measure:
        expected = f"{measure.noun}, such as {measure.example}"
    actual = next((other for other, names in UNITS.items() if unit in names), None)
    if actual is None:
        names = UNITS[kind] if kind else [n for units in UNITS.values() for n in units]
        return UnitMismatch(
            f"has a unit that does not exist, `{unit}`",
            expected,
            did_you_mean(canonical_unit(unit), names),
        )
    takes = measure.noun if measure else "a number without a unit"
    return UnitMismatch(f"takes {takes}, not {MEASURES[actual].noun}", expected)


# Spellings of our units in other tools. A spelling is looked up as it is, then in lower
# case: `Gb/s` are bits, `gb/s` most likely bytes.
OTHER_UNITS = {
    "Gb/s": "Gbit/s",
    "Mb/s": "Mbit/s",
    "bps": "bit/s",
    "kbps": "kbit/s",
    "mbps": "Mbit/s",
    "gbps": "Gbit/s",
    "tbps": "Tbit/s",
    "gb/s": "GB/s",
    "mb/s": "MB/s",
    "sec": "s",
    "secs": "s",
    "second": "s",
    "seconds": "s",
    "usec": "us",
    "msec": "ms",
    "microseconds": "us",
    "milliseconds": "ms",
    "minutes": "min",
    "hours": "h",
    "percent": "%",
}


def canonical_unit(unit: str) -> str:
    """Returns our name for a unit of other tools; returns others unchanged.

    Example:
        >>> (
        ...     canonical_unit("Gbps"),
        ...     canonical_unit("Gb/s"),
        ...     canonical_unit("GB/s"),
        ...     canonical_unit("ms"),
        ... )
        ('Gbit/s', 'Gbit/s', 'GB/s', 'ms')
    """
    return OTHER_UNITS.get(unit) or OTHER_UNITS.get(unit.lower(), unit)


def list_unit_names(unit: Unit) -> str:
    """Lists the names of a unit, for messages and the reference page.

    Example:
        >>> list_unit_names("steps")
        '`steps` or `step`'
    """
    return join_words(UNITS[unit])


def format_quantity(value: int | float, unit: Unit) -> str:
    """Formats a time, a bandwidth or a size with the unit that gives the shortest text.

    Example:
        >>> format_quantity(1e9, "bits_per_second"), format_quantity(5e-6, "seconds")
        ('1 Gbit/s', '5 us')
    """
    texts = []
    for name, factor in UNITS[unit].items():
        if unit == "bits_per_second" and "bit" not in name:
            continue
        count = _to_fraction(value) / factor
        largest = MAX_INT64 if isinstance(value, int) else 10**15
        is_whole = count.denominator == 1 and count <= largest
        number = int(count) if is_whole else _to_float(count)
        if to_base_unit(number, name, unit) == value:  # nothing was lost to rounding
            texts.append(f"{number!r} {name}")
    return min(texts, key=len)
