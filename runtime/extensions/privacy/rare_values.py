"""Refuses a new private run that would show a value which a single row has.

The names of categories and classes are stored with a run, and their number decides the
size of its model. No noise covers either, so the scheme has to state them. A run that
has drawn a sample goes on as it began, since its model has that size already.

The errors name no value, since a log may keep them.
"""

from collections.abc import Callable
from pathlib import Path

from diamond.dsl.vocabulary import Scheme, Table
from diamond.dsl.vocabulary.losses import may_have_classes
from diamond.dsl.vocabulary.models import Clicks
from diamond.dsl.vocabulary.plugins import PluginLoss
from diamond.runtime.base.storage.run_layout import PRIVACY_FILE
from diamond.runtime.core.data.array_dataset import ArrayDataset
from diamond.runtime.core.data.dataset import Dataset
from diamond.runtime.core.data.sites.dataset import SiteDataset
from diamond.runtime.extensions.privacy.known_values import (
    advise_on_known,
    describe_exposure,
    list_unlisted,
)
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
    categories = table.categories
    is_hashed = isinstance(scheme.model, Clicks)
    if not is_hashed and any("*" in pattern for pattern in categories):
        categories = open_data().fingerprint.preprocessing["layout"].categories
    loss = scheme.train.loss
    has_classes = may_have_classes(loss)
    if isinstance(loss, PluginLoss):  # The reader has guessed it from the targets.
        has_classes = open_data().num_classes is not None
    if unlisted := list_unlisted(scheme, table, categories, has_classes=has_classes):
        raise DataError(
            f"the run {describe_exposure(unlisted)}: {advise_on_known(unlisted)}"
        )
