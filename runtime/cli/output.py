"""Prints results to stdout, and everything else to stderr."""

import io
import os
import shutil
import sys
import textwrap
from collections.abc import Iterable, Sequence
from typing import Any, TextIO

import click

from diamond.dsl.diagnostics.diagnostic import Diagnostic
from diamond.dsl.diagnostics.source import Source

UNREADABLE_FILE_CODE = "D001"
MIN_WIDTH = 40


def print_note(text: str) -> None:
    """Writes a message to stderr."""
    click.echo(wrap_to_terminal(sys.stderr, text), err=True)


def wrap_to_terminal(stream: TextIO, text: str) -> str:
    """Breaks the lines of a message between words, if a terminal is narrower.

    Each continues with an indent, and paths and options stay whole.

    Example:
        >>> wrap_to_terminal(io.StringIO(), "any text " * 20) == "any text " * 20
        True
    """
    if not stream.isatty():
        return text
    width = max(shutil.get_terminal_size().columns, MIN_WIDTH)
    lines = []
    for line in text.splitlines():
        indent = " " * (len(line) - len(line.lstrip()) + 2)
        lines += textwrap.wrap(
            line,
            width,
            subsequent_indent=indent,
            break_long_words=False,
            break_on_hyphens=False,
        ) or [""]
    return "\n".join(lines)


class _TolerantFile(io.FileIO):
    """A file that ignores write errors."""

    def write(self, data: Any) -> int:
        try:
            return super().write(data)
        except OSError:
            return len(data)


def ignore_write_errors(stream: TextIO) -> TextIO:
    """Returns a stream that stays writable when its terminal or pipe is closed.

    A run must not fail because nobody reads its progress any more.
    """
    # A separate descriptor, since with several processes, 2 is redirected to the log of
    # native code.
    raw = _TolerantFile(os.dup(stream.fileno()), "w")
    return io.TextIOWrapper(
        io.BufferedWriter(raw),
        encoding=stream.encoding,
        errors=stream.errors,
        line_buffering=True,
    )


def print_error(text: str) -> None:
    """Writes an error to stderr."""
    stream = sys.stderr
    label = (
        click.style("error", fg="red", bold=True)
        if _should_use_color(stream)
        else "error"
    )
    message = wrap_to_terminal(stream, f"error: {text}").removeprefix("error")
    click.echo(f"{label}{message}", file=stream, color=True)


def print_diagnostics(diagnostics: Iterable[Diagnostic], source: Source | None) -> None:
    """Writes diagnostics to stderr."""
    from diamond.dsl.diagnostics.render import render_all

    stream = sys.stderr
    text = render_all(diagnostics, source, color=_should_use_color(stream))
    if text:
        click.echo(text, file=stream, color=True)


def print_json(data: Any) -> None:
    """Writes a result to stdout as one line of JSON."""
    from diamond.runtime.training.metrics import to_json_line

    click.echo(to_json_line(data))


def get_exit_code(diagnostics: Sequence[Diagnostic]) -> int:
    """Returns 0 if nothing is an error, 2 if a file could not be read, else 1."""
    codes = {each.code for each in diagnostics if each.severity == "error"}
    if not codes:
        return 0
    return 2 if codes == {UNREADABLE_FILE_CODE} else 1


def _should_use_color(stream: TextIO) -> bool:
    """Whether to use colour: on a terminal, unless NO_COLOR is set."""
    if os.environ.get("NO_COLOR") or os.environ.get("TERM") == "dumb":
        return False
    return bool(os.environ.get("FORCE_COLOR")) or stream.isatty()
