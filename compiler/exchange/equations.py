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
    text = ""
    for weight, term in terms:
        if weight == 0:
            continue
        factor = f"{abs(weight):g}"
        product = term if factor == "1" else f"{factor} {term}"
        if not text:
            sign = "-" if weight < 0 else ""
        else:
            sign = " - " if weight < 0 else " + "
        text += sign + product
    return text or "0"
