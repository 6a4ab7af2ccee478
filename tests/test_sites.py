"""Sites with examples of their own: weighted means, and metrics of each site."""

import json

import jax
import numpy as np
import pytest
from flax import nnx

import diamond
from diamond.dsl.load import load_text
from diamond.runtime.core.reference import ReferenceEngine

TEXT = """
scheme sites
model mlp {{ width = 8; layers = 1 }}
data digits {{ batch = 32; partition = dirichlet(alpha = 0.1) }}
train {{ optimizer = {optimizer}; steps = 12; precision = fp64 }}
mesh {{ site = 4 }}
replicas over site {{ {replicas} }}
"""
WEIGHTED = "centralization = allreduce(weights = examples)"


def load(replicas, optimizer="sgd(lr = 0.1)"):
    return load_text(TEXT.format(replicas=replicas, optimizer=optimizer))[0]


def run_both(scheme, steps=12):
    """Returns each copy's parameters by the program, and by the reference engine."""
    program, data = diamond.compile(scheme), diamond.open_data(scheme)
    program.certify()
    engine = ReferenceEngine(scheme, program.task)
    state, truth = (each.init(jax.random.key(0)) for each in (program, engine))
    for step in range(steps):
        state, _ = program.step(state, data.batch_at(step))
        truth, _ = engine.step(truth, data.batch_at(step))
    return [
        np.stack([flatten(each.member_params(at, site)) for site in range(4)])
        for each, at in ((program, state), (engine, truth))
    ]


def flatten(tree):
    return np.concatenate([np.ravel(leaf) for leaf in jax.tree.leaves(tree)])


@pytest.mark.fast_cases("centralization = allreduce(weights")
@pytest.mark.parametrize(
    "replicas",
    [
        WEIGHTED,
        f"{WEIGHTED}; consistency = local(every = 3)",
        f"{WEIGHTED}; consistency = local(every = 3, state = average)",
        f"{WEIGHTED}; compression = int8(block = 32)",
        f"{WEIGHTED}; consistency = local(every = 3, correction = scaffold)",
        "centralization = allreduce(weights = examples, algorithm = ring)",
    ],
)
def test_program_and_reference_agree_on_weights(replicas):
    with jax.enable_x64(True):
        found, expected = run_both(load(replicas, "adam(lr = 0.01)"))
    np.testing.assert_allclose(found, expected, atol=1e-10)


def test_a_weighted_mean_is_that_of_the_examples():
    with jax.enable_x64(True):
        alone, _ = run_both(load("consistency = local(every = 12)"), steps=11)
        together, _ = run_both(load(f"{WEIGHTED}; consistency = local(every = 11)"), 11)
    examples = [site.num_train for site in diamond.open_data(load(WEIGHTED)).counts]
    assert len(set(examples)) == 4
    expected = np.average(alone, axis=0, weights=examples)
    np.testing.assert_allclose(together, [expected] * 4, atol=1e-12)
    assert np.abs(alone.mean(axis=0) - expected).max() > 1e-3


def test_weights_need_examples():
    scheme = load(WEIGHTED)
    scheme = diamond.Scheme(
        "a", model=scheme.model, mesh=scheme.mesh, replicas=scheme.replicas
    )
    batch = {"x": np.ones((8, 4), np.float32), "y": np.zeros(8, np.int32)}
    with pytest.raises(ValueError, match="only `data` with a `partition` provides"):
        diamond.compile(
            scheme,
            model=lambda rngs: nnx.Linear(4, 2, rngs=rngs),
            batch=batch,
        )


@pytest.mark.parametrize("engine", ["mesh", "reference"])
def test_a_run_evaluates_each_site(tmp_path, engine):
    scheme, _ = load_text(
        TEXT.replace("; precision = fp64", "").format(
            replicas="consistency = local(every = 3)", optimizer="sgd(lr = 0.1)"
        )
    )
    result = diamond.run(scheme, tmp_path / "run", engine=engine)
    data = diamond.open_data(scheme)
    numbers = [len(rows) for rows in data.held_out_by_site()]
    accuracies = [site["accuracy"] for site in result.sites]
    assert len(set(accuracies)) > 1
    mean = np.average(accuracies, weights=numbers)
    assert mean == pytest.approx(result.metrics["accuracy"])
    lines = (tmp_path / "run/metrics.jsonl").read_text().splitlines()
    [record] = [r for r in map(json.loads, lines) if "evaluation" in r]
    assert record["sites"] == list(result.sites)
