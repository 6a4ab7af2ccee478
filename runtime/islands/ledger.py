"""Deals out the examples of a run, so that each is trained once.

A *lot* is one member's share of one batch: with K places at the table, lot K t + i is
share i of batch t. While all K members are there, each gets the examples that it has on
a common mesh. When one is lost, its lots go to whoever is dealt to next. Where a place
has examples of its own, which nobody else can train, they are left out.
"""

from collections import deque
from collections.abc import Sequence


class Ledger:
    """The lots of a run.

    Example:
        >>> ledger = Ledger(num_places=2, steps=3)
        >>> ledger.deal([0, 1], 2)
        {0: (0, 2), 1: (1, 3)}
        >>> ledger.finish(0)
        >>> ledger.take_back(1)  # it was lost
        >>> ledger.deal([0], 1), ledger.num_left
        ({0: (1,)}, 3)
    """

    def __init__(
        self, num_places: int, steps: int, start: int = 0, *, are_sites: bool = False
    ) -> None:
        """Prepares the lots of the steps from `start` on.

        Args:
            num_places: Places at the table.
            steps: Steps of the run.
            start: The step that it goes on from.
            are_sites: Whether each place has examples of its own.
        """
        self._num_places, self._are_sites = num_places, are_sites
        self._next, self._stop = start * num_places, steps * num_places
        self._returned: deque[int] = deque()
        self._dealt: dict[int, tuple[int, ...]] = {}

    @property
    def num_left(self) -> int:
        """How many lots are to be dealt."""
        return self._stop - self._next + len(self._returned)

    @property
    def step(self) -> int:
        """The step at which as many examples are dealt where nobody is ever lost."""
        return (self._next - len(self._returned)) // self._num_places

    def count_steps(self, num_members: int) -> int:
        """Returns how many more steps some members can take."""
        return self.num_left // (self._num_places if self._are_sites else num_members)

    def deal(self, places: Sequence[int], num: int) -> dict[int, tuple[int, ...]]:
        """Gives each of some places `num` lots, in the order of the places."""
        dealt: dict[int, list[int]] = {place: [] for place in places}
        for _ in range(num):
            for place in places:
                dealt[place].append(
                    self._next + place if self._are_sites else self._take()
                )
            if self._are_sites:
                self._next += self._num_places
        lots = {place: tuple(numbers) for place, numbers in dealt.items()}
        self._dealt |= lots
        return lots

    def finish(self, place: int) -> None:
        """Notes that the lots of a place have reached a meeting."""
        self._dealt.pop(place, None)

    def take_back(self, place: int) -> None:
        """Takes back the lots of a place that was lost, to deal them again."""
        lots = self._dealt.pop(place, ())
        if not self._are_sites:
            self._returned.extend(lots)

    def _take(self) -> int:
        if self._returned:
            return self._returned.popleft()
        self._next += 1
        return self._next - 1
