"""Encodes the warnings about a site's data for the coordinator and the report.

A *doubt* is a warning about the data that can change a result, such as a word for the
event that no row has. The warning itself may quote a value or name a row, so it stays
at the site, which is one holder of data. Only its kind and its column leave, in the
site's summary (`summaries.py`). Whoever receives them words the doubt anew, with the
sentence that `SENTENCES` has for that kind. Some kinds also refuse a new run.
"""

from collections.abc import Iterable
from pathlib import Path
from typing import Any

from diamond.dsl.diagnostics.wording import escape_text, shorten
from diamond.dsl.vocabulary.data import Table
from diamond.runtime.base.storage.untrusted_json import check_count, check_type
from diamond.runtime.base.system.notes import WarningNote, as_warning
from diamond.runtime.core.data.sites.flow import read_stored
from diamond.runtime.failures import DataError

# The doubts are under this key in a site's summary, as pairs of a kind and a column,
# and in a run's `inputs.json`, as sentences.
DOUBTS = "doubts"
# A column in which the incomplete rows lack a value travels like a doubt of this kind.
# It is no warning, so `inputs.json` has it under this key, for the flow of rows.
GAPS = "gaps"
# A site tells at most this many doubts, which bounds the size of a report.
MAX_DOUBTS = 100
# Under differential privacy, only the doubts that depend on no row may leave.
KINDS_WITHOUT_ROWS = "sheet", "described"
# A doubt as others know it is a site, a kind and a column. The site is None if one
# table has the rows of all sites.
Told = tuple[int | None, str, str]
# Each sentence follows "at site N, ", and has the column's name in place of `{}`.
SENTENCES = {
    "unmatched": "no row has a value that the scheme names in {}",
    "unlisted": "{} has values beyond those in `known`, which were replaced",
    "alike": "{} has values that look alike but count as different",
    "missing_word": "a word in {} that may mean missing counts as a name",
    "labelled": "{} is read as numbers, but some have a label that may mean unknown",
    "censored": "several values of {} count as censored: check that none means unknown",
    "no_events": "no row has the event in {}",
    "only_events": "every row has the event in {}, and none is censored",
    "untrained": "a class of {} occurs only in held-out rows",
    "row_numbers": "the input {} seems to number the rows",
    "summary_row": "one of the last rows seems to hold totals or means",
    "sheet": "the sheet that was read may be the wrong one",
    "described": "the description of the data has a column that the scheme lacks",
    "few_keys": "most rows of each party have a {} that another lacks",
    "unit": "{} is far from the other sites' together: check its unit or codes",
}
# These kinds nearly always spoil the result, so a new run is refused with this advice.
_WAYS_OUT = {
    "alike": "spell them in one way, or set `allow = [alike]` if they differ",
    "row_numbers": "list the inputs in `inputs`",
    "summary_row": "delete it, or set `allow = [summary_row]` if it is an example",
    "few_keys": "write `7` and `007` in one way, or set `allow = [few_keys]`",
    "sheet": "name the one to read in `sheet`",
}


class Doubt(WarningNote):
    """A warning that can change a figure.

    Attributes:
        key: The doubt's kind in `SENTENCES`, and the scheme's name for its column.
    """

    key: tuple[str, str]


def as_doubt(kind: str, column: str, message: str) -> Doubt:
    """Returns a message as a warning whose `kind` and `column` may leave the site."""
    doubt = Doubt(as_warning(message))
    doubt.key = kind, column
    return doubt


def check_doubts(value: Any) -> None:
    """Raises `ValueError` or `TypeError` unless untrusted JSON is a site's doubts."""
    if len(check_type(list, value)) > 2 * MAX_DOUBTS:
        raise ValueError("too many doubts")
    for kind, column in value:
        if kind not in (*SENTENCES, GAPS) or not isinstance(column, str):
            raise ValueError("a doubt is of no known kind")


def word_doubts(doubts: Iterable[Told]) -> list[str]:
    """Returns a phrase for each doubt, such as "at site 2, no row has the event"."""
    return [
        f"at site {site}, " * (site is not None)
        + SENTENCES[kind].format(f"`{shorten(escape_text(column))}`")
        for site, kind, column in doubts
        if kind != GAPS
    ]


def refuse_grave_doubts(doubts: Iterable[Told], data: object) -> None:
    """Raises `DataError` for likely mistakes that the scheme's `data` does not allow.

    The warnings with the values and the rows have been logged by then.
    """
    allowed = data.allow if isinstance(data, Table) else ()
    lines = [
        f"{word_doubts([(site, kind, column)])[0]}: {_WAYS_OUT[kind]}"
        for site, kind, column in doubts
        if kind in _WAYS_OUT and kind not in allowed
    ]
    if lines:
        raise DataError("\n".join(lines))


def read_doubts(run_dir: Path, more: Iterable[str] = ()) -> list[str]:
    """Returns the doubts that a run has stored, and `more`, as whole sentences.

    Raises:
        DataError: If the run's file is damaged.
    """
    stored = read_stored(run_dir, DOUBTS, lambda x: escape_text(check_type(str, x)))
    return [f"{x[:1].upper()}{x[1:]}." for x in dict.fromkeys([*stored, *more])]


def read_gaps(run_dir: Path) -> list[dict[str, Any]]:
    """Returns each site and column in which incomplete rows lack a value."""

    def check(pair: Any) -> dict[str, Any]:
        site, column = pair
        return {"site": site and check_count(site), "column": check_type(str, column)}

    return read_stored(run_dir, GAPS, check)
