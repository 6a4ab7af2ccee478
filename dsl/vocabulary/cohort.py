"""The terms that choose the rows of a table, and order the values of its columns.

    where = [within(column = age, minimum = 18), among(column = ward, values = [a, b])]
    levels = [order(column = arm, values = [placebo, drug])]

`runtime/tables/` applies them.
"""

from typing import Any

from diamond.dsl.records import record
from diamond.dsl.vocabulary.base.arguments import Term, arg


def _column_arg() -> Any:
    return arg("name of the column", allows_bare_name=True)


def _exclude_arg() -> Any:
    return arg("keep the other rows instead", default=False)


@record
class Within(Term):
    """Keeps the rows whose number or date, such as "2024-03-31", is in a range.

    `within` takes numbers or dates, and includes both ends. A last date includes its
    whole day, and times with a zone are read in UTC. A missing value is an error,
    except under `missing = drop` or `missing = mean`, which leave the row out as
    incomplete.
    """

    column: str = _column_arg()
    minimum: float | str | None = arg("lowest value in the range", default=None)
    maximum: float | str | None = arg("highest value in the range", default=None)
    exclude: bool = _exclude_arg()


@record
class Among(Term):
    """Keeps the rows that have one of some values.

    A row with a missing value does not meet the condition.
    """

    column: str = _column_arg()
    values: tuple[str | float | bool, ...] = arg(
        "names or numbers", allows_bare_name=True
    )
    exclude: bool = _exclude_arg()


@record
class Order(Term):
    """Orders the values of a category or of the target. The first is the reference.

    Without `levels`, `kmeans`, `components`, `factors` and your own sums sort values as
    text.
    """

    column: str = _column_arg()
    values: tuple[str | float | bool, ...] = arg(
        "the first values; the others follow", allows_bare_name=True
    )
