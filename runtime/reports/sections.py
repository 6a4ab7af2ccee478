"""The parts of a report, which a web page and a terminal both show."""

import textwrap
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from diamond.dsl.diagnostics.wording import escape_text, format_table

TERMINAL_WIDTH = 98  # and an indent of two
UNKNOWN = "-"


class Section(NamedTuple):
    """A heading and what follows it. No string is markup."""

    title: str
    table: Sequence[Sequence[str]] = ()  # a header, and rows that start with a label
    notes: Sequence[str] = ()
    text: str = ""  # whose lines and spaces are kept
    draw: Callable[[Path], object] | None = None  # may save a picture as that file


class Report(NamedTuple):
    """A title, what a reader must not miss, and the rest."""

    title: str
    warnings: Sequence[str]
    sections: Sequence[Section]


def format_cell(value: object) -> str:
    """Formats a number, or keeps a name from controlling a terminal or a picture.

    Example:
        >>> [format_cell(x) for x in (1234567.0, 1 / 3, "007")]
        ['1,234,567', '0.333333', '007']
    """
    if isinstance(value, int | float):
        is_whole = abs(value) < 1e15 and (abs(value) > 1e5 or value == round(value))
        return f"{value:z,.0f}" if is_whole else f"{value:.6g}"
    text = UNKNOWN if value is None else str(value)
    return escape_text(text)


def format_records(
    records: Sequence[Mapping[str, Any]], empty: str | None = None
) -> list[list[str]]:
    """Returns a header and rows. Without a word for `empty`, blank columns go."""
    filled = [{k: x for k, x in row.items() if x is not None} for row in records]
    keys = [key for key in records[0] if empty or any(key in row for row in filled)]
    rows = ([format_cell(row.get(key, empty)) for key in keys] for row in filled)
    return [[format_cell(key).replace("_", " ") for key in keys], *rows]


def format_section(section: Section) -> Iterator[str]:
    """Yields the lines for a terminal. A label that lacks room gets one of its own."""
    yield section.title
    values = format_table([row[1:] for row in section.table])
    room = max(TERMINAL_WIDTH - 2 - max(map(len, values), default=0), 16)
    labels = [row[0] for row in section.table]
    width = max((len(label) for label in labels if len(label) <= room), default=0)
    for label, rest in zip(labels, values, strict=True):
        if len(label) > width:
            yield f"  {label}"
            label = ""
        yield f"  {label:<{width}}  {rest}".rstrip()
    for note in section.notes:
        yield from (f"  {line}" for line in textwrap.wrap(note, TERMINAL_WIDTH))
