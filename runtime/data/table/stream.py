"""Streams a table that is too large for memory, a few row blocks at a time.

`BlockOrder` defines the shuffle and this module performs the reads. Each batch is split
into *lanes*, row ranges that are fed by different blocks. A lane's rows arrive in
*ticks*: shuffled buffers that hold one *piece* from each of several blocks. A block's
*age* is the number of ticks since it was first used, and selects its piece. While one
tick is consumed, a thread pool loads the next.
"""

import functools
import os
import threading
from concurrent.futures import Future, ThreadPoolExecutor

import jax
import numpy as np

from diamond.runtime.data.dataset import (
    ALL_ROWS,
    Batch,
    Fingerprint,
    concat_batches,
    select_rows,
    with_batch_size,
)
from diamond.runtime.data.sampling import Integers
from diamond.runtime.data.sites import SiteCounts
from diamond.runtime.data.table.examples import ExampleReader
from diamond.runtime.data.table.layout import count_row_bytes
from diamond.runtime.data.table.order import BlockOrder
from diamond.runtime.data.table.source import count_rows
from diamond.runtime.data.table.stats import map_blocks
from diamond.runtime.failures import DataError

# Approximate cap on evaluation examples, enough to measure an accuracy to about 0.2%.
MAX_HELD_OUT = 100_000


class StreamedTable:
    """A `Dataset` that reads the blocks of a table on demand, in shuffled epochs.

    Args:
        examples: Reader that converts blocks to examples.
        batch: Number of examples per step.
        seed: Shuffling seed.
        class_counts: Number of training examples per class.

    Attributes:
        num_examples: Number of training examples.
        classes: Number of classes, or None for regression and binary cross-entropy.
        fingerprint: Digests that identify the files.
        counts: Example counts. Only held-out rows that are evaluated are included.

    Raises:
        DataError: If `batch` exceeds the size of the training set.
    """

    def __init__(
        self,
        examples: ExampleReader,
        batch: int,
        seed: int,
        class_counts: dict[int, int],
    ) -> None:
        self.classes = examples.classes.num_classes
        self.fingerprint: Fingerprint = examples.fingerprint
        self._examples = examples
        rows = count_rows(examples.blocks) - np.array(examples.num_held_out)
        self.num_examples = int(rows.sum())
        if batch > self.num_examples:
            raise DataError(
                f"`batch = {batch}` exceeds the {self.num_examples:,} training "
                "examples: reduce the batch size"
            )
        self._held_out_blocks = _choose_eval_blocks(np.array(examples.num_held_out))
        self.counts = SiteCounts(
            self.num_examples,
            sum(examples.num_held_out[block] for block in self._held_out_blocks),
            dict(sorted(class_counts.items(), key=lambda pair: -pair[1])),
        )
        row_size = count_row_bytes(examples.inputs.width)
        self._order = BlockOrder(rows, batch, seed, row_size)
        pool = ThreadPoolExecutor(os.cpu_count(), "diamond-table")
        self._lanes = [
            _LaneReader(examples, self._order, lane, pool)
            for lane in range(len(self._order.lane_bounds) - 1)
        ]

    def batch_at(self, step: int, rows: slice = ALL_ROWS) -> Batch:
        """Returns `rows` of a step's batch, reading only the overlapping lanes."""
        epoch, step_in_epoch = divmod(step, self._order.steps_per_epoch)
        start, stop, _ = rows.indices(self._order.batch)
        reads = []
        for index, lane in enumerate(self._lanes):
            lane_start, lane_stop = self._order.lane_bounds[index : index + 2].tolist()
            overlap = range(max(start, lane_start), min(stop, lane_stop))
            if overlap:
                # Convert the batch row to an offset into this lane's epoch.
                num_consumed = step_in_epoch * (lane_stop - lane_start)
                offset = num_consumed + overlap.start - lane_start
                # Start all lanes before waiting for any, so that they load in parallel.
                lane.prefetch(epoch, offset)
                reads.append((lane, offset, len(overlap)))
        if not reads:  # there are more processes than rows in a batch
            return self._examples.make_empty_batch()
        parts = []
        for lane, offset, num_rows in reads:
            parts += lane.read(epoch, offset, offset + num_rows)
        return concat_batches(parts)

    def held_out(self) -> Batch:
        """Returns the held-out examples of evenly spaced blocks, read on first use."""
        return self._held_out

    @functools.cached_property
    def _held_out(self) -> Batch:
        def read(index: int) -> Batch:
            arrays, is_held_out = self._examples.read(index)
            return select_rows(arrays, np.flatnonzero(is_held_out))

        # If nothing is held out, block 0 supplies a batch of zero rows.
        return concat_batches(list(map_blocks(read, self._held_out_blocks or [0])))

    def example_shapes(self) -> dict[str, jax.ShapeDtypeStruct]:
        """Returns the shapes and dtypes of a batch, without reading a block."""
        return with_batch_size(self._examples.make_empty_batch(), self._order.batch)


def _choose_eval_blocks(num_held_out: Integers) -> list[int]:
    """Picks evenly spaced blocks with up to about `MAX_HELD_OUT` held-out rows."""
    blocks = np.flatnonzero(num_held_out)
    fraction = min(1.0, MAX_HELD_OUT / max(int(num_held_out.sum()), 1))
    indices = np.linspace(0, len(blocks) - 1, int(np.ceil(len(blocks) * fraction)))
    return [int(block) for block in blocks[indices.astype(np.int64)]]


class _LaneReader:
    """Reads the rows of one lane, loading one tick ahead.

    All state is a cache, so steps may be requested in any order.
    """

    def __init__(
        self,
        examples: ExampleReader,
        order: BlockOrder,
        lane: int,
        pool: ThreadPoolExecutor,
    ) -> None:
        self._examples = examples
        self._order = order
        self._lane = lane
        self._pool = pool
        # Keyed by (epoch, tick).
        self._ticks: dict[tuple[int, int], Future[Batch]] = {}
        # Pieces that later ticks will use, keyed by (epoch, block position, age).
        self._pieces: dict[tuple[int, int, int], Batch] = {}
        self._lock = threading.Lock()

    def prefetch(self, epoch: int, start: int) -> None:
        """Starts loading the tick that contains row `start`, without blocking."""
        ends = self._order.lane_epoch(epoch, self._lane).tick_ends
        self._submit((epoch, int(np.searchsorted(ends, start, "right"))))

    def read(self, epoch: int, start: int, stop: int) -> list[Batch]:
        """Returns the lane's rows [start, stop) of an epoch, one batch per tick."""
        parts = []
        tick_ends = self._order.lane_epoch(epoch, self._lane).tick_ends
        while start < stop:
            tick = int(np.searchsorted(tick_ends, start, "right"))
            tick_start = int(tick_ends[tick - 1]) if tick else 0
            end = min(stop, int(tick_ends[tick]))
            rows = slice(start - tick_start, end - tick_start)
            parts.append(select_rows(self._await_tick(epoch, tick), rows))
            start = end
        return parts

    def _await_tick(self, epoch: int, tick: int) -> Batch:
        arrays = self._submit((epoch, tick)).result()
        is_last = tick + 1 == len(self._order.lane_epoch(epoch, self._lane).tick_ends)
        next_tick = (epoch + 1, 0) if is_last else (epoch, tick + 1)
        # Read ahead by one tick and drop all other ticks.
        self._ticks = {key: self._submit(key) for key in ((epoch, tick), next_tick)}
        return arrays

    def _submit(self, key: tuple[int, int]) -> Future[Batch]:
        if key not in self._ticks:
            self._ticks[key] = self._pool.submit(self._read_tick, *key)
        return self._ticks[key]

    def _read_tick(self, epoch: int, tick: int) -> Batch:
        pieces = self._order.lane_epoch(epoch, self._lane).pieces(tick)
        positions = [piece.position for piece in pieces]
        # Adjacent ticks share most blocks, so concurrent loads would read them twice.
        with self._lock:
            # Evict first to limit peak memory: a new epoch replaces every block.
            self._pieces = {
                (piece_epoch, position, age): piece
                for (piece_epoch, position, age), piece in self._pieces.items()
                if piece_epoch == epoch and position in positions
            }
            parts = []
            for age, position in enumerate(positions):
                if (epoch, position, age) not in self._pieces:
                    self._read_block(epoch, position, age)
                # Each piece belongs to exactly one tick, so it can leave the cache.
                parts.append(self._pieces.pop((epoch, position, age)))
        size = sum(len(part["y"]) for part in parts)
        order = self._order.shuffle_tick(epoch, self._lane, tick, size)
        return select_rows(concat_batches(parts), order)

    def _read_block(self, epoch: int, position: int, first_age: int) -> None:
        """Reads and shuffles a block, and caches its pieces from `first_age` on."""
        lane = self._order.lane_epoch(epoch, self._lane)
        block = int(lane.blocks[position])
        bounds = lane.bounds[position].tolist()
        arrays, is_held_out = self._examples.read(block)
        train_rows = np.flatnonzero(~is_held_out)
        rows = train_rows[self._order.shuffle_block(epoch, block, len(train_rows))]
        for age in range(first_age, len(bounds) - 1):
            piece = rows[bounds[age] : bounds[age + 1]]
            self._pieces[epoch, position, age] = select_rows(arrays, piece)
