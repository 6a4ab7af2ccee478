"""Checks that DP-SGD samples by the declared privacy unit: an example or a person.

The *unit* is what differential privacy protects as a whole: a single example, or a
person with all of their rows. The scheme states it, but the data may come from Python,
and the files of several sites may have the same person.
"""

import numpy as np

from diamond.dsl.diagnostics.wording import format_count
from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.queries.roles import find_person_column, has_private_files
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.core.data.dataset import Dataset, LogFn, fold_name
from diamond.runtime.core.data.persons import PersonDataset
from diamond.runtime.core.data.sites.dataset import SiteDataset
from diamond.runtime.extensions.privacy.ledger import ROW
from diamond.runtime.failures import SetupError


def name_unit(scheme: Scheme) -> str:
    """Returns the unit of a private scheme, as the ledgers store it."""
    column = find_person_column(scheme)
    return f"person ({fold_name(column)})" if column else ROW


def check_units(scheme: Scheme, data: Dataset, note: LogFn) -> None:
    """Warns if sites in this process share IDs, and refuses data of another unit.

    Raises:
        SetupError: If only one of the scheme and the data has persons.
    """
    column = find_person_column(scheme)
    sites = [*data.datasets.values()] if isinstance(data, SiteDataset) else [data]
    ids = [np.unique(x.ids) for x in sites if isinstance(x, PersonDataset)]
    if len(ids) != (len(sites) if column else 0):
        raise SetupError(
            f"the scheme's unit of privacy is the {name_unit(scheme)}, but the data "
            "was not opened for it: let the run open the scheme's own `data` block"
        )
    if len(ids) < 2 or not has_private_files(scheme):
        return
    # Sites often number their patients independently, so equal IDs are no error.
    if count := np.sum(np.unique(np.concatenate(ids), return_counts=True)[1] > 1):
        warning = as_warning(
            f"several sites have the same `{column}`, for "
            f"{format_count(int(count), 'ID')}: if these are the same persons, their "
            "`epsilon` adds up over the sites, so keep each at one site"
        )
        note(warning)
