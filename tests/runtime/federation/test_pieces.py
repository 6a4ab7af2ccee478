"""Collectives that travel in pieces give what they give whole."""

import errno
import itertools
import threading
import tracemalloc

import ml_dtypes
import numpy as np
import pytest

from diamond.compiler.actors.collectives import Contribution
from diamond.runtime.actors.messages import encode_message
from diamond.runtime.actors.rounds.protocol import (
    Instruction,
    Regroup,
    Results,
    Train,
    encode_contributions,
    evaluate_contributions,
)
from diamond.runtime.federation.coordinator import handover
from diamond.runtime.federation.messages.protocol import Piece, PolicyError
from diamond.runtime.federation.replicas import backlog
from diamond.runtime.federation.replicas.pieces import NUM_PIECES, Pieces
from diamond.runtime.federation.replicas.relay import PiecewiseLink, Relay
from diamond.runtime.federation.site import join
from diamond.runtime.inference.trained_run import read_run
from tests.helpers import studies

WAITING_BYTES = "diamond.runtime.federation.replicas.relay.WAITING_BYTES"


def list_layouts(arrays):
    return [(x.dtype.name, x.shape) for x in arrays]


def contribute(size, rank, shape, dtype="float32"):
    rng = np.random.default_rng(rank)

    def draw(*rows):
        return np.asarray(rng.uniform(0, 7, (*rows, *shape))).astype(dtype)

    shift = tuple((i, i + 1) for i in range(size - 1))
    batch = [
        Contribution("all-reduce", draw()),
        Contribution("all-to-all", draw(size)),
        Contribution("all-reduce", draw(), is_max=True),
        Contribution("all-gather", draw()),
        Contribution("reduce-scatter", draw(size)),
        Contribution("collective-permute", draw(), pairs=shift),
    ]
    return encode_contributions(batch, attempt=1, is_last=True)


class Wire:
    def __init__(self):
        self.up, self.down = [], []
        self.send, self.receive = self.up.append, lambda: self.down.pop(0)


def start(relay, member, instruction, message):
    """Returns a site's link and the wire below it, after it has contributed."""
    wire = Wire()
    link = PiecewiseLink(wire)
    wire.down.append(Train(instruction))
    link.receive()
    link.send(message)
    size = len(instruction.group)
    pieces = Pieces(message.ops, list_layouts(message.arrays), size)
    assert [list_layouts(piece.arrays) for piece in wire.up] == pieces.sent
    relay.expect(member, pieces, instruction, is_last=True)
    return link, wire


@pytest.mark.parametrize("group", [(2,), (0, 3), (0, 1, 2, 3)])
@pytest.mark.parametrize("dtype", ["float32", "uint8", ml_dtypes.bfloat16])
@pytest.mark.parametrize("shape", [(), (0,), (7, 3), (50, 301)])
def test_the_results_are_the_same_bit_for_bit(group, dtype, shape, monkeypatch):
    monkeypatch.setattr(WAITING_BYTES, 100)  # All but one piece of a site wait on disk.
    relay, whole, sites = Relay(), [], {}
    for rank in group:
        whole.append(contribute(len(group), rank, shape, dtype))
        given = Instruction(attempt=1, group=group, rank=rank)
        sites[10 + rank] = start(relay, 10 + rank, given, whole[-1])
    assert all(len(wire.up) <= NUM_PIECES for _, wire in sites.values())
    senders = [m for m, (_, wire) in sites.items() for _ in wire.up]
    complete = {}
    relay.watch(first := 10 + group[0])
    for member in np.random.default_rng(0).permutation(senders):
        replies, complete[member] = relay.add(member, sites[member][1].up.pop(0))
        for recipient, reply in replies:
            sites[recipient][1].down.append(reply)
    assert all(complete.values())
    if len(group) > 1:
        shared = [evaluate_contributions(whole)[0].arrays[op] for op in (0, 2, 3)]
        means = relay.read_means(first)
        assert [x.tobytes() for x in means] == [x.tobytes() for x in shared]
    confirmations = [relay.confirm(member) for member in sites]
    for member in sites:
        relay.forget(member)
    for (link, wire), confirmation, expected in zip(
        sites.values(), confirmations, evaluate_contributions(whole), strict=True
    ):
        wire.down.append(confirmation)
        results = link.receive().arrays
        assert list_layouts(results) == list_layouts(expected.arrays)
        assert [x.tobytes() for x in results] == [x.tobytes() for x in expected.arrays]


def test_a_piece_is_answered_before_the_next_arrives_but_only_within_its_attempt():
    relay, wires = Relay(), []
    for member, (attempt, rank) in enumerate([(1, 0), (2, 1), (2, 0)]):
        given = Instruction(attempt=attempt, group=(0, 1), rank=rank)
        wires.append(start(relay, member, given, contribute(2, rank, (9000,)))[1])
    for member in (0, 1):
        assert relay.add(member, wires[member].up[0]) == ([], None)
    replies, contribution = relay.add(2, wires[2].up[0])
    assert [member for member, _ in replies] == [2, 1] and contribution is None


def upload(relay, group, rank, attempt=1, num_pieces=None):
    """Sends 4 MiB of the value `rank + 1` for a sum, and returns the replies."""
    pieces = Pieces([("all-reduce", False, ())], [("float32", (2**20,))], len(group))
    given = Instruction(attempt=attempt, group=group, rank=rank)
    relay.expect(rank, pieces, given, is_last=True)
    replies = []
    for [(dtype, shape)] in pieces.sent[:num_pieces]:
        piece = Piece([np.full(shape, rank + 1, dtype)])
        answers, contribution = relay.add(rank, piece)
        replies += answers
    assert num_pieces or contribution.num_bytes == 2**22
    return replies


def test_a_sum_takes_no_more_memory_for_more_sites(tmp_path, monkeypatch):
    monkeypatch.setattr(WAITING_BYTES, 2**19)
    monkeypatch.setattr("diamond.runtime.federation.replicas.pieces.LARGE_BYTES", 1)
    peaks = []
    for group in ((0, 1), tuple(range(8))):
        relay = Relay(tmp_path)
        tracemalloc.start()
        for rank in reversed(group):
            upload(relay, group, rank)
        peaks.append(tracemalloc.get_traced_memory()[1])
        tracemalloc.stop()
        assert not list(tmp_path.iterdir())
        for rank in group:
            relay.forget(rank)
    assert peaks[1] < peaks[0] + 2**20  # The six further sites have sent 24 MiB.


def test_a_site_that_is_lost_amid_its_pieces_leaves_nothing_in_the_sum(monkeypatch):
    monkeypatch.setattr(WAITING_BYTES, 2**19)
    relay = Relay()
    for rank, num_pieces in enumerate([None, 5, None]):
        upload(relay, (0, 1, 2), rank, num_pieces=num_pieces)
    relay.forget(1)
    relay.forget(0)
    assert upload(relay, (0, 2), 0, attempt=2) == []
    relay.forget(2)
    replies = [x for member, x in upload(relay, (0, 2), 2, attempt=2) if member == 0]
    total = np.hstack([x.arrays[0] for x in (*replies, relay.confirm(0))])
    relay.forget(0)
    assert total.size == 2**20 and (total == 1 + 3).all()


def test_pieces_wait_in_memory_while_the_disk_is_full(tmp_path, monkeypatch):
    def encode(message):
        header, values = encode_message(message)
        yield header
        if message.arrays[0] == 1:
            raise OSError(errno.ENOSPC, "full")
        yield values

    monkeypatch.setattr(backlog, "encode_message", encode)
    waiting = backlog.Backlog(0, tmp_path)
    for value in range(3):
        waiting.append(Piece([np.array(value)]))
    assert [waiting.pop().arrays[0] for _ in range(3)] == [0, 1, 2]
    waiting.close()


@pytest.mark.parametrize(
    ("kind", "size", "count"),
    [("all-reduce", 80_000, 3), ("all-gather", 19_000, 1), ("all-gather", 80_000, 16)],
)
def test_only_a_compressed_exchange_of_some_size_is_cut_finely(kind, size, count):
    assert len(Pieces([(kind, False, ())], [("uint8", (size,))], 2).sent) == count


def test_own_rows_stay_at_home() -> None:
    for kind, shape, up in [("all-to-all", (4, 5000), 3), ("all-gather", (5000,), 1)]:
        pieces = Pieces([(kind, False, ())], [("uint8", shape)], 4)
        sent, received = (
            sum(np.prod(shape) for _, shape in itertools.chain(*layouts))
            for layouts in (pieces.sent, pieces.received)
        )
        assert (sent, received) == (up * 5000, 3 * 5000)


@pytest.mark.parametrize("fault", ["shape", "missing", "extra", "arrays", "regroup"])
def test_a_site_uses_only_a_whole_and_confirmed_answer(fault) -> None:
    relay, given = Relay(), Instruction(attempt=1, group=(0,))
    link, wire = start(relay, 0, given, contribute(1, 0, (9000,)))
    down = [reply for piece in wire.up for _, reply in relay.add(0, piece)[0]]
    results, regroup = relay.confirm(0), Regroup(given)
    wire.down += {
        "shape": [Piece([np.ones(3)]), *down[1:], results],
        "missing": [*down[:-1], results],
        "extra": [*down, down[-1], results],
        "arrays": [*down, Results([np.ones(3)])],
        "regroup": [*down[:2], regroup],
    }[fault]
    if fault == "regroup":
        assert link.receive() is regroup
        return
    with pytest.raises(PolicyError, match="a mean of other shapes"):
        link.receive()


@pytest.mark.slow
def test_a_served_model_does_not_show_where_an_upload_broke_off(tmp_path, monkeypatch):
    send, own = join.MeteredLink.send, threading.local()

    def send_or_die(link, message):
        if isinstance(message, Piece) and hasattr(own, "pieces_left"):
            if not own.pieces_left:
                raise studies.KilledError
            own.pieces_left -= 1
        send(link, message)

    def train(num_pieces):
        def attend():
            own.pieces_left = num_pieces
            with pytest.raises(studies.KilledError):
                study.join(1)

        (folder := tmp_path / str(num_pieces)).mkdir()
        text = studies.write_scheme("consistency = local(every = 4)", sites=3, steps=8)
        study = studies.Consortium(folder, text, monkeypatch)
        futures = [study.start(attend), *study.start_sites(sites=[0, 2])]
        study.serve()
        for future in futures:
            future.result(studies.PATIENCE)
        return {
            name: x.tobytes() for name, x in read_run(study.run_dir).tensors.items()
        }

    monkeypatch.setattr(join.MeteredLink, "send", send_or_die)
    monkeypatch.setattr(handover, "AWAY_SECONDS", 0)
    whole = train(0)
    monkeypatch.setattr("diamond.runtime.federation.replicas.pieces.SMALL_BYTES", 1)
    monkeypatch.setattr(WAITING_BYTES, 0)
    assert train(5) == whole
