"""The average of the parameters over the steps, against the reference engine."""

from pathlib import Path

import jax
import numpy as np
import pytest

import diamond
from diamond.dsl.load import load_text
from diamond.runtime.assembly.session import open_session

HEAD = """\
model mlp { width = 16; layers = 1 }
data digits { batch = 32 }
train { steps = 4; optimizer = adam(lr = 0.01); average = ema(decay = 0.3) }
"""
SCHEMES = {
    "one_device": "",
    "zero_1": "mesh { host = 4 }\nparallelism { zero(stage = 1) over host }",
    "zero_3": "mesh { host = 4 }\nparallelism { zero(stage = 3) over host }",
    "local": "mesh { site = 2 }\nreplicas over site { consistency = local(every = 2) }",
}


@pytest.mark.fast_cases("zero_1")
@pytest.mark.parametrize("name", SCHEMES)
def test_evaluations_use_the_average_of_the_reference(name) -> None:
    session = open_session(load_text(HEAD + SCHEMES[name])[0], Path())
    program, judge = session.program, session.make_reference_engine()
    state, truth = (each.init(jax.random.key(0)) for each in (program, judge))
    for step in range(3):
        batch = session.data.batch_at(step)
        state, _ = program.step(state, batch)
        truth, _ = judge.step(truth, batch)
    pairs = zip(
        jax.tree.leaves(program.params(state)),
        jax.tree.leaves(judge.params(truth)),
        strict=True,
    )
    for mine, expected in pairs:
        np.testing.assert_allclose(mine, expected, atol=2e-6)
    held_out = session.data.held_out()
    found, expected = (
        each.evaluate(now, held_out)["loss"]
        for each, now in ((program, state), (judge, truth))
    )
    assert found == pytest.approx(expected, rel=1e-5)
    # Training itself goes on from other parameters.
    assert not np.allclose(state.params["head"]["bias"], state.average["head"]["bias"])


@pytest.mark.fast_cases("zero_1")
@pytest.mark.parametrize("name", ["zero_1", "zero_3"])
def test_each_device_holds_a_shard_of_it(name) -> None:
    program = open_session(load_text(HEAD + SCHEMES[name])[0], Path()).program
    state = program.init(jax.random.key(0))
    kernel = state.average["hidden"]["0"]["kernel"]
    assert kernel.addressable_shards[0].data.size == kernel.size // 4
    items = {item.name: item.bytes for item in program.plan.memory}
    held = sum(
        leaf.addressable_shards[0].data.nbytes
        for leaf in jax.tree.leaves(state.average)
    )
    assert items["average of parameters"] == held


@pytest.mark.slow
def test_a_run_that_stopped_goes_on_with_its_average(tmp_path) -> None:
    scheme, _ = load_text(HEAD + SCHEMES["zero_1"])
    short, _ = load_text(HEAD.replace("steps = 4", "steps = 2") + SCHEMES["zero_1"])
    diamond.run(short, tmp_path / "halves")
    halves = diamond.run(scheme, tmp_path / "halves")
    assert halves.metrics == diamond.run(scheme, tmp_path / "whole").metrics
