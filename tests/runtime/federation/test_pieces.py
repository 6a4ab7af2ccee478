"""Collectives that travel in pieces give what they give whole."""

import itertools

import ml_dtypes
import numpy as np
import pytest

from diamond.compiler.islands.collectives import Contribution
from diamond.runtime.federation.pieces import MAX_PIECES, PIECE, Pieces
from diamond.runtime.federation.protocol import PolicyError
from diamond.runtime.federation.relay import PiecewiseLink, Relay
from diamond.runtime.islands.messages import Message
from diamond.runtime.islands.rounds.protocol import (
    Instruction,
    encode_contributions,
    encode_instruction,
    evaluate_contributions,
)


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
    wire.down.append(encode_instruction(instruction))
    link.receive()
    link.send(message)
    size = len(instruction.group)
    pieces = Pieces(message.header["ops"], list_layouts(message.arrays), size)
    assert [list_layouts(piece.arrays) for piece in wire.up] == pieces.sent
    relay.expect(member, pieces, instruction, is_last=True)
    return link, wire


@pytest.mark.parametrize("group", [(2,), (0, 3), (0, 1, 2, 3)])
@pytest.mark.parametrize("dtype", ["float32", "uint8", ml_dtypes.bfloat16])
@pytest.mark.parametrize("shape", [(), (0,), (7, 3), (50, 301)])
def test_the_results_are_the_same_bit_for_bit(group, dtype, shape) -> None:
    relay, whole, sites = Relay(), [], {}
    for rank in group:
        whole.append(contribute(len(group), rank, shape, dtype))
        given = Instruction(attempt=1, group=group, rank=rank)
        sites[10 + rank] = start(relay, 10 + rank, given, whole[-1])
    assert all(len(wire.up) <= MAX_PIECES for _, wire in sites.values())
    senders = [m for m, (_, wire) in sites.items() for _ in wire.up]
    complete = {}
    for member in np.random.default_rng(0).permutation(senders):
        replies, complete[member] = relay.add(member, sites[member][1].up.pop(0))
        for recipient, reply in replies:
            sites[recipient][1].down.append(reply)
    confirmations = evaluate_contributions([complete[m] for m in sites])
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
    link, wire = start(relay, 0, given, contribute(1, 0, (900,)))
    down = [relay.add(0, piece)[0][0][1] for piece in wire.up]
    results, regroup = (
        Message({"kind": "results"}),
        encode_instruction(given, (), "regroup"),
    )
    wire.down += {
        "shape": [Message({"kind": PIECE}, [np.ones(3)]), *down[1:], results],
        "missing": [*down[:-1], results],
        "extra": [*down, down[-1], results],
        "arrays": [*down, Message(results.header, [np.ones(3)])],
        "regroup": [*down[:2], regroup],
    }[fault]
    if fault == "regroup":
        assert link.receive() is regroup
        return
    with pytest.raises(PolicyError, match="a mean of other shapes"):
        link.receive()
