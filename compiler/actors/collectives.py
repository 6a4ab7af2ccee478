"""Collectives evaluated on the host, for processes that share no device mesh.

With `--engine actors`, each member (model replica) of the outermost mesh axis runs in a
separate process, so XLA cannot execute collectives over that axis. Each member instead
sends its operand to a coordinator process as a `Contribution`, and the coordinator
calls `evaluate_collective`. The evaluation uses only NumPy, so the coordinator needs no
accelerator.
"""

import functools
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from diamond.compiler.plan.messages import CollectiveKind, Pairs

Array = np.ndarray[Any, Any]


@dataclass(frozen=True, slots=True)
class Contribution:
    """One member's input to a collective.

    Attributes:
        kind: HLO name of the collective, e.g. "all-reduce".
        operand: The member's input. For all-to-all and reduce-scatter its shape is
            `[num_members, ...]`, and row i is destined for rank i.
        is_max: Whether an all-reduce computes the maximum instead of the sum.
        pairs: (source rank, target rank) pairs of a collective-permute.
    """

    kind: CollectiveKind
    operand: Array
    is_max: bool = False
    pairs: Pairs = ()


def evaluate_collective(contributions: Sequence[Contribution]) -> list[Array]:
    """Evaluates one collective from the contributions of all members.

    Args:
        contributions: One contribution per member, in rank order. They may differ only
            in the values of their operands.

    Returns:
        One result per member, in rank order. All-gather and all-to-all results have
        shape `[num_members, ...]`, indexed by source rank. Results may alias each other
        or the operands, so callers must not modify them.

    Example:
        >>> operands = [np.ones(2), np.full(2, 2.0)]
        >>> evaluate_collective([Contribution("all-reduce", x) for x in operands])
        [array([3., 3.]), array([3., 3.])]
        >>> swap = ((0, 1), (1, 0))
        >>> evaluate_collective(
        ...     [Contribution("collective-permute", x, pairs=swap) for x in operands]
        ... )
        [array([2., 2.]), array([1., 1.])]
    """
    collective = contributions[0]
    operands = [contribution.operand for contribution in contributions]
    match collective.kind:
        case "all-reduce":
            combine = np.maximum if collective.is_max else np.add
            # Reduce in rank order, not arrival order, so that replays are exact.
            return [functools.reduce(combine, operands)] * len(operands)
        case "all-gather":
            return [np.stack(operands)] * len(operands)
        case "all-to-all":
            return [np.stack(rows) for rows in zip(*operands, strict=True)]
        case "reduce-scatter":
            total = functools.reduce(np.add, operands)
            return list(total)
        case "collective-permute":
            # As in `lax.ppermute`, a rank that is no pair's target receives zeros.
            results = [np.zeros_like(operand) for operand in operands]
            for source, target in collective.pairs:
                results[target] = operands[source]
            return results


def loop_back(
    num_members: int, is_last: bool, contributions: Sequence[Contribution]
) -> list[Array]:
    """Evaluates collectives as if all members had made the same contributions."""
    return [evaluate_collective([c] * num_members)[0] for c in contributions]
