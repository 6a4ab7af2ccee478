"""Both engines evaluate an own loss as its definition says, whatever it returns."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

import diamond
from diamond.runtime.core.reference import ReferenceEngine

BATCH = 8
pytestmark = pytest.mark.filterwarnings("ignore:a population with", "ignore:D067")


def examples(count):
    rng = np.random.default_rng(0)
    x, y = rng.normal(size=(2, count, 2)).astype(np.float32)
    return {"x": x, "y": y, "known": rng.random((count, 2)) < 0.6}


def masked(model, batch):
    errors = (model(batch["x"]) - batch["y"]) ** 2 * batch["known"]
    return diamond.Mean(errors.sum(), batch["known"].sum())


def masked_and_plain(model, batch):
    return masked(model, batch) + jnp.mean(jnp.abs(model(batch["x"])))


def contrastive(model, batch):
    outputs, targets = diamond.gather_batch((model(batch["x"]), batch["y"]))
    return -jax.nn.log_softmax(outputs @ targets.T).diagonal().mean()


def start_engines(loss, strategy=None):
    """Returns the program and the reference engine, each with its initial state."""
    rate = diamond.Range("train.optimizer.lr", 0.01, 0.1)
    scheme = diamond.Scheme(
        "own",
        vary=(rate,) if isinstance(strategy, diamond.Population) else (),
        mesh=(diamond.Axis("member", 2),) if strategy else (),
        parallelism=(diamond.Parallel(strategy, "member"),) if strategy else (),
    )
    program = diamond.compile(
        scheme, lambda rngs: nnx.Linear(2, 2, rngs=rngs), loss, batch=examples(BATCH)
    )
    engines = program, ReferenceEngine(scheme, program.task)
    return [(engine, engine.init(jax.random.key(0))) for engine in engines]


def compute_by_batches(loss, model, data, sizes):
    """Returns for each example the loss of its batch."""
    parts = np.split(np.arange(sum(sizes)), np.cumsum(sizes)[:-1])
    losses = [loss(model, {k: x[rows] for k, x in data.items()}) for rows in parts]
    return np.repeat(losses, sizes)


@pytest.mark.fast_cases("masked")
@pytest.mark.parametrize("loss", [masked, masked_and_plain])
def test_members_are_judged_by_the_weighted_mean(loss) -> None:
    (program, state), (engine, truth) = start_engines(loss, diamond.Population())
    data = examples(BATCH + 3)
    expected = pytest.approx(float(loss(program.model(state, 0), data)), rel=1e-5)
    assert program.evaluate_members(state, data) == [{"loss": expected}] * 2
    assert engine.evaluate_members(truth, data) == [{"loss": expected}] * 2
    ruined = jax.tree.map(lambda x: x * np.nan, truth.params[1])
    truth = truth._replace(params=(truth.params[0], ruined))
    sound, diverged = engine.evaluate_members(truth, data)
    assert sound["loss"] == expected and np.isnan(diverged["loss"])


@pytest.mark.fast_cases("sizes0")
@pytest.mark.parametrize("sizes", [[8, 11], [8, 8], [8, 4], [3]])
def test_a_loss_that_compares_examples_is_averaged_over_batches(sizes) -> None:
    (program, state), reference = start_engines(contrastive)
    data, part = examples(sum(sizes)), np.array([0, -1, -2])
    losses = compute_by_batches(contrastive, program.model(state), data, sizes)
    for engine, start in ((program, state), reference):
        actual = [each["loss"] for each in engine.evaluate_parts(start, data, [part])]
        assert actual == pytest.approx([losses.mean(), losses[part].mean()], rel=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "method"),
    [(diamond.Population(), "evaluate_members"), (diamond.Ensemble(), "evaluate")],
)
def test_the_engines_judge_several_models_in_the_same_batches(strategy, method) -> None:
    expected, actual = (
        jax.tree.leaves(getattr(engine, method)(state, examples(2 * BATCH + 3)))
        for engine, state in start_engines(contrastive, strategy)
    )
    assert actual == pytest.approx(expected, rel=1e-5)
