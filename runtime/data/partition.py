"""Divides the examples of a dataset among sites, each of which keeps its own.

A partition is a table of shares: which part of the examples of each class lies at each
site. The examples to train on and those held out are divided by the same table, so that
a site is evaluated with what it trains on.

`even`       all examples count as one class, of which each site has an equal part
`labels`     the classes stand in random order, in a circle; each site takes the next
             few, and sites with the same class have equal parts of it
`dirichlet`  the shares of each class are drawn from a Dirichlet distribution
`column`     the values of a column count as classes, of which each site has one

`files` divides nothing: each site opens its own; see `open_sites`.

References: H. B. McMahan et al., Communication-Efficient Learning of Deep Networks from
Decentralized Data, arXiv 1602.05629, 2017 (sites with two classes each); T.-M. H. Hsu,
H. Qi, M. Brown, Measuring the Effects of Non-Identical Data Distribution for Federated
Visual Classification, arXiv 1909.06335, 2019 (there a Dirichlet distribution gives the
classes of each site; here the sites of each class, as in M. Yurochkin et al., Bayesian
Nonparametric Federated Learning of Neural Networks, arXiv 1905.12022, 2019).
"""

import dataclasses
from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from diamond.dsl.vocabulary.partition import (
    ByColumn,
    Dirichlet,
    Even,
    Files,
    Labels,
    Partition,
)
from diamond.dsl.vocabulary.tables import check_implementations, term_name
from diamond.runtime.data.array_dataset import ArrayDataset
from diamond.runtime.data.sampling import (
    Integers,
    random_bits,
    remember_orders,
    shuffle,
)
from diamond.runtime.data.sites import SiteDataset, count_examples, read_classes
from diamond.runtime.failures import DataError

Shares = NDArray[np.float64]
# Where a site would get fewer examples than it needs for a batch, all is drawn again.
MAX_DRAWS = 1000


def partition_dataset(
    data: ArrayDataset,
    term: Partition,
    num_sites: int,
    sites: Integers | None = None,
) -> SiteDataset:
    """Returns a dataset of which each site draws its own examples.

    Args:
        data: The dataset.
        term: How the examples are divided.
        num_sites: The number of sites.
        sites: The site of each row, for `column`.

    Raises:
        DataError: If the partition needs classes that the data does not have, the batch
            does not divide by the sites, or a site has too few examples for its share.

    Example:
        >>> from diamond.dsl.vocabulary import Digits
        >>> from diamond.runtime.data.digits import open_digits
        >>> data = partition_dataset(open_digits(Digits(batch=8), 0), Labels(3), 4)
        >>> [len(site.classes) for site in data.counts]
        [3, 3, 3, 3]
    """
    share, rest = divmod(data.batch, num_sites)
    if rest:
        raise DataError(f"`batch = {data.batch}` does not divide by {num_sites} sites")
    classes = read_classes(data)
    # All examples count as one class, unless the partition is by class.
    groups, num_groups = np.zeros(len(data.arrays["y"]), np.int64), 1
    if isinstance(term, ByColumn):
        assert sites is not None
        groups, num_groups = sites, num_sites
    elif not isinstance(term, Even):
        if classes is None:
            raise DataError(
                f"`partition = {term_name(term)}` divides the examples by their "
                "classes, but the targets are not one class an example: use "
                "`partition = even`"
            )
        groups, num_groups = classes, data.classes or int(np.max(classes)) + 1
    for draw in range(MAX_DRAWS):
        shares = SHARES[type(term)](term, num_groups, num_sites, draw)
        training, held_out = (
            _divide_rows(rows, groups[rows], shares)
            for rows in (data.train_rows, data.held_out_rows)
        )
        if min(map(len, training)) >= share:
            parts = tuple(
                dataclasses.replace(
                    data,
                    train_rows=train_rows,
                    held_out_rows=held_out_rows,
                    batch=share,
                    order=remember_orders(2),
                )
                for train_rows, held_out_rows in zip(training, held_out, strict=True)
            )
            counts = tuple(count_examples(part, classes) for part in parts)
            return SiteDataset(parts, counts, data.classes, data.fingerprint)
        if not isinstance(term, Dirichlet):  # the others give the same shares again
            break
    raise DataError(
        f"`partition = {term_name(term)}` leaves a site with fewer examples than its "
        f"{share} of each batch: take a smaller batch, or fewer sites"
        + (", or a larger `alpha`" if isinstance(term, Dirichlet) else "")
    )


def _divide_rows(rows: Integers, classes: Integers, shares: Shares) -> list[Integers]:
    """Returns the rows of each site, given the shares of each class."""
    sites: list[list[Integers]] = [[] for _ in shares[0]]
    for label, of_class in enumerate(shares):
        members = rows[classes == label]
        # By no seed of the run: sites keep their examples when another one is tried.
        members = members[shuffle(0, label, len(members))]
        cuts = np.rint(np.cumsum(of_class)[:-1] * len(members)).astype(np.int64)
        for site, part in zip(sites, np.split(members, cuts), strict=True):
            site.append(part)
    return [np.sort(np.concatenate(parts)) for parts in sites]


def _share_evenly(term: Even, num_classes: int, num_sites: int, draw: int) -> Shares:
    del term, draw
    return np.full((num_classes, num_sites), 1 / num_sites)


def _share_few_classes(
    term: Labels, num_classes: int, num_sites: int, draw: int
) -> Shares:
    del draw
    if not term.classes <= num_classes <= term.classes * num_sites:
        raise DataError(
            f"`labels(classes = {term.classes})` over {num_sites} sites cannot divide "
            f"{num_classes} classes: take {-(-num_classes // num_sites)} to "
            f"{num_classes} classes a site"
        )
    order = shuffle(term.seed, 0, num_classes)
    shares = np.zeros((num_classes, num_sites))
    for site in range(num_sites):
        next_classes = np.arange(site * term.classes, (site + 1) * term.classes)
        shares[order[next_classes % num_classes], site] = 1
    return np.asarray(shares / shares.sum(axis=1, keepdims=True))


def _share_by_dirichlet(
    term: Dirichlet, num_classes: int, num_sites: int, draw: int
) -> Shares:
    # NumPy promises to keep the stream of `RandomState`, unlike that of `Generator`.
    [seed] = random_bits(term.seed, draw, 1) % 2**32
    random = np.random.RandomState(int(seed))
    return np.asarray(random.dirichlet([term.alpha] * num_sites, num_classes))


def _share_by_column(
    term: ByColumn, num_classes: int, num_sites: int, draw: int
) -> Shares:
    del term, num_classes, draw
    return np.eye(num_sites)


SHARES: dict[type, Callable[[Any, int, int, int], Shares]] = {
    Even: _share_evenly,
    ByColumn: _share_by_column,
    Labels: _share_few_classes,
    Dirichlet: _share_by_dirichlet,
}
check_implementations(
    "partition", (*SHARES, Files), "SHARES of runtime/data/partition.py"
)
