"""Splits a dataset among sites to simulate federated, possibly non-IID data.

A site is a model replica that trains only on the examples assigned to it. Each
partition is expressed as a `[classes, sites]` matrix whose rows sum to 1, giving the
fraction of each class at each site. The same matrix splits the training and held-out
sets, so a site is evaluated on the distribution that it trains on.

* `even`: all examples form one class, which is split equally.
* `labels`: each site takes the next few classes from a shuffled cycle. Sites with the
  same class split it equally.
* `dirichlet`: each row is sampled from a symmetric Dirichlet distribution.
* `column`: each distinct value of a table column is assigned to one site.

References:
    H. B. McMahan et al., Communication-Efficient Learning of Deep Networks from
    Decentralized Data, arXiv 1602.05629, 2017 (two classes per site).

    T.-M. H. Hsu, H. Qi, M. Brown, Measuring the Effects of Non-Identical Data
    Distribution for Federated Visual Classification, arXiv 1909.06335, 2019. They
    sample the classes of each site. We sample the sites of each class, following M.
    Yurochkin et al., Bayesian Nonparametric Federated Learning of Neural Networks,
    arXiv 1905.12022, 2019.
"""

import math
from collections.abc import Iterable, Iterator
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from diamond.dsl.diagnostics.wording import format_count, join_words
from diamond.dsl.vocabulary.partition import (
    ByColumn,
    Dirichlet,
    Even,
    Files,
    Labels,
    Partition,
)
from diamond.dsl.vocabulary.registry import check_implementations, term_name
from diamond.runtime.core.data.array_dataset import ArrayDataset
from diamond.runtime.core.data.corpus.dataset import TextDataset
from diamond.runtime.core.data.dataset import Dataset
from diamond.runtime.core.data.persons import PersonDataset
from diamond.runtime.core.data.python.user_datasets import UserDataset
from diamond.runtime.core.data.sampling import Integers, draw_bits, make_permutation
from diamond.runtime.core.data.sites.clients import make_clients
from diamond.runtime.core.data.sites.dataset import (
    SiteDataset,
    count_examples,
    read_classes,
)
from diamond.runtime.failures import DataError

Fractions = NDArray[np.float64]
# Dirichlet fractions are resampled until every site can fill its slice of a batch.
MAX_ATTEMPTS = 1000
# A client without examples is never drawn, but takes time and memory to set up. Beyond
# this many, the clients may therefore not outnumber the training examples.
MAX_UNCHECKED_CLIENTS = 100_000


def to_rows(data: Dataset) -> ArrayDataset:
    """Returns data as an `ArrayDataset`, whose rows can be counted and dealt out."""
    if isinstance(data, TextDataset | UserDataset) and data.to_rows:
        return data.to_rows()
    if isinstance(flat := getattr(data, "flat", data), ArrayDataset):
        return flat
    raise DataError(
        "`partition` needs examples to count and deal, not finished batches: give "
        "`diamond.dataset` arrays or a dataset with `__getitem__`"
    )


def partition_dataset(
    data: ArrayDataset,
    rule: Partition,
    num_sites: int,
    site_of_row: Integers | None = None,
    num_drawn: int | None = None,
) -> SiteDataset:
    """Assigns every example to one site.

    Args:
        data: Dataset to split. Its arrays are shared with the result, not copied.
        rule: The partitioning rule and its parameters.
        num_sites: Number of sites.
        site_of_row: Site index of each row. By default, `column` names an array.
        num_drawn: If the sites are clients, how many a round draws. A client may have
            fewer examples than it takes in a step, or none.

    Returns:
        A dataset in which each site supplies an equal slice of every batch.

    Raises:
        DataError: If the rule needs class labels and there are none, the batch size is
            not divisible by `num_sites`, a site cannot fill its slice, or there are far
            too many clients.

    Example:
        >>> from diamond.dsl.vocabulary import Digits
        >>> from diamond.runtime.core.data.readers.digits import open_digits
        >>> data = partition_dataset(open_digits(Digits(batch=8), 0), Labels(3), 4)
        >>> [len(site.by_class) for site in data.counts]
        [3, 3, 3, 3]
    """
    num_examples = len(data.train_rows)
    if num_drawn and num_sites > max(num_examples, MAX_UNCHECKED_CLIENTS):
        raise DataError(
            f"{num_sites:,} clients are too many for "
            f"{format_count(num_examples, 'training example')}: set `clients` to at "
            f"most {num_examples}"
        )
    site_batch_size = split_batch(data.batch_size, num_drawn or num_sites)
    class_of_row = read_classes(data)
    num_rows = 1 + max(data.train_rows.max(), data.held_out_rows.max(initial=0))
    # Each group of rows is split separately, by the first candidate that works.
    candidates: Iterable[Fractions | int]
    match rule:
        case Even():
            group_of_row = np.zeros(num_rows, np.int64)
            candidates = [np.full((1, num_sites), 1 / num_sites)]
        case ByColumn():
            if site_of_row is None:
                site_of_row = _number_column(data, rule.name, int(num_rows), num_sites)
            if isinstance(data, PersonDataset):
                _check_one_site(data, site_of_row, rule.name)
            group_of_row, candidates = site_of_row, [num_sites]
        case Labels() | Dirichlet() if class_of_row is not None:
            group_of_row = class_of_row
            num_classes = data.num_classes or int(np.max(class_of_row)) + 1
            candidates = propose_fractions(rule, num_classes, num_sites)
        case _:
            raise DataError(
                f"`partition = {term_name(rule)}` requires targets with one class per "
                "example: use `partition = even`"
            )

    for fractions in candidates:
        train_rows = _assign_rows(data.train_rows, group_of_row, fractions)
        if num_drawn or min(map(len, train_rows)) >= site_batch_size:
            break
    else:
        if site_batch_size == 1:
            raise DataError(
                f"`partition = {term_name(rule)}` leaves site "
                f"{np.argmin(list(map(len, train_rows)))} no row to train on: use "
                "fewer sites, or lower `held_out`"
            )
        raise DataError(
            f"`partition = {term_name(rule)}` leaves a site with fewer examples than "
            f"its {site_batch_size} per batch: use a smaller batch or fewer sites"
            + (", or a larger `alpha`" if isinstance(rule, Dirichlet) else "")
        )

    rows = data.held_out_rows
    if isinstance(data, PersonDataset):
        # A held-out person is dealt as a whole, like one who is trained on.
        owners = data.owners[rows]
        dealt = _assign_rows(np.unique(owners), group_of_row, fractions)
        held_out_rows = [rows[np.isin(owners, persons)] for persons in dealt]
    else:
        held_out_rows = _assign_rows(rows, group_of_row, fractions)
    datasets = [
        replace(
            data,
            train_rows=train,
            held_out_rows=held_out,
            batch_size=min(site_batch_size, len(train)),
        )
        for train, held_out in zip(train_rows, held_out_rows, strict=True)
    ]
    counts = tuple(count_examples(dataset, class_of_row) for dataset in datasets)
    sites = SiteDataset(
        dict(enumerate(datasets)), counts, data.num_classes, data.fingerprint
    )
    return make_clients(sites, num_drawn, site_batch_size) if num_drawn else sites


def _number_column(
    data: ArrayDataset, name: str, num_rows: int, num_sites: int
) -> Integers:
    """Returns the index of each row's value among the sorted values of an array."""
    values = data.arrays[name][np.arange(num_rows)] if name in data.arrays else None
    if values is None or values.ndim != 1:
        raise DataError(
            f"`{name}` must be an array of the data, with one number for each example: "
            f"the data has {join_words(data.arrays, 'and')}"
        )
    distinct, site_of_row = np.unique(values, return_inverse=True)
    if len(distinct) != num_sites:
        raise DataError(
            f"`{name}` has {len(distinct):,} distinct values, but the data is divided "
            f"among {num_sites:,}: set `clients` to {len(distinct)}, or have that many "
            "sites"
        )
    return site_of_row


def _check_one_site(data: PersonDataset, site_of_row: Integers, column: str) -> None:
    """Raises `DataError` if a column puts the rows of one person at several sites."""
    if count := len(np.unique(data.owners[site_of_row != site_of_row[data.owners]])):
        raise DataError(
            f"`{column}` puts the rows of {format_count(count, 'person')} at several "
            "sites, each of which would spend the whole `epsilon` on them: keep each "
            "person at one site, use `partition = even`, or protect single rows with "
            "`unit = row` in `privacy`"
        )


def split_batch(batch_size: int, num_sites: int) -> int:
    """Returns a site's share of a batch, or raises `DataError`."""
    if batch_size % num_sites:
        raise DataError(f"`batch = {batch_size}` is not divisible by {num_sites} sites")
    return batch_size // num_sites


def _assign_rows(
    rows: Integers, group_of_row: Integers, fractions: Fractions | int
) -> list[Integers]:
    """Returns each site's part of `rows`, given `fractions[group, site]`.

    If each site is one group, `fractions` is just their number, which may be large.
    """
    groups = group_of_row[rows]
    if isinstance(fractions, int):
        ends = np.cumsum(np.bincount(groups, minlength=fractions))
        return np.split(rows[np.lexsort((rows, groups))], ends[:-1])
    splits = []  # The splits are indexed by [group][site].
    for group, site_fractions in enumerate(fractions):
        group_rows = rows[groups == group]
        # A fixed seed lets sites keep their examples when the run's seed changes.
        shuffled = group_rows[make_permutation(0, group, len(group_rows))]
        bounds = np.rint(np.cumsum(site_fractions)[:-1] * len(shuffled))
        splits.append(np.split(shuffled, bounds.astype(np.int64)))
    return [
        np.sort(np.concatenate(site_rows)) for site_rows in zip(*splits, strict=True)
    ]


def propose_fractions(
    rule: Labels | Dirichlet, num_classes: int, num_sites: int
) -> Iterator[Fractions]:
    """Yields `[classes, sites]` matrices to try. Only `dirichlet` has more than one."""
    if isinstance(rule, Labels):
        yield _cycle_classes(rule, num_classes, num_sites)
        return
    for attempt in range(MAX_ATTEMPTS):
        [seed] = draw_bits(rule.seed, attempt, 1) % 2**32
        # `RandomState`, unlike `Generator`, is guaranteed stable across NumPy releases.
        rng = np.random.RandomState(int(seed))
        yield rng.dirichlet([rule.alpha] * num_sites, num_classes)


def _cycle_classes(rule: Labels, num_classes: int, num_sites: int) -> Fractions:
    """Returns fractions that give each site exactly `rule.classes` classes."""
    if not rule.classes <= num_classes <= rule.classes * num_sites:
        min_classes = math.ceil(num_classes / num_sites)
        raise DataError(
            f"`labels(classes = {rule.classes})` over {num_sites} sites cannot "
            f"distribute {num_classes} classes: use {min_classes} to {num_classes} "
            "classes per site"
        )
    order = make_permutation(rule.seed, 0, num_classes)
    fractions = np.zeros((num_classes, num_sites))
    for site in range(num_sites):
        next_classes = np.arange(site * rule.classes, (site + 1) * rule.classes)
        fractions[order[next_classes % num_classes], site] = 1
    return np.asarray(fractions / fractions.sum(axis=1, keepdims=True))


check_implementations(
    "partition",
    (Even, ByColumn, Labels, Dirichlet, Files),
    "partition_dataset of runtime/core/data/sites/partition.py",
)
