"""`diamondc check`: validates `.diamond` files (schemes) without running them.

The command parses each file, applies the legality rules and prints all diagnostics. It
is meant to be fast enough for editors and hooks, so it must not import JAX itself. The
exit code is 0 for no errors, 1 for an invalid scheme and 2 for an unreadable file.
"""

import os
import stat
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from diamond.dsl.diagnostics.diagnostic import Diagnostic, SchemeError
from diamond.dsl.diagnostics.source import Source, Span
from diamond.dsl.diagnostics.wording import escape_text, format_count
from diamond.runtime.cli import options
from diamond.runtime.cli.commands.fmt import expand_folders, rewrite_file
from diamond.runtime.cli.gc_freeze import freeze_imports
from diamond.runtime.cli.output import (
    get_exit_code,
    print_diagnostics,
    print_json,
    print_note,
)
from diamond.runtime.cli.plugin import plugins
from diamond.runtime.cli.scheme import (
    find_policy_violations,
    key_by_ledger,
    load_policy,
    warn_of_spent_budgets,
)

if TYPE_CHECKING:
    from diamond.dsl.fixes.mend import Review
    from diamond.dsl.load import LoadResult
    from diamond.dsl.vocabulary.policy import Policy


@dataclass(frozen=True, slots=True)
class _Report:
    """What was found in one file.

    Attributes:
        source: The file's text, if it could be read.
        diagnostics: Its errors and warnings.
        fixable: Those of its errors that `--fix` mends.
        num_waiting: The errors that it mends once the user has mended others.
        has_data_file: Whether it is a valid scheme that names files of data.
    """

    source: Source | None
    diagnostics: tuple[Diagnostic, ...] = ()
    fixable: tuple[Diagnostic, ...] = ()
    num_waiting: int = 0
    has_data_file: bool = False


@click.command(
    epilog=options.format_examples(
        "diamondc check *.diamond",
        "diamondc check my.diamond --fix",
        "diamondc check my.diamond --set mesh.host=4",
        "diamondc check my.diamond --format json",
    )
)
@click.argument("files", nargs=-1, type=click.Path())
@click.option(
    "--fix",
    is_flag=True,
    help="Correct the errors that have only one possible fix, in the files themselves.",
)
@options.overrides
@options.policy
@plugins
@options.output_format
def check(
    files: tuple[str, ...],
    overrides: tuple[str, ...],
    policy_file: str | None,
    output_format: str,
    fix: bool = False,
) -> int:
    """Check schemes without running anything.

    Reports the errors of each file with their locations, and a fix where one is known.
    Some errors show only once others are fixed, so check again until none is left. A
    folder stands for the schemes in it, and the default is the current folder. It reads
    no data, which `diamondc explain` does.

    The command knows the words of other trainers, such as `hidden_size` and `fsdp`.
    --fix replaces those that mean the same in Diamond, keeps comments and layout, and
    lists its changes. It leaves a valid scheme alone, and edits a base only if you name
    it.
    """
    # Deferred because `diamondc --help` imports every subcommand's module.
    with freeze_imports():
        from diamond.dsl.diagnostics.render import to_json

    policy = load_policy(policy_file)
    paths = expand_folders(files or (".",))
    changes = _fix_files(paths, overrides) if fix else []
    # One bad file must not hide the others.
    reports = [_check_file(path, overrides, policy, policy_file) for path in paths]
    reports = _drop_repeats(reports)
    exit_code = max(get_exit_code(report.diagnostics) for report in reports)
    # JSON is the command's result and goes to stdout. Text diagnostics go to stderr.
    if output_format == "json":
        found = [
            to_json(each, report.source) | {"is_fixable": each in report.fixable}
            for report in reports
            for each in report.diagnostics
        ]
        print_json(changes + found)
        return exit_code
    for change in changes:
        span = change["span"]
        click.echo(f"{change['file']}:{span['line']}:{span['column']}: {change['fix']}")
    if fix:
        click.echo(f"{format_count(len(changes), 'error')} fixed")
    for report in reports:
        print_diagnostics(report.diagnostics, report.source)
    _print_fixable(reports)
    if exit_code == 0:
        click.echo(f"{format_count(len(paths), 'scheme')} checked, no errors")
        if any(report.has_data_file for report in reports):
            click.echo("the data was not read: `diamondc explain` does that")
    return exit_code


def _print_fixable(reports: Sequence[_Report]) -> None:
    """Says how many of the errors `--fix` can mend."""
    counts = []
    if num_fixable := sum(len(report.fixable) for report in reports):
        counts.append(format_count(num_fixable, "error"))
    if num_waiting := sum(report.num_waiting for report in reports):
        later = f"{num_waiting} more" if counts else format_count(num_waiting, "error")
        counts.append(f"{later} after your own edits")
    if counts:
        print_note(f"`diamondc check --fix` corrects {', and '.join(counts)}")
    found = (each for report in reports for each in report.diagnostics)
    sources = (each.source for each in found if each.severity == "error")
    if any(source and source.is_file for source in sources):
        print_note("`--fix` edits a base only if you name that file too")


def _drop_repeats(reports: Sequence[_Report]) -> list[_Report]:
    """Keeps a diagnostic of a base once, and in the base's own report if it has one."""

    def identify(each: Diagnostic, source: Source) -> tuple[object, ...]:
        return os.path.realpath(source.name), each.span, each.message

    seen = {
        identify(each, report.source)
        for report in reports
        for each in report.diagnostics
        if report.source and not each.source
    }
    unique = []
    for report in reports:
        kept = []
        for each in report.diagnostics:
            if each.source and each.source.is_file:
                if (key := identify(each, each.source)) in seen:
                    continue
                seen.add(key)
            kept.append(each)
        unique.append(replace(report, diagnostics=tuple(kept)))
    return unique


def _load(source: Source, overrides: Sequence[str]) -> "LoadResult | None":
    """Loads a scheme. A description of a site's data is checked, and gives None."""
    with freeze_imports():
        from diamond.dsl.check.site_data import is_site_data, read_site_data
        from diamond.dsl.load import load_source

    if is_site_data(source):
        read_site_data(source)
        return None
    return load_source(source, overrides)


def _list_errors(source: Source, overrides: Sequence[str]) -> tuple[Diagnostic, ...]:
    try:
        _load(source, overrides)
    except SchemeError as error:
        return error.diagnostics
    return ()


def _review(
    source: Source, errors: Sequence[Diagnostic], overrides: Sequence[str]
) -> "Review":
    # Deferred so that a valid scheme does not load the table of foreign names.
    from diamond.dsl.fixes.mend import review_source

    return review_source(source, errors, lambda text: _list_errors(text, overrides))


def _check_file(
    file: str,
    overrides: Sequence[str],
    policy: "Policy | None",
    policy_file: str | None,
) -> _Report:
    with freeze_imports():
        from diamond.dsl.bases import check_inherited_paths
        from diamond.dsl.check.imported import check_imported_files
        from diamond.dsl.check.pretrained_files import check_pretrained_files
        from diamond.dsl.check.stacked_groups import check_transformer_groups
        from diamond.dsl.syntax.source_file import read_source
        from diamond.runtime.extensions.privacy.known_values import check_known

    try:
        source = read_source(file)
    except SchemeError as error:
        return _Report(error.source, error.diagnostics)
    try:
        loaded = _load(source, overrides)
    except SchemeError as error:
        review = _review(source, error.diagnostics, overrides)
        fixable = tuple(change.error for change in review.changes)
        found = [*fixable, *review.remaining]
        found += [each for each in error.diagnostics if each.severity == "warning"]
        found.sort(key=lambda each: each.span or Span(0, 0))
        return _Report(source, tuple(found), fixable, review.num_waiting)
    if loaded is None:
        return _Report(source)
    scheme, warnings, source_map = loaded
    violations = find_policy_violations(scheme, source_map, policy)
    if not violations:
        policies = key_by_ledger(policy, policy_file)
        warnings += warn_of_spent_budgets(scheme, source_map, policies)
    for find_missing in (check_imported_files, check_pretrained_files):
        missing = find_missing(scheme, Path(file).parent)
        warnings += tuple(map(source_map.locate, missing))
    warnings += tuple(map(source_map.locate, check_transformer_groups(scheme)))
    warnings += tuple(map(source_map.locate, check_inherited_paths(scheme, source_map)))
    warnings += tuple(map(source_map.locate, check_known(scheme)))
    settings = "file", "files", "sources"
    has_data_file = any(getattr(scheme.data, name, "") for name in settings)
    return _Report(source, warnings + violations, has_data_file=has_data_file)


def _fix_files(files: Sequence[str], overrides: Sequence[str]) -> list[dict[str, Any]]:
    """Mends files in place, and returns each mended error in the shape of its JSON."""
    changes: list[dict[str, Any]] = []
    protected: set[str] = set()
    # The errors of a base can hide those of a file that extends it and comes earlier.
    while new := [x for file in files for x in _fix_file(file, overrides, protected)]:
        changes += new
    for file in sorted(protected):
        print_note(f"{escape_text(file)} is read-only, and was not corrected")
    return changes


def _fix_file(
    file: str, overrides: Sequence[str], protected: set[str]
) -> list[dict[str, Any]]:
    """Mends one file, or adds it to those that are `protected` from writing."""
    from diamond.dsl.diagnostics.render import to_json
    from diamond.dsl.syntax.source_file import read_source, restore_encoding

    try:
        source = read_source(file)
    except SchemeError:  # The check that follows reports it.
        return []
    review = _review(source, _list_errors(source, overrides), overrides)
    # The file is replaced, and not written to, so its mode would not protect it.
    if review.changes and not Path(file).stat().st_mode & stat.S_IWUSR:
        protected.add(file)
        return []
    if review.changes:
        rewrite_file(Path(file), restore_encoding(file, review.mended.text))
    changes = [
        to_json(change.error, source)
        | {"severity": "fixed", "is_fixable": True, "fix": change.description}
        for change in review.changes
    ]
    return sorted(changes, key=lambda change: change["span"]["start"])
