"""Data whose sites keep examples of their own."""

import dataclasses
from collections.abc import Sequence
from typing import NamedTuple

import jax
import numpy as np

from diamond.dsl.diagnostics.wording import format_table, join_words
from diamond.dsl.legality.parallelism.features import list_shared_columns
from diamond.dsl.vocabulary.data import Table
from diamond.runtime.data.array_dataset import ArrayDataset
from diamond.runtime.data.arrays import is_one_hot
from diamond.runtime.data.dataset import ALL_ROWS, Batch, Dataset, Fingerprint
from diamond.runtime.data.sampling import Integers


class SiteCounts(NamedTuple):
    """The numbers of examples of a site, which all processes know.

    Attributes:
        train: Examples to train on.
        held_out: Examples held out.
        classes: The examples to train on, by class, the largest first; empty if
            examples do not have one class each.
    """

    train: int
    held_out: int
    classes: dict[int, int]


@dataclasses.dataclass(frozen=True, slots=True, eq=False)
class SiteDataset:
    """A dataset a site, each with an equal stretch of every batch, in order.

    Attributes:
        parts: The data of each site; None where another process has them.
        counts: The numbers of examples of each site.
        classes: The number of classes over all sites; None where targets are numbers.
        fingerprint: What identifies the data of all sites.
        absent: Sites whose data are those of another, which is enough to plan.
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
        """Returns the batch of a step, or some rows of it, of sites that are here."""
        [batch] = {shape.shape[0] for shape in self.example_shapes().values()}
        size = batch // len(self.parts)
        start, stop, _ = rows.indices(batch)
        stretches = []
        for site in range(start // size, -(-stop // size)):
            part, first = self.parts[site], site * size
            assert part is not None, f"another process has the data of site {site}"
            own = slice(max(start - first, 0), min(stop - first, size))
            stretches.append(part.batch_at(step, own))
        return _join(stretches)

    def held_out(self) -> Batch:
        """Returns the held-out examples of the sites that are here, in order."""
        return _join([part.held_out() for part in self.parts if part is not None])

    def held_out_by_site(self) -> tuple[Integers, ...]:
        """Returns where the examples of each site stand in `held_out`."""
        sizes = [
            0 if part is None else site.held_out
            for part, site in zip(self.parts, self.counts, strict=True)
        ]
        stops = np.cumsum(sizes)
        return tuple(
            np.arange(int(b) - n, int(b)) for b, n in zip(stops, sizes, strict=True)
        )

    def example_shapes(self) -> dict[str, jax.ShapeDtypeStruct]:
        """Returns the shapes and types of a batch."""
        part = next(part for part in self.parts if part is not None)
        return {
            name: jax.ShapeDtypeStruct(
                (shape.shape[0] * len(self.parts), *shape.shape[1:]), shape.dtype
            )
            for name, shape in part.example_shapes().items()
        }


def _join(batches: list[Batch]) -> Batch:
    names = batches[0]
    return {name: np.concatenate([batch[name] for batch in batches]) for name in names}


def read_classes(data: ArrayDataset) -> Integers | None:
    """Returns the class of each row; None if rows do not have one class each."""
    targets = data.arrays["y"][np.arange(len(data.arrays["y"]))]
    if is_one_hot(targets):
        return np.asarray(np.argmax(targets, axis=-1))
    # A model of yes or no has one output, so that its data count no classes.
    has_classes = data.classes is not None or np.isin(targets, (0, 1)).all()
    if not has_classes or targets.size != len(targets):
        return None
    return np.asarray(targets.reshape(len(targets)), np.int64)


def count_site(data: Dataset) -> SiteCounts:
    """Counts the examples of a site: of a streamed table, these are known."""
    if isinstance(data, ArrayDataset):
        return count_examples(data, read_classes(data))
    counts: SiteCounts = data.counts  # type: ignore[attr-defined]
    return counts


def count_examples(data: ArrayDataset, classes: Integers | None) -> SiteCounts:
    """Counts the examples of a site.

    Args:
        data: The data of the site.
        classes: The class of each row, as from `read_classes`.
    """
    by_class = {}
    if classes is not None:
        labels, numbers = np.unique(classes[data.train_rows], return_counts=True)
        order = np.argsort(-numbers, kind="stable")
        pairs = zip(labels[order].tolist(), numbers[order].tolist(), strict=True)
        by_class = dict(pairs)
    return SiteCounts(len(data.train_rows), len(data.held_out_rows), by_class)


MAX_CLASSES = 4  # in a row of the table
ABSENT = (
    "?: its files are not here, and figures assume those of the first site that is;",
    "   further classes or categories there make the model and its messages larger",
)


def describe_sites(
    counts: Sequence[SiteCounts], axis: str, absent: Sequence[int] = ()
) -> str:
    """Returns a table of the examples and classes of each member of an axis.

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
            f"{label}: {number / site.train:.0%}".replace("%", " %")
            for label, number in list(site.classes.items())[:MAX_CLASSES]
        ]
        numbers = f"{site.train:,}", f"{site.held_out:,}", str(len(site.classes) or "")
        rows.append([str(index), *numbers, ", ".join(most_common)])
    title = f"examples of each member of `{axis}`"
    return "\n  ".join([title, *format_table(rows), *(ABSENT if absent else ())])


def describe_parties(term: Table) -> str:
    """Returns what parties tell each other of their tables, before the first step.

    Example:
        >>> print(describe_parties(Table("party{party}.csv", "sick", key="patient")))
        what each party tells the others of its table, before the first step
          names of its columns, and a digest of each file
          a digest of each `patient`: who can guess one can look it up
          all of `sick`, if it has this column
    """
    shared = join_words(dict.fromkeys(list_shared_columns(term).values()), "and")
    lines = [
        "what each party tells the others of its table, before the first step",
        "names of its columns, and a digest of each file",
        f"a digest of each `{term.key}`: who can guess one can look it up",
        f"all of {shared}, if it has this column",
    ]
    return "\n  ".join(lines)
