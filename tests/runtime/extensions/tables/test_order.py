"""The order of examples in blocks: each comes once an epoch, and well mixed."""

import itertools

import numpy as np
import pytest

from diamond.runtime.extensions.tables.rows import order as order_module
from diamond.runtime.extensions.tables.rows.order import BlockOrder

ROWS = np.array([50, 0, 70, 31, 64, 58, 90, 12, 77, 49])


def read(order: BlockOrder, epoch: int, lane: int) -> list[tuple[int, int]]:
    """Returns the (block, row) of all examples of a lane, in their order."""
    part, examples = order.schedule_lane(epoch, lane), []
    for tick in range(len(part.tick_ends)):
        rows = []
        for age, position in enumerate(part.list_positions(tick)):
            block = int(part.blocks[position])
            start, stop = part.bounds[position, age : age + 2]
            shuffled = order.shuffle_block(epoch, block, int(ROWS[block]))
            rows += [(block, int(r)) for r in shuffled[start:stop]]
        examples += [rows[i] for i in order.shuffle_tick(epoch, lane, tick, len(rows))]
        assert len(examples) == part.tick_ends[tick]
    return examples


@pytest.mark.parametrize(("batch", "window"), [(20, 0), (20, 2**30), (3, 2**30)])
def test_an_epoch_has_each_example_once(
    batch: int, window: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(order_module, "SHUFFLE_BYTES", window)
    order = BlockOrder(ROWS, batch, seed=1, row_bytes=4)
    for epoch in (0, 1):
        lanes = [read(order, epoch, lane) for lane in range(len(order.lane_bounds) - 1)]
        sizes = np.diff(order.lane_bounds) * order.steps_per_epoch
        assert [len(lane) for lane in lanes] == sizes.tolist()
        examples = [example for lane in lanes for example in lane]
        assert len(set(examples)) == len(examples) == sum(ROWS) // batch * batch


def test_epochs_and_seeds_differ() -> None:
    orders = {
        tuple(read(BlockOrder(ROWS, 20, seed, 4), epoch, 0))
        for seed in (0, 1)
        for epoch in (0, 1)
    }
    assert len(orders) == 4


def test_a_lane_mixes_its_blocks() -> None:
    rows = np.full(64, 100)
    order = BlockOrder(rows, 8, seed=0, row_bytes=4)
    part = order.schedule_lane(0, 0)
    assert [len(part.list_positions(tick)) for tick in (0, 7)] == [8, 8]
    # Each block in turn is the youngest, so that a tick needs one new block.
    places = [set(part.list_positions(tick)) for tick in range(8)]
    assert all(len(a | b) <= 9 for a, b in itertools.pairwise(places))


def test_batches_of_sorted_files_are_even() -> None:
    """The second half of the blocks gives about half of each batch."""
    rows, batch = np.full(480, 400), 512
    order = BlockOrder(rows, batch, seed=0, row_bytes=2**14)  # 3 blocks a lane
    lanes = []
    for lane in range(8):
        part, blocks = order.schedule_lane(0, lane), []
        for tick in range(len(part.tick_ends)):
            positions = part.list_positions(tick)
            assert len(positions) == 3
            counts = np.diff(part.bounds)[positions, range(3)]
            numbers = np.repeat(part.blocks[positions], counts)
            blocks.append(numbers[order.shuffle_tick(0, lane, tick, len(numbers))])
        lanes.append(np.concatenate(blocks).reshape(order.steps_per_epoch, -1))
    shares = (np.concatenate(lanes, axis=1) >= 240).mean(axis=1)
    # Blocks in any order would give 0.13, and rows in any order 0.02.
    assert shares.std() < 0.03


def test_places_are_uniform() -> None:
    """Whether the first half of the rows comes in the first half of an epoch."""
    rows, counts = np.full(40, 25), np.zeros(2)
    for seed in range(40):
        order = BlockOrder(rows, 10, seed, row_bytes=4)
        for lane in range(8):
            part = order.schedule_lane(0, lane)
            is_early = part.blocks < 20
            counts += is_early.sum(), (~is_early).sum()
    assert abs(counts[0] - counts[1]) < 4 * np.sqrt(counts.sum())
