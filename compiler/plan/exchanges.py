"""Exchanges: what the copies over an axis agree on, and when and how it crosses."""

from dataclasses import dataclass
from typing import Literal

from diamond.compiler.plan.messages import Message
from diamond.dsl import vocabulary
from diamond.dsl.vocabulary import scheme as families
from diamond.dsl.vocabulary.traits import is_loose

Subject = Literal["gradients", "parameters"]
Route = Literal["sum", "gather", "two_phase", "ring", "tree", "server", "neighbours"]

# The pattern at which a mean that was formed earlier is applied; nothing is sent then.
APPLY_PENDING = -1
# The pattern of the steps between two exchanges at which copies correct their drift;
# nothing is sent then either.
CORRECT_DRIFT = -2


@dataclass(frozen=True, slots=True)
class Agreement:
    """How the copies over an axis agree at the steps `start <= step < stop`.

    Attributes:
        axis: The mesh axis.
        start: First step.
        stop: First step after the end, or None.
        rule_index: Index of the consistency clause; agreements with the same clause
            share the rule's state.
        rule_start: First step of that clause.
        codec_index: Index of the agreement, among those of this axis, in which the
            codec's state began; agreements with the same index share the state.
        codec_start: First step of that agreement.
        centralization: Who talks to whom.
        consistency: What is exchanged, and when.
        compression: In what form.
    """

    axis: str
    start: int
    stop: int | None
    rule_index: int
    rule_start: int
    codec_index: int
    codec_start: int
    centralization: families.Centralization
    consistency: families.Consistency
    compression: families.Compression


@dataclass(frozen=True, slots=True)
class Exchange:
    """An agreement as part of a step: what is exchanged when, and with which messages.

    Attributes:
        name: Unique: `axis.subject`, with a number where there are several; the
            compiled collectives carry it.
        subject: What is exchanged.
        every: Steps from one exchange to the next.
        offset: Steps from the clause's start to its first exchange.
        agreement: The agreement.
        fragment: Number of the fragment of the model that it exchanges.
        leaves: Indices of the tensors that it exchanges, in order.
        delay: Steps from forming a mean to applying it.
        cycle: The patterns of successive exchanges; after the last the first follows.
        route: How the mean is formed: `sum` adds on the way, `gather` sends all to
            all, `two_phase` averages chunks and gathers them, `ring` and `tree` add
            hop by hop, `server` sends shards to their owners and back, `neighbours` is
            a gossip.
        reason: Why this route.
        messages: The collectives of one exchange, on one device.
    """

    name: str
    subject: Subject
    every: int
    offset: int
    agreement: Agreement
    fragment: int = 0
    leaves: tuple[int, ...] = ()
    delay: int = 0
    cycle: tuple[int, ...] = (0,)
    route: Route = "sum"
    reason: str = ""
    messages: tuple[Message, ...] = ()

    def pattern_at(self, step: int) -> int | None:
        """Returns the pattern of the exchange at a step, counted from 0.

        `APPLY_PENDING` if a mean that was formed earlier is applied, `CORRECT_DRIFT` if
        copies
        only correct their drift, and None if nothing happens.
        """
        agreement = self.agreement
        if step < agreement.start:
            return None
        if agreement.stop is not None and step >= agreement.stop:
            return None
        since = step - agreement.rule_start - self.offset
        if since >= 0 and since % self.every == 0:
            num_before = self._count_means(agreement.codec_start, step)
            return self.cycle[num_before % len(self.cycle)]
        if self.delay and since >= self.delay:
            return APPLY_PENDING if (since - self.delay) % self.every == 0 else None
        return CORRECT_DRIFT if self.corrects_drift else None

    @property
    def first_due(self) -> int | None:
        """The first step at which a mean is formed, or None where there is none."""
        agreement = self.agreement
        first = agreement.rule_start + self.offset
        # The period counts from the start of the rule, which other agreements share.
        first += max(0, -(-(agreement.start - first) // self.every)) * self.every
        is_over = agreement.stop is not None and first >= agreement.stop
        return None if is_over else first

    def due_steps(self, steps: int) -> range:
        """The steps, of the first `steps` ones, at which a mean is formed."""
        first, stop = self.first_due, self.agreement.stop
        stop = steps if stop is None else min(stop, steps)
        return range(stop if first is None else first, stop, self.every)

    def num_due(self, steps: int) -> int:
        """How often a mean is formed in the first `steps` steps."""
        return len(self.due_steps(steps))

    @property
    def resets_optimizer(self) -> bool:
        """Whether the exchange resets the optimizer's state."""
        rule = self.agreement.consistency
        return isinstance(rule, vocabulary.Local) and rule.state == "reset"

    @property
    def corrects_drift(self) -> bool:
        """Whether copies correct their drift at each step between two exchanges."""
        rule = self.agreement.consistency
        return isinstance(rule, vocabulary.Local) and rule.correction is not None

    def messages_of(self, pattern: int) -> tuple[Message, ...]:
        """Returns the messages of a pattern."""
        return tuple(message for message in self.messages if message.turn == pattern)

    def message_rates(self, steps: int) -> tuple[tuple[Message, float], ...]:
        """Returns each message with how often a step sends it, over `steps` steps."""
        agreement, length = self.agreement, len(self.cycle)
        num_cycles, num_left = divmod(self.num_due(steps), length)
        # The codec may have begun in an earlier agreement, in the middle of whose cycle
        # this one goes on.
        first = self._count_means(agreement.codec_start, agreement.start) % length
        last_patterns = (self.cycle * 2)[first : first + num_left]
        counts = {
            pattern: num_cycles * self.cycle.count(pattern)
            + last_patterns.count(pattern)
            for pattern in set(self.cycle)
        }
        return tuple(
            (message, counts[message.turn] / steps) for message in self.messages
        )

    def _count_means(self, start: int, stop: int) -> int:
        """Counts the means that are formed at the steps `start <= step < stop`."""
        first = self.agreement.rule_start + self.offset
        before_start, before_stop = (
            -(-(step - first) // self.every) for step in (start, stop)
        )
        return before_stop - before_start


def is_tight(agreement: Agreement) -> bool:
    """Whether the copies are equal after each step under an agreement."""
    return not is_loose(agreement.centralization, agreement.consistency)
