"""The coordinator's latest means, from which a returning site catches up.

A site that is READY during training gets the means that it lacks in *laps*, and is
READY again after each. The others train on until it is one round behind, or gains on
them no longer. `catch_up` is the site's side.
"""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from diamond.compiler.islands.island import Group
from diamond.dsl.diagnostics.wording import format_bytes
from diamond.runtime.actors.messages import Array, Message
from diamond.runtime.federation.pieces import Pieces
from diamond.runtime.federation.protocol import Lap, Means
from diamond.runtime.federation.study import Study, count_bytes

_UNDETERMINED = "the means of these exchanges do not determine it"
_TOO_LARGE = "the means that it missed are no smaller"
_GONE_BACK = "it has no state that the latest means follow"


@dataclass
class Position:
    """The state that a site has once it has applied all that was sent to it."""

    step: int
    history: str
    lags: list[int] = field(default_factory=list)  # in steps, before each lap


class MeanLog:
    """The means of consecutive rounds, in fewer bytes than the common state has.

    Args:
        study: What is trained.
        note: Receives messages for the user.
    """

    def __init__(self, study: Study, note: Callable[[str], None]) -> None:
        self._study, self._note = study, note
        self._capacity = count_bytes(study.list_common_layouts(study.num_steps))
        self.begin(0, "", None)

    def begin(self, step: int, history: str, saved_history: str | None) -> None:
        """Starts a history at the checkpoint of `step`, which has `saved_history`."""
        self._history, self._origin = history, [step, saved_history]
        self.forget(step)

    def forget(self, step: int, reason: str = _GONE_BACK) -> None:
        """Drops all means, so that no state from before `step` catches up."""
        self._means: deque[Means] = deque()
        self._start = self._end = step
        self._num_bytes, self._reason = 0, reason

    def accepts(self, batches: Sequence[Pieces]) -> bool:
        """Returns whether to collect the means of an exchange."""
        # A single plain mean saves little, and would cost a copy in every round.
        is_small = 2 * sum(count_bytes(x.shared) for x in batches) < self._capacity
        return is_small and self._study.follows_from_means(batches)

    def add(
        self, end: int, batches: Sequence[Pieces], group: Group, means: list[Array]
    ) -> None:
        """Records an exchange that has become final, after `end` steps."""
        if not self.accepts(batches):
            is_determined = self._study.follows_from_means(batches)
            self.forget(end, _TOO_LARGE if is_determined else _UNDETERMINED)
            return
        message = Means(end, group, means)
        self._means.append(message)
        self._end, self._num_bytes = end, self._num_bytes + message.num_bytes
        while self._num_bytes >= self._capacity:
            oldest = self._means.popleft()
            self._num_bytes -= oldest.num_bytes
            self._start, self._reason = oldest.step, _TOO_LARGE

    def reaches(self, position: Position | None) -> bool:
        """Returns whether the means lead from a state to the latest exchange."""
        # A site that was cut off may be within the round that is under way.
        limit = max(self._end, self._study.find_round_end(self._end) - 1)
        if position is None or not self._start <= position.step <= limit:
            return False
        is_origin = [position.step, position.history] == self._origin
        return position.history == self._history or is_origin or position.step == 0

    def locate(self, states: Sequence[Sequence[Any]]) -> Position | None:
        """Returns the newest of a site's `[step, history]` that can catch up."""
        positions = [Position(*x) for x in [*states, (0, "")] if type(x[0]) is int]
        return max(filter(self.reaches, positions), key=lambda x: x.step, default=None)

    def needs_lap(self, site: str, position: Position) -> bool:
        """Returns whether the others should train on without a site that is READY."""
        missed, num_steps = self._list_missed(position), self._end - position.step
        size = format_bytes(sum(means.num_bytes for means in missed))
        if not position.lags:
            self._note(
                f"site {site} catches up from step {position.step:,} by {size} of "
                f"means, in place of a state of {format_bytes(self._capacity)}"
            )
        # The first lap also loads and compiles. Later ones must shrink, and so end.
        gains = len(position.lags) < 2 or num_steps < position.lags[-1]
        position.lags.append(num_steps)
        if len(missed) > 1 and not gains:
            self._note(
                f"site {site} does not gain on the others, who wait while it applies "
                f"the last {size} of means"
            )
        return len(missed) > 1 and gains

    def make_lap(self, position: Position, *, reports: bool) -> list[Message]:
        """Moves a site to the latest exchange, where it is READY if it `reports`."""
        lap = Lap([position.step, position.history], self._end, self._history, reports)
        missed = self._list_missed(position)
        position.step, position.history = max(position.step, self._end), self._history
        return [lap, *missed]

    def explain_transfer(self, site: str) -> None:
        """Tells the user why a returning site gets the state."""
        size = format_bytes(self._capacity)
        self._note(
            f"the others wait while site {site} gets a state of {size}: {self._reason}"
        )

    def _list_missed(self, position: Position) -> list[Means]:
        return [mean for mean in self._means if mean.step > position.step]
