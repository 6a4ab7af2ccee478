"""Puts planned messages and compiled collectives into one form, for `certify.py`."""

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from fractions import Fraction
from typing import Any, NamedTuple

from diamond.compiler.plan import Message, Pairs, Plan
from diamond.compiler.program.certificate.hlo import Collective

# What a TPU's compiler may send as an all-reduce.
REPLACEABLE = ("all-gather", "reduce-scatter")

Pool = tuple[str, str, str]  # pipeline stage, axis and dtype


class Channel(NamedTuple):
    """The key by which element counts are totaled. See `certify.CertificateRow`."""

    exchange: str
    axis: str
    kind: str
    dtype: str


class Transfer(NamedTuple):
    """A planned or compiled message, which is sent `num_runs` times per step."""

    exchange: str
    axis: str
    message: Message
    num_runs: Fraction = Fraction(1)

    def channel(self) -> Channel:
        """Returns the key of its row in the certificate."""
        return Channel(self.exchange, self.axis, self.message.kind, self.message.dtype)

    def pool(self) -> Pool:
        """Returns all that is known of a transfer once it has lost its name."""
        return self.exchange.partition(" at stage ")[2], self.axis, self.message.dtype

    def route(self) -> tuple[str, str, Pairs]:
        """Returns a key that tells who sends to whom."""
        return self.exchange, self.message.dtype, self.message.pairs


def iter_planned(plan: Plan, patterns: Mapping[str, int]) -> Iterator[Transfer]:
    """Yields the messages of all sharding strategies and of the due exchanges."""
    for traffic in plan.traffic:
        # Pipeline stages do different work, so their traffic is compared separately.
        names = [f"{traffic.name} at stage {stage}" for stage in traffic.stages]
        for name in names or [traffic.name]:
            yield from (Transfer(name, traffic.axis, m) for m in traffic.messages)
    for exchange, messages in plan.messages_at(patterns):
        for message in messages:
            axis = message.axis or exchange.agreement.axis
            yield Transfer(exchange.name, axis, message)


def iter_compiled(collectives: Iterable[Collective]) -> Iterator[Transfer]:
    """Yields the messages of compiled collectives, for each stage that sends them."""
    for collective in collectives:
        axis = " x ".join(collective.axes)
        for name, num_runs in count_runs(collective).items():
            for message in collective.messages:
                yield Transfer(name, axis, message, num_runs)


def count_runs(collective: Collective) -> dict[str, Fraction]:
    """Returns the executions per step, keyed by the names `iter_planned` uses."""
    name = collective.scope or "no exchange"
    if not collective.stage_fractions:
        return {name: Fraction(collective.num_runs)}
    return {
        f"{name} at stage {stage}": collective.num_runs * fraction
        for stage, fraction in enumerate(collective.stage_fractions)
    }


def count_elements(
    transfers: Iterable[Transfer], by: Callable[[Transfer], Any] = Transfer.channel
) -> Counter[Any]:
    """Totals the elements that one step sends, by channel or by route."""
    totals: defaultdict[Any, Fraction] = defaultdict(Fraction)
    for transfer in transfers:
        totals[by(transfer)] += transfer.message.elements * transfer.num_runs
    # Round up, so that a fractional excess still shows as a difference.
    return Counter({key: math.ceil(total) for key, total in totals.items()})


def undo_substitutions(
    plan: Plan, planned: list[Transfer], collectives: list[Collective]
) -> tuple[list[Transfer], list[Transfer], list[Transfer]]:
    """Recognizes the all-reduces that a TPU sends in place of planned messages.

    Anonymous all-reduces count as the all-gathers and reduce-scatters that are missing
    from their pool only if the sizes add up exactly. Otherwise they stay what they are.

    Returns:
        The compiled transfers with each replaced message in place of its substitute,
        the replaced messages, and the substitutes as they are really sent.
    """
    collectives, shifts = _remove_shifts(plan, collectives)
    named = [c for c in collectives if not c.is_anonymous]
    compiled = list(iter_compiled(named))
    packed = [c for c in named if c.num_words]
    replaced = list(iter_compiled(packed))
    substitutes = list(iter_compiled(map(_pack, packed))) + shifts

    missing: dict[Pool, list[Transfer]] = defaultdict(list)
    shortfall = count_elements(planned) - count_elements(compiled)
    for (name, axis, kind, dtype), elements in shortfall.items():
        if kind in REPLACEABLE:
            transfer = Transfer(name, axis, Message(kind, dtype, elements))
            missing[transfer.pool()].append(transfer)
    # Each anonymous transfer, and the same as it is sent.
    found: dict[Pool, list[tuple[Transfer, Transfer]]] = defaultdict(list)
    for c in collectives:
        if c.is_anonymous:
            for pair in zip(iter_compiled([c]), iter_compiled([_pack(c)]), strict=True):
                found[pair[0].pool()].append(pair)

    for pool, pairs in found.items():
        expected = sum(_count_as_all_reduce(plan, t) for t in missing[pool])
        if expected == sum(t.message.elements * t.num_runs for t, _ in pairs):
            compiled += missing[pool]
            replaced += missing[pool]
            name = " and ".join(dict.fromkeys(t.exchange for t in missing[pool]))
            substitutes += [sent._replace(exchange=name) for _, sent in pairs]
        else:
            compiled += [t for t, _ in pairs]
            replaced += [t for t, sent in pairs if t != sent]
            substitutes += [sent for t, sent in pairs if t != sent]
    return compiled, replaced, substitutes


def _remove_shifts(
    plan: Plan, collectives: list[Collective]
) -> tuple[list[Collective], list[Transfer]]:
    """Separates the permutes that follow padded reduce-scatters, if their sizes fit.

    Padding moves the shards' boundaries, so each of n devices passes (n - 1) / n of the
    padding on to the next one.
    """
    expected: list[Collective] = []
    unnamed: list[Collective] = []
    others: list[Collective] = []
    for c in collectives:
        if c.padding:
            n = math.prod(plan.axis_sizes[name] for name in c.spanned_axes)
            pairs = tuple((i, i + 1) for i in range(n - 1))
            dtype, elements = c.messages[0].dtype, c.padding * (n - 1) // n
            shift = Message("collective-permute", dtype, elements, pairs=pairs)
            expected.append(c._replace(messages=(shift,)))
        is_shift = "op_name=" not in c.line and any(m.pairs for m in c.messages)
        (unnamed if is_shift else others).append(c)

    def count(shifts: list[Collective]) -> Counter[Any]:
        return count_elements(
            iter_compiled(shifts), lambda t: (t.pool(), t.message.pairs)
        )

    if count(expected) != count(unnamed):
        return collectives, []
    return others, list(iter_compiled(expected))


def _count_as_all_reduce(plan: Plan, transfer: Transfer) -> int:
    """Returns the elements of the all-reduce that can do the work of a transfer."""
    if transfer.message.kind == "reduce-scatter":
        return transfer.message.elements
    # Each device adds an array of the gathered size that is zero outside its shard.
    names = transfer.axis.split(" x ")
    num_shards = math.prod(axis.size for axis in plan.axes if axis.name in names)
    return transfer.message.elements * num_shards


def _pack(collective: Collective) -> Collective:
    """Returns a collective with the messages that really travel."""
    if collective.padding:
        [message] = collective.messages
        elements = message.elements + collective.padding
        padded = Message("reduce-scatter", message.dtype, elements)
        return collective._replace(messages=(padded,))
    if not collective.num_words:
        return collective
    words = (Message("all-reduce", "u32", count) for count in collective.num_words)
    return collective._replace(messages=tuple(words))
