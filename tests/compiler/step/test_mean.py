"""Sums of means with different divisors train and are logged as on one device."""

import dataclasses

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import diamond
from diamond import Axis, Mean, Parallel, Pipeline, Replicas, Tensor, Zero
from diamond.runtime.core.reference import ReferenceEngine
from tests.helpers.modules import WIDTH, Ladder

DATA = Replicas("data")
# The mesh, the role of each axis, and the number of microbatches.
LAYOUTS = {
    "replicas": ({"data": 4}, [DATA], 2),
    "zero": ({"data": 2, "chip": 2}, [DATA, Parallel(Zero(3), "chip")], 2),
    "pipeline": (
        {"data": 2, "chip": 2},
        [DATA, Parallel(Pipeline(microbatches=2), "chip")],
        2,
    ),
    "zero_bubble": (
        {"chip": 2},
        [Parallel(Pipeline("zero_bubble", microbatches=4), "chip")],
        1,
    ),
    "tensor": ({"data": 2, "chip": 2}, [DATA, Parallel(Tensor(), "chip")], 2),
    "tensor_alone": ({"chip": 2}, [Parallel(Tensor(), "chip")], 1),
}


def scheme_of(sizes, roles, accumulate):
    parallelism = [role for role in roles if isinstance(role, Parallel)]
    has_tensor = any(isinstance(p.strategy, Tensor) for p in parallelism)
    return diamond.Scheme(
        "means",
        train=diamond.Train(precision="fp64", accumulate=accumulate),
        mesh=[Axis(*pair) for pair in sizes.items()],
        replicas=[role for role in roles if isinstance(role, Replicas)],
        parallelism=parallelism,
        shards=[diamond.Shard("*up/kernel", ("_", "mlp"))] if has_tensor else [],
    )


def make_batch():
    rng = np.random.default_rng(0)
    # The first device has no real entry at all.
    mask = rng.random((16, WIDTH)) < np.linspace(-0.4, 1, 16)[:, None]
    return {"x": rng.normal(size=(16, WIDTH)), "masks": (mask, rng.random(16) < 0.4)}


def compute(model, batch, divide):
    y, (mask, rows) = model(batch["x"]), batch["masks"]
    entries = divide(jnp.sum(y**2, where=mask), jnp.sum(mask))
    firsts = divide(jnp.sum(jnp.sin(y[:, 0]), where=rows), jnp.sum(rows))
    loss = jnp.mean(y**4) + np.float64(0.5) * entries - firsts / 4 + 1
    # The weight of a value that is only logged may depend on the model.
    positive = divide(jnp.sum(y, where=y > 0), jnp.sum(y > 0))
    return loss, {"entries": entries, "both": entries + firsts, "positive": positive}


def with_means(model, batch):
    return compute(model, batch, Mean)


@pytest.mark.fast_cases("replicas")
@pytest.mark.parametrize("name", LAYOUTS)
def test_a_sum_of_means_has_the_gradient_of_one_device(name):
    batch = make_batch()
    with jax.enable_x64(True):
        program = diamond.compile(
            scheme_of(*LAYOUTS[name]), Ladder, with_means, optax.sgd(1.0), batch=batch
        )
        state = program.init(jax.random.key(0))
        graph, before = nnx.split(program.model(state))
        divided = jax.value_and_grad(
            lambda params: compute(nnx.merge(graph, params), batch, jnp.divide),
            has_aux=True,
        )
        (loss, aux), gradients = jax.jit(divided)(before)
        expected = pytest.approx(jax.tree.map(float, {"loss": loss, **aux}), rel=1e-10)
        assert program.evaluate(state, batch) == expected
        state, metrics = program.step(state, batch)
        assert {name: float(np.mean(x)) for name, x in metrics.items()} == expected
        jax.tree.map(
            lambda a, b, g: np.testing.assert_allclose(
                np.subtract(a, b), g, atol=1e-10
            ),
            before,
            nnx.state(program.model(state)),
            gradients,
        )
        program.certify()


class Dropping(Ladder):
    def __init__(self, rngs):
        super().__init__(rngs)
        self.dropout = nnx.Dropout(0.2, rngs=rngs)

    def __call__(self, x):
        return super().__call__(self.dropout(x))


@pytest.mark.slow
@pytest.mark.parametrize("model", [Ladder, Dropping])
def test_sites_divide_by_their_own_weights_as_the_reference_does(model):
    site = Replicas("site", consistency=diamond.Local(2))
    scheme = scheme_of({"site": 2, "data": 2}, [site, DATA], 2)
    batch = make_batch()
    flat = {"x": batch["x"], "masks/0": batch["masks"][0], "masks/1": batch["masks"][1]}
    with jax.enable_x64(True):
        program = diamond.compile(scheme, model, with_means, batch=batch)
        results = []
        for engine in (program, ReferenceEngine(scheme, program.task)):
            state = engine.init(jax.random.key(0))
            for _ in range(3):
                state, metrics = engine.step(state, flat)
            results.append((metrics, engine.evaluate(state, flat)))
        program.certify()
    (metrics, evaluation), (expected, told) = results
    assert evaluation == pytest.approx(told, rel=1e-10)
    for name, values in expected.items():
        np.testing.assert_allclose(metrics[name], values, rtol=1e-10)


@pytest.mark.slow
def test_bf16_keeps_the_counts():
    def loss(model, batch):
        ones = model(batch["x"]).astype(jnp.float32) * 0 + 1
        return Mean(jnp.sum(ones), jnp.sum(batch["x"] > -9)) + jnp.mean(ones)

    scheme = scheme_of(*LAYOUTS["replicas"])
    scheme = dataclasses.replace(scheme, train=diamond.Train(precision="bf16"))
    batch = {"x": np.zeros((4 * 257, WIDTH), np.float32)}
    program = diamond.compile(scheme, Ladder, loss, batch=batch)
    _, metrics = program.step(program.init(jax.random.key(0)), batch)
    assert np.mean(metrics["loss"]) == pytest.approx(2, rel=1e-6)


def test_means_have_the_arithmetic_of_numbers():
    a, b = Mean(6.0, 3), Mean(jnp.float32(1), jnp.int32(4))
    assert float(sum([a, b])) == 2.25
    assert float(jnp.float32(2) * (1 - a) + -b / 0.5) == -2.5
    assert float(Mean(0.0, 0) + 1) == 1
    assert tuple(a * 2) == (12.0, 3)
    with pytest.raises(TypeError, match="not by each other"):
        a * b


@pytest.mark.parametrize(
    ("loss", "words"),
    [
        (lambda y: Mean(y.sum(), 1) + y[:, 0], "must be made of single numbers"),
        (lambda y: Mean(y[:, 0], y[:, 0] * 0), "must be made of single numbers"),
        (lambda y: y.mean() + Mean(y.sum(), y.max()), "must not depend on the model"),
    ],
)
def test_what_cannot_be_added_up_is_refused(loss, words):
    with pytest.raises(ValueError, match=words):
        compile_linear(lambda model, batch: loss(model(batch["x"])))


def test_a_weight_of_gathered_examples_is_refused():
    def loss(model, batch):
        y, x = diamond.gather_batch((model(batch["x"]), batch["x"]))
        return Mean(y.sum(), jnp.sum(x > 0))

    with pytest.raises(ValueError, match="divide by it yourself"):
        compile_linear(loss)


@jax.enable_x64(True)
def compile_linear(loss):
    return diamond.compile(
        scheme_of({"data": 1}, [DATA], 1),
        lambda rngs: nnx.Linear(2, 1, rngs=rngs),
        loss,
        batch={"x": np.ones((4, 2))},
    )
