"""`diamondc fmt`."""

import difflib
import os
import sys
from pathlib import Path

import click

from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.diagnostics.source import Source
from diamond.dsl.diagnostics.wording import format_count
from diamond.runtime.cli import options
from diamond.runtime.cli.output import get_exit_code, print_diagnostics, print_note

STDIN = "-"


@click.command(
    epilog=options.format_examples(
        "diamondc fmt examples/*.diamond",
        "diamondc fmt --diff my.diamond",
        "diamondc fmt - < my.diamond",
    )
)
@click.argument("files", nargs=-1, required=True, type=click.Path(allow_dash=True))
@click.option("--check", is_flag=True, help="Change nothing; exit 1 if a file would.")
@click.option("--diff", is_flag=True, help="Like --check, and show what would change.")
def fmt(files: tuple[str, ...], check: bool, diff: bool) -> int:
    """Format schemes in place.

    Keeps comments. Does not change files with syntax errors. With -, reads the scheme
    from stdin and writes it to stdout.
    """
    from diamond.dsl.syntax.formatter import format_text
    from diamond.dsl.syntax.source_file import read_source

    exit_code, formatted = 0, []
    for file in files:
        try:
            is_stdin = file == STDIN
            source = (
                Source("<stdin>", sys.stdin.read()) if is_stdin else read_source(file)
            )
            formatted.append((source, format_text(source), is_stdin))
        except SchemeError as error:
            print_diagnostics(error.diagnostics, error.source)
            exit_code = max(exit_code, get_exit_code(error.diagnostics))

    # Files are only written after all have been read.
    num_changed = num_same = 0
    for source, text, is_stdin in formatted:
        is_changed = text != source.text
        if diff and is_changed:
            click.echo(_diff(source, text), nl=False)
        elif check and is_changed:
            click.echo(f"would reformat {source.name}")
        elif is_stdin and not (check or diff):
            click.echo(text, nl=False)
            continue
        elif is_changed:
            _replace(Path(source.name).resolve(), text)
        num_changed += is_changed
        num_same += not is_changed
    counts = []
    if num_changed:
        verb = "would be reformatted" if check or diff else "reformatted"
        counts.append(f"{format_count(num_changed, 'file')} {verb}")
    if num_same:
        counts.append(f"{format_count(num_same, 'file')} unchanged")
    if counts or check or diff:
        print_note(", ".join(counts) or "no files")
    return max(exit_code, int(num_changed > 0 and (check or diff)))


def _diff(source: Source, text: str) -> str:
    lines = difflib.unified_diff(
        source.text.splitlines(keepends=True),
        text.splitlines(keepends=True),
        source.name,
        source.name,
    )
    no_newline = "\n\\ No newline at end of file\n"
    return "".join(x if x.endswith("\n") else x + no_newline for x in lines)


def _replace(path: Path, text: str) -> None:
    """Replaces a file atomically, so that a crash leaves the old or the new text."""
    partial = path.with_name(f".{path.name}.{os.getpid()}.partial")
    try:
        partial.write_bytes(text.encode())
        partial.chmod(path.stat().st_mode)
        partial.replace(path)
    finally:
        partial.unlink(missing_ok=True)
