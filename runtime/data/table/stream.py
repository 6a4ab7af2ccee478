"""Large tables, of which only some blocks are in memory at a time."""

import functools
import os
import threading
from concurrent.futures import Future, ThreadPoolExecutor

import jax
import numpy as np

from diamond.runtime.data.dataset import ALL_ROWS, WEIGHT, Batch, Fingerprint
from diamond.runtime.data.sampling import Integers
from diamond.runtime.data.sites import SiteCounts
from diamond.runtime.data.table.examples import Examples
from diamond.runtime.data.table.order import BlockOrder
from diamond.runtime.data.table.survey import map_blocks
from diamond.runtime.failures import DataError

# Held-out examples that are evaluated, from blocks all over the table: enough to know a
# share of 50 % to 0.2 %.
MAX_HELD_OUT = 100_000


class StreamedTable:
    """A table whose blocks are read when a step needs them, in shuffled epochs.

    Attributes:
        num_examples: The number of examples to train on.
        classes: The number of classes; None where targets are numbers.
        fingerprint: What identifies the files.
        counts: The numbers of examples, of those held out the evaluated ones.

    Args:
        examples: The examples.
        batch: Examples a step.
        seed: Seed of the order.
        by_class: The examples to train on of each class.

    Raises:
        DataError: If a batch takes more examples than there are to train on.
    """

    def __init__(
        self, examples: Examples, batch: int, seed: int, by_class: dict[int, int]
    ) -> None:
        self.classes = examples.classes.num_classes
        self.fingerprint: Fingerprint = examples.fingerprint
        self._examples = examples
        rows = np.array([block.num_rows for block in examples.blocks])
        rows -= examples.num_held_out
        self.num_examples = int(rows.sum())
        if batch > rows.sum():
            raise DataError(
                f"`batch = {batch}` takes more than the {rows.sum():,} examples to "
                "train on: make the batch smaller"
            )
        self._held_out_blocks = _choose_blocks(np.array(examples.num_held_out))
        self.counts = SiteCounts(
            self.num_examples,
            sum(examples.num_held_out[block] for block in self._held_out_blocks),
            dict(sorted(by_class.items(), key=lambda pair: -pair[1])),
        )
        self._order = BlockOrder(rows, batch, seed, 4 * (examples.inputs.width + 1))
        pool = ThreadPoolExecutor(os.cpu_count(), "diamond-table")
        self._lanes = [
            _Lane(examples, self._order, lane, pool)
            for lane in range(len(self._order.edges) - 1)
        ]

    def batch_at(self, step: int, rows: slice = ALL_ROWS) -> Batch:
        """Returns the batch of a step, counted from 0, or some rows of it.

        Only the blocks of the lanes in question are read.
        """
        epoch, step = divmod(step, self._order.steps)
        first, last, _ = rows.indices(self._order.batch)
        edges = self._order.edges.tolist()
        reads = []
        for lane, start, stop in zip(self._lanes, edges[:-1], edges[1:], strict=True):
            low, high = max(first, start), min(last, stop)
            if low < high:
                begin = step * (stop - start) + low - start
                lane.prepare(epoch, begin)  # all lanes at once, before the first waits
                reads.append((lane, begin, begin + high - low))
        parts = [
            part for lane, begin, end in reads for part in lane.read(epoch, begin, end)
        ]
        if not parts:  # with more processes than rows, some have none
            return {name: array[:0] for name, array in self.held_out().items()}
        return {name: np.concatenate([p[name] for p in parts]) for name in parts[0]}

    def held_out(self) -> Batch:
        """Returns held-out examples from blocks that are evenly spaced."""
        return self._held_out

    @functools.cached_property
    def _held_out(self) -> Batch:
        def read(index: int) -> Batch:
            arrays, _, held_out = self._examples.read(index)
            return {name: array[held_out] for name, array in arrays.items()}

        # Without any, an empty part of the first block has the shapes.
        parts = list(map_blocks(read, self._held_out_blocks or [0]))
        return {name: np.concatenate([p[name] for p in parts]) for name in parts[0]}

    def example_shapes(self) -> dict[str, jax.ShapeDtypeStruct]:
        """Returns the shapes and types of a batch."""
        batch, width = self._order.batch, self._examples.inputs.width
        kind = np.float32 if self.classes is None else np.int32
        shapes = {
            "x": jax.ShapeDtypeStruct((batch, width), np.float32),
            "y": jax.ShapeDtypeStruct((batch,), kind),
        }
        if self._examples.has_weights:
            shapes[WEIGHT] = jax.ShapeDtypeStruct((batch,), np.float32)
        return shapes


def _choose_blocks(num_held_out: Integers) -> list[int]:
    """Returns the blocks whose held-out rows are evaluated, all over the table."""
    blocks = np.flatnonzero(num_held_out)
    share = min(1.0, MAX_HELD_OUT / max(int(num_held_out.sum()), 1))
    chosen = np.linspace(0, len(blocks) - 1, int(np.ceil(len(blocks) * share)))
    return [int(block) for block in blocks[chosen.astype(np.int64)]]


class _Lane:
    """Reads one lane's blocks, and the next tick while the last one is in use.

    What it keeps only saves time: any step gives the same rows without it.
    """

    def __init__(
        self, examples: Examples, order: BlockOrder, lane: int, pool: ThreadPoolExecutor
    ) -> None:
        self._examples, self._order, self._lane = examples, order, lane
        self._pool = pool
        self._ticks: dict[tuple[int, int], Future[Batch]] = {}
        # By epoch, the place of their block, and their number in it.
        self._pieces: dict[tuple[int, int, int], Batch] = {}
        self._lock = threading.Lock()

    def prepare(self, epoch: int, start: int) -> None:
        """Begins to read what a row needs, without waiting for it."""
        ends = self._order.lane_epoch(epoch, self._lane).ends
        self._submit((epoch, int(np.searchsorted(ends, start, "right"))))

    def read(self, epoch: int, start: int, stop: int) -> list[Batch]:
        """Returns some of the rows that the lane has in an epoch, in parts."""
        parts, ends = [], self._order.lane_epoch(epoch, self._lane).ends
        while start < stop:
            tick = int(np.searchsorted(ends, start, "right"))
            begin = int(ends[tick - 1]) if tick else 0
            rows = slice(start - begin, min(stop, int(ends[tick])) - begin)
            arrays = self._find_tick(epoch, tick)
            parts.append({name: array[rows] for name, array in arrays.items()})
            start = begin + rows.stop
        return parts

    def _find_tick(self, epoch: int, tick: int) -> Batch:
        arrays = self._submit((epoch, tick)).result()
        is_last = tick + 1 == len(self._order.lane_epoch(epoch, self._lane).ends)
        following = (epoch + 1, 0) if is_last else (epoch, tick + 1)
        self._submit(following)
        kept = {(epoch, tick), following}
        self._ticks = {key: self._ticks[key] for key in kept}
        return arrays

    def _submit(self, key: tuple[int, int]) -> Future[Batch]:
        if key not in self._ticks:
            self._ticks[key] = self._pool.submit(self._read_tick, *key)
        return self._ticks[key]

    def _read_tick(self, epoch: int, tick: int) -> Batch:
        pieces = self._order.lane_epoch(epoch, self._lane).pieces(tick)
        places = [piece.place for piece in pieces]
        # Not two ticks at once, which share most blocks and would read them twice.
        with self._lock:
            # Before others are read: at the end of an epoch, all of them change.
            self._pieces = {
                key: piece
                for key, piece in self._pieces.items()
                if key[0] == epoch and key[1] in places
            }
            parts = []
            for number, place in enumerate(places):
                if (epoch, place, number) not in self._pieces:
                    self._read_block(epoch, place, number)
                # Later ticks only need the pieces after it.
                parts.append(self._pieces.pop((epoch, place, number)))
        size = sum(len(part["y"]) for part in parts)
        order = self._order.shuffle_tick(epoch, self._lane, tick, size)
        return {
            name: np.take(np.concatenate([part[name] for part in parts]), order, axis=0)
            for name in parts[0]
        }

    def _read_block(self, epoch: int, place: int, first: int) -> None:
        """Reads the pieces of a block from a certain one on."""
        lane = self._order.lane_epoch(epoch, self._lane)
        block, cuts = int(lane.blocks[place]), lane.cuts[place].tolist()
        arrays, train_rows, _ = self._examples.read(block)
        rows = train_rows[self._order.shuffle_block(epoch, block, len(train_rows))]
        for number in range(first, len(cuts) - 1):
            piece = rows[cuts[number] : cuts[number + 1]]
            self._pieces[epoch, place, number] = {
                name: np.take(array, piece, axis=0) for name, array in arrays.items()
            }
