"""Checks a site's data against its policies, at each stage of opening it.

A *site* is one holder of data, and a *policy* limits what a run may use of that data.
The data is checked when it is read. If one dataset is divided among the sites, each
site's share is checked again after the division. Every check comes before anything
about the data can leave the site. `limits.py` has the checks of any data, and
`table_limits.py` those of tables.
"""

from typing import Any

from diamond.dsl.vocabulary.data import Data, Table
from diamond.runtime.core.data.array_dataset import ArrayDataset
from diamond.runtime.core.data.dataset import Dataset
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.data.sites.partition import to_rows
from diamond.runtime.core.data.source import Source
from diamond.runtime.extensions.policy.limits import DataLimits


def read_within_limits(
    limits: DataLimits, source: Source, config: Data, options: ReadOptions
) -> Any:
    """Like `source.read`, but raises `DataError` for data that a policy refuses."""
    if isinstance(config, Table):  # Only a table needs pyarrow.
        from diamond.runtime.extensions.policy.table_limits import scan_within_limits

        return scan_within_limits(config, options, limits)
    limits.check_sources(config, options)
    data = source.read(config, options)
    rows = to_rows(data) if options.partition else data
    if isinstance(rows, ArrayDataset):
        limits.check_examples(rows)
        limits.check_classes(rows)
    return data


def check_share(limits: DataLimits, share: Dataset, whole: Any) -> None:
    """Raises `DataError` if a policy refuses one site's share of the examples.

    `whole` is the result of `read_within_limits`, from which the share was taken.
    """
    # A policy demands a minimum number of distinct examples. Two rows of a table count
    # as distinct if they differ in any column, even one that the model does not use,
    # and the share has only the columns that the model uses. So the rows are compared
    # as `whole` has them.
    is_table = isinstance(limits.scheme.data, Table)
    limits.check_examples(share, whole.make_row_reader() if is_table else None)
    limits.check_weights(share)
