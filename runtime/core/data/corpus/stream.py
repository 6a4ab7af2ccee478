"""Orders the windows of one source as an endless stream of epochs.

A small source is shuffled window by window. A large one may lie in a bucket, where a
request for each window would be too slow. It is shuffled in *blocks* of consecutive
windows instead. The shuffled text is cut into equally long *lanes*, which take turns to
give their next window. A batch thus has text from all over the source, while each lane
reads on where it was. Levanter's `BlockShufflingDataset` shuffles such blocks too, and
the lanes are like the canonical nodes of MosaicML's Streaming. Unlike those two, this
order reads a block from front to back, so that no step waits for a whole block.

A stream does not depend on the size of a batch. When the text grows, or the context or
the seed changes, a new stream follows, which begins with what the old one had left of
its epoch.

Stored runs depend on every constant in this module.
"""

import functools
import zlib
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from diamond.runtime.core.data.sampling import Integers, draw_bits, make_permutation

MAX_SMALL_TOKENS = 2**24  # A source with more tokens is shuffled in blocks.
BLOCK_TOKENS = 2**16
NUM_LANES = 2**9
# The lane whose turn it is has the turn's number with its bits reversed. Any run of
# turns is then spread evenly over the lanes.
LANES = np.array([int(f"{turn:09b}"[::-1], 2) for turn in range(NUM_LANES)])
# The order is computed for this many positions at a time. A shuffle of no more items
# is made whole, in another way than a longer one.
PAGE = 2**12
NUM_ROUNDS = 8


def count_windows(num_tokens: int, context: int) -> int:
    """Returns how many windows it takes to predict each token but the first."""
    return -(-(num_tokens - 1) // context)


class _Windows(NamedTuple):
    """A list of windows, too long to store. `find` maps indices to first tokens."""

    size: int
    find: Callable[[Integers], Integers]


class Stream:
    """The windows of a text of `size` tokens, each once in every epoch.

    The name gives a source its own random numbers, whichever others there are.

    Example:
        >>> old, new = Stream("web", 17, 4, seed=0), Stream("web", 25, 4, seed=0)
        >>> new.follow(old, 3)
        >>> sorted([*old.read(0, 3).tolist(), *new.read(0, 3).tolist()])
        [0, 4, 8, 12, 16, 20]
    """

    def __init__(self, name: str, size: int, context: int, seed: int) -> None:
        self._size, self._context, self._seed = size, context, seed
        self._key = zlib.crc32(name.encode())
        self.num_windows = count_windows(size, context)
        self.has_blocks = size > MAX_SMALL_TOKENS
        self._lanes = LANES if self.has_blocks else LANES[:1]
        self._first_epoch, self._first = 0, self._list_epoch(0)
        self._find_page = functools.lru_cache(4)(self._compute_page)

    def read(self, start: int, stop: int) -> Integers:
        """Returns the first token of each window between two positions."""
        parts = [np.zeros(0, np.int64)]
        while start < stop:
            epoch, position = self._locate(start)
            page, offset = divmod(position, PAGE)
            parts.append(self._find_page(epoch, page)[offset:][: stop - start])
            start += len(parts[-1])
        return np.concatenate(parts)

    def find_seats(self, start: int, stop: int) -> NDArray[np.float64]:
        """Returns where in a batch each window between two positions belongs.

        A seat is between 0 and 1, and a lane keeps it, so one host reads a whole block.
        """
        _, position = self._locate(start)
        lanes = LANES[(position + np.arange(stop - start)) % NUM_LANES]
        # Without its key, a source would always sit before an equally heavy one.
        return (lanes ^ self._key % NUM_LANES) / NUM_LANES

    def follow(self, old: Stream, num_read: int) -> None:
        """Begins with the rest of an `old` stream's epoch, mixed with any added text.

        The old text must be the beginning of this one. Call this before `read`.
        """
        # An epoch that has just ended still counts, so that added text comes next.
        epoch, position = old._locate(num_read - 1)
        rest = old._recut(old._list_unread(epoch, position + 1), self._context)

        def find(indices: Integers) -> Integers:
            starts = old._size - 1 + (indices - rest.size) * self._context
            is_old = indices < rest.size
            starts[is_old] = rest.find(indices[is_old])
            return starts

        num_added = count_windows(self._size - old._size + 1, self._context)
        self._first_epoch = epoch
        self._first = self._shuffle(_Windows(rest.size + num_added, find), epoch)

    def _locate(self, position: int) -> tuple[int, int]:
        """Returns the epoch of a position in the stream, and the position in that."""
        if position < self._first.size:
            return self._first_epoch, position
        later, position = divmod(position - self._first.size, self.num_windows)
        return self._first_epoch + 1 + later, position

    def _list_epoch(self, epoch: int) -> _Windows:
        """Returns all windows, shuffled for an epoch."""
        *_, bits = draw_bits(self._seed, self._key * 2**32 + epoch, NUM_ROUNDS + 1)
        # Later epochs move all windows back by a part of their length, so that the text
        # is not always cut at the same tokens.
        shift = int(bits) % self._context if epoch else 0
        windows = _Windows(self.num_windows, lambda i: i * self._context - shift)
        return self._shuffle(windows, epoch)

    def _shuffle(self, windows: _Windows, epoch: int) -> _Windows:
        """Shuffles the blocks of a list. A last one that is not full stays last."""
        length = -(-BLOCK_TOKENS // self._context) if self.has_blocks else 1
        count = windows.size // length
        draw = self._key * 2**32 + epoch

        def find(indices: Integers) -> Integers:
            blocks, offsets = np.divmod(indices, length)
            is_full = blocks < count
            blocks[is_full] = shuffle_positions(
                positions=blocks[is_full], size=count, seed=self._seed, draw=draw
            )
            return windows.find(blocks * length + offsets)

        return _Windows(windows.size, find)

    def _count_turns(self, num_turns: int) -> Integers:
        """Returns how many of an epoch's first turns each lane has."""
        # Reversing bits undoes itself, so the table also gives each lane's first turn.
        return -((self._lanes - num_turns) // len(self._lanes))

    def _open_epoch(self, epoch: int) -> tuple[_Windows, Integers]:
        """Returns an epoch's shuffled windows, and the bounds of the lanes in them."""
        windows = self._first if epoch == self._first_epoch else self._list_epoch(epoch)
        return windows, np.append(0, self._count_turns(windows.size).cumsum())

    def _compute_page(self, epoch: int, page: int) -> Integers:
        windows, bounds = self._open_epoch(epoch)
        positions = np.arange(page * PAGE, min((page + 1) * PAGE, windows.size))
        depths, turns = np.divmod(positions, len(self._lanes))
        starts = windows.find(bounds[self._lanes[turns]] + depths)
        return np.clip(starts, 0, self._size - 1 - self._context)

    def _list_unread(self, epoch: int, position: int) -> _Windows:
        """Returns the windows from a position to the epoch's end, lane after lane."""
        windows, bounds = self._open_epoch(epoch)
        num_read = self._count_turns(position).cumsum()
        # This searches among the indices of each lane's last unread window.
        find_lane = (bounds[1:] - num_read - 1).searchsorted
        size = windows.size - position
        return _Windows(size, lambda i: windows.find(i + num_read[find_lane(i)]))

    def _recut(self, windows: _Windows, context: int) -> _Windows:
        """Returns windows of a given length, with as many tokens as a list has.

        They cover the same text, except where one straddles the end of a stretch of
        consecutive old ones.
        """
        # Blocks keep neighbors together, whereas a small text has to be sorted for it.
        if self._context % context and self._size <= MAX_SMALL_TOKENS:
            ordered = np.sort(windows.find(np.arange(windows.size)))
            windows = _Windows(windows.size, ordered.take)

        def find(indices: Integers) -> Integers:
            old, offsets = np.divmod(indices * context, self._context)
            starts: Integers = windows.find(old) + offsets
            # Unless the new windows divide the old ones, a grid keeps them apart.
            return starts - starts % context if self._context % context else starts

        return _Windows(-(-windows.size * self._context // context), find)


def shuffle_positions(positions: Integers, size: int, seed: int, draw: int) -> Integers:
    """Returns some entries of a random permutation of `range(size)`.

    Only a short permutation is made whole.

    A Feistel network permutes the numbers that have an even count of bits: each round
    swaps a number's halves, and flips one of them by a hash of the other and a key. A
    result that is too large goes through the network again.

    Example:
        >>> sorted(shuffle_positions(np.arange(5), 5, seed=0, draw=0).tolist())
        [0, 1, 2, 3, 4]
    """
    if size <= PAGE:
        return make_permutation(seed, draw, size)[positions]
    half = (size.bit_length() + 1) // 2
    mask = np.uint64(2**half - 1)
    values: NDArray[Any] = positions.astype(np.uint64)
    pending = np.arange(len(positions))
    while len(pending):
        left: NDArray[Any] = values[pending] >> half
        right: NDArray[Any] = values[pending] & mask
        for key in draw_bits(seed, draw, NUM_ROUNDS):
            left, right = right, left ^ (_hash(right + key) >> (64 - half))
        values[pending] = (left << half) | right
        pending = pending[values[pending] >= size]
    return values.astype(np.int64)


def _hash(values: NDArray[Any]) -> NDArray[Any]:
    """Mixes each uint64, so that the result's upper bits depend on all its bits."""
    for factor in (0xBF58476D1CE4E5B9, 0x94D049BB133111EB):
        values = (values ^ (values >> 29)) * np.uint64(factor)
    return values
