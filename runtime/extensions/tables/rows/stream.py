"""Streams a table that is too large for memory, a few row blocks at a time.

`BlockOrder` defines the shuffle and this module performs the reads. Each batch is split
into *lanes*, row ranges that are fed by different blocks. A lane's rows arrive in
*ticks*: shuffled buffers that hold one *portion* from each of several blocks. A block's
*age* is the number of ticks since it was first used, and says which of its portions a
tick takes: the first at age 0, the second at age 1, and so on. While one tick is
consumed, a thread pool loads the next.
"""

import functools
import itertools
import os
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field

import jax
import numpy as np

from diamond.runtime.core.data.dataset import (
    ALL_ROWS,
    Batch,
    check_batch_size,
    concat_batches,
    make_batch_shapes,
    select_rows,
)
from diamond.runtime.core.data.sampling import Integers
from diamond.runtime.core.data.sites.dataset import SiteCounts
from diamond.runtime.extensions.tables.files.source import count_rows, map_in_threads
from diamond.runtime.extensions.tables.rows.examples import ExampleReader
from diamond.runtime.extensions.tables.rows.inputs import InputEncoder
from diamond.runtime.extensions.tables.rows.layout import count_row_bytes
from diamond.runtime.extensions.tables.rows.order import BlockOrder

# If a table has more held-out rows than this, only about this many are evaluated. That
# is enough to measure an accuracy to about 0.2%.
MAX_HELD_OUT = 100_000
# The held-out examples form one array, in which one-hot categories can be very wide. If
# the one-hot columns would take more bytes than this, fewer rows are evaluated.
MAX_ONE_HOT_BYTES = 128 * 2**20


class StreamedTable:
    """A `Dataset` that reads the blocks of a table on demand, in shuffled epochs.

    Args:
        reader: Reader that converts blocks to examples.
        batch_size: Number of examples per step.
        seed: Shuffling seed.
        class_counts: Number of training examples per class.

    Attributes:
        num_examples: Number of training examples.
        train_counts: Number of training examples in each block.
        num_classes: Number of classes. None for regression and binary cross-entropy.
        fingerprint: Digests that identify the files.
        counts: The numbers of training examples, of held-out examples and of examples
            in each class. The held-out number covers only the rows that are evaluated.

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
        self.fingerprint = reader.fingerprint
        self._reader = reader
        held_out_counts = np.array(reader.split.counts)
        self.train_counts = train_counts = count_rows(reader.blocks) - held_out_counts
        self.num_examples = int(train_counts.sum())
        check_batch_size(batch_size, self.num_examples)
        self._held_out_blocks = _choose_held_out_blocks(held_out_counts)
        num_held_out = int(held_out_counts[self._held_out_blocks].sum())
        self._held_out_rows = thin_held_out(num_held_out, reader.encoder)
        self.counts = SiteCounts(
            self.num_examples,
            len(self._held_out_rows),
            dict(Counter(class_counts).most_common()),
        )
        text = reader.encoder.text
        row_bytes = text.row_bytes if text else count_row_bytes(reader.encoder.width)
        self._order = BlockOrder(train_counts, batch_size, seed, row_bytes)
        pool = ThreadPoolExecutor(os.cpu_count(), "diamond-table")
        self._lanes = [
            _LaneReader(reader, self._order, lane, pool)
            for lane in range(len(self._order.lane_bounds) - 1)
        ]

    def batch_at(self, step: int, rows: slice = ALL_ROWS) -> Batch:
        """Returns `rows` of a step's batch, and reads only the lanes that have them."""
        epoch, step_in_epoch = divmod(step, self._order.steps_per_epoch)
        start, stop, _ = rows.indices(self._order.batch_size)
        lane_rows = {}
        lane_bounds = itertools.pairwise(self._order.lane_bounds.tolist())
        for lane, (lane_start, lane_stop) in zip(self._lanes, lane_bounds, strict=True):
            overlap = range(max(start, lane_start), min(stop, lane_stop))
            if overlap:
                # A row of the batch is converted to an offset into this lane's epoch.
                num_consumed = step_in_epoch * (lane_stop - lane_start)
                offset = num_consumed + overlap.start - lane_start
                # All lanes start before any is waited for, so that they load in
                # parallel.
                lane.prefetch(epoch, offset)
                lane_rows[lane] = range(offset, offset + len(overlap))
        # No lane overlaps if there are more processes than rows in a batch.
        if not lane_rows:
            return self._reader.make_empty_batch()
        batches = []
        for lane, span in lane_rows.items():
            batches += lane.read(epoch, span.start, span.stop)
        return self._expand(concat_batches(batches))

    def held_out(self) -> Batch:
        """Returns the held-out examples of evenly spaced blocks, read on first use."""
        return self._held_out

    @functools.cached_property
    def _held_out(self) -> Batch:
        def read(block_index: int) -> Batch:
            slabs = self._reader.iter_slabs(block_index)
            return concat_batches([select_rows(x, np.flatnonzero(m)) for x, m in slabs])

        if not self._held_out_blocks:
            return self._reader.make_empty_batch()
        batch = concat_batches(list(map_in_threads(read, self._held_out_blocks)))
        return self._expand(select_rows(batch, self._held_out_rows))

    def iter_chunks(self, block_index: int, size: int) -> Iterator[Batch]:
        """Yields the training rows of a block in order, at most `size` at a time."""
        for examples, is_held_out in self._reader.iter_slabs(block_index):
            if is_held_out.any():
                rows = np.flatnonzero(~is_held_out)
                # Unlike `select_rows`, this indexing keeps the matrix column-major, as
                # it was read for learning by sums.
                examples = {k: x.T.take(rows, axis=-1).T for k, x in examples.items()}
            for start in range(0, len(examples["y"]), size):
                yield self._expand(select_rows(examples, slice(start, start + size)))

    def _expand(self, batch: Batch) -> Batch:
        return {**batch, "x": self._reader.encoder.expand(batch["x"])}

    def example_shapes(self) -> dict[str, jax.ShapeDtypeStruct]:
        """Returns the shapes and dtypes of a batch, without reading a block."""
        return make_batch_shapes(
            self._reader.make_empty_batch(), self._order.batch_size
        )


def thin_held_out(num_rows: int, encoder: InputEncoder) -> Integers:
    """Picks evenly spaced held-out rows, as many as `MAX_ONE_HOT_BYTES` allows."""
    row_bytes = 4 * (encoder.width - encoder.layout.numeric_width)
    count = min(num_rows, MAX_ONE_HOT_BYTES // row_bytes) if row_bytes else num_rows
    return np.arange(count) * num_rows // max(count, 1)


def _choose_held_out_blocks(held_out_counts: Integers) -> list[int]:
    """Picks evenly spaced blocks with up to about `MAX_HELD_OUT` held-out rows."""
    blocks = np.flatnonzero(held_out_counts)
    fraction = min(1.0, MAX_HELD_OUT / max(int(held_out_counts.sum()), 1))
    indices = np.linspace(0, len(blocks) - 1, int(np.ceil(len(blocks) * fraction)))
    return [int(block) for block in blocks[indices.astype(np.int64)]]


@dataclass(eq=False)
class _LaneReader:
    """Reads the rows of one lane, loading one tick ahead.

    The reader keeps nothing that it cannot read again, so steps may be requested in any
    order.
    """

    reader: ExampleReader
    order: BlockOrder
    lane_index: int
    pool: ThreadPoolExecutor
    # The ticks that are loaded or loading are keyed by (epoch, tick).
    _ticks: dict[tuple[int, int], Future[Batch]] = field(default_factory=dict)
    # The portions that later ticks will use are keyed by (epoch, block position), and
    # then by age.
    _portions: dict[tuple[int, int], dict[int, Batch]] = field(default_factory=dict)
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def prefetch(self, epoch: int, start: int) -> None:
        """Starts loading the tick that contains row `start`, without blocking."""
        tick_ends = self.order.schedule_lane(epoch, self.lane_index).tick_ends
        self._submit((epoch, int(np.searchsorted(tick_ends, start, "right"))))

    def read(self, epoch: int, start: int, stop: int) -> list[Batch]:
        """Returns the lane's rows [start, stop) of an epoch, one batch per tick."""
        batches = []
        tick_ends = self.order.schedule_lane(epoch, self.lane_index).tick_ends
        while start < stop:
            tick = int(np.searchsorted(tick_ends, start, "right"))
            tick_start = int(tick_ends[tick - 1]) if tick else 0
            examples = self._submit((epoch, tick)).result()
            rows = slice(start - tick_start, stop - tick_start)
            batches.append(select_rows(examples, rows))
            start = int(tick_ends[tick])
            # The next tick starts loading, and all ticks but these two are dropped.
            is_last = tick + 1 == len(tick_ends)
            next_tick = (epoch + 1, 0) if is_last else (epoch, tick + 1)
            self._ticks = {key: self._submit(key) for key in ((epoch, tick), next_tick)}
        return batches

    def _submit(self, key: tuple[int, int]) -> Future[Batch]:
        if key not in self._ticks:
            self._ticks[key] = self.pool.submit(self._read_tick, *key)
        return self._ticks[key]

    def _read_tick(self, epoch: int, tick: int) -> Batch:
        """Collects a tick's portion of each interleaved block, and shuffles them."""
        schedule = self.order.schedule_lane(epoch, self.lane_index)
        keys = [(epoch, position) for position in schedule.list_positions(tick)]
        portions = []
        # Adjacent ticks share most blocks. The lock keeps two ticks that load at the
        # same time from both reading them.
        with self._lock:
            # The cached portions of blocks that this tick does not use are dropped
            # before new blocks are read. A new epoch replaces all of the lane's blocks
            # at once, so keeping the old portions until then could double the memory.
            self._portions = {key: self._portions.get(key, {}) for key in keys}
            for age, key in enumerate(keys):
                if age not in self._portions[key]:
                    self._portions[key] |= self._read_portions(*key, first_age=age)
                # Each portion belongs to exactly one tick, so it can leave the cache.
                portions.append(self._portions[key].pop(age))
        num_rows = sum(len(portion["y"]) for portion in portions)
        order = self.order.shuffle_tick(epoch, self.lane_index, tick, num_rows)
        return select_rows(concat_batches(portions), order)

    def _read_portions(
        self, epoch: int, position: int, first_age: int
    ) -> dict[int, Batch]:
        """Reads and shuffles a block, and returns its portions from `first_age` on."""
        schedule = self.order.schedule_lane(epoch, self.lane_index)
        block_index = int(schedule.blocks[position])
        bounds = schedule.bounds[position].tolist()
        examples, is_held_out = self.reader.read(block_index)
        rows = np.flatnonzero(~is_held_out)
        rows = rows[self.order.shuffle_block(epoch, block_index, len(rows))]
        return {
            age: select_rows(examples, rows[bounds[age] : bounds[age + 1]])
            for age in range(first_age, len(bounds) - 1)
        }
