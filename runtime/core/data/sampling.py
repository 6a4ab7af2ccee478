"""Shuffles example indices reproducibly, and splits off the held-out ones.

A resumed run must see the same examples as an uninterrupted one, even after a NumPy
upgrade. `Generator.permutation` may change between releases, but NumPy guarantees the
raw output of the Philox bit generator. All permutations here are therefore built by
sorting raw Philox output.
"""

from collections.abc import Callable

import numpy as np
from numpy.typing import NDArray

Integers = NDArray[np.int64]
MIN_ROWS_TO_SAMPLE = 2**20
# Such a function maps (seed, epoch, size) to a permutation of `range(size)`.
PermutationFn = Callable[[int, int, int], Integers]


def draw_bits(seed: int, stream: int, count: int) -> NDArray[np.uint64]:
    """Returns `count` uniformly random 64-bit integers.

    Args:
        seed: Random seed, taken modulo 2^64.
        stream: Selects an independent sequence for the same seed, e.g. one per epoch.
            Also taken modulo 2^64.
        count: Number of integers.
    """
    key = np.array([seed % 2**64, stream % 2**64], np.uint64)
    return np.random.Philox(key=key).random_raw(count)


def make_permutation(seed: int, epoch: int, size: int) -> Integers:
    """Returns the random permutation of `range(size)` for an epoch.

    Example:
        >>> sorted(make_permutation(0, 3, 4).tolist())
        [0, 1, 2, 3]
    """
    # The result is the stable argsort of `bits`. It is found faster by a plain sort,
    # with each index in place of the lowest bits, which leaves few values out of order.
    bits, mask = draw_bits(seed, epoch, size), np.uint64(2 ** size.bit_length() - 1)
    keys = bits & ~mask | np.arange(size, dtype=np.uint64)
    keys.sort()
    order: Integers = (keys & mask).view(np.int64)
    # Only neighbours that agree in all the higher bits can be out of order.
    if (keys[1:] ^ keys[:-1] <= mask).any():
        order = order[np.argsort(bits[order], kind="stable")]
    # Callers cache and share the result, so it must not be modified.
    order.flags.writeable = False
    return order


def sample_indices(
    seed: int,
    num_examples: int,
    start: int,
    num_indices: int,
    permute: PermutationFn = make_permutation,
) -> Integers:
    """Returns a slice of the infinite sequence of shuffled epochs.

    Every example occurs exactly once per epoch. The slice may span an epoch boundary.

    Args:
        seed: Shuffling seed.
        num_examples: Number of examples per epoch.
        start: Position in the sequence, typically `step * batch_size`.
        num_indices: Number of indices to return.
        permute: `make_permutation`, which callers should cache, because every step of
            an epoch needs the same permutation.

    Example:
        >>> sorted(sample_indices(0, 3, 0, 6).tolist())
        [0, 0, 1, 1, 2, 2]
    """
    stop = start + num_indices
    chunks = []
    for epoch in range(start // num_examples, (stop - 1) // num_examples + 1):
        order = permute(seed, epoch, num_examples)
        offset = epoch * num_examples
        chunks.append(order[max(start - offset, 0) : stop - offset])
    return np.concatenate(chunks)


def split_held_out(num_examples: int, fraction: float) -> tuple[Integers, Integers]:
    """Randomly splits `range(num_examples)` into training and held-out indices.

    Args:
        num_examples: Number of examples.
        fraction: Fraction to hold out. A positive fraction holds out at least one
            example, unless that would leave none for training.

    Returns:
        The training indices and the held-out indices, each sorted.

    Example:
        >>> [len(indices) for indices in split_held_out(4, 0.05)]
        [3, 1]
    """
    # The seed is fixed so that runs with different seeds share one evaluation set.
    order = make_permutation(0, 0, num_examples)
    num_wanted = max(round(num_examples * fraction), 1 if fraction else 0)
    num_held_out = max(min(num_wanted, num_examples - 1), 0)
    return np.sort(order[num_held_out:]), np.sort(order[:num_held_out])


def make_fast_permutation(seed: int, stream: int, size: int) -> Integers:
    """Returns a random permutation of `range(size)` without an argsort.

    This is faster than `make_permutation` but gives a different order, so swapping one
    for the other would change the data order of existing runs.

    Example:
        >>> sorted(make_fast_permutation(0, 3, 4).tolist())
        [0, 1, 2, 3]
    """
    keys = _draw_keys(seed, stream, size)
    keys.sort()
    order: Integers = (keys & np.uint64(2 ** size.bit_length() - 1)).astype(np.int64)
    return order


def mark_first(seed: int, stream: int, size: int, count: int) -> NDArray[np.bool_]:
    """Returns a mask of the first `count` indices of `make_fast_permutation`.

    The other indices need not be sorted for that, which saves most of the time.

    Example:
        >>> mask = mark_first(0, 3, 9, 2)
        >>> mask[make_fast_permutation(0, 3, 9)].astype(int).tolist()
        [1, 1, 0, 0, 0, 0, 0, 0, 0]
    """
    if not 0 < count < size:
        return np.full(size, count > 0)
    keys = _draw_keys(seed, stream, size)
    return np.asarray(keys < np.partition(keys, count)[count])


def _draw_keys(seed: int, stream: int, size: int) -> NDArray[np.uint64]:
    """Returns the random keys by which `make_fast_permutation` orders the indices."""
    # Each key holds its index in the low bits. Keys are then unique, so their order
    # does not depend on the sorting algorithm.
    keys = draw_bits(seed, stream, size) << np.uint64(size.bit_length())
    keys |= np.arange(size, dtype=np.uint64)
    return keys


def count_sampled_rows(num_rows: int) -> int:
    """Returns how many of a site's rows are read when an estimate suffices.

    A logistic regression on many rows finds its starting point from such a sample
    (`statistics/regressions/regression.py`).

    Example:
        >>> count_sampled_rows(1000), count_sampled_rows(2**24)
        (1000, 1048576)
    """
    return num_rows if num_rows < MIN_ROWS_TO_SAMPLE else num_rows // 16
