"""Gradient coding trains like the uncoded scheme, without the values of the late."""

import itertools
from pathlib import Path

import jax
import numpy as np
import pytest

from diamond.compiler.plan.text import format_plan
from diamond.compiler.program.build import build_program
from diamond.compiler.program.estimation.estimates import add_flops
from diamond.compiler.program.program import ShardedBatch
from diamond.dsl.cite import collect_citations
from diamond.dsl.legality.finding import LegalityError
from diamond.dsl.load import load_text
from diamond.runtime.assembly.sources import open_data
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.reference import ReferenceEngine
from diamond.runtime.core.reference.centralization.parameter_server import (
    sample_stragglers,
)
from diamond.runtime.core.reference.coded import decode_gradients
from diamond.runtime.core.reference.context import ExchangeContext
from diamond.runtime.core.reference.vectors import flatten
from diamond.runtime.core.tasks.task import make_task
from tests.helpers.plans import parse_plan

# Plain SGD, since Adam would hide a wrong scale of the gradients.
HEAD = """
model mlp { width = 8; layers = 1; dropout = 0.2 }
data digits { batch = 48 }
train { optimizer = sgd(lr = 0.1); steps = 4; seed = 3 }
"""
CODED = "redundancy = coded"
HOSTS = f"replicas over host {{ {CODED} }}"
FLAT = f"mesh {{ host = 4 }}; {HOSTS}"
SITES = f"mesh {{ site = 2; host = 4 }}; {HOSTS}; replicas over site"
CHIPS = f"mesh {{ host = 4; chip = 2 }}; {HOSTS};"
NESTED = {
    "in_local": f"{SITES} {{ consistency = local(every = 2) }}",
    "in_pipelined": f"{SITES} {{ consistency = pipelined }}",
    "in_coded": f"{SITES} {{ {CODED} }}",
    "around_replicas": f"{CHIPS} replicas over chip {{ }}",
    "around_zero": f"{CHIPS} parallelism {{ zero(stage = 3) over chip }}",
    "around_features": f"{CHIPS} parallelism {{ features over chip }}",
}


def _compile(text, *overrides):
    scheme, _ = load_text(HEAD + text, overrides=overrides)
    data = open_data(scheme.data, ReadOptions(Path()))
    return build_program(scheme, make_task(scheme, data), data.example_shapes()), data


def _train(engine, data):
    state = engine.init(jax.random.key(0))
    for step in range(4):
        state, _ = engine.step(state, data.batch_at(step))
    loss = engine.evaluate(state, data.batch_at(4))["loss"]
    return np.append(flatten(engine.member_params(state, 0)), loss)


@pytest.mark.parametrize(
    "text",
    [
        pytest.param(FLAT, id="flat"),
        *(
            pytest.param(t, id=name, marks=pytest.mark.slow)
            for name, t in NESTED.items()
        ),
    ],
)
def test_program_and_reference_train_like_the_uncoded_scheme(text) -> None:
    program, data = _compile(text)
    plain, _ = _compile(text.replace(CODED, ""))
    expected = _train(plain, data)
    for engine in (program, ReferenceEngine(program.scheme, program.task)):
        np.testing.assert_allclose(_train(engine, data), expected, atol=1e-6)
    program.certify()  # so no example is sent
    assert program.plan.wire_bytes()["host"] == plain.plan.wire_bytes()["host"]


def test_values_of_late_members_do_not_enter() -> None:
    program, data = _compile(
        FLAT, "mesh.host=6", "replicas.host.redundancy.stragglers=2", "model.dropout=0"
    )
    [axis] = ReferenceEngine(program.scheme, program.task).axes
    clean, spoiled = (program.init(jax.random.key(0)) for _ in range(2))

    def spoil(batch, members):
        x = np.array(batch["x"])
        x.reshape(6, -1)[members] = np.nan
        return ShardedBatch(batch, x=jax.device_put(x, batch["x"].sharding))

    seen = set()
    for step in range(80):
        late = sorted(
            sample_stragglers(2, 6, ExchangeContext("host", (), step, seed=3))
        )
        seen.add(tuple(late))
        batch = program.shard(data.batch_at(step))
        clean, _ = program.step(clean, batch)
        spoiled, metrics = program.step(spoiled, spoil(batch, late))
        assert np.flatnonzero(np.isnan(metrics["loss"])).tolist() == late
        grads = np.repeat([[1.0], [3.0]], 3, axis=0)
        grads[late] = np.nan
        np.testing.assert_array_equal(decode_gradients(axis, step, list(grads)), 2.0)
    assert seen == set(itertools.combinations(range(6), 2))
    assert (flatten(spoiled.params) == flatten(clean.params)).all()
    spoiled, _ = program.step(spoiled, spoil(batch, [0, 1, 2]))  # a whole group
    assert np.isnan(flatten(spoiled.params)).any()


def test_the_plan_has_the_work_of_a_whole_group() -> None:
    program, data = _compile(FLAT)
    half, _ = _compile(FLAT.replace(CODED, ""), "mesh.host=2")
    plan, of_half = (
        add_flops(each.plan, each.task, data.example_shapes())
        for each in (program, half)
    )
    assert (plan.flops, plan.batch_bytes) == (of_half.flops, of_half.batch_bytes)
    assert parse_plan(format_plan(plan)) == plan
    text = program.explain()
    assert "2 times the compute" in text
    assert "over 24 of 48 examples" in text
    assert "tandon2017gradient" in collect_citations(program.scheme)


@pytest.mark.parametrize(
    ("statistics", "needed"), [("batch", "statistics"), ("own", "variables")]
)
def test_what_needs_all_members_is_refused(statistics, needed) -> None:
    with pytest.raises(LegalityError, match=f"needs the {needed} of all"):
        _compile(FLAT, "model.norm=batchnorm", f"train.statistics={statistics}")


def test_the_reference_does_not_compare_repeated_examples() -> None:
    program, _ = _compile(FLAT)
    with pytest.raises(ValueError, match="losses that call `gather_batch`"):
        ReferenceEngine(
            program.scheme, program.task._replace(differentiable_gathers=(True,))
        )
