"""`diamondc cite`: prints BibTeX for the algorithms that a `.diamond` file uses.

`diamond.dsl.cite` selects the entries from `dsl/vocabulary/references.bib`. Only the
entries are written to stdout, so the output can be appended to a bibliography.
"""

import click

from diamond.runtime.cli import options
from diamond.runtime.cli.output import print_json, print_note
from diamond.runtime.cli.plugin import plugins
from diamond.runtime.cli.scheme import load_scheme


@click.command(
    epilog=options.format_examples(
        "diamondc cite my.diamond >> paper.bib",
        "diamondc cite my.diamond --format json",
    )
)
@options.scheme_file
@options.overrides
@plugins
@options.output_format
def cite(file: str, overrides: tuple[str, ...], output_format: str) -> None:
    """Cite the papers of the algorithms that a scheme uses.

    Prints BibTeX entries for the synchronization, compression and parallelism methods,
    but not for the model, data or optimizer.
    """
    # Deferred because `diamondc --help` imports every subcommand's module.
    from diamond.dsl.cite import collect_citations

    scheme, _ = load_scheme(file, overrides)
    entries = collect_citations(scheme)
    if output_format == "json":
        print_json([{"key": key, "bibtex": entry} for key, entry in entries.items()])
    elif entries:
        click.echo("\n\n".join(entries.values()))
    else:
        print_note("nothing to cite: no axis has replicas")
