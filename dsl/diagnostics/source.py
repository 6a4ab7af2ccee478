"""Source text and positions within it.

Syntax nodes and diagnostics store positions as a `Span` of character offsets. A
`Source` converts offsets to lines and columns when they have to be displayed.
"""

import bisect
import re
from collections.abc import Callable
from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True, order=True)
class Span:
    """The half-open range `[start, stop)` of a text, in Unicode code points."""

    start: int
    stop: int

    def to(self, other: Span) -> Span:
        """Returns the span from the start of `self` to the end of `other`."""
        return Span(self.start, other.stop)

    def contains(self, offset: int) -> bool:
        """Whether the character at `offset` is inside the span."""
        return self.start <= offset < self.stop

    def overlaps(self, other: Span) -> bool:
        """Whether each span starts before the other one ends."""
        return self.start < other.stop and other.start < self.stop


@dataclass(frozen=True, slots=True)
class Source:
    r"""A named text with an index of its lines.

    Attributes:
        name: The name shown in diagnostics: a file path, or a label such as `--set`.
        text: The full contents, with LF or CRLF line endings.
        read_base: Returns the file at the path that follows `extends`. Only the user's
            own texts have it, so a scheme from another machine can read no file.

    Example:
        >>> Source("a.diamond", "mesh {\n}").locate(7)
        (2, 1)
    """

    name: str
    text: str
    read_base: Callable[[str], Source] | None = field(
        default=None, repr=False, compare=False
    )
    _line_starts: tuple[int, ...] = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        starts = [0] + [newline.end() for newline in re.finditer("\n", self.text)]
        # The dataclass is frozen, so a plain assignment would raise.
        object.__setattr__(self, "_line_starts", tuple(starts))

    @property
    def is_file(self) -> bool:
        """Whether this is a file of the user's, and not an override or a sent text."""
        return self.read_base is not None

    def locate(self, offset: int) -> tuple[int, int]:
        """Returns the 1-based `(line, column)` of a 0-based offset."""
        line = bisect.bisect_right(self._line_starts, offset)
        return line, offset - self._line_starts[line - 1] + 1

    def format_location(self, offset: int) -> str:
        """Formats an offset as `name:line:column`."""
        line, column = self.locate(offset)
        return f"{self.name}:{line}:{column}"

    def get_line(self, number: int) -> str:
        """Returns the line with a 1-based number, without its line ending."""
        is_last = number == len(self._line_starts)
        stop = len(self.text) if is_last else self._line_starts[number] - 1
        return self.text[self._line_starts[number - 1] : stop].removesuffix("\r")


def is_url(name: str) -> bool:
    """Returns whether a file name is a URL, also after `pathlib` has collapsed `//`.

    Example:
        >>> [is_url(name) for name in ("gs://a/b", "s3:/a", "./s3:/a", "12:30/a")]
        [True, True, False, False]
    """
    return "://" in name or re.match(r"[A-Za-z][A-Za-z0-9+.-]+:/", name) is not None
