"""Declares the `site` block, which maps a site's own columns to the shared schema.

    site { files = "export.csv"; columns = [column(name = age, own = Alter)] }

The *study* is the run that all sites share, and its scheme names the columns. The block
has a file of its own and is no part of a `Scheme`, so it is never stored or sent along
with one. `runtime/extensions/tables/description.py` applies it.
"""

import dataclasses
from collections.abc import Callable
from typing import Any

from diamond.dsl.records import record
from diamond.dsl.vocabulary.base.arguments import Term, arg
from diamond.dsl.vocabulary.data import Table


def _table_arg(name: str) -> Any:
    """Declares an argument that overrides the one of the same name in `data table`."""
    [field] = (each for each in dataclasses.fields(Table) if each.name == name)
    return dataclasses.field(default=None, metadata=field.metadata)


def _missing_arg() -> Any:
    return arg("further codes for a missing value", default=(), allows_bare_name=True)


@record
class SiteCode(Term):
    """One value of the study, and the codes that a site has for it."""

    name: str | float | bool = arg("the study's value", allows_bare_name=True)
    own: tuple[str | float | bool, ...] = arg("the site's codes", allows_bare_name=True)


@record
class SiteColumn(Term):
    """Says how a site's table gives one column of the shared scheme, the *study*.

    To convert units, a number x in the site's file becomes (x + shift) * factor /
    divisor.

    `missing_values` are compared with the values in the file, before any conversion.

    `codes` translates the site's values to the study's. A value that it does not list
    is an error, unless the column has `others = keep`, which leaves the value as it is.
    Words match in their exact case, and numbers by their value. Stata, SPSS and SAS can
    store a column as numbers with a label for each. For such a column, list either the
    numbers or the labels.

    A file of Stata or SPSS can declare an order of a column's values. A regression
    compares the other values with the first in that order. With `codes`, the declared
    order is ignored, so another value may come first.

    A policy's `rows` sets how many rows must have a value of a categorical column
    before the site may use it. If `codes` translates several of the site's values to
    the same one, their rows count together towards that minimum.
    """

    name: str = arg("the study's name", allows_bare_name=True)
    own: str | None = arg(
        "the site's name, if it differs", default=None, allows_bare_name=True
    )
    codes: tuple[SiteCode, ...] = arg("the column's values", default=(), family="code")
    others: str = arg(
        "what becomes of a value that `codes` lacks",
        default="refuse",
        choices=("refuse", "keep"),
    )
    shift: float = arg("is added first", default=0.0)
    factor: float = arg("multiplies the sum", default=1.0)
    divisor: float = arg("divides the product", default=1.0)
    missing_values: tuple[str | float, ...] = _missing_arg()

    @property
    def own_name(self) -> str:
        """The name in the site's files."""
        return self.name if self.own is None else self.own

    @property
    def changes_unit(self) -> bool:
        """Whether numbers are converted."""
        return (self.shift, self.factor, self.divisor) != (0, 1, 1)


@record
class SiteData(Term):
    """A site's description of its table. What it leaves unset is as in the scheme."""

    files: str | None = arg("replaces the scheme's `files`", default=None)
    held_out: str | None = arg("replaces a file pattern in `held_out`", default=None)
    columns: tuple[SiteColumn, ...] = arg(
        "the columns that differ from the study's", default=(), family="column"
    )
    missing_values: tuple[str | float, ...] = _missing_arg()
    encoding: str | None = _table_arg("encoding")
    separator: str | None = _table_arg("separator")
    header: int | None = _table_arg("header")
    quotes: str | None = _table_arg("quotes")
    decimal: str | None = _table_arg("decimal")
    dates: str | None = _table_arg("dates")
    sheet: str | None = _table_arg("sheet")
    follow_up: tuple[str, ...] | None = _table_arg("follow_up")


# Such a function takes a site's index, and returns that site's description of its own
# column names, codes and units (`--site-data`).
Descriptions = Callable[[int], SiteData]
