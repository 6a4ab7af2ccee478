"""Partitions: each site draws from its own examples, and from no others."""

import functools

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import Arrays, Digits, Dirichlet, Even, Labels
from diamond.runtime.assembly.data import open_present_sites, open_scheme_data
from diamond.runtime.core.data import DataError
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.data.readers.arrays import open_arrays
from diamond.runtime.core.data.readers.digits import open_digits
from diamond.runtime.core.data.sites.partition import (
    partition_dataset,
    propose_fractions,
)

PINNED = [[0.07640379, 0.51173034, 0.41186587], [0.09886287, 0.49502983, 0.4061073]]
PARTITIONS = (Even(), Labels(classes=2), Dirichlet(alpha=0.1), Dirichlet(alpha=10.0))


@functools.cache
def divide(partition, sites=8, batch=64):
    return partition_dataset(open_digits(Digits(batch=batch), 0), partition, sites)


@pytest.mark.parametrize("partition", PARTITIONS)
def test_every_example_lies_at_one_site(partition):
    whole = open_digits(Digits(), 0)
    for name in ("train_rows", "held_out_rows"):
        rows = np.concatenate(
            [getattr(part, name) for part in divide(partition).datasets.values()]
        )
        assert sorted(rows) == getattr(whole, name).tolist()


@pytest.mark.parametrize("partition", PARTITIONS)
def test_a_stretch_of_each_batch_is_of_one_site(partition):
    data = divide(partition)
    for step in (0, 1, 30):
        batch = data.batch_at(step)["x"].reshape(8, 8, 64)
        for part, stretch in zip(data.datasets.values(), batch, strict=True):
            own = {image.tobytes() for image in part.arrays["x"][part.train_rows]}
            assert {image.tobytes() for image in stretch} <= own


@given(st.integers(0, 64), st.integers(0, 64), st.integers(0, 20))
def test_some_rows_are_those_of_the_batch(start, stop, step):
    data = divide(Dirichlet(alpha=0.1))
    if start < stop:
        some = data.batch_at(step, slice(start, stop))["x"]
        np.testing.assert_array_equal(some, data.batch_at(step)["x"][start:stop])


def test_a_site_sees_all_its_examples_in_an_epoch():
    data = divide(Even(), sites=2, batch=2)
    part, steps = data.datasets[0], range(data.counts[0].num_train)
    drawn = [data.batch_at(step, slice(0, 1))["x"][0] for step in steps]
    own = part.arrays["x"][part.train_rows]
    assert sorted(map(bytes, drawn)) == sorted(map(bytes, own))


def test_sites_have_as_many_classes_as_they_should():
    for classes in (2, 3, 10):
        data = divide(Labels(classes=classes))
        assert [len(site.by_class) for site in data.counts] == [classes] * 8
        assert sum(site.num_train for site in data.counts) == 1438


def test_a_smaller_alpha_makes_sites_less_equal():
    def largest_share(alpha):
        sites = divide(Dirichlet(alpha=alpha)).counts
        return np.mean([max(site.by_class.values()) / site.num_train for site in sites])

    assert largest_share(0.05) > 0.6 > largest_share(1.0) > 0.2 > largest_share(1000.0)


def test_held_out_examples_are_of_the_classes_of_their_site():
    data = divide(Labels(classes=2))
    labels = data.held_out()["y"]
    for rows, site in zip(data.held_out_by_site(), data.counts, strict=True):
        assert len(rows) == site.num_held_out
        assert set(labels[rows].tolist()) == set(site.by_class)


def test_the_shares_are_pinned():
    # A run that is resumed with another version of NumPy finds the same sites.
    shares = next(propose_fractions(Dirichlet(alpha=0.5, seed=1), 2, 3))
    np.testing.assert_allclose(shares, PINNED, atol=1e-8)


def test_one_hot_classes_and_numbers(tmp_path):
    classes = np.arange(40) % 4
    arrays = {"x": np.ones((40, 2)), "y": np.eye(4)[classes], "z": classes + 0.5}
    np.savez(tmp_path / "a.npz", **arrays)
    data = open_arrays(Arrays("a.npz", 8), ReadOptions(tmp_path))
    sites = partition_dataset(data, Labels(1), 4).counts
    assert [len(site.by_class) for site in sites] == [1] * 4
    numbers = open_arrays(Arrays("a.npz", 8, targets="z"), ReadOptions(tmp_path))
    with pytest.raises(DataError, match="use `partition = even`"):
        partition_dataset(numbers, Labels(1), 4)
    sites = partition_dataset(numbers, Even(), 4).counts
    assert [(site.num_train, site.by_class) for site in sites] == [(9, {})] * 4


@pytest.mark.fast_cases("partition0", "partition1", "partition3")
@pytest.mark.parametrize(
    ("partition", "sites", "message"),
    [
        (Labels(classes=2), 4, "use 3 to 10 classes per site"),
        (Labels(classes=11), 4, "use 3 to 10 classes per site"),
        (Dirichlet(alpha=0.01), 32, "larger `alpha`"),
        (Even(), 5, "is not divisible by 5 sites"),
    ],
)
def test_partitions_that_cannot_be(partition, sites, message):
    with pytest.raises(DataError, match=message):
        divide(partition, sites)


@pytest.mark.parametrize(("unchecked", "limit"), [(10, 1438), (1500, 1500)])
def test_many_clients_need_as_many_examples(monkeypatch, unchecked, limit):
    monkeypatch.setattr(
        "diamond.runtime.core.data.sites.partition.MAX_UNCHECKED_CLIENTS", unchecked
    )
    data = open_digits(Digits(batch=8), 0)
    assert len(partition_dataset(data, Even(), limit, num_drawn=2).counts) == limit
    with pytest.raises(DataError, match="too many for 1438 training examples"):
        partition_dataset(data, Even(), limit + 1, num_drawn=2)


@pytest.mark.parametrize("open_data", [open_scheme_data, open_present_sites])
def test_many_clients_need_as_many_files(tmp_path, open_data):
    scheme, _ = load_text("""
        model mlp { }
        data table { files = "{site}.csv"; target = y; batch = 2; partition = files }
        mesh { site = 2 }
        replicas over site { clients = 100001; consistency = local(every = 2) }
    """)
    with pytest.raises(DataError, match="client 100000 has no files"):
        open_data(scheme, tmp_path)
