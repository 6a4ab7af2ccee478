"""Keeps recent averaged updates at the coordinator, for returning sites to catch up.

The *means* are the results of an exchange that all sites get alike. They are usually
compressed, and so much smaller than the training state. A site that returns during
training gets the means that it has missed, and applies them to its old state. One such
delivery, with all the means up to the latest exchange, is a catch-up. The other sites
train on meanwhile, so the site is behind again after a catch-up and asks for another.
They stop and wait for it only once it is at most one round behind, or its catch-ups no
longer get shorter. `site/replicas/catch_up.py` is the site's side.

A *history* is a random name that is drawn whenever training starts or resumes. It tells
apart two states of the same step, one from before a rollback and one from after it.
"""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from diamond.compiler.actors.island import Group
from diamond.dsl.diagnostics.wording import format_bytes
from diamond.runtime.actors.messages import Array, Message
from diamond.runtime.federation.messages.checkpoint_id import (
    INITIAL_STATE,
    CheckpointId,
)
from diamond.runtime.federation.messages.protocol import CatchUp, Means
from diamond.runtime.federation.replicas.pieces import Pieces
from diamond.runtime.federation.replicas.spec import ReplicaSpec
from diamond.runtime.federation.spec.run_spec import count_bytes

_UNDETERMINED = "the means of these exchanges do not determine it"
_TOO_LARGE = "the means that it missed are no smaller"
_GONE_BACK = "it has no state that the latest means follow"


@dataclass
class Position:
    """The state that a site will have once it has applied all the means sent to it."""

    step: int
    history: str | None
    # This says by how many steps the site was behind before each catch-up.
    lags: list[int] = field(default_factory=list)


class MeanLog:
    """The means of the latest consecutive rounds.

    The log holds fewer bytes than the part of the training state that all sites share,
    because beyond that size it is cheaper to send a returning site that state.

    Args:
        spec: The planned run.
        note: Receives messages for the user.
    """

    def __init__(self, spec: ReplicaSpec, note: Callable[[str], None]) -> None:
        self._spec = spec
        self._note = note
        self._capacity = count_bytes(spec.list_common_layouts(spec.num_steps))
        self.begin(0, "", None)

    def begin(self, step: int, history: str, saved_history: str | None) -> None:
        """Empties the log, because training starts or resumes at `step`.

        `history` names this new start. `saved_history` is the history in which the
        checkpoint of `step` was saved, or None if there is no such checkpoint.
        """
        self._history = history
        self._origin = CheckpointId(step, saved_history)
        self.forget(step)

    def forget(self, step: int, reason: str = _GONE_BACK) -> None:
        """Drops all means, so that no state from before `step` catches up."""
        self._means: deque[Means] = deque()
        self._start = self._end = step
        self._num_bytes = 0
        self._reason = reason

    def accepts(self, batches: Sequence[Pieces]) -> bool:
        """Returns whether to collect the means of an exchange.

        An exchange consists of collective operations, such as all-reduces. Those whose
        inputs the sites upload together form a batch, and `batches` has all of them.
        """
        # The means are kept only if they are less than half the size of the state.
        # Larger ones, such as uncompressed means, would cost a copy in every round, and
        # a site would download little less than if it got the state.
        is_small = 2 * sum(count_bytes(x.shared) for x in batches) < self._capacity
        return is_small and self._spec.follows_from_means(batches)

    def add(
        self, end: int, batches: Sequence[Pieces], group: Group, means: list[Array]
    ) -> None:
        """Records the means of the completed exchange that follows `end` steps."""
        if not self.accepts(batches):
            is_determined = self._spec.follows_from_means(batches)
            self.forget(end, _TOO_LARGE if is_determined else _UNDETERMINED)
            return
        message = Means(end, group, means)
        self._means.append(message)
        self._end = end
        self._num_bytes = self._num_bytes + message.num_bytes
        while self._num_bytes >= self._capacity:
            oldest = self._means.popleft()
            self._num_bytes -= oldest.num_bytes
            self._start = oldest.step
            self._reason = _TOO_LARGE

    def reaches(self, position: Position | None) -> bool:
        """Returns whether the means lead from a state to the latest exchange."""
        # A site that lost its connection may already have taken some steps of the
        # current round, so its step may lie beyond the latest exchange.
        limit = max(self._end, self._spec.find_round_end(self._end) - 1)
        if position is None or not self._start <= position.step <= limit:
            return False
        is_origin = CheckpointId(position.step, position.history) == self._origin
        return position.history == self._history or is_origin or position.step == 0

    def locate(self, states: Sequence[CheckpointId]) -> Position | None:
        """Returns the newest of a site's states from which it can catch up, if any.

        The initial state always counts among them.
        """
        positions = [Position(x.step, x.history) for x in (*states, INITIAL_STATE)]
        return max(filter(self.reaches, positions), key=lambda x: x.step, default=None)

    def needs_catch_up(self, site: str, position: Position) -> bool:
        """Returns whether a ready site should catch up while the others train."""
        missed = self._list_missed(position)
        num_steps = self._end - position.step
        size = format_bytes(sum(means.num_bytes for means in missed))
        if not position.lags:
            self._note(
                f"site {site} catches up from step {position.step:,} by {size} of "
                f"means, in place of a state of {format_bytes(self._capacity)}"
            )
        # The site also loads and compiles in its first catch-up, so the second catch-up
        # may have more steps to cover than the first. From the third on, each catch-up
        # must have fewer steps than the one before, or the site might never catch up.
        gains = len(position.lags) < 2 or num_steps < position.lags[-1]
        position.lags.append(num_steps)
        if len(missed) > 1 and not gains:
            self._note(
                f"site {site} does not gain on the others, who wait while it applies "
                f"the last {size} of means"
            )
        return len(missed) > 1 and gains

    def make_catch_up(self, position: Position, *, reports: bool) -> list[Message]:
        """Returns the messages that bring a site to the latest exchange.

        This advances `position`. With `reports`, the site is told to send SiteReady
        again after the catch-up, so that it can be given another.
        """
        catch_up = CatchUp(
            CheckpointId(position.step, position.history),
            self._end,
            self._history,
            reports,
        )
        missed = self._list_missed(position)
        position.step = max(position.step, self._end)
        position.history = self._history
        return [catch_up, *missed]

    def explain_transfer(self, site: str) -> None:
        """Tells the user why a returning site gets a whole state, and not the means."""
        size = format_bytes(self._capacity)
        self._note(
            f"the others wait while site {site} gets a state of {size}: {self._reason}"
        )

    def _list_missed(self, position: Position) -> list[Means]:
        return [mean for mean in self._means if mean.step > position.step]
