"""Carries the *doubts* about a site's table to the coordinator and to the report.

A doubt is a warning about the data that can change a figure, such as a word for the
event that no row has. The warning itself may quote a value or name a row, so it stays
at the site, which is one holder of data. Only its kind and its column leave, in the
site's summary (`summaries.py`). Whoever receives them words the doubt anew, with the
sentence that `SENTENCES` has for that kind.
"""

from diamond.runtime.system.notes import WarningNote, as_warning

# Each sentence follows "at site N, ", and has the column's name in place of `{}`.
SENTENCES = {
    "unmatched": "no row has a value that the scheme names in {}",
    "alike": "{} has values that look alike but count as different",
    "missing_word": "a word in {} that may mean missing counts as a name",
    "labelled": "{} is read as numbers, of which some have a label that may mark a gap",
    "censored": "several values of {} count as censored, of which one may mark a gap",
    "no_events": "no row has the event in {}",
    "only_events": "every row has the event in {}, and none is censored",
    "untrained": "a class of {} occurs only in held-out rows",
    "row_numbers": "the input {} seems to number the rows",
    "summary_row": "one of the last rows seems to hold totals or means",
    "sheet": "the sheet that was read may be the wrong one",
    "described": "the description of the data has a column that the scheme lacks",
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
