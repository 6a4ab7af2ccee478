"""The corrections of `local`, by hand, by their papers, and by where they lead."""

import jax.numpy as jnp
import numpy as np
import optax
import pytest

from diamond.dsl.vocabulary import (
    Int8,
    Local,
    Nesterov,
    Proximal,
    Scaffold,
    Synchronous,
)
from tests.runtime.core.reference.runs import (
    ADAM,
    ByHand,
    On,
    Parabola,
    close,
    engine_of,
    members,
    run,
    trained,
)

pytestmark = pytest.mark.usefixtures("x64")
EVERY, LR = 5, 0.03  # the learning rate of `SGD`


def test_scaffold_is_the_algorithm_of_its_paper():
    # Algorithm 1 with option II, all clients, and a global step size of 1.
    by_hand = ByHand(4)
    x, zeros = by_hand.x[0], 0 * by_hand.x[0]
    c, c_of = zeros, [zeros] * 4
    for start in range(0, 4 * EVERY, EVERY):
        by_hand.x = [x] * 4
        for step in range(start, start + EVERY):
            pairs = zip(by_hand.gradients(step), c_of, strict=True)
            by_hand.update([g - c_i + c for g, c_i in pairs])
        moved = [(x - y) / (EVERY * LR) for y in by_hand.x]
        new = [c_i - c + m for c_i, m in zip(c_of, moved, strict=True)]
        x = np.mean(by_hand.x, axis=0)
        c = c + np.mean([n - o for n, o in zip(new, c_of, strict=True)], axis=0)
        c_of = new
    close(run(On(4, Local(EVERY, correction=Scaffold())), steps=4 * EVERY), [x] * 4)


def test_proximal_is_the_gradient_of_its_penalty():
    by_hand, mu = ByHand(4), 0.5
    anchor = by_hand.x[0]
    for step in range(3 * EVERY):
        pairs = zip(by_hand.gradients(step), list(by_hand.x), strict=True)
        by_hand.update([g + mu * (x - anchor) for g, x in pairs])
        if (step + 1) % EVERY == 0:
            anchor = np.mean(by_hand.x, axis=0)
            by_hand.x = [anchor] * 4
    rule = Local(EVERY, correction=Proximal(mu))
    close(run(On(4, rule), steps=3 * EVERY), [anchor] * 4)


@pytest.mark.fast_cases("sgd")
@pytest.mark.parametrize("optimizer", ["sgd", "momentum"])
def test_scaffold_stays_at_the_optimum_of_all(optimizer):
    # Bowls of curvature 1 at 0 and of curvature 3 at 4, which pull unequally: their sum
    # is least at 3, and copies that take many steps alone end elsewhere.
    def end(correction):
        momentum = 0.5 if optimizer == "momentum" else None
        bowls = Unequal(
            On(2, Local(10, correction=correction)), optax.sgd(0.1, momentum)
        )
        return bowls.steps([0.0, 4.0], 600)[-1]

    assert end(Scaffold()) == pytest.approx([3.0, 3.0], abs=1e-6)
    assert abs(end(None)[0] - 3.0) > 0.2


class Unequal(Parabola):
    """Bowls whose curvature is 1 for a target of 0, and 3 for any other."""

    def __init__(self, axis, optimizer):
        super().__init__(axis, optimizer=optimizer)

        def loss(params, batch):
            w, y = params["w"][0], batch["y"]
            return jnp.mean(jnp.where(y == 0, 1.0, 3.0) * (w - y) ** 2) / 2

        self.engine.task = self.engine.task._replace(loss=loss)


@pytest.mark.parametrize("codec", [None, Int8(8)])
def test_drifts_sum_to_what_the_mean_lost(codec):
    axis = On(4, Local(EVERY, correction=Scaffold()), *([codec] if codec else []))
    state = trained(engine_of(axis, optimizer=ADAM), 4 * EVERY)
    drifts = np.stack([memory.drift for memory in state.rules[0][0]])
    assert np.abs(drifts).max() > 1e-4
    lost = np.abs(drifts.sum(axis=0)).max()
    assert lost < (1e-2 if codec else 1e-15) * np.abs(drifts).max() * 100


def test_corrections_of_nested_axes_add_up():
    inner, outer = Local(2, correction=Scaffold()), Local(4, correction=Scaffold())
    one = run(On(2, outer), On(2, inner), steps=8)
    assert np.isfinite(one).all()
    close(one, np.broadcast_to(one[:1], one.shape))
    without = run(On(2, Local(4)), On(2, Local(2)), steps=8)
    assert np.abs(one - without).max() > 1e-6


def test_a_penalty_of_nothing_is_no_correction():
    for outer in (Nesterov(), None):
        options = {"outer": outer} if outer else {}
        plain = run(On(4, Local(3, **options)), steps=9)
        close(run(On(4, Local(3, correction=Proximal(0.0), **options)), steps=9), plain)


def test_one_step_alone_with_scaffold_is_synchronous():
    # After each step all copies are equal, whatever each of them drifted.
    rule = Local(1, correction=Scaffold())
    close(run(On(4, rule), steps=10), run(On(4, Synchronous()), steps=10))
    assert members(trained(engine_of(On(4, rule)), 3)).shape[0] == 4
