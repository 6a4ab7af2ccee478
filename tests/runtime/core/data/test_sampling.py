"""The order of examples: shuffled, without replacement, and the same for ever."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from diamond.runtime.core.data import sampling
from diamond.runtime.core.data.sampling import (
    draw_bits,
    make_permutation,
    sample_indices,
    split_held_out,
)


def test_the_stream_is_pinned() -> None:
    assert make_permutation(0, 0, 8).tolist() == [0, 2, 1, 5, 4, 3, 6, 7]
    bits = [5705853004827290377, 6584680345644299050]
    assert draw_bits(1, 2, 2).tolist() == bits


@given(st.integers(1, 20), st.integers(0, 60), st.integers(1, 50))
def test_batches_are_pieces_of_one_stream(size: int, start: int, count: int) -> None:
    whole = sample_indices(3, size, 0, start + count)
    assert sample_indices(3, size, start, count).tolist() == whole[start:].tolist()


@given(st.integers(1, 20), st.integers(0, 2**64 - 1), st.integers(0, 5))
def test_an_epoch_has_each_place_once(size: int, seed: int, epoch: int) -> None:
    places = sample_indices(seed, size, epoch * size, size)
    assert sorted(places.tolist()) == list(range(size))


def test_epochs_and_seeds_differ() -> None:
    orders = [make_permutation(seed, epoch, 50) for seed in (0, 1) for epoch in (0, 1)]
    for i, one in enumerate(orders):
        for other in orders[:i]:
            assert (one != other).any()


def test_an_order_cannot_be_changed_by_its_reader() -> None:
    with pytest.raises(ValueError, match="read-only"):
        make_permutation(0, 0, 5)[0] = 1


@given(st.integers(0, 200), st.floats(0, 0.9))
def test_a_split_parts_all_places(size: int, held_out: float) -> None:
    training, holding = split_held_out(size, held_out)
    both = np.concatenate([training, holding])
    assert sorted(both.tolist()) == list(range(size))
    least = 1 if held_out and size > 1 else 0
    most = max(size - 1, 0)
    assert len(holding) == min(max(round(size * held_out), least), most)


@pytest.mark.parametrize("num_bits", [3, 12, 64])
def test_a_permutation_is_the_stable_order_of_its_random_bits(monkeypatch, num_bits):
    # Few bits make ties, and values that differ only where the indices are put.
    bits = sampling.draw_bits(0, 0, 1000) >> np.uint64(64 - num_bits)
    monkeypatch.setattr(sampling, "draw_bits", lambda *_: bits)
    expected = np.argsort(bits, kind="stable")
    np.testing.assert_array_equal(sampling.make_permutation(0, 0, 1000), expected)


@pytest.mark.parametrize("size", [0, 1, 8, 100])
def test_the_marked_indices_begin_the_fast_permutation(size):
    order = sampling.make_fast_permutation(2, 5, size)
    for count in range(size + 2):
        mask = sampling.mark_first(2, 5, size, count)
        assert mask.shape == (size,)
        assert np.flatnonzero(mask).tolist() == sorted(order[:count])
