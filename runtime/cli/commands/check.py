"""`diamondc check`: validates `.diamond` files (schemes) without running them.

The command parses each file, applies the legality rules and prints all diagnostics. It
is meant to be fast enough for editors and hooks, so it must not import JAX itself. The
exit code is 0 for no errors, 1 for an invalid scheme and 2 for an unreadable file.
"""

from pathlib import Path

import click

from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.diagnostics.wording import format_count
from diamond.runtime.cli import options
from diamond.runtime.cli.gc_freeze import freeze_imports
from diamond.runtime.cli.output import get_exit_code, print_diagnostics, print_json
from diamond.runtime.cli.plugin import plugins
from diamond.runtime.cli.scheme import (
    find_policy_violations,
    key_by_ledger,
    load_policy,
    warn_of_spent_budgets,
)


@click.command(
    epilog=options.format_examples(
        "diamondc check *.diamond",
        "diamondc check my.diamond --set mesh.host=4",
        "diamondc check my.diamond --format json",
    )
)
@click.argument("files", nargs=-1, required=True, type=click.Path())
@options.overrides
@options.policy
@plugins
@options.output_format
def check(
    files: tuple[str, ...],
    overrides: tuple[str, ...],
    policy_file: str | None,
    output_format: str,
) -> int:
    """Check schemes without running anything.

    Reports every error in every file, with its location and a suggested fix. It reads
    no data, which `diamondc explain` does.
    """
    # Deferred because `diamondc --help` imports every subcommand's module.
    with freeze_imports():
        from diamond.dsl.check.imported import check_imported_files
        from diamond.dsl.check.pretrained_files import check_pretrained_files
        from diamond.dsl.check.site_data import is_site_data, read_site_data
        from diamond.dsl.check.stacked_groups import check_transformer_groups
        from diamond.dsl.diagnostics.render import to_json
        from diamond.dsl.load import load_source
        from diamond.dsl.syntax.source_file import read_source

    policy = load_policy(policy_file)
    # Collect `(diagnostics, source)` per file. One bad file must not hide the others.
    results, has_data_file = [], False
    for file in files:
        try:
            file_source = read_source(file)
            if is_site_data(file_source):
                read_site_data(file_source)
                continue
            scheme, warnings, source_map = load_source(file_source, overrides)
        except SchemeError as error:
            results.append((error.diagnostics, error.source))
        else:
            settings = "file", "files", "sources"
            has_data_file |= any(getattr(scheme.data, name, "") for name in settings)
            violations = find_policy_violations(scheme, source_map, policy)
            if not violations:
                policies = key_by_ledger(policy, policy_file)
                warnings += warn_of_spent_budgets(scheme, source_map, policies)
            for find_missing in (check_imported_files, check_pretrained_files):
                missing = find_missing(scheme, Path(file).parent)
                warnings += tuple(map(source_map.locate, missing))
            warnings += tuple(map(source_map.locate, check_transformer_groups(scheme)))
            results.append((warnings + violations, file_source))
    exit_code = max((get_exit_code(found) for found, _ in results), default=0)
    # JSON is the command's result and goes to stdout. Text diagnostics go to stderr.
    if output_format == "json":
        print_json(
            [to_json(d, source) for diagnostics, source in results for d in diagnostics]
        )
        return exit_code
    for diagnostics, source in results:
        print_diagnostics(diagnostics, source)
    if exit_code == 0:
        click.echo(f"{format_count(len(files), 'scheme')} checked, no errors")
        if has_data_file:
            click.echo("the data was not read: `diamondc explain` does that")
    return exit_code
