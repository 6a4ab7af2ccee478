"""Federated datasets, in which each site trains on different examples.

A site is one index along the outermost replica axis of the device mesh, e.g. one
hospital. A global batch is the concatenation of equal slices from all sites, so
sharding it along that axis gives each site exactly its examples.
"""

import dataclasses
import math
from collections.abc import Mapping
from typing import Any, NamedTuple

import jax
import numpy as np

from diamond.runtime.core.data.array_dataset import ArrayDataset
from diamond.runtime.core.data.blocks import BlockRows
from diamond.runtime.core.data.dataset import (
    ALL_ROWS,
    Batch,
    Dataset,
    Fingerprint,
    concat_batches,
    make_batch_shapes,
)
from diamond.runtime.core.data.readers.arrays import is_one_hot
from diamond.runtime.core.data.sampling import Integers


class SiteCounts(NamedTuple):
    """Example counts of one site, which are shared with all processes.

    Attributes:
        num_train: Number of training examples.
        num_held_out: Number of held-out examples.
        by_class: Training examples per class, most frequent first. Empty unless each
            example has exactly one class.
    """

    num_train: int
    num_held_out: int
    by_class: dict[int, int]

    def to_json(self) -> dict[str, object]:
        """Returns the counts under the keys of `diamondc explain --json`."""
        return {
            "train": self.num_train,
            "held_out": self.num_held_out,
            "classes": self.by_class,
        }


@dataclasses.dataclass(frozen=True, slots=True, eq=False)
class SiteDataset:
    """Combines one dataset per site into a global dataset.

    Attributes:
        datasets: Maps each site that this process has opened to its data, in order.
        counts: Example counts of all sites.
        num_classes: Number of classes over all sites. None if targets are not classes.
        fingerprint: Digests that identify the data of all sites.
        absent_sites: Sites whose files are unavailable and whose entry in `datasets` is
            a substitute. Such a dataset can be used for planning only.
        summaries: The counts and shapes that each local site will tell the others
            (`summaries.py`). They are dropped once the processes have exchanged them.
        min_rows: The fewest rows that a count may cover if it is to leave a local site,
            according to the sites' policies.
    """

    datasets: Mapping[int, Dataset]
    counts: tuple[SiteCounts, ...]
    num_classes: int | None
    fingerprint: Fingerprint
    absent_sites: tuple[int, ...] = ()
    summaries: tuple[Any, ...] = ()
    min_rows: int = 1

    @property
    def has_all_sites(self) -> bool:
        """Whether this process has the data of all sites."""
        return len(self.datasets) == len(self.counts)

    @property
    def evaluates_by_site(self) -> bool:
        """Whether each site evaluates its own examples, and the sums are combined."""
        return not self.has_all_sites

    @property
    def num_examples(self) -> int:
        """The number of examples to train on, over all sites."""
        return sum(counts.num_train for counts in self.counts)

    @property
    def separator(self) -> int | None:
        """The token that ends a document, on which the sites have agreed."""
        return getattr(next(iter(self.datasets.values())), "separator", None)

    def batch_at(self, step: int, rows: slice = ALL_ROWS) -> Batch:
        """Returns `rows` of a step's global batch. They must belong to local sites."""
        batch_size = len(next(iter(self.example_shapes().values())))
        rows_per_site = batch_size // len(self.counts)
        start, stop, _ = rows.indices(batch_size)
        batches = []
        # Only the sites whose slice overlaps [start, stop) are read.
        for site in range(start // rows_per_site, math.ceil(stop / rows_per_site)):
            offset = site * rows_per_site
            assert site in self.datasets, f"another process has the data of site {site}"
            site_rows = slice(max(start - offset, 0), min(stop - offset, rows_per_site))
            batches.append(self.datasets[site].batch_at(step, site_rows))
        return concat_batches(batches)

    def held_out(self) -> Batch:
        """Returns the held-out examples of the local sites, in site order."""
        return concat_batches([data.held_out() for data in self.datasets.values()])

    def held_out_by_site(self) -> tuple[Integers, ...]:
        """Returns each site's row indices in `held_out()`, empty for remote sites."""
        sizes = [
            counts.num_held_out if site in self.datasets else 0
            for site, counts in enumerate(self.counts)
        ]
        return tuple(np.split(np.arange(sum(sizes)), np.cumsum(sizes)[:-1]))

    def example_shapes(self) -> dict[str, jax.ShapeDtypeStruct]:
        """Returns the shapes and dtypes of a global batch."""
        site_shapes = next(iter(self.datasets.values())).example_shapes()
        size = len(next(iter(site_shapes.values())))
        return make_batch_shapes(site_shapes, size * len(self.counts))


def read_classes(data: ArrayDataset) -> Integers | None:
    """Returns the class index of every row, or None unless each row has one class."""
    if not isinstance(data.arrays.get("y"), np.ndarray | BlockRows):
        return None
    # Indexing loads the targets if they are backed by a file.
    targets = data.arrays["y"][np.arange(len(data.arrays["y"]))]
    if is_one_hot(targets):
        return np.asarray(np.argmax(targets, axis=-1))
    # A binary classifier has one output, so its dataset has `num_classes=None`.
    has_classes = data.num_classes is not None or np.isin(targets, (0, 1)).all()
    if not has_classes or targets.size != len(targets):
        return None
    return np.asarray(targets.reshape(len(targets)), np.int64)


def count_examples(data: ArrayDataset, class_of_row: Integers | None) -> SiteCounts:
    """Counts a site's examples, given the result of `read_classes`."""
    by_class = {}
    if class_of_row is not None:
        labels, counts = np.unique(class_of_row[data.train_rows], return_counts=True)
        most_common = np.argsort(-counts, kind="stable")
        by_class = {int(labels[i]): int(counts[i]) for i in most_common}
    return SiteCounts(len(data.train_rows), len(data.held_out_rows), by_class)
