"""Federated datasets, in which each site trains on different examples.

A site is one index along the outermost replica axis of the device mesh, e.g. one
hospital. A global batch is the concatenation of equal slices from all sites, so
sharding it along that axis gives each site exactly its examples. This module also
formats the summaries of federated data that `diamondc explain` prints.
"""

import dataclasses
import math
from collections.abc import Sequence
from typing import NamedTuple

import jax
import numpy as np

from diamond.dsl.diagnostics.wording import format_table, join_words
from diamond.dsl.legality.parallelism.features import list_shared_columns
from diamond.dsl.vocabulary.data import Table
from diamond.runtime.data.array_dataset import ArrayDataset
from diamond.runtime.data.arrays import is_one_hot
from diamond.runtime.data.dataset import (
    ALL_ROWS,
    Batch,
    Dataset,
    Fingerprint,
    concat_batches,
    with_batch_size,
)
from diamond.runtime.data.sampling import Integers

MAX_LISTED_CLASSES = 4  # per row of `describe_sites`
ABSENT_LEGEND = (
    "?: files not available here; estimates use the first available site instead;",
    "   additional classes or categories would enlarge the model and its messages",
)


class SiteCounts(NamedTuple):
    """Example counts of one site, which are shared with all processes.

    Attributes:
        train: Number of training examples.
        held_out: Number of held-out examples.
        classes: Training examples per class, most frequent first. Empty unless each
            example has exactly one class.
    """

    train: int
    held_out: int
    classes: dict[int, int]


@dataclasses.dataclass(frozen=True, slots=True, eq=False)
class SiteDataset:
    """Combines one dataset per site into a global dataset.

    Attributes:
        parts: Dataset of each site, or None if only another process has opened it.
        counts: Example counts of each site.
        classes: Number of classes over all sites, or None if targets are not classes.
        fingerprint: Digests that identify the data of all sites.
        absent: Sites whose files are unavailable and whose entry in `parts` is a
            substitute. Such a dataset can be used for planning only.
    """

    parts: tuple[Dataset | None, ...]
    counts: tuple[SiteCounts, ...]
    classes: int | None
    fingerprint: Fingerprint
    absent: tuple[int, ...] = ()

    @property
    def has_all_sites(self) -> bool:
        """Whether this process has the data of all sites."""
        return None not in self.parts

    @property
    def num_examples(self) -> int:
        """The number of examples to train on, over all sites."""
        return sum(site.train for site in self.counts)

    def batch_at(self, step: int, rows: slice = ALL_ROWS) -> Batch:
        """Returns `rows` of a step's global batch. They must belong to local sites."""
        [batch_size] = {shape.shape[0] for shape in self.example_shapes().values()}
        site_batch = batch_size // len(self.parts)
        start, stop, _ = rows.indices(batch_size)
        slices = []
        # Visit only the sites whose slice overlaps [start, stop).
        for site in range(start // site_batch, math.ceil(stop / site_batch)):
            part = self.parts[site]
            offset = site * site_batch
            assert part is not None, f"another process has the data of site {site}"
            site_rows = slice(max(start - offset, 0), min(stop - offset, site_batch))
            slices.append(part.batch_at(step, site_rows))
        return concat_batches(slices)

    def held_out(self) -> Batch:
        """Returns the held-out examples of the local sites, in site order."""
        batches = [part.held_out() for part in self.parts if part is not None]
        return concat_batches(batches)

    def held_out_by_site(self) -> tuple[Integers, ...]:
        """Returns each site's row indices in `held_out()`, empty for remote sites."""
        sizes = [
            0 if part is None else site.held_out
            for part, site in zip(self.parts, self.counts, strict=True)
        ]
        return tuple(np.split(np.arange(sum(sizes)), np.cumsum(sizes)[:-1]))

    def example_shapes(self) -> dict[str, jax.ShapeDtypeStruct]:
        """Returns the shapes and dtypes of a global batch."""
        part = next(part for part in self.parts if part is not None)
        site_shapes = part.example_shapes()
        return with_batch_size(site_shapes, len(site_shapes["x"]) * len(self.parts))


def read_classes(data: ArrayDataset) -> Integers | None:
    """Returns the class index of every row, or None unless each row has one class."""
    # Indexing loads the targets if they are backed by a file.
    targets = data.arrays["y"][np.arange(len(data.arrays["y"]))]
    if is_one_hot(targets):
        return np.asarray(np.argmax(targets, axis=-1))
    # A binary classifier has one output, so its dataset has `classes=None`.
    has_classes = data.classes is not None or np.isin(targets, (0, 1)).all()
    if not has_classes or targets.size != len(targets):
        return None
    return np.asarray(targets.reshape(len(targets)), np.int64)


def count_site_examples(data: Dataset) -> SiteCounts:
    """Returns the example counts of an `ArrayDataset` or a `StreamedTable`."""
    if isinstance(data, ArrayDataset):
        return count_examples(data, read_classes(data))
    # A streamed table was counted when it was opened. Its class is not imported here,
    # because that would require pyarrow.
    counts: SiteCounts = data.counts  # type: ignore[attr-defined]
    return counts


def count_examples(data: ArrayDataset, classes: Integers | None) -> SiteCounts:
    """Counts a site's examples, given the per-row `classes` from `read_classes`."""
    by_class = {}
    if classes is not None:
        labels, counts = np.unique(classes[data.train_rows], return_counts=True)
        order = np.argsort(-counts, kind="stable")
        pairs = zip(labels[order].tolist(), counts[order].tolist(), strict=True)
        by_class = dict(pairs)
    return SiteCounts(len(data.train_rows), len(data.held_out_rows), by_class)


def describe_sites(
    counts: Sequence[SiteCounts], axis: str, absent: Sequence[int] = ()
) -> str:
    """Formats a table of each site's example counts and most common classes.

    Args:
        counts: Example counts of each site.
        axis: Name of the mesh axis that indexes the sites.
        absent: Sites whose counts are unknown and shown as `?`.

    Example:
        >>> print(describe_sites([SiteCounts(4, 1, {7: 3, 2: 1})], "site"))
        examples of each member of `site`
          site  to train on  held out  classes  most common
          0     4            1         2        7: 75 %, 2: 25 %
    """
    rows = [[axis, "to train on", "held out", "classes", "most common"]]
    for index, site in enumerate(counts):
        if index in absent:
            rows.append([str(index), "?", "?", "?", "?"])
            continue
        most_common = [
            f"{label}: {count / site.train * 100:.0f} %"
            for label, count in list(site.classes.items())[:MAX_LISTED_CLASSES]
        ]
        sizes = f"{site.train:,}", f"{site.held_out:,}"
        num_classes = str(len(site.classes)) if site.classes else ""
        rows.append([str(index), *sizes, num_classes, ", ".join(most_common)])
    title = f"examples of each member of `{axis}`"
    return "\n  ".join([title, *format_table(rows), *(ABSENT_LEGEND if absent else ())])


def describe_parties(term: Table) -> str:
    """Lists the information that parties disclose when their tables are joined.

    Unlike sites, parties hold different columns of the same examples.

    Example:
        >>> print(describe_parties(Table("party{party}.csv", "sick", key="patient")))
        data that each party discloses to the others before the first step
          its column names and a digest of each file
          a digest of each `patient`: anyone who guesses a key can confirm it
          all of `sick`, if it has this column
    """
    shared = join_words(dict.fromkeys(list_shared_columns(term).values()), "and")
    lines = [
        "data that each party discloses to the others before the first step",
        "its column names and a digest of each file",
        f"a digest of each `{term.key}`: anyone who guesses a key can confirm it",
        f"all of {shared}, if it has this column",
    ]
    return "\n  ".join(lines)
