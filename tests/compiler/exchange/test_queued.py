"""Queued rounds: several are in flight, and none repeats what another carries."""

import numpy as np
import pytest

from diamond.compiler.exchange.consistency.queued import queued
from diamond.compiler.exchange.consistency.streaming import streaming
from diamond.compiler.exchange.outer.average import average
from diamond.compiler.exchange.outer.nesterov import nesterov
from tests.compiler.exchange import training
from tests.compiler.exchange.training import LR, START, gradient, trained

NESTEROV = nesterov(lr=0.7, momentum=0.5)


def _queued(delay, **arguments):
    return lambda wire: queued(rule=streaming(**arguments), delay=delay)


@pytest.mark.each_value
@pytest.mark.parametrize(("every", "delay"), [(1, 3), (2, 2), (3, 4), (2, 5)])
@pytest.mark.parametrize("outer", [average(), NESTEROV], ids=["average", "nesterov"])
@pytest.mark.parametrize("merge", [0.0, 0.25])
def test_nothing_is_sent_twice_or_lost(monkeypatch, every, delay, outer, merge) -> None:
    """Without curvature, a delay only postpones what the rounds do to each replica."""
    monkeypatch.setattr(training, "CURVATURE", 0.0)
    how = {"every": every, "outer": outer, "merge": merge}
    late, prompt = trained(_queued(delay, **how)), trained(lambda _: streaming(**how))
    alone = START + LR * training.PULLS[:12, :4].cumsum(0)
    expected = alone.copy()
    expected[delay:] += (prompt.x - alone)[:-delay]
    assert np.abs(expected - alone).max() > 0.1
    np.testing.assert_allclose(late.x, expected, atol=1e-5)
    for ours, theirs in zip(late.rule.ahead.anchor, prompt.rule.anchor, strict=True):
        np.testing.assert_allclose(ours, theirs, atol=1e-5)


def test_a_plain_average_sends_the_steps_since_the_last_round() -> None:
    found = trained(_queued(5, every=2, outer=average()))
    x, own, arrivals = np.stack([START] * 4), 0, {}
    for step, copies in enumerate(found.x):
        update = np.stack([-LR * gradient(x[i], step, i) for i in range(4)])
        x, own = x + update + arrivals.get(step, 0), own + update
        if step % 2:
            arrivals[step + 5], own = own.mean(0) - own, 0
        np.testing.assert_allclose(copies, x, atol=1e-5)


def test_what_another_replica_has_in_flight_is_not_sent_again() -> None:
    rule = _queued(4, every=2, outer=average(), unsent="keep")(None)
    x, state = [np.ones(2)], rule.init([np.full(2, 4.0)], None)
    # Somebody has sent the first parameter, and nobody the second.
    x, state = rule.apply_mean(x, [np.array([2.0, 0.0])], None, state)
    assert x[0].tolist() == [1.0, 1.0]
    assert rule.contribute(x, None, state)[0].tolist() == [0.0, 3.0]


def test_it_says_what_arrives_when() -> None:
    assert _queued(5, every=2, outer=average())(None).equations == (
        "on a copy of x, plus each c that is still in flight:",
        "d = mean[a - x]",
        "a <- a - d",
        "x <- a",
        "c = the change of that copy",
        "5 steps later: x <- x + c",
    )
