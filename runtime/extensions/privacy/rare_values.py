"""Refuses a new private run that would show a value which a single row has.

The names of categories and classes are stored with a run, and their number decides the
size of its model. No noise covers either, so the scheme has to state them. A run that
has drawn a sample goes on as it began, since its model has that size already.

The errors name no value, since a log may keep them.
"""

from collections.abc import Callable
from pathlib import Path

from diamond.dsl.diagnostics.wording import join_words
from diamond.dsl.syntax.printer import format_term
from diamond.dsl.vocabulary import Among, Scheme, Table
from diamond.dsl.vocabulary.models import Clicks
from diamond.dsl.vocabulary.plugins import PluginLoss
from diamond.runtime.base.storage.run_layout import PRIVACY_FILE
from diamond.runtime.core.data.array_dataset import ArrayDataset
from diamond.runtime.core.data.dataset import Dataset
from diamond.runtime.core.data.sites.dataset import SiteDataset
from diamond.runtime.extensions.privacy.ledger import read_ledger
from diamond.runtime.failures import DataError


def check_rare_values(
    scheme: Scheme,
    run_dir: Path,
    open_data: Callable[[], Dataset],
    *,
    shows_classes: bool = True,
) -> None:
    """Raises `DataError` if a single row could decide a name or a size in a new run.

    Args:
        scheme: A scheme with `privacy`.
        run_dir: The run's directory, which need not exist.
        open_data: Returns this process's examples, if the scheme does not tell enough.
        shows_classes: Whether the run shows how many classes or tokens arrays have.
    """
    if any(x.num_drawn for x in read_ledger(run_dir / PRIVACY_FILE).runs.values()):
        return
    if isinstance(scheme.data, Table):
        _check_known(scheme, scheme.data, open_data)
    elif shows_classes:
        data = open_data()
        for site in data.datasets.values() if isinstance(data, SiteDataset) else [data]:
            if isinstance(site, ArrayDataset) and site.lone_class:
                raise DataError(site.lone_class)


def _check_known(
    scheme: Scheme, table: Table, open_data: Callable[[], Dataset]
) -> None:
    """Raises unless `known` lists the values of all categories and classes."""
    # These modules need PyArrow, which a run without a table may lack.
    from diamond.runtime.extensions.tables.rows.known import find_known
    from diamond.runtime.extensions.tables.rows.layout import may_have_classes

    # A model that hashes its categories keeps no list of their values.
    columns = [] if isinstance(scheme.model, Clicks) else [*table.categories]
    if any("*" in pattern for pattern in columns):
        columns = [*open_data().fingerprint.preprocessing["layout"].categories]
    loss = scheme.train.loss
    has_classes = may_have_classes(loss)
    if isinstance(loss, PluginLoss):  # The reader has guessed it from the targets.
        has_classes = open_data().num_classes is not None
    if has_classes and table.target:
        columns.append(table.target)
    if lacking := [x for x in columns if not find_known(table, x, Among)]:
        terms = (
            format_term(Among(x, ("...",))).replace('"..."', "...") for x in lacking
        )
        names = join_words(lacking, "and")
        raise DataError(
            f"the run would show which values of {names} occur, even in a single row, "
            "which `privacy` cannot hide: list those that you expect without looking "
            f"at the rows, by adding `known = [{', '.join(terms)}]` to the table"
        )
