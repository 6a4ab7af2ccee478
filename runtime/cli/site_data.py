"""The option `--site-data`, which holds for all tables that its command opens."""

import functools

import click

from diamond.dsl.vocabulary.roles import SITE
from diamond.dsl.vocabulary.site_data import SiteData


def _activate(context: click.Context, _: click.Parameter, file: str | None) -> None:
    if file is None:
        return
    from diamond.dsl.check.site_data import read_site_data
    from diamond.dsl.syntax.source_file import read_source
    from diamond.runtime.data.site_data import activate

    @functools.cache
    def load(path: str) -> SiteData:
        return read_site_data(read_source(path))

    if (SITE in file) != (context.command.name == "run"):
        raise click.BadParameter(
            f"`run` takes a file for each site, as in `site{SITE}.diamond`, and other "
            "commands take one site's"
        )
    load(file.replace(SITE, "0"))  # A mistake shows before anything else is done.
    context.with_resource(activate(lambda site: load(file.replace(SITE, str(site)))))


site_data = click.option(
    "--site-data",
    type=click.Path(),
    metavar="FILE",
    callback=_activate,
    expose_value=False,
    help="A site's description of its own table: files, column names, codes and units. "
    f"It is never sent. For `run`, {SITE} stands for each site's number.",
)
