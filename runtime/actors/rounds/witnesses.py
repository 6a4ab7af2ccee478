"""Joins the states or models that several members report, so that none can forge one.

Without a robust mean, the report of a single member is trusted. Under a robust mean
that tolerates f faulty members, 2f + 1 *witnesses* report, and each value is their
median. Where the sound members agree, the median is their value in every bit.
"""

from collections.abc import Iterable, Sequence

import numpy as np

from diamond.runtime.actors.messages import Array


def take_medians(reports: Sequence[Sequence[Array]]) -> list[Array]:
    """Returns the elementwise medians of arrays that are indexed `[member][array]`.

    NaN counts as the highest value. Of two in the middle, the higher one is taken.

    Example:
        >>> take_medians([[np.array([2.0, 1])], [np.full(2, np.nan)], [np.ones(2)]])
        [array([2., 1.])]
    """
    if len(reports) == 1:
        return list(reports[0])
    return [_take_median(np.stack(copies)) for copies in zip(*reports, strict=True)]


def _take_median(rows: Array) -> Array:
    # NumPy sorts NaN to the end only in its own types, and bfloat16 is not one of them.
    keys = rows.astype(np.float32) if rows.dtype.kind == "V" else rows
    return np.asarray(np.sort(keys, axis=0)[len(rows) // 2], rows.dtype)


class StateTransfers:
    """The states that late and new members await, each from its witnesses."""

    def __init__(self) -> None:
        # By receiver, then by sender. None stands for a state that is still owed.
        self._states: dict[int, dict[int, Sequence[Array] | None]] = {}

    def __contains__(self, receiver: int) -> bool:
        return receiver in self._states

    def expect(self, receivers: Iterable[int], senders: Sequence[int]) -> None:
        """Makes `receivers` wait for the states of all `senders`."""
        self._states |= {receiver: dict.fromkeys(senders) for receiver in receivers}

    def add(self, sender: int, state: Sequence[Array]) -> list[tuple[int, list[Array]]]:
        """Takes a state, and returns the receivers that now have theirs, with it."""
        complete = []
        for receiver in self._list_waiting(sender):
            self._states[receiver][sender] = state
            states = [x for x in self._states[receiver].values() if x is not None]
            if len(states) == len(self._states[receiver]):
                del self._states[receiver]
                complete.append((receiver, take_medians(states)))
        return complete

    def remove_member(self, member: int) -> list[int]:
        """Forgets a lost member, and returns the receivers that awaited its state."""
        stranded = self._list_waiting(member)
        for receiver in (member, *stranded):
            self._states.pop(receiver, None)
        return stranded

    def _list_waiting(self, sender: int) -> list[int]:
        return [
            receiver
            for receiver, states in self._states.items()
            if sender in states and states[sender] is None
        ]
