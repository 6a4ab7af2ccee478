"""Tasks: the scheme's own parts, and the caller's."""

import math
from dataclasses import replace
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

from diamond.compiler.step.task import Task
from diamond.dsl.vocabulary.data import Arrays, Digits, Text
from diamond.dsl.vocabulary.losses import CrossEntropy, MeanSquaredError
from diamond.dsl.vocabulary.models import Mlp, Transformer
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.dsl.vocabulary.training import Call, Train
from diamond.runtime.core.tasks.task import make_task

KEY = jax.random.key(0)
SGD = Call("sgd", (("lr", 0.1),))
DIGITS = Scheme("digits", Mlp(width=8), Digits(batch=4), Train(optimizer=SGD))
TOKENS = Transformer(layers=1, width=8, heads=2, context=6)


def own_task(
    model: Any, loss: Any, optimizer: Any = SGD, precision: str = "fp32"
) -> Task:
    """Returns the task of a model, with a loss and an optimizer of either kind."""
    train, given = Train(precision=precision), {}
    if callable(loss):
        given["loss"] = loss
    else:
        train = replace(train, loss=loss)
    if isinstance(optimizer, Call):
        train = replace(train, optimizer=optimizer)
    else:
        given["optimizer"] = optimizer
    return make_task(Scheme("own", train=train), model=model, **given)


def linear(rngs: nnx.Rngs) -> nnx.Module:
    return nnx.Linear(3, 2, rngs=rngs)


def digits(examples: int = 4) -> dict[str, Any]:
    x = jax.random.uniform(KEY, (examples, 8, 8, 1))
    return {"x": x, "y": jnp.arange(examples, dtype=jnp.int32) % 10}


def holds_together(task: Task, batch: dict[str, Any]) -> dict[str, float]:
    """Asserts what every task promises; returns its report."""
    params = jax.jit(task.init)(KEY)
    measures = jax.jit(task.measure)(params, batch)
    examples = len(batch["x"])
    assert all(value.shape == (examples,) for value in measures.values())
    loss, gradient = jax.jit(jax.value_and_grad(task.loss))(params, batch)
    assert loss.shape == ()
    np.testing.assert_allclose(loss, measures["loss"].mean(), rtol=1e-5)
    state = jax.jit(task.optimizer.init)(params)
    updates, _ = jax.jit(task.optimizer.update)(gradient, state, params)
    assert jax.tree.structure(updates) == jax.tree.structure(params)
    return task.report({k: float(v.mean()) for k, v in measures.items()})


def test_classification_reports_accuracy() -> None:
    report = holds_together(make_task(DIGITS), digits())
    assert sorted(report) == ["accuracy", "loss"]


def test_accuracy_counts_hits() -> None:
    task = own_task(linear, CrossEntropy(), SGD)
    params = {"kernel": jnp.zeros((3, 2)), "bias": jnp.array([0.0, 1.0])}
    batch = {"x": jnp.ones((4, 3)), "y": jnp.array([1, 0, 1, 1])}
    assert task.measure(params, batch)["accuracy"].tolist() == [1, 0, 1, 1]


@pytest.mark.slow
def test_tokens_report_perplexity() -> None:
    scheme = Scheme("text", TOKENS, Text(batch=2), Train(optimizer=SGD))
    tokens = jnp.arange(12, dtype=jnp.int32).reshape(2, 6)
    report = holds_together(make_task(scheme), {"x": tokens, "y": tokens})
    assert sorted(report) == ["loss", "perplexity"]
    assert report["perplexity"] == pytest.approx(math.exp(report["loss"]))
    assert report["loss"] == pytest.approx(math.log(256), abs=0.05)


def test_an_endless_loss_has_an_endless_perplexity() -> None:
    report = own_task(linear, CrossEntropy(), SGD).report
    assert report({"loss": 1e6})["perplexity"] == math.inf
    assert math.isnan(report({"loss": math.nan})["perplexity"])


def test_regression_reports_the_loss() -> None:
    task = own_task(linear, MeanSquaredError(), SGD)
    batch = {"x": jnp.ones((5, 3)), "y": jnp.zeros((5, 2))}
    assert list(holds_together(task, batch)) == ["loss"]


def test_a_loss_of_the_callers_own() -> None:
    def loss(model: Any, batch: Any) -> jax.Array:
        assert isinstance(model, nnx.Linear)
        return jnp.mean(jnp.abs(model(batch["x"]) - batch["target"]))

    task = own_task(linear, loss, optax.sgd(0.1))
    batch = {"x": jax.random.normal(KEY, (5, 3)), "target": jnp.ones((5, 2))}
    assert list(holds_together(task, batch)) == ["loss"]
    params = task.init(KEY)
    singles = [
        task.loss(params, jax.tree.map(lambda a, i=i: a[i : i + 1], batch))
        for i in range(5)
    ]
    each = task.measure(params, batch)["loss"]
    np.testing.assert_allclose(each, jnp.stack(singles), rtol=1e-5)


def test_parts_of_a_scheme_can_be_replaced() -> None:
    module = nnx.Sequential(lambda x: x.reshape(len(x), -1)[:, :3], linear(nnx.Rngs(3)))
    optimizer = optax.adam(0.1)

    def loss(model: Any, batch: Any) -> jax.Array:
        return jnp.mean(model(batch["x"]) ** 2)

    task = make_task(DIGITS, model=module, loss=loss, optimizer=optimizer)
    assert task.optimizer is optimizer
    leaves = jax.tree.leaves(task.init(jax.random.key(9)))
    expected = jax.tree.leaves(nnx.to_pure_dict(nnx.state(module)))
    jax.tree.map(np.testing.assert_array_equal, leaves, expected)
    assert list(holds_together(task, digits())) == ["loss"]


def test_a_model_of_the_callers_own_needs_no_data() -> None:
    task = make_task(Scheme("mine", train=Train(optimizer=SGD)), model=linear)
    batch = {"x": jnp.ones((4, 3)), "y": jnp.array([1, 0, 1, 1])}
    assert sorted(holds_together(task, batch)) == ["accuracy", "loss"]


@pytest.mark.slow
def test_fp64_widens_parameters_and_batches() -> None:
    scheme = Scheme("d", Mlp(width=8), Digits(batch=4), Train(precision="fp64"))
    narrow = make_task(DIGITS).init(KEY)
    with jax.enable_x64(True):
        task = make_task(scheme)
        params = task.init(KEY)
        measures = jax.jit(task.measure)(params, digits())
        assert jax.jit(task.loss)(params, digits()).dtype == jnp.float64
        holds_together(task, digits())
    assert all(leaf.dtype == jnp.float64 for leaf in jax.tree.leaves(params))
    assert all(value.dtype == jnp.float64 for value in measures.values())
    jax.tree.map(np.testing.assert_array_equal, params, narrow)


def test_fp64_reaches_a_loss_of_the_callers_own() -> None:
    def loss(model: Any, batch: Any) -> jax.Array:
        assert model.kernel.dtype == batch["x"].dtype == jnp.float64
        assert batch["y"].dtype == jnp.int32
        return jnp.mean(model(batch["x"]))

    batch = {"x": jnp.ones((4, 3)), "y": jnp.zeros(4, jnp.int32)}
    with jax.enable_x64(True):
        holds_together(own_task(linear, loss, SGD, precision="fp64"), batch)


@pytest.mark.parametrize("precision", ["fp32", "bf16"])
def test_narrow_parameters_are_widened(precision: str) -> None:
    narrow = nnx.Linear(3, 2, param_dtype=jnp.bfloat16, rngs=nnx.Rngs(0))
    task = own_task(narrow, CrossEntropy(), SGD, precision=precision)
    kernel = task.init(jax.random.key(0))["kernel"]
    assert kernel.dtype == jnp.float32
    assert (kernel == narrow.kernel[...]).all()


def test_wide_parameters_are_refused_in_fp32() -> None:
    with jax.enable_x64(True):
        module = nnx.Linear(3, 2, param_dtype=jnp.float64, rngs=nnx.Rngs(0))
        with pytest.raises(ValueError, match="type float64"):
            own_task(module, CrossEntropy(), SGD)
        own_task(module, CrossEntropy(), SGD, precision="fp64")


def test_fp64_without_x64_is_refused() -> None:
    task = own_task(linear, CrossEntropy(), SGD, precision="fp64")
    with pytest.raises(ValueError, match="jax_enable_x64"):
        task.init(KEY)


@pytest.mark.parametrize(
    ("scheme", "message"),
    [
        (Scheme("s", None, Digits()), "names no model"),
        (Scheme("s", Mlp(), None), "needs the shapes of its data"),
        (Scheme("s", Mlp(), Arrays(file="a.npz")), "needs the shapes of its data"),
        (Scheme("s", Mlp(), Text()), "only `transformer` supports"),
        (Scheme("s", TOKENS, Digits()), "expects token sequences"),
        (
            Scheme("s", Mlp(), Digits(), Train(optimizer=Call("adamm"))),
            "unknown optimizer `adamm`",
        ),
    ],
)
def test_what_does_not_fit_is_refused(scheme: Scheme, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        make_task(scheme)


def test_real_targets_have_no_cross_entropy() -> None:
    class Real:
        num_classes = None

        def example_shapes(self) -> dict[str, jax.ShapeDtypeStruct]:
            x = jax.ShapeDtypeStruct((4, 3), np.dtype(np.float32))
            return {"x": x, "y": x}

    scheme = Scheme("s", Mlp(width=4), Arrays(file="a.npz"))
    with pytest.raises(ValueError, match="use `mean_squared_error`"):
        make_task(scheme, Real())
    train = Train(loss=MeanSquaredError(), optimizer=SGD)
    task = make_task(Scheme("s", Mlp(width=4), scheme.data, train), Real())
    batch = {"x": jnp.ones((4, 3)), "y": jnp.ones((4, 3))}
    assert list(holds_together(task, batch)) == ["loss"]


def test_schemes_of_one_model_share_functions_but_not_those_of_the_caller() -> None:
    task = make_task(DIGITS)
    assert make_task(replace(DIGITS, name="other")).loss is task.loss
    assert make_task(replace(DIGITS, train=Train(steps=3))).init is task.init
    assert make_task(replace(DIGITS, model=Mlp(width=4))).init is not task.init

    def loss(model, batch):
        return model(batch["x"]).mean()

    assert make_task(DIGITS, loss=loss).loss is not make_task(DIGITS, loss=loss).loss
