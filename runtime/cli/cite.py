"""`diamondc cite`."""

import click

from diamond.runtime.cli import options
from diamond.runtime.cli.output import print_json, print_note
from diamond.runtime.cli.plugin import plugins
from diamond.runtime.cli.scheme import load_scheme


@click.command(
    epilog=options.format_examples(
        "diamondc cite examples/two_sites.diamond >> paper.bib",
        "diamondc cite my.diamond --format json",
    )
)
@options.scheme_file
@options.overrides
@plugins
@options.output_format
def cite(file: str, overrides: tuple[str, ...], output_format: str) -> int:
    """Cite the papers of the algorithms that a scheme uses.

    Prints BibTeX entries for the centralization, consistency and compression of its
    axes, but not for model, data and optimizer.
    """
    from diamond.dsl.cite import citations

    scheme, _ = load_scheme(file, overrides)
    papers = citations(scheme)
    if output_format == "json":
        print_json([{"key": key, "bibtex": entry} for key, entry in papers.items()])
    elif papers:
        click.echo("\n\n".join(papers.values()))
    else:
        print_note("nothing to cite: no axis has replicas")
    return 0
