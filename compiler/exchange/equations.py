"""Formatting for the update equations that `diamondc explain` prints.

Every algorithm describes its update in symbols, with its hyperparameters filled in. The
strings are stored in the plan for display and are never evaluated.
"""


def format_sum(*terms: tuple[float, str]) -> str:
    """Formats a weighted sum, omitting unit coefficients and zero terms.

    Args:
        *terms: `(coefficient, symbol)` pairs, in display order.

    Example:
        >>> format_sum((0.9, "u"), (0.1, "g")), format_sum((1, "a"), (-0.5, "b"))
        ('0.9 u + 0.1 g', 'a - 0.5 b')
        >>> format_sum((0.0, "u"), (1.0, "g")), format_sum((0, "u"))
        ('g', '0')
    """
    products = []
    for coefficient, symbol in terms:
        if coefficient == 0:
            continue
        sign = "-" if coefficient < 0 else ""
        factor = f"{abs(coefficient):g}"
        products.append(sign + symbol if factor == "1" else f"{sign}{factor} {symbol}")
    return " + ".join(products).replace("+ -", "- ") or "0"
