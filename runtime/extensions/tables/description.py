"""Merges a site's own column names, codes and units into the settings of a table.

The sites of a run, such as hospitals, share one scheme. But their files may use other
column names, units and *codes* (such as 1 for "male") than the scheme does. A site
states these differences in a file, its *description*, which it passes with
`--site-data`. The description is merged into the table's settings only when the files
are read, so its contents are neither stored nor sent. `files/names.py` then renames the
columns, and `files/translation.py` converts the values.
"""

import dataclasses
import hashlib
from typing import Any

from diamond.dsl.records import record
from diamond.dsl.syntax.printer import format_term
from diamond.dsl.vocabulary.data import Table
from diamond.dsl.vocabulary.site_data import SiteColumn, SiteData
from diamond.runtime.core.data.dataset import CONTENTS_KEY, format_value
from diamond.runtime.extensions.tables.values import select_names
from diamond.runtime.failures import DataError


@record
class DescribedTable(Table):
    """A table's settings, together with the description of one site.

    The statistics of a large table are cached, and are looked up by the `repr` of these
    settings, among other things. If the description changes, so does that `repr`, and
    the statistics are computed anew.

    Attributes:
        columns: The columns that the site has described. Each lists, as text, all
            values that mean "missing" in it, including those that apply to the whole
            table.
        digest: A label for messages, and a hash of the description. Checkpoints store
            them, so that a run notices when it is resumed with another description.
    """

    columns: tuple[SiteColumn, ...] = ()
    digest: tuple[str, str] = ("", "")


def apply_description(
    config: Table, description: SiteData, site: int = 0
) -> DescribedTable:
    """Returns the settings of a table as a site describes them.

    Raises:
        DataError: If the description does not fit the settings.
    """
    if description.held_out and not isinstance(config.held_out, str):
        raise DataError(
            "the description has files for `held_out`, but the scheme holds out a "
            "share of the rows: remove them"
        )
    missing = (*config.missing_values, *map(format_value, description.missing_values))
    own = _list_settings(description)
    stated = {x: repr(value) for x, value in own.items()}
    # Unlike `repr`, `format_term` omits arguments at their defaults. The digest thus
    # stays the same when a later release adds an argument. Otherwise a resumed run
    # would take its description to have changed.
    stated["columns"] = repr(sorted(map(format_term, description.columns)))
    own["digest"] = (
        f"{CONTENTS_KEY} of site {site}'s description",
        hashlib.sha256(repr(sorted(stated.items())).encode()).hexdigest(),
    )
    own["columns"] = tuple(_add_missing(x, missing) for x in description.columns)
    own["missing_values"] = missing
    return DescribedTable(**_list_settings(config) | own)


def _list_settings(term: Table | SiteData) -> dict[str, Any]:
    """Returns the settings that are not None, by their names."""
    values = {x.name: getattr(term, x.name) for x in dataclasses.fields(term)}
    return {name: value for name, value in values.items() if value is not None}


def _add_missing(column: SiteColumn, missing: tuple[str, ...]) -> SiteColumn:
    """Adds the table's missing values to those of one column.

    A column's `codes` map the site's own values to the scheme's. A value that is mapped
    there has a meaning in this column, so it is not added as missing.
    """
    coded = select_names((x for code in column.codes for x in code.own), missing)
    values = (*column.missing_values, *(x for x in missing if x not in coded))
    return dataclasses.replace(column, missing_values=(*map(format_value, values),))


def get_columns(config: object) -> tuple[SiteColumn, ...]:
    """Returns the columns that a site has described."""
    return config.columns if isinstance(config, DescribedTable) else ()


def get_digests(config: Table) -> dict[str, str]:
    """Returns the description's hash by its label, or nothing without a description.

    It is stored in checkpoints together with the hashes of the table's files.
    """
    return dict([config.digest]) if isinstance(config, DescribedTable) else {}


def name_own_columns(error: str, description: SiteData) -> str:
    """Adds the site's own column names to an error that uses the scheme's names."""
    for column in description.columns:
        name, own = f"`{column.name}`", f"`{column.own_name}`"
        if own not in error:
            error = error.replace(name, f"{name} (here {own})", 1)
    return error
