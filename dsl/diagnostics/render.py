"""Renders diagnostics as rustc-style terminal reports or as JSON.

A report quotes the offending source line, with `^^^` under the primary span and `---`
under each secondary label. The source is untrusted, so control characters are replaced
and long lines are truncated before they reach the terminal.
"""

import unicodedata
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from diamond.dsl.diagnostics.diagnostic import Diagnostic
from diamond.dsl.diagnostics.source import Source, Span
from diamond.dsl.diagnostics.wording import format_count

RESET = "\x1b[0m"
STYLES = {
    "error": "\x1b[1;31m",
    "warning": "\x1b[1;33m",
    "gutter": "\x1b[1;34m",
    "strong": "\x1b[1m",
}
TAB_SPACES = "    "
# Longer source lines are truncated to this many characters around the underline.
MAX_LINE_LENGTH = 120
# Unicode bidirectional classes that reorder text and could be used to hide code.
BIDI_CONTROLS = ("LRE", "RLE", "LRO", "RLO", "PDF", "LRI", "RLI", "FSI", "PDI")


class _Underline(NamedTuple):
    """An annotation below a source line.

    Attributes:
        span: The text to underline. Only its first line is shown.
        symbol: The character to underline with.
        notes: Messages. The first follows the underline and the rest align below it.
        style: A key of `STYLES`.
    """

    span: Span
    symbol: str
    notes: list[str]
    style: str


def render_diagnostic(
    diagnostic: Diagnostic, source: Source | None, *, color: bool = False
) -> str:
    """Formats a diagnostic as a multi-line report without a trailing newline.

    Args:
        diagnostic: The error or warning to format.
        source: The text that the spans index, or None to omit the snippet.
            `diagnostic.source` takes precedence.
        color: Whether to add ANSI color codes.

    Example:
        >>> source = Source("a.diamond", "train { steps: 100 }")
        >>> error = Diagnostic("D005", "unexpected `:`", Span(13, 14), "`=`")
        >>> print(render_diagnostic(error, source))
        error[D005]: unexpected `:`
          --> a.diamond:1:14
         1 | train { steps: 100 }
           |              ^ expected `=`
    """
    source = diagnostic.source or source
    severity = diagnostic.severity
    title = _colorize(f"{severity}[{diagnostic.code}]", severity, color)
    title += _colorize(f": {_sanitize(diagnostic.message)}", "strong", color)
    notes = [f"expected {diagnostic.expected}"] if diagnostic.expected else []
    if diagnostic.help:
        notes.append(f"help: {diagnostic.help}")
    if source is None or diagnostic.span is None:
        lines = [f"--> {source.name}", *notes] if source else notes
        return "\n".join([title, *(f"  {_sanitize(line)}" for line in lines)])
    underlines = [_Underline(diagnostic.span, "^", notes, severity)]
    for label in diagnostic.labels:
        underlines.append(_Underline(label.span, "-", [label.message], "gutter"))
    return "\n".join([title, *_draw_snippet(underlines, source, color)])


def render_all(
    diagnostics: Iterable[Diagnostic], source: Source | None, *, color: bool = False
) -> str:
    """Formats diagnostics in source order, followed by a count; "" if there are none.

    Example:
        >>> print(render_all([Diagnostic("D003", "not UTF-8")], None))
        error[D003]: not UTF-8
        <BLANKLINE>
        1 error
    """
    ordered = sorted(diagnostics, key=_get_sort_key)
    if not ordered:
        return ""
    reports = [
        render_diagnostic(diagnostic, source, color=color) for diagnostic in ordered
    ]
    counts = Counter(diagnostic.severity for diagnostic in ordered)
    summary = ", ".join(format_count(n, name) for name, n in sorted(counts.items()))
    return "\n\n".join([*reports, summary])


def to_json(diagnostic: Diagnostic, source: Source | None) -> dict[str, Any]:
    """Converts a diagnostic to a JSON-serializable dict.

    Lines and columns are 1-based. `start` and `stop` are 0-based character offsets.

    Example:
        >>> to_json(Diagnostic("D003", "not UTF-8"), Source("a.diamond", ""))["file"]
        'a.diamond'
    """
    source = diagnostic.source or source
    return {
        "code": diagnostic.code,
        "severity": diagnostic.severity,
        "message": diagnostic.message,
        "is_unbuilt": diagnostic.is_unbuilt,
        "file": source.name if source else None,
        "span": _span_to_json(diagnostic.span, source),
        "expected": diagnostic.expected,
        "help": diagnostic.help,
        "labels": [
            {"message": label.message, "span": _span_to_json(label.span, source)}
            for label in diagnostic.labels
        ],
    }


def _get_sort_key(diagnostic: Diagnostic) -> tuple[str, Span, str]:
    """Orders the file's diagnostics before any override's, and then by position."""
    override_text = diagnostic.source.text if diagnostic.source else ""
    return override_text, diagnostic.span or Span(-1, -1), diagnostic.code


def _span_to_json(span: Span | None, source: Source | None) -> dict[str, int] | None:
    if span is None or source is None:
        return None
    line, column = source.locate(span.start)
    end_line, end_column = source.locate(span.stop)
    return {
        "line": line,
        "column": column,
        "end_line": end_line,
        "end_column": end_column,
        "start": span.start,
        "stop": span.stop,
    }


def _draw_snippet(
    underlines: list[_Underline], source: Source, color: bool
) -> Iterator[str]:
    """Yields the location of the first underline, then the annotated source lines."""
    location = _sanitize(source.format_location(underlines[0].span.start))
    underlines = sorted(underlines, key=lambda underline: underline.span.start)
    # The gutter must fit the largest line number.
    last_line, _ = source.locate(underlines[-1].span.start)
    num_digits = len(str(last_line))
    gutter = _colorize(f" {'':>{num_digits}} |", "gutter", color)
    yield _colorize(f"{'':>{num_digits}} -->", "gutter", color) + f" {location}"
    previous_line = None
    for span, symbol, notes, style in underlines:
        line, column = source.locate(span.start)
        length = span.stop - span.start
        before, marked, after = _split_line(source.get_line(line), column - 1, length)
        if line != previous_line:
            numbered_gutter = _colorize(f" {line:>{num_digits}} |", "gutter", color)
            yield f"{numbered_gutter} {before}{marked}{after}".rstrip()
        previous_line = line
        margin = f"{gutter} {' ' * _count_columns(before)}"
        # An empty span, e.g. for a missing bracket, still gets one caret.
        carets = symbol * max(1, _count_columns(marked))
        notes = [_sanitize(note) for note in notes]
        yield margin + _colorize(" ".join([carets, *notes[:1]]), style, color)
        for note in notes[1:]:
            yield f"{margin}{' ' * len(carets)} {_colorize(note, style, color)}"


def _split_line(text: str, start: int, length: int) -> tuple[str, str, str]:
    """Splits a line into the text before, inside and after a span, eliding overflow."""
    length = min(length, len(text) - start)
    left = 0
    if len(text) > MAX_LINE_LENGTH:  # Center the window on the start of the span.
        left = max(0, start - MAX_LINE_LENGTH // 2)
    right = left + MAX_LINE_LENGTH
    before = ("..." if left else "") + text[left:start]
    marked = text[start : min(start + length, right)]
    after = text[start + length : right] + ("..." if right < len(text) else "")
    return _sanitize(before), _sanitize(marked), _sanitize(after)


def _sanitize(text: str) -> str:
    """Replaces characters that would move the cursor or change the text's direction."""
    characters = []
    for character in text.replace("\t", TAB_SPACES).replace("\ufeff", ""):
        # Control characters, surrogates, and line and paragraph separators.
        is_control = unicodedata.category(character) in ("Cc", "Cs", "Zl", "Zp")
        if is_control or unicodedata.bidirectional(character) in BIDI_CONTROLS:
            character = "\N{REPLACEMENT CHARACTER}"
        characters.append(character)
    return "".join(characters)


def _count_columns(text: str) -> int:
    """Returns the number of terminal columns that `text` occupies."""
    num_columns = 0
    for character in text:
        # Combining marks and format characters have zero width. Wide (W) and fullwidth
        # (F) East Asian characters take two columns.
        if unicodedata.category(character) not in ("Mn", "Me", "Cf"):
            is_wide = unicodedata.east_asian_width(character) in ("W", "F")
            num_columns += 2 if is_wide else 1
    return num_columns


def _colorize(text: str, style: str, color: bool) -> str:
    return f"{STYLES[style]}{text}{RESET}" if color else text
