"""A large source is shuffled in blocks, each of which goes to one host."""

import numpy as np
import pytest

from diamond.runtime.core.data.corpus.order import Mixture
from diamond.runtime.core.data.corpus.stream import (
    BLOCK_TOKENS,
    MAX_SMALL_TOKENS,
    NUM_LANES,
    Stream,
)


@pytest.mark.parametrize("context", [1000, 4096, 100_003])
def test_each_epoch_has_each_window_once(context):
    count = MAX_SMALL_TOKENS // context + 77
    stream = Stream("web", count * context + 1, context, seed=1)
    assert stream.has_blocks
    first, second = -(-stream.read(0, 2 * count).reshape(2, -1) // context)
    assert sorted(first) == sorted(second) == [*range(count)]
    assert (first == second).mean() < 0.05


def test_a_batch_has_text_from_all_over_and_keeps_it_in_later_releases():
    order = Mixture([Stream("web", 2**45, 2048, seed=0)], [1.0], 512, seed=0)
    starts = order.find_windows(10**6)[1]
    assert len({*starts // BLOCK_TOKENS}) == 512
    assert np.histogram(starts, 8, (0, 2**45))[0].min() > 40
    assert (starts[[0, 2]] // 2048).tolist() == [15253292800, 12348086912]


@pytest.mark.parametrize(
    ("batch", "num_hosts", "weights"),
    [(64, 64, [1]), (48, 3, [1]), (80, 5, [1]), (120, 5, [7, 2, 1]), (1000, 8, [1, 1])],
)
def test_a_host_touches_little_more_than_its_share_of_blocks(batch, num_hosts, weights):
    streams = [Stream(str(i), 10**11, 4096, seed=0) for i in range(len(weights))]
    order = Mixture(streams, weights, batch, seed=0)
    steps = range(999, 999 + 40 * NUM_LANES // batch)
    sources, starts = np.stack([*map(order.find_windows, steps)], 1)
    blocks = starts // BLOCK_TOKENS * len(weights) + sources
    total = len(np.unique(blocks))
    assert total < blocks.size / 4
    for own in np.split(blocks, num_hosts, 1):
        assert len(np.unique(own)) <= 1.3 * total / num_hosts
    for own in np.split(sources, num_hosts, 1):
        assert abs((own == 0).mean() - weights[0] / sum(weights)) < 0.02


def test_a_source_that_grows_into_blocks_finishes_its_epoch():
    read, former = [], None
    for count, num_read in (4001, 777), (9001, 3333), (9500, 0), (12_345, 8235):
        stream = Stream("", count * 4096 + 1, 4096, seed=0)
        if former:
            stream.follow(*former)
        read += (stream.read(0, num_read) // 4096).tolist()
        former = stream, num_read
    assert sorted(read) == [*range(12_345)]


@pytest.mark.parametrize(("context", "bound"), [(1024, 0), (8192, 0.02), (3072, 0.03)])
def test_another_context_reads_the_rest_of_the_epoch(context, bound):
    old, new = (Stream("", 2**27 + 1, x, seed=0) for x in (2048, context))
    new.follow(old, 30_001)
    is_unread = np.ones(2**17, bool)  # An entry stands for 1,024 tokens.
    is_unread[old.read(0, 30_001)[:, None] // 1024 + np.arange(2)] = False
    starts = new.read(0, is_unread.sum() * 1024 // context)
    is_unread[starts[:, None] // 1024 + np.arange(context // 1024)] = False
    assert is_unread.mean() <= bound
