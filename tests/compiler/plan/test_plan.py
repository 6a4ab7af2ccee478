"""The plan's arithmetic: what is due when, bytes and seconds on the wire."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from diamond.compiler.plan import Agreement, Exchange, MeshAxis, Message, Plan
from diamond.compiler.plan.plan import find_due_exchanges, list_step_variants
from diamond.dsl.vocabulary import AllReduce, Local, NoCompression


def _exchange(start: int, stop: int | None, clause_start: int, every: int) -> Exchange:
    agreed = Agreement(
        "site",
        start,
        stop,
        0,
        clause_start,
        0,
        start,
        AllReduce(),
        Local(every=every),
        NoCompression(),
    )
    sent = (Message("all-reduce", "f32", 1000),)
    return Exchange(
        "site.parameters", "parameters", every, every - 1, agreed, messages=sent
    )


@pytest.mark.parametrize(
    ("start", "stop", "clause_start", "every"),
    [(0, None, 0, 1), (0, None, 0, 7), (5, None, 5, 3), (8, 20, 2, 4), (3, 9, 3, 2)],
)
def test_num_due_counts_the_steps_that_are_due(
    start, stop, clause_start, every
) -> None:
    exchange = _exchange(start, stop, clause_start, every)
    for steps in (1, 4, 9, 10, 23, 50):
        due = [step for step in range(steps) if exchange.pattern_at(step) is not None]
        assert exchange.num_due(steps) == len(due)
    assert exchange.first_due_step == (due[0] if due else None)


@st.composite
def _draw_exchange(draw) -> Exchange:
    start, every = draw(st.integers(0, 20)), draw(st.integers(1, 6))
    stop = draw(st.none() | st.integers(start + 1, 60))
    return replace(
        _exchange(start, stop, draw(st.integers(0, start)), every),
        offset=draw(st.integers(0, 2 * every)),
        delay=draw(st.integers(0, 2 * every)),
        cycle=tuple(draw(st.lists(st.integers(0, 2), min_size=1, max_size=3))),
    )


@given(st.lists(_draw_exchange(), max_size=3), st.integers(0, 200))
def test_step_variants_are_those_of_every_step_in_order(exchanges, steps) -> None:
    named = tuple(replace(x, name=str(n)) for n, x in enumerate(exchanges))
    plan = Plan("tiny", steps, 8, "fp32", exchanges=named)
    seen = dict.fromkeys(find_due_exchanges(plan, step) for step in range(steps))
    assert list_step_variants(plan) == tuple(seen)


def test_turns_go_on_where_only_the_way_of_the_messages_changes() -> None:
    """Turns count from the step at which the codec's memory began, not from `start`."""
    exchange = _exchange(4, 9, 0, 1)
    agreed = replace(exchange.agreement, codec_start=0)
    sent = tuple(Message("all-reduce", "f32", 10, turn) for turn in range(3))
    exchange = replace(exchange, agreement=agreed, cycle=(0, 1, 2), messages=sent)
    assert [exchange.pattern_at(step) for step in range(4, 9)] == [1, 2, 0, 1, 2]
    often = [times for _, times in exchange.message_rates(10)]
    assert often == [1 / 10, 2 / 10, 2 / 10]


@pytest.mark.parametrize(
    ("kind", "sent", "hops"),
    [("all-reduce", 600, 6), ("all-gather", 1200, 3), ("all-to-all", 300, 3)],
)
def test_a_message_of_400_bytes_among_four(kind, sent, hops) -> None:
    message = Message(kind, "f32", 100)
    assert message.wire_bytes(4) == sent
    assert message.hops(4) == hops


def test_wire_bytes_and_seconds_are_means_over_the_run() -> None:
    axes = (MeshAxis("site", 2, True, bandwidth=8e3, latency=0.5),)
    exchange = _exchange(0, None, 0, 5)
    plan = Plan(
        "a",
        10,
        8,
        "fp32",
        axes=axes,
        agreements=(exchange.agreement,),
        exchanges=(exchange,),
    )
    assert plan.wire_bytes() == {"site": 4000 * 2 / 10}
    assert plan.wire_seconds() == {
        "site": pytest.approx((4.0 * 1547 / 1448 + 4 * 0.5) * 2 / 10)
    }


@pytest.mark.parametrize("steps", [23, 200])
def test_optimizer_state_is_not_sent_in_steps_that_reset_it(steps) -> None:
    state = Message("all-reduce", "f32", 1000, is_optimizer_state=True)
    inner = replace(_exchange(3, None, 3, 2), messages=(state,))
    outers = []
    for start, stop, every in ((0, 150, 3), (0, None, 5), (20, None, 4)):
        outer = _exchange(start, stop, start, every)
        rule = Local(every=every, state="reset")
        agreement = replace(outer.agreement, consistency=rule)
        outers.append(replace(outer, agreement=agreement, messages=()))
    axes = (MeshAxis("site", 2),)
    plan = Plan("a", steps, 8, "fp32", axes=axes, exchanges=(inner, *outers))
    sent = set(inner.due_steps(steps)).difference(*(x.due_steps(steps) for x in outers))
    assert plan.wire_bytes()["site"] == pytest.approx(4000 * len(sent) / steps)
