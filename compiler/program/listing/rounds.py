"""Joins the compiled steps of a run into one, with its exchanges under conditions.

A run has a program for each set of exchanges that can be due at a step. They differ
only in the exchanges' *rounds*, so the listing has each round once, under a condition
on the number of the step. An exchange may also go through a cycle of patterns, such as
the partners of gossip. The variable `turn` is then its place in that cycle.
"""

import functools
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace

from diamond.compiler.plan import Exchange, Plan
from diamond.compiler.plan.plan import DueExchanges, find_due_exchanges, set_course
from diamond.compiler.program.explanation.roles import (
    describe_agreement,
)
from diamond.compiler.program.listing.nodes import (
    Body,
    Collective,
    Conditional,
    Nested,
    Node,
    Round,
    Statement,
    has_collectives,
)
from diamond.compiler.program.listing.round_words import (
    name_round_functions,
    word_corrections,
    word_round,
)

ReadStep = Callable[[DueExchanges], Body]
# The nodes of an exchange, by the number of the step's other nodes that precede them.
Places = dict[int, Body]


def join_steps(plan: Plan, read_step: ReadStep) -> Body:
    """Returns one step with the rounds of all exchanges, given how to read any step."""
    read_step = functools.cache(read_step)
    # An adaptive period is taken at its shortest, so that the first steps have a round.
    plan = set_course(plan, ())
    rounds: defaultdict[int, list[Node]] = defaultdict(list)
    for exchange in plan.exchanges:
        for place, body in _place_exchange(plan, exchange, read_step):
            rounds[place] += body
    shared = read_step(find_due_exchanges(plan, 0))
    joined = list(rounds[0])
    for place, node in enumerate((x for x in shared if not isinstance(x, Round)), 1):
        joined += [node, *rounds[place]]
    return tuple(joined)


def _place_exchange(
    plan: Plan, exchange: Exchange, read_step: ReadStep
) -> Iterator[tuple[int, Body]]:
    """Yields the parts of an exchange in order, each with its key of `Places`."""
    by_pattern = {
        pattern: _find_places(read_step(due), exchange.name)
        for pattern, due in _choose_steps(plan, exchange).items()
    }
    is_described = False
    places = sorted({place for each in by_pattern.values() for place in each})
    for place in places:
        # Each fragment corrects its own tensors, and the first stands for them all.
        if exchange.fragment == 0:
            traced = next(iter(by_pattern.values())).get(place, ())
            corrections = word_corrections(exchange, traced)
            yield place, _put_under(_format_span(exchange), corrections)
        bodies = {
            pattern: word_round(exchange, each.get(place, ()))
            for pattern, each in by_pattern.items()
        }
        body = _guard_optimizer_state(plan, exchange, _join_patterns(exchange, bodies))
        if has_collectives(body) and not is_described:
            yield place, (Statement("", _describe(plan, exchange)),)
            is_described = True
        yield place, _put_under(_format_condition(exchange), body)
    if places and exchange.delay % exchange.every:
        # The step that applies a delayed mean sends nothing, so it needs no trace.
        _, receive = name_round_functions(exchange)
        apply = Statement(f"params = {receive}(params, update)")
        condition = _format_condition(exchange, exchange.delay)
        yield places[-1], (Conditional(condition, (apply,)),)


def _put_under(condition: str, body: Body) -> Body:
    return (Conditional(condition, body),) if condition and body else body


def _choose_steps(plan: Plan, exchange: Exchange) -> dict[int, DueExchanges]:
    """Returns for each pattern a step that has it, with the fewest other exchanges.

    Another exchange may spare this one some messages. The steps may lie beyond the end
    of the run, since a longer run would compile them.
    """
    num_rounds = 2 * len(exchange.cycle)
    stop = (exchange.first_due_step or 0) + num_rounds * exchange.every
    steps = (find_due_exchanges(plan, step) for step in exchange.due_steps(stop))
    chosen: dict[int, DueExchanges] = {}
    for due in sorted(steps, key=len):
        if (pattern := dict(due).get(exchange.name, -1)) >= 0:
            chosen.setdefault(pattern, due)
    return chosen


def _find_places(step: Body, exchange: str) -> Places:
    places: Places = {}
    place = 0
    for node in step:
        if not isinstance(node, Round):
            place += 1
        elif node.exchange == exchange:
            places[place] = places.get(place, ()) + node.body
    return places


def _describe(plan: Plan, exchange: Exchange) -> str:
    """Returns the comment above an exchange, which later fragments do not repeat."""
    first = next(x for x in plan.exchanges if x.agreement == exchange.agreement)
    if exchange is first:
        return describe_agreement(plan, exchange.agreement)
    return f"the same for fragment {exchange.fragment}"


def _format_span(exchange: Exchange) -> str:
    """Returns the condition for the steps of a schedule's phase, or "" for all."""
    return " and ".join(_list_bounds(exchange.agreement.start, exchange.agreement.stop))


def _list_bounds(start: int, stop: int | None) -> list[str]:
    terms = [f"step >= {start}"] if start else []
    return terms if stop is None else [*terms, f"step < {stop}"]


def _format_condition(exchange: Exchange, delay: int = 0) -> str:
    """Returns the condition for a round `delay` steps ago, or "" if it always holds."""
    first, every = (exchange.first_due_step or 0) + delay, exchange.every
    # Within the first period, the remainder below already rules out earlier steps.
    terms = _list_bounds(first if first >= every else 0, exchange.agreement.stop)
    if every > 1:
        terms.append(f"step % {every} == {first % every}")
    if exchange.agreement.adaptive:
        terms.append("period_has_passed")
    return " and ".join(terms)


def _join_patterns(exchange: Exchange, bodies: dict[int, Body]) -> Body:
    """Lists the patterns that differ only in who sends to whom as one."""
    if len(set(bodies.values())) == 1:
        return next(iter(bodies.values()))
    turns_by_shape: defaultdict[Body, list[int]] = defaultdict(list)
    for turn, pattern in enumerate(exchange.cycle):
        if pattern in bodies:
            turns_by_shape[tuple(map(_drop_pairs, bodies[pattern]))].append(turn)
    first, length = exchange.first_due_step or 0, len(exchange.cycle)
    count = "step" if exchange.every == 1 else f"step // {exchange.every}"
    if offset := (exchange.turn_at(first) - first // exchange.every) % length:
        count = f"({count} + {offset})"
    joined: list[Node] = [Statement(f"turn = {count} % {length}")]
    for turns in turns_by_shape.values():
        alike = [bodies[exchange.cycle[turn]] for turn in turns]
        if len(turns) == length:
            joined += map(_collect_pairs, zip(*alike, strict=True))
            continue
        for body in filter(None, dict.fromkeys(alike)):
            own = [turn for turn, x in zip(turns, alike, strict=True) if x == body]
            joined.append(Conditional(_format_turns(own), body))
    return tuple(joined)


def _format_turns(turns: Sequence[int]) -> str:
    """Returns the condition that `turn` is one of these ascending numbers.

    Example:
        >>> [_format_turns(x) for x in ([2], [3, 4, 5], [0, 2])]
        ['turn == 2', '3 <= turn < 6', 'turn in (0, 2)']
    """
    if len(turns) == 1:
        return f"turn == {turns[0]}"
    if turns[-1] - turns[0] + 1 == len(turns):
        return f"{turns[0]} <= turn < {turns[-1] + 1}"
    return f"turn in {tuple(turns)}"


def _drop_pairs(node: Node) -> Node:
    if isinstance(node, Nested):
        return replace(node, body=tuple(map(_drop_pairs, node.body)))
    return replace(node, pairs=()) if isinstance(node, Collective) else node


def _collect_pairs(by_turn: Sequence[Node]) -> Node:
    """Returns the first of some nodes that are alike, with the pairs of them all."""
    first = by_turn[0]
    if len(set(by_turn)) == 1:
        return first
    if isinstance(first, Nested):
        bodies = (x.body for x in by_turn if isinstance(x, Nested))
        return replace(
            first, body=tuple(map(_collect_pairs, zip(*bodies, strict=True)))
        )
    assert isinstance(first, Collective)
    pairs = tuple(x.pairs[0] for x in by_turn if isinstance(x, Collective))
    return replace(first, pairs=pairs)


def _guard_optimizer_state(plan: Plan, exchange: Exchange, body: Body) -> Body:
    """Shows that no optimizer state is averaged where an outer axis resets it."""
    resets = plan.list_later_resets(plan.exchanges.index(exchange))
    conditions = [_format_condition(outer) or "True" for outer in resets]

    def guard(node: Node) -> Node:
        if isinstance(node, Nested):
            return replace(node, body=tuple(map(guard, node.body)))
        if isinstance(node, Collective) and node.operand == "opt_state":
            return Conditional(f"not ({' or '.join(conditions)})", (node,))
        return node

    return tuple(map(guard, body)) if conditions else body
