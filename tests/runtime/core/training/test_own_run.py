"""A run whose model, loss, optimizer and data are the caller's own."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import diamond
from diamond.runtime.failures import InvalidSchemeError, SetupError

X = np.random.default_rng(0).normal(size=(64, 3)).astype(np.float32)
DATA = {"x": X, "y": X @ np.float32([1, -2, 0.5])}
OTHERS = {**DATA, "y": -DATA["y"]}


class Line(nnx.Module):
    def __init__(self, width: int, *, rngs: nnx.Rngs) -> None:
        self.hidden = nnx.Linear(3, width, rngs=rngs)
        self.head = nnx.Linear(width, 1, rngs=rngs)

    def __call__(self, x: jax.Array) -> jax.Array:
        return self.head(self.hidden(x))[:, 0]


def squares(model, batch):
    return jnp.mean((model(batch["x"]) - batch["y"]) ** 2)


def scheme(steps: int) -> diamond.Scheme:
    return diamond.Scheme(
        "own",
        train=diamond.Train(steps=steps),
        mesh=(diamond.Axis("host", 2),),
        replicas=(diamond.Replicas("host", consistency=diamond.Local(every=2)),),
    )


def run(out, steps, engine="mesh", **changed):
    own = {
        "model": lambda rngs: Line(4, rngs=rngs),
        "loss": squares,
        "optimizer": optax.adam(0.02),
        "data": diamond.dataset(DATA, batch=8, held_out=0.25),
    }
    return diamond.run(scheme(steps), out, engine=engine, **{**own, **changed})


def test_it_trains_and_goes_on_as_if_it_had_not_stopped(tmp_path) -> None:
    run(tmp_path / "stopped", 10)
    halves = run(tmp_path / "stopped", 40)
    whole = run(tmp_path / "whole", 40)
    assert halves.metrics == whole.metrics
    assert whole.metrics["loss"] < 0.2


def test_it_returns_the_trained_model(tmp_path) -> None:
    result = run(tmp_path, 4)
    data = diamond.dataset(DATA, batch=8, held_out=0.25)
    loss = squares(result.load_model(), data.held_out())
    assert float(loss) == pytest.approx(result.metrics["loss"], rel=1e-5)


@pytest.mark.parametrize(
    ("changed", "message"),
    [
        ({"data": (X, DATA["y"])}, "not tuple: write `data=diamond.dataset"),
        ({"optimizer": optax.adam}, r"not adam: call it, `adam\(...\)`"),
        (
            {"loss": None, "data": diamond.dataset({"x": X, "label": X}, batch=8)},
            "for `x` with `y`, but a batch has `label` and `x`",
        ),
        (
            {"loss": None, "data": diamond.dataset({"x": X[:, 1:], "y": X}, batch=8)},
            r"the model does not fit a batch of `x float32\[8, 2\]` and `y float32",
        ),
    ],
    ids=["data", "optimizer", "names", "shapes"],
)
def test_common_mistakes_are_explained(tmp_path, changed, message) -> None:
    with pytest.raises((TypeError, InvalidSchemeError), match=message):
        run(tmp_path, 4, **changed)


def test_the_reference_engine_takes_the_same_steps(tmp_path) -> None:
    compiled = run(tmp_path / "mesh", 4)
    judged = run(tmp_path / "reference", 4, engine="reference")
    assert judged.metrics["loss"] == pytest.approx(compiled.metrics["loss"], rel=1e-5)


def absolutes(model, batch):
    return jnp.mean(jnp.abs(model(batch["x"]) - batch["y"]))


@pytest.mark.fast_cases("-model", "-data contents")
@pytest.mark.parametrize(
    ("changed", "name"),
    [
        ({"model": lambda rngs: Line(5, rngs=rngs)}, "model"),
        ({"loss": absolutes}, "train.loss"),
        ({"optimizer": optax.sgd(0.1)}, "train.optimizer"),
        ({"optimizer": None}, "train.optimizer"),
        ({"data": diamond.dataset(DATA, batch=4)}, "data.batch"),
        ({"data": diamond.dataset(lambda step: OTHERS)}, "data contents"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_it_does_not_go_on_with_something_else(tmp_path, changed, name) -> None:
    run(tmp_path, 2)
    with pytest.raises(SetupError, match=f"  {name}: saved"):
        run(tmp_path, 4, **changed)
