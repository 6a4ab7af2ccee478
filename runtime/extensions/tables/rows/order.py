"""A seekable, bounded-memory shuffle for tables that are read in blocks of rows.

The order depends only on the seed and the step, so a resumed run can *seek* to any step
without reading the earlier ones. This module computes indices, and `StreamedTable` does
the reading.

Each batch is split into *lanes*, contiguous row ranges that are fed by different
blocks, so that processes, which each load their own range of the batch, rarely read the
same block. Every epoch, the blocks are shuffled and each lane takes a contiguous part
of that sequence.

A lane interleaves W blocks at a time. Each block's rows are shuffled and split into W
*portions*. The lane hands out its rows in buffers called *ticks*. Tick t shuffles
together the first portion of block t, the second portion of block t - 1, and so on.
Going on to the next tick thus reads one new block, whereas a jump to an arbitrary tick
reads W blocks:

    tick      0     1     2     3
    block 0   1st   2nd   3rd
    block 1         1st   2nd   3rd      W = 3
    block 2               1st   2nd  ...

The first ticks have too few earlier blocks, so they take their other portions from the
lane's last blocks. The rows that do not fill a last batch are skipped, and they are
different ones in each epoch.
"""

import functools
from typing import NamedTuple

import numpy as np

from diamond.runtime.core.data.sampling import Integers, make_fast_permutation

# Changing any of these constants would change the data order of resumed runs.
MAX_LANES = 8
# The interleaved blocks of all lanes may take this much memory.
SHUFFLE_BYTES = 160 * 2**20
MAX_INTERLEAVED = 16  # This is the upper bound on W.
# Three things are shuffled: an epoch's blocks, a block's rows and a tick's rows. These
# tags give each of them separate random streams.
EPOCH_LEVEL, BLOCK_LEVEL, TICK_LEVEL = 1, 2, 3


class LaneSchedule(NamedTuple):
    """The read schedule of one lane for one epoch, with one tick per block.

    Attributes:
        offset: Position of the lane's first block in the epoch's block sequence.
        blocks: `[blocks]`, indices of the lane's blocks in reading order.
        bounds: `[blocks, W + 1]`, portion boundaries within each block's shuffled rows.
        tick_ends: `[blocks]`, cumulative number of rows at the end of each tick.
    """

    offset: int
    blocks: Integers
    bounds: Integers
    tick_ends: Integers

    def list_positions(self, tick: int) -> list[int]:
        """Returns the indices into `blocks` of a tick's W portions, newest first."""
        num_blocks, num_bounds = self.bounds.shape
        return [(tick - age) % num_blocks for age in range(num_bounds - 1)]


class BlockOrder:
    """Computes the order of a table's training examples in every epoch.

    Args:
        rows_per_block: Number of training examples in each block.
        batch_size: Global batch size.
        seed: Shuffling seed.
        row_bytes: Bytes per example, which determines how many blocks (W) a lane can
            interleave within `SHUFFLE_BYTES`.

    Attributes:
        batch_size: Global batch size.
        steps_per_epoch: Number of full batches per epoch.
        lane_bounds: `[lanes + 1]`, the row boundaries of the lanes within a batch.
        schedule_lane: Cached function `(epoch, lane) -> LaneSchedule`.

    Example:
        >>> order = BlockOrder(np.array([40, 60]), batch_size=2, seed=0, row_bytes=4)
        >>> order.steps_per_epoch, order.lane_bounds.tolist()
        (50, [0, 1, 2])
    """

    def __init__(
        self, rows_per_block: Integers, batch_size: int, seed: int, row_bytes: int
    ) -> None:
        num_rows = int(rows_per_block.sum())
        self.batch_size = batch_size
        self.steps_per_epoch = num_rows // batch_size
        num_lanes = min(MAX_LANES, batch_size)
        self.lane_bounds = np.arange(num_lanes + 1) * batch_size // num_lanes
        self._rows_per_block, self._seed = rows_per_block, seed
        self._nonempty_blocks = np.flatnonzero(rows_per_block)
        block_bytes = num_rows * row_bytes // len(self._nonempty_blocks)
        num_interleaved = SHUFFLE_BYTES // max(block_bytes * num_lanes, 1)
        self._num_interleaved = min(max(num_interleaved, 1), MAX_INTERLEAVED)
        self.schedule_lane = functools.lru_cache(4 * num_lanes)(self._compute_schedule)
        self._order_blocks = functools.lru_cache(4)(self._compute_block_order)

    def _compute_block_order(self, epoch: int) -> Integers:
        """Returns an epoch's sequence of non-empty blocks, grouped by lane.

        Because files are often sorted by time or class, the shuffle is stratified: the
        table is divided into `lanes * W` contiguous strata, and about one block of each
        is in use at any time, so that a batch draws on all parts of the table.
        """
        num_blocks, num_lanes = len(self._nonempty_blocks), len(self.lane_bounds) - 1
        num_strata = num_lanes * self._num_interleaved
        blocks = self._permute(num_blocks, EPOCH_LEVEL, epoch)
        strata = blocks * num_strata // num_blocks
        # The stable sort groups blocks by stratum and keeps their random order within
        # it. `ranks` then numbers the blocks of each stratum from 0.
        by_stratum = np.argsort(strata, kind="stable")
        blocks, strata = blocks[by_stratum], strata[by_stratum]
        ranks = np.arange(num_blocks) - np.searchsorted(strata, strata)
        # A lane reads its blocks in sets of W, and a block's *slot* is its position
        # within its set. A stratum's first block goes into the first set of some lane,
        # its second into the second set of the next lane, and so on, always in the same
        # slot. A block is in use for W ticks, so each starts about when the stratum's
        # previous one ends, and the stratum has one block in use at a time.
        order = self._permute(num_strata, EPOCH_LEVEL, epoch, index=1)
        slots, lanes = np.divmod(order[strata], num_lanes)
        lanes = (lanes + ranks) % num_lanes
        return self._nonempty_blocks[blocks[np.lexsort((slots, ranks, lanes))]]

    def _compute_schedule(self, epoch: int, lane: int) -> LaneSchedule:
        """Computes the read schedule of a lane."""
        blocks = self._order_blocks(epoch)
        block_ends = np.cumsum(self._rows_per_block[blocks])
        # The lane owns the rows [start, stop) of the concatenated blocks.
        start = int(self.lane_bounds[lane]) * self.steps_per_epoch
        stop = int(self.lane_bounds[lane + 1]) * self.steps_per_epoch
        first_position = int(np.searchsorted(block_ends, start, "right"))
        last_position = int(np.searchsorted(block_ends, stop, "left"))
        span = slice(first_position, last_position + 1)
        block_starts = block_ends[span] - self._rows_per_block[blocks[span]]
        # The first and last block may be shared with the neighboring lanes.
        first_rows = np.maximum(start - block_starts, 0)
        row_counts = np.minimum(stop, block_ends[span]) - block_starts - first_rows
        num_portions = min(self._num_interleaved, len(row_counts))
        bounds = row_counts[:, None] * np.arange(num_portions + 1) // num_portions
        sizes = np.diff(bounds, axis=1)
        # Portion number `age` of block b belongs to tick b + age, wrapping around after
        # the last tick.
        tick_sizes = sum(np.roll(sizes[:, age], age) for age in range(num_portions))
        return LaneSchedule(
            first_position,
            blocks[span],
            first_rows[:, None] + bounds,
            np.cumsum(tick_sizes),
        )

    def shuffle_block(self, epoch: int, block_index: int, size: int) -> Integers:
        """Returns the order of a block's rows in an epoch."""
        return self._permute(size, BLOCK_LEVEL, epoch, block_index)

    def shuffle_tick(self, epoch: int, lane: int, tick: int, size: int) -> Integers:
        """Returns the order of a tick's rows."""
        position = self.schedule_lane(epoch, lane).offset + tick
        return self._permute(size, TICK_LEVEL, epoch, position * MAX_LANES + lane)

    def _permute(self, size: int, level: int, epoch: int, index: int = 0) -> Integers:
        # The stream ID packs the level (2 bits), epoch (26 bits) and index (36 bits).
        stream = (level << 62) | (epoch % 2**26 << 36) | index
        return make_fast_permutation(self._seed, stream, size)
