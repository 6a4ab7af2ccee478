"""Takes the median of several replicas' states, for Byzantine-robust recovery.

A member that is new or has fallen behind adopts the training state of the others.
Normally one member sends that state, and is trusted. Under a robust mean that tolerates
f faulty members, 2f + 1 members send it, and each value is the median of their reports.
These members are called *witnesses*. At least f + 1 of them are honest, so the median
lies within the range of the honest reports. Where those agree, it is exactly their
value.
"""

from collections.abc import Iterable, Sequence

import numpy as np

from diamond.runtime.actors.messages import Array


def take_medians(reports: Sequence[Sequence[Array]]) -> list[Array]:
    """Returns the elementwise medians of arrays that are indexed `[member][array]`.

    NaN counts as the highest value. With an even number of members, the higher of the
    two middle values is taken.

    Example:
        >>> take_medians([[np.array([2.0, 1])], [np.full(2, np.nan)], [np.ones(2)]])
        [array([2., 1.])]
    """
    if len(reports) == 1:
        return list(reports[0])
    return [_take_median(np.stack(copies)) for copies in zip(*reports, strict=True)]


def take_means(reports: Sequence[Sequence[Array]]) -> list[Array]:
    """Like `take_medians`, but averages in float64, as `read_weights` does."""
    copies = zip(*reports, strict=True)
    return [
        np.asarray(np.mean(x, 0, np.float64), x[0].dtype) if x[1:] else x[0]
        for x in copies
    ]


def _take_median(rows: Array) -> Array:
    # NumPy sorts NaN to the end only in its own types, and bfloat16 is not one of them.
    # Types from outside NumPy, which have the kind "V", are therefore sorted as
    # float32.
    keys = rows.astype(np.float32) if rows.dtype.kind == "V" else rows
    return np.asarray(np.sort(keys, axis=0)[len(rows) // 2], rows.dtype)


class StateTransfers:
    """Collects the witnesses' states for members that are new or have fallen behind."""

    def __init__(self) -> None:
        # The states are indexed by receiver and then by sender. None stands for a state
        # that has not arrived yet.
        self._states: dict[int, dict[int, Sequence[Array] | None]] = {}

    def __contains__(self, receiver: int) -> bool:
        return receiver in self._states

    def expect(self, receivers: Iterable[int], senders: Sequence[int]) -> None:
        """Makes `receivers` wait for the states of all `senders`."""
        self._states |= {receiver: dict.fromkeys(senders) for receiver in receivers}

    def add(self, sender: int, state: Sequence[Array]) -> list[tuple[int, list[Array]]]:
        """Records the state that `sender` has reported.

        This returns a pair `(receiver, median state)` for each receiver whose witnesses
        have now all reported.
        """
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
