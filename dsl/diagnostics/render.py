"""Diagnostics as text, with carets under the source, and as JSON for programs."""

import unicodedata
from collections.abc import Iterable
from typing import Any

from diamond.dsl.diagnostics.diagnostic import Diagnostic
from diamond.dsl.diagnostics.source import Source, Span
from diamond.dsl.diagnostics.wording import format_count
from diamond.dsl.records import record

RESET = "\x1b[0m"
STYLES = {
    "error": "\x1b[1;31m",
    "warning": "\x1b[1;33m",
    "gutter": "\x1b[1;34m",
    "strong": "\x1b[1m",
}
TAB = "    "
# Number of characters around the mark that are shown of a long source line.
MAX_LINE = 120
# Characters that change the direction of text, and so could hide code.
DIRECTIONS = ("LRE", "RLE", "LRO", "RLO", "PDF", "LRI", "RLI", "FSI", "PDI")


@record
class _Mark:
    """A span to underline, with the texts beside and below the line.

    `sign` is the character of the line, and `style` a key of `STYLES`.
    """

    span: Span
    sign: str
    words: tuple[str, ...]
    style: str


def render(
    diagnostic: Diagnostic, source: Source | None, *, color: bool = False
) -> str:
    """Returns a diagnostic as a few lines of text, without a line break at the end.

    Args:
        diagnostic: The diagnostic.
        source: The text that its spans refer to, unless the diagnostic has its own;
            None if the scheme did not come from text.
        color: Whether to add a terminal's escape codes.

    Example:
        >>> source = Source("a.diamond", "train { steps: 100 }")
        >>> wrong = Diagnostic("D005", "unexpected `:`", Span(13, 14), "`=`")
        >>> print(render(wrong, source))
        error[D005]: unexpected `:`
          --> a.diamond:1:14
         1 | train { steps: 100 }
           |              ^ expected `=`
    """
    source = diagnostic.source or source
    head = f"{diagnostic.severity}[{diagnostic.code}]"
    message = _printable(diagnostic.message)
    lines = [
        _paint(head, diagnostic.severity, color)
        + _paint(f": {message}", "strong", color)
    ]
    fix_lines = _describe_fix(diagnostic)
    if source is None or diagnostic.span is None:
        location = [f"  --> {_printable(source.name)}"] if source else []
        return "\n".join([*lines, *location, *(f"  {line}" for line in fix_lines)])
    return "\n".join([*lines, *_draw_source(diagnostic, source, fix_lines, color)])


def render_all(
    diagnostics: Iterable[Diagnostic], source: Source | None, *, color: bool = False
) -> str:
    """Returns all diagnostics, sorted by place, and a line that counts them.

    Example:
        >>> print(render_all([Diagnostic("D003", "not UTF-8")], None))
        error[D003]: not UTF-8
        <BLANKLINE>
        1 error
    """
    ordered = sorted(diagnostics, key=_sort_key)
    if not ordered:
        return ""
    reports = [render(diagnostic, source, color=color) for diagnostic in ordered]
    severities = [diagnostic.severity for diagnostic in ordered]
    counts = [(severities.count(kind), kind) for kind in ("error", "warning")]
    total = ", ".join(format_count(n, kind) for n, kind in counts if n)
    return "\n\n".join([*reports, total])


def to_json(diagnostic: Diagnostic, source: Source | None) -> dict[str, Any]:
    """Returns a diagnostic as plain data; lines and columns count from 1.

    Example:
        >>> to_json(Diagnostic("D003", "not UTF-8"), Source("a.diamond", ""))["file"]
        'a.diamond'
    """
    source = diagnostic.source or source
    return {
        "code": diagnostic.code,
        "severity": diagnostic.severity,
        "message": diagnostic.message,
        "file": source.name if source else None,
        "span": _locate_span(diagnostic.span, source),
        "expected": diagnostic.expected,
        "help": diagnostic.help,
        "labels": [
            {"message": label.message, "span": _locate_span(label.span, source)}
            for label in diagnostic.labels
        ],
    }


def _sort_key(diagnostic: Diagnostic) -> tuple[str, Span, str]:
    name = diagnostic.source.text if diagnostic.source else ""
    return name, diagnostic.span or Span(-1, -1), diagnostic.code


def _locate_span(span: Span | None, source: Source | None) -> dict[str, int] | None:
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


def _describe_fix(diagnostic: Diagnostic) -> tuple[str, ...]:
    expected = f"expected {diagnostic.expected}" if diagnostic.expected else None
    advice = f"help: {diagnostic.help}" if diagnostic.help else None
    return tuple(_printable(line) for line in (expected, advice) if line)


def _draw_source(
    diagnostic: Diagnostic, source: Source, words: tuple[str, ...], color: bool
) -> list[str]:
    assert diagnostic.span is not None
    line, column = source.locate(diagnostic.span.start)
    marks = [_Mark(diagnostic.span, "^", words, diagnostic.severity)]
    marks += [
        _Mark(label.span, "-", (_printable(label.message),), "gutter")
        for label in diagnostic.labels
    ]
    marks.sort(key=lambda mark: mark.span.start)
    last = source.locate(marks[-1].span.start)[0]
    width = len(str(last))
    arrow = _paint(f"{' ' * width} -->", "gutter", color)
    lines = [f"{arrow} {_printable(source.name)}:{line}:{column}"]
    shown = 0
    for mark in marks:
        number = source.locate(mark.span.start)[0]
        lines += _draw_mark(mark, source, width, color, repeat=number == shown)
        shown = number
    return lines


def _draw_mark(
    mark: _Mark, source: Source, width: int, color: bool, *, repeat: bool
) -> list[str]:
    number, column = source.locate(mark.span.start)
    text = source.line(number)
    before, marked, after = _cut_line(
        text, column - 1, mark.span.stop - mark.span.start
    )
    gutter = _paint(f" {'':>{width}} |", "gutter", color)
    indent = " " * _count_columns(before)
    sign = mark.sign * max(1, _count_columns(marked))
    mark_line = " ".join([sign, *mark.words[:1]])
    lines = [f"{gutter} {indent}{_paint(mark_line, mark.style, color)}"]
    for word in mark.words[1:]:
        pad = " " * (len(sign) + 1)
        lines.append(f"{gutter} {indent}{pad}{_paint(word, mark.style, color)}")
    if repeat:
        return lines
    head = _paint(f" {number:>{width}} |", "gutter", color)
    return [f"{head} {before}{marked}{after}".rstrip(), *lines]


def _cut_line(text: str, start: int, length: int) -> tuple[str, str, str]:
    """Splits a line before and after a span, with `...` for omitted text."""
    length = min(length, len(text) - start)
    first = max(0, start - MAX_LINE // 2) if len(text) > MAX_LINE else 0
    last = first + MAX_LINE
    before = ("..." if first else "") + text[first:start]
    marked = text[start : min(start + length, last)]
    after = text[start + length : last] + ("..." if last < len(text) else "")
    return _printable(before), _printable(marked), _printable(after)


def _printable(text: str) -> str:
    """Replaces characters that would move the cursor or change the text's direction."""
    characters = []
    for character in text.replace("\t", TAB).replace("\ufeff", ""):
        is_control = unicodedata.category(character) in ("Cc", "Cs", "Zl", "Zp")
        if is_control or unicodedata.bidirectional(character) in DIRECTIONS:
            character = "\N{REPLACEMENT CHARACTER}"
        characters.append(character)
    return "".join(characters)


def _count_columns(text: str) -> int:
    """Counts the columns that a text takes in a terminal.

    Accents take none of their own, and East Asian characters take two.
    """
    columns = 0
    for character in text:
        if unicodedata.category(character) not in ("Mn", "Me", "Cf"):
            columns += 2 if unicodedata.east_asian_width(character) in "WF" else 1
    return columns


def _paint(text: str, style: str, color: bool) -> str:
    return f"{STYLES[style]}{text}{RESET}" if color else text
