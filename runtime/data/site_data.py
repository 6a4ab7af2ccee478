"""Brings a site's description of its data to the reader of tables.

A command activates the description, which thus passes by the scheme, the plan and all
else that is stored or sent. `table/translation.py` converts the values.
"""

import contextlib
import contextvars
import dataclasses
import hashlib
from collections.abc import Callable, Iterator
from typing import Any, TypeVar

from diamond.dsl.records import record
from diamond.dsl.syntax.printer import format_term
from diamond.dsl.vocabulary.data import Table
from diamond.dsl.vocabulary.site_data import SiteColumn, SiteData
from diamond.runtime.data.dataset import CONTENTS_KEY
from diamond.runtime.data.table.values import format_value, select_names
from diamond.runtime.failures import DataError

T = TypeVar("T")
FindDescription = Callable[[int], SiteData]  # by the index of a site
NEEDS_SITE_TABLES = (
    "--site-data is not built yet for other data than a table with "
    "`partition = files`: omit it, or change the scheme"
)
_FIND = contextvars.ContextVar[FindDescription | None]("site_data", default=None)


@record
class DescribedTable(Table):
    """A table's settings at one site. Its `repr` keys the caches of scans.

    Attributes:
        columns: The described columns, each with all its missing values as text.
        digest: The key and the value by which a checkpoint knows the description.
    """

    columns: tuple[SiteColumn, ...] = ()
    digest: tuple[str, str] = ("", "")


@contextlib.contextmanager
def activate(find: FindDescription) -> Iterator[None]:
    """Applies descriptions to the tables that this thread opens."""
    token = _FIND.set(find)
    try:
        yield
    finally:
        _FIND.reset(token)


def is_active() -> bool:
    """Returns whether this thread has descriptions."""
    return _FIND.get() is not None


def apply_description(config: T, site: int = 0) -> T | DescribedTable:
    """Returns the settings of data as a site describes them, if it does.

    Raises:
        DataError: If the description does not apply to such data.
    """
    if (find := _FIND.get()) is None:
        return config
    if not isinstance(config, Table):
        raise DataError(NEEDS_SITE_TABLES)
    description = find(site)
    if description.held_out and not isinstance(config.held_out, str):
        raise DataError(
            "the description has files for `held_out`, but the scheme holds out a "
            "share of the rows: remove them"
        )
    missing = (*config.missing_values, *map(format_value, description.missing_values))
    own = _list_settings(description)
    stated = {x: repr(value) for x, value in own.items()}
    # Unlike `repr`, this omits defaults, so that a new argument changes no digest.
    stated["columns"] = repr(sorted(map(format_term, description.columns)))
    own["digest"] = (
        f"{CONTENTS_KEY} of site {site}'s description",
        hashlib.sha256(repr(sorted(stated.items())).encode()).hexdigest(),
    )
    own["columns"] = tuple(_add_missing(x, missing) for x in description.columns)
    own["missing_values"] = missing
    return DescribedTable(**_list_settings(config) | own)


def _list_settings(term: Table | SiteData) -> dict[str, Any]:
    values = {x.name: getattr(term, x.name) for x in dataclasses.fields(term)}
    return {name: value for name, value in values.items() if value is not None}


def _add_missing(column: SiteColumn, missing: tuple[str, ...]) -> SiteColumn:
    """Adds those of the table's missing values that are not codes of the column."""
    coded = select_names((x for code in column.codes for x in code.own), missing)
    values = (*column.missing_values, *(x for x in missing if x not in coded))
    return dataclasses.replace(column, missing_values=(*map(format_value, values),))


def get_columns(config: object) -> tuple[SiteColumn, ...]:
    """Returns the columns that a site has described."""
    return config.columns if isinstance(config, DescribedTable) else ()


def get_digests(config: Table) -> dict[str, str]:
    """Returns what a description adds to the digests of a table's files."""
    return dict([config.digest]) if isinstance(config, DescribedTable) else {}


@contextlib.contextmanager
def name_own_columns(site: int = 0) -> Iterator[None]:
    """Adds the site's own name to each of the study's columns in an error."""
    try:
        yield
    except DataError as error:
        find, text = _FIND.get(), str(error)
        for column in find(site).columns if find else ():
            name, own = f"`{column.name}`", f"`{column.own_name}`"
            if own not in text:
                text = text.replace(name, f"{name} (here {own})", 1)
        error.args = (text,)
        raise
