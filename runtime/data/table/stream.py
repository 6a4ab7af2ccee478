"""Streams a table that is too large for memory, a few row blocks at a time.

`BlockOrder` defines the shuffle and this module performs the reads. Each batch is split
into *lanes*, row ranges that are fed by different blocks. A lane's rows arrive in
*ticks*: shuffled buffers that hold one *piece* from each of several blocks. A block's
*age* is the number of ticks since it was first used, and selects its piece. While one
tick is consumed, a thread pool loads the next.
"""

import functools
import itertools
import os
import threading
from collections import Counter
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
from diamond.runtime.data.table.source import count_rows, map_in_threads
from diamond.runtime.failures import DataError

# Approximate cap on evaluation examples, enough to measure an accuracy to about 0.2%.
MAX_HELD_OUT = 100_000


class StreamedTable:
    """A `Dataset` that reads the blocks of a table on demand, in shuffled epochs.

    Args:
        reader: Reader that converts blocks to examples.
        batch_size: Number of examples per step.
        seed: Shuffling seed.
        class_counts: Number of training examples per class.

    Attributes:
        num_examples: Number of training examples.
        num_classes: Number of classes. None for regression and binary cross-entropy.
        fingerprint: Digests that identify the files.
        counts: Example counts. Only held-out rows that are evaluated are included.

    Raises:
        DataError: If `batch_size` exceeds the size of the training set.
    """

    def __init__(
        self,
        reader: ExampleReader,
        batch_size: int,
        seed: int,
        class_counts: dict[int, int],
    ) -> None:
        self.num_classes = reader.class_encoding.num_classes
        self.fingerprint: Fingerprint = reader.fingerprint
        self._reader = reader
        train_counts = count_rows(reader.blocks) - reader.held_out_counts
        self.num_examples = int(train_counts.sum())
        if batch_size > self.num_examples:
            raise DataError(
                f"`batch = {batch_size}` exceeds the {self.num_examples:,} training "
                "examples: reduce the batch size"
            )
        self._held_out_blocks = _choose_held_out_blocks(reader.held_out_counts)
        self.counts = SiteCounts(
            self.num_examples,
            int(reader.held_out_counts[self._held_out_blocks].sum()),
            dict(Counter(class_counts).most_common()),
        )
        row_bytes = count_row_bytes(reader.input_encoder.width)
        self._order = BlockOrder(train_counts, batch_size, seed, row_bytes)
        pool = ThreadPoolExecutor(os.cpu_count(), "diamond-table")
        self._lanes = [
            _LaneReader(reader, self._order, lane, pool)
            for lane in range(len(self._order.lane_bounds) - 1)
        ]

    def batch_at(self, step: int, rows: slice = ALL_ROWS) -> Batch:
        """Returns `rows` of a step's batch, reading only the overlapping lanes."""
        epoch, step_in_epoch = divmod(step, self._order.steps_per_epoch)
        start, stop, _ = rows.indices(self._order.batch_size)
        lane_rows = {}
        lane_bounds = itertools.pairwise(self._order.lane_bounds.tolist())
        for lane, (lane_start, lane_stop) in zip(self._lanes, lane_bounds, strict=True):
            overlap = range(max(start, lane_start), min(stop, lane_stop))
            if overlap:
                # Convert the batch row to an offset into this lane's epoch.
                num_consumed = step_in_epoch * (lane_stop - lane_start)
                offset = num_consumed + overlap.start - lane_start
                # Start all lanes before waiting for any, so that they load in parallel.
                lane.prefetch(epoch, offset)
                lane_rows[lane] = range(offset, offset + len(overlap))
        if not lane_rows:  # there are more processes than rows in a batch
            return self._reader.make_empty_batch()
        batches = []
        for lane, span in lane_rows.items():
            batches += lane.read(epoch, span.start, span.stop)
        return concat_batches(batches)

    def held_out(self) -> Batch:
        """Returns the held-out examples of evenly spaced blocks, read on first use."""
        return self._held_out

    @functools.cached_property
    def _held_out(self) -> Batch:
        def read(block_index: int) -> Batch:
            examples, is_held_out = self._reader.read(block_index)
            return select_rows(examples, np.flatnonzero(is_held_out))

        # If nothing is held out, block 0 supplies a batch of zero rows.
        return concat_batches(list(map_in_threads(read, self._held_out_blocks or [0])))

    def example_shapes(self) -> dict[str, jax.ShapeDtypeStruct]:
        """Returns the shapes and dtypes of a batch, without reading a block."""
        return with_batch_size(self._reader.make_empty_batch(), self._order.batch_size)


def _choose_held_out_blocks(held_out_counts: Integers) -> list[int]:
    """Picks evenly spaced blocks with up to about `MAX_HELD_OUT` held-out rows."""
    blocks = np.flatnonzero(held_out_counts)
    fraction = min(1.0, MAX_HELD_OUT / max(int(held_out_counts.sum()), 1))
    indices = np.linspace(0, len(blocks) - 1, int(np.ceil(len(blocks) * fraction)))
    return [int(block) for block in blocks[indices.astype(np.int64)]]


class _LaneReader:
    """Reads the rows of one lane, loading one tick ahead.

    All state is a cache, so steps may be requested in any order.
    """

    def __init__(
        self,
        reader: ExampleReader,
        order: BlockOrder,
        lane_index: int,
        pool: ThreadPoolExecutor,
    ) -> None:
        self._reader = reader
        self._order = order
        self._lane_index = lane_index
        self._pool = pool
        # Keyed by (epoch, tick).
        self._ticks: dict[tuple[int, int], Future[Batch]] = {}
        # Pieces that later ticks will use, keyed by (epoch, block position), then age.
        self._pieces: dict[tuple[int, int], dict[int, Batch]] = {}
        self._lock = threading.Lock()

    def prefetch(self, epoch: int, start: int) -> None:
        """Starts loading the tick that contains row `start`, without blocking."""
        tick_ends = self._order.schedule_lane(epoch, self._lane_index).tick_ends
        self._submit((epoch, int(np.searchsorted(tick_ends, start, "right"))))

    def read(self, epoch: int, start: int, stop: int) -> list[Batch]:
        """Returns the lane's rows [start, stop) of an epoch, one batch per tick."""
        batches = []
        tick_ends = self._order.schedule_lane(epoch, self._lane_index).tick_ends
        while start < stop:
            tick = int(np.searchsorted(tick_ends, start, "right"))
            tick_start = int(tick_ends[tick - 1]) if tick else 0
            end = min(stop, int(tick_ends[tick]))
            rows = slice(start - tick_start, end - tick_start)
            batches.append(select_rows(self._await_tick(epoch, tick), rows))
            start = end
        return batches

    def _await_tick(self, epoch: int, tick: int) -> Batch:
        examples = self._submit((epoch, tick)).result()
        num_ticks = len(self._order.schedule_lane(epoch, self._lane_index).tick_ends)
        next_tick = (epoch, tick + 1) if tick + 1 < num_ticks else (epoch + 1, 0)
        # Read ahead by one tick and drop all other ticks.
        self._ticks = {key: self._submit(key) for key in ((epoch, tick), next_tick)}
        return examples

    def _submit(self, key: tuple[int, int]) -> Future[Batch]:
        if key not in self._ticks:
            self._ticks[key] = self._pool.submit(self._read_tick, *key)
        return self._ticks[key]

    def _read_tick(self, epoch: int, tick: int) -> Batch:
        schedule = self._order.schedule_lane(epoch, self._lane_index)
        keys = [(epoch, position) for position in schedule.list_positions(tick)]
        pieces = []
        # Adjacent ticks share most blocks, so concurrent loads would read them twice.
        with self._lock:
            # Evict first to limit peak memory: a new epoch replaces every block.
            self._pieces = {key: self._pieces.get(key, {}) for key in keys}
            for age, key in enumerate(keys):
                if age not in self._pieces[key]:
                    self._pieces[key] |= self._read_pieces(*key, first_age=age)
                # Each piece belongs to exactly one tick, so it can leave the cache.
                pieces.append(self._pieces[key].pop(age))
        num_rows = sum(len(piece["y"]) for piece in pieces)
        order = self._order.shuffle_tick(epoch, self._lane_index, tick, num_rows)
        return select_rows(concat_batches(pieces), order)

    def _read_pieces(
        self, epoch: int, position: int, first_age: int
    ) -> dict[int, Batch]:
        """Reads and shuffles a block, and returns its pieces from `first_age` on."""
        schedule = self._order.schedule_lane(epoch, self._lane_index)
        block_index = int(schedule.blocks[position])
        bounds = schedule.bounds[position].tolist()
        examples, is_held_out = self._reader.read(block_index)
        rows = np.flatnonzero(~is_held_out)
        rows = rows[self._order.shuffle_block(epoch, block_index, len(rows))]
        return {
            age: select_rows(examples, rows[bounds[age] : bounds[age + 1]])
            for age in range(first_age, len(bounds) - 1)
        }
