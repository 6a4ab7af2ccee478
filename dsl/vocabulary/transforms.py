"""The `terms` of a regression: transforms of its columns, and their interactions.

    model logistic { terms = [log(column = crp), interaction(columns = [arm, sex])] }

A transform replaces its column, so an interaction that names the column uses the
transformed values. `runtime/extensions/statistics/regressions/design.py` computes the
terms.
"""

from typing import Any

from diamond.dsl.records import record
from diamond.dsl.vocabulary.base.arguments import Term, arg


def _column_arg() -> Any:
    """Declares the column that a transform replaces."""
    return arg("one of the `inputs`", allows_bare_name=True)


@record
class Log(Term):
    """Replaces a column by its natural logarithm."""

    column: str = _column_arg()
    plus: float = arg("added first, for a column with zeros", default=0.0)


@record
class Powers(Term):
    """Replaces a column by its powers from 1 to `degree`."""

    column: str = _column_arg()
    degree: int = arg("highest power", default=2, minimum=1, maximum=12)
    center: float = arg("subtracted first", default=0.0)
    per: float = arg(
        "then divided by, as for an effect per 10 years",
        default=1.0,
        exclusive_minimum=0.0,
    )


@record
class Bands(Term):
    """Replaces a numeric column by a categorical one that tells each value's range.

    A range, or *band*, includes its lower edge. So `edges = [50, 65]` gives three
    bands: below 50, from 50 to below 65, and from 65 on.
    """

    column: str = _column_arg()
    edges: tuple[float, ...] = arg("where each band but the lowest begins, rising")
    reference: float | None = arg(
        "a value in the band that the others are compared with; by default, the lowest",
        default=None,
    )


@record
class Spline(Term):
    """Replaces a column by a cubic spline that is linear beyond its outer knots."""

    column: str = _column_arg()
    knots: tuple[float, ...] = arg("three or more values of the column, rising")


@record
class Interaction(Term):
    """Adds the products of columns as further inputs.

    A categorical column enters as one column of 0 and 1 for each of its values except
    the first, the reference. An interaction of three columns adds only the products of
    all three. To get the products of each two as well, as the formula `a * b * c` does
    in R, also list the three pairs as interactions.
    """

    columns: tuple[str, ...] = arg(
        "two or more of the `inputs` and `categories`", allows_bare_name=True
    )


Transform = Log | Powers | Bands | Spline | Interaction
