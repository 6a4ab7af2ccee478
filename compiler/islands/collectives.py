"""What members of an axis send each other where no mesh connects them, and get back.

A collective of a compiled step becomes a `Crossing`: the operand of one member, on the
host. `answer` is what the collective means, given the operands of all members. It needs
NumPy alone, so that whoever connects the members needs no accelerator.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from diamond.compiler.plan.messages import CollectiveKind, Pairs

Array = np.ndarray[Any, Any]


@dataclass(frozen=True, slots=True)
class Contribution:
    """One member's part in a collective.

    Attributes:
        kind: The collective.
        operand: What this member puts in; for an all-to-all and a reduce-scatter
            `[members, ...]`, a row for each.
        takes_max: Whether an all-reduce takes the maximum, and not the sum.
        pairs: Of a collective-permute, the ranks of senders and receivers.
    """

    kind: CollectiveKind
    operand: Array
    is_max: bool = False
    pairs: Pairs = ()


def evaluate_collective(contributions: Sequence[Contribution]) -> list[Array]:
    """Returns what each member gets, given the parts of all in the order of ranks.

    An all-reduce adds in this order, so that all get equal bits, and the same ones when
    it is repeated. Results of an all-gather are `[members, ...]`.

    Example:
        >>> ones, twos = np.ones(2, np.float32), np.full(2, 2, np.float32)
        >>> answer([Crossing("all-reduce", ones), Crossing("all-reduce", twos)])[0]
        array([3., 3.], dtype=float32)
        >>> swap = ((0, 1), (1, 0))
        >>> parts = [
        ...     Crossing("collective-permute", x, pairs=swap) for x in (ones, twos)
        ... ]
        >>> answer(parts)[0]
        array([2., 2.], dtype=float32)
    """
    first, operands = contributions[0], [crossing.operand for crossing in contributions]
    if first.kind == "all-reduce":
        total = operands[0]
        for operand in operands[1:]:
            total = np.maximum(total, operand) if first.is_max else total + operand
        return [total] * len(operands)
    if first.kind == "all-gather":
        return [np.stack(operands)] * len(operands)
    if first.kind == "all-to-all":
        return [np.stack(rows) for rows in zip(*operands, strict=True)]
    if first.kind == "reduce-scatter":
        return list(sum(operands[1:], start=operands[0]))
    assert first.kind == "collective-permute"
    senders = {receiver: sender for sender, receiver in first.pairs}
    return [
        operands[senders[rank]] if rank in senders else np.zeros_like(operands[rank])
        for rank in range(len(operands))
    ]
