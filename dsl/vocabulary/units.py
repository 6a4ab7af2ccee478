"""Converts numbers with units, such as `30 ms` or `1 Gbit/s`, to and from base units.

Each numeric argument declares the quantity it measures by naming its base unit (a
`Quantity`, e.g. `"seconds"`). The checker stores values in that unit, and the printer
converts them back. Conversions use exact fractions, so `30 ms` and `0.03 s` give the
same float and printed values parse back unchanged.
"""

import math
from fractions import Fraction
from typing import NamedTuple

from diamond.dsl.diagnostics.wording import did_you_mean
from diamond.dsl.records import record
from diamond.dsl.vocabulary.constraints import MAX_INT64, Quantity

_SI_PREFIXES = {"": 1, "k": 1000, "M": 1000**2, "G": 1000**3, "T": 1000**4}
_BINARY_PREFIXES = {"Ki": 1024, "Mi": 1024**2, "Gi": 1024**3, "Ti": 1024**4}
_BYTE_UNITS = {
    f"{prefix}B": Fraction(factor)
    for prefix, factor in (_SI_PREFIXES | _BINARY_PREFIXES).items()
}

# For each quantity, the accepted unit names and their size in the base unit.
UNITS: dict[Quantity, dict[str, Fraction]] = {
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
        **{
            f"{prefix}bit/s": Fraction(factor)
            for prefix, factor in _SI_PREFIXES.items()
        },
        **{f"{unit}/s": 8 * num_bytes for unit, num_bytes in _BYTE_UNITS.items()},
    },
    "bytes": _BYTE_UNITS,
}


class QuantityInfo(NamedTuple):
    """Describes a quantity in diagnostics and in the language reference.

    Attributes:
        noun: The quantity with its article, e.g. "a time".
        example: Sample values, in backticks.
        allows_bare_number: Whether a bare number without a unit is accepted.
    """

    noun: str
    example: str
    allows_bare_number: bool = False

    @property
    def description(self) -> str:
        """The noun and its example, for a diagnostic's "expected" line."""
        return f"{self.noun}, such as {self.example}"


QUANTITIES: dict[Quantity, QuantityInfo] = {
    "steps": QuantityInfo(
        "a number of steps", "`50` or `50 steps`", allows_bare_number=True
    ),
    "epochs": QuantityInfo("a number of epochs", "`10 epochs`"),
    "ratio": QuantityInfo("a fraction", "`0.01` or `1 %`", allows_bare_number=True),
    "seconds": QuantityInfo("a time", "`30 ms`, `5 min` or `6 h`"),
    "bits_per_second": QuantityInfo("a bandwidth", "`1 Gbit/s` or `400 Gbit/s`"),
    "bytes": QuantityInfo("a size", "`4 GiB` or `512 MB`"),
}


@record
class UnitMismatch:
    """The wording of a diagnostic about a missing, unknown or incompatible unit.

    Attributes:
        message: A phrase to follow the argument's name, e.g. "needs a unit".
        expected: Description of the valid values.
        help: A spelling suggestion, if any.
    """

    message: str
    expected: str | None = None
    help: str | None = None


def to_base_unit(
    value: int | float, unit: str | None, quantity: Quantity | None
) -> int | float | UnitMismatch:
    """Converts a number to the base unit of `quantity`.

    Args:
        value: The numeric literal.
        unit: The unit written after the literal, or None.
        quantity: The expected quantity, or None for a dimensionless number.

    Returns:
        An int if the converted value is an exact integer, and otherwise the nearest
        float. A bare number is returned as is. An invalid unit gives a `UnitMismatch`.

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
        if quantity is None or QUANTITIES[quantity].allows_bare_number:
            return value
        return UnitMismatch("needs a unit", QUANTITIES[quantity].description)
    factor = UNITS[quantity].get(unit) if quantity else None
    if factor is None:
        return _explain_mismatch(unit, quantity)
    if isinstance(value, float) and not math.isfinite(value):
        return value
    exact = _to_fraction(value) * factor
    # Beyond 2**53 a double cannot represent all whole numbers.
    max_integer = MAX_INT64 if isinstance(value, int) else 2**53
    is_integer = exact.denominator == 1 and abs(exact) <= max_integer
    return int(exact) if is_integer else _to_float(exact)


def _to_fraction(value: int | float) -> Fraction:
    """Converts via the decimal representation, so that 0.1 becomes exactly 1/10."""
    return Fraction(value) if isinstance(value, int) else Fraction(repr(value))


def _to_float(exact: Fraction) -> float:
    """Converts to float. Overflow gives inf, which the range check later rejects."""
    try:
        return float(exact)
    except OverflowError:
        return math.inf


def _explain_mismatch(unit: str, quantity: Quantity | None) -> UnitMismatch:
    """Explains whether `unit` is unknown or measures a different quantity."""
    if quantity is None:
        noun = expected = "a number without a unit"
        candidates = [name for names in UNITS.values() for name in names]
    else:
        noun = QUANTITIES[quantity].noun
        expected = QUANTITIES[quantity].description
        candidates = list(UNITS[quantity])
    for actual, names in UNITS.items():
        if unit in names:
            message = f"takes {noun}, not {QUANTITIES[actual].noun}"
            return UnitMismatch(message, expected)
    suggestion = did_you_mean(respell_unit(unit), candidates)
    return UnitMismatch(f"has an unknown unit `{unit}`", expected, suggestion)


# Common spellings, used for suggestions only. An exact match takes precedence over a
# lowercase one: `Gb/s` means bits, whereas `gb/s` most likely means bytes.
UNIT_SYNONYMS = {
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


def respell_unit(unit: str) -> str:
    """Returns Diamond's spelling of a unit, or `unit` itself if it has no synonym.

    Example:
        >>> [respell_unit(unit) for unit in ("Gbps", "Gb/s", "GB/s", "ms")]
        ['Gbit/s', 'Gbit/s', 'GB/s', 'ms']
    """
    return UNIT_SYNONYMS.get(unit) or UNIT_SYNONYMS.get(unit.lower(), unit)


def format_quantity(value: int | float, quantity: Quantity) -> str:
    """Formats a value in base units as the shortest text that parses back exactly.

    Example:
        >>> format_quantity(1e9, "bits_per_second"), format_quantity(5e-6, "seconds")
        ('1 Gbit/s', '5 us')
    """
    candidates = []
    for unit, factor in UNITS[quantity].items():
        # Always print bandwidths in bits, even if `GB/s` would be shorter.
        if quantity == "bits_per_second" and "bit" not in unit:
            continue
        exact = _to_fraction(value) / factor
        # Very large floats stay floats rather than becoming long integer literals.
        max_integer = MAX_INT64 if isinstance(value, int) else 10**15
        is_integer = exact.denominator == 1 and exact <= max_integer
        number = int(exact) if is_integer else _to_float(exact)
        if to_base_unit(number, unit, quantity) == value:  # Must round-trip exactly.
            candidates.append(f"{number!r} {unit}")
    return min(candidates, key=len)
