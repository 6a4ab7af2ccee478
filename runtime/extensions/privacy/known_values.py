"""Finds the columns whose values a private run has to list in `known`, and does not.

`diamondc check` uses this too, so the module imports no library that reads data.
"""

from collections.abc import Iterable, Iterator

from diamond.dsl.diagnostics.wording import join_words
from diamond.dsl.legality.finding import Finding
from diamond.dsl.syntax.printer import format_term
from diamond.dsl.vocabulary import Among, Scheme, Table
from diamond.dsl.vocabulary.losses import may_have_classes
from diamond.dsl.vocabulary.models import Clicks
from diamond.dsl.vocabulary.plugins import PluginLoss
from diamond.runtime.extensions.tables.wildcards import find_known


def check_known(scheme: Scheme) -> Iterator[Finding]:
    """Warns of what a new run would refuse, as far as the scheme alone tells.

    It is not an error, since the scheme may belong to a run that has begun.
    """
    table, loss = scheme.data, scheme.train.loss
    if scheme.train.privacy is None or not isinstance(table, Table):
        return
    # Only the data tells what a wildcard matches, and what a plugin's loss takes.
    categories = [name for name in table.categories if "*" not in name]
    has_classes = may_have_classes(loss) and not isinstance(loss, PluginLoss)
    if unlisted := list_unlisted(scheme, table, categories, has_classes=has_classes):
        yield Finding(
            "D210",
            f"a new run would be refused, since it {describe_exposure(unlisted)}",
            ("data",),
            help=advise_on_known(unlisted),
            labels=((("train", "privacy"), "the promise"),),
            severity="warning",
        )


def list_unlisted(
    scheme: Scheme, table: Table, categories: Iterable[str], *, has_classes: bool
) -> list[str]:
    """Returns the `categories`, and any target, whose values `known` does not list."""
    # A model that hashes its categories keeps no list of their values.
    columns = [] if isinstance(scheme.model, Clicks) else [*categories]
    if has_classes and table.target:
        columns.append(table.target)
    return [name for name in columns if not find_known(table, name, Among)]


def describe_exposure(columns: list[str]) -> str:
    """Returns what a run would do with unlisted columns, as a predicate."""
    return (
        f"would show which values of {join_words(columns, 'and')} occur, even in a "
        "single row, which `privacy` cannot hide"
    )


def advise_on_known(columns: list[str]) -> str:
    """Returns the advice with the setting that lists the values of some columns."""
    terms = (format_term(Among(x, ("...",))).replace('"..."', "...") for x in columns)
    return (
        "list those that you expect without looking at the rows, by adding "
        f"`known = [{', '.join(terms)}]` to the table"
    )
