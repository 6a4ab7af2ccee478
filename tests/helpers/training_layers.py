"""Modules with batch statistics and dropout, compared with the reference engine."""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

import diamond
from diamond.compiler.program.certificate.certify import Certificate
from diamond.compiler.program.program import Program
from diamond.compiler.step.state import State
from diamond.dsl.vocabulary import Axis, Call, Parallel, Replicas, Scheme, Train
from diamond.runtime.core.reference import ReferenceEngine

EXAMPLES, WIDTH, HIDDEN, STEPS, TOLERANCE = 16, 4, 6, 4, 1e-10
SGD = Call("sgd", (("learning_rate", 0.1), ("momentum", 0.9)))


class Net(nnx.Module):
    """Two layers with batch normalization, dropout, and a variable between them."""

    def __init__(self, rngs: nnx.Rngs, hidden: int = HIDDEN) -> None:
        self.hidden = nnx.Linear(WIDTH, hidden, use_bias=False, rngs=rngs)
        self.norm = nnx.BatchNorm(hidden, momentum=0.9, rngs=rngs)
        self.drop = nnx.Dropout(0.3, rngs=rngs)
        self.head = nnx.Linear(hidden, 2, rngs=rngs)
        self.scale = nnx.Variable(jnp.array(1.0))

    def __call__(self, x: jax.Array) -> jax.Array:
        """Maps `[examples, WIDTH]` to `[examples, 2]`."""
        x = nnx.relu(self.norm(self.hidden(x))) / self.scale[...]
        size = jnp.sqrt(jnp.mean(x**2))
        self.scale[...] = jax.lax.stop_gradient(0.5 * (self.scale[...] + size))
        return self.head(self.drop(x))


class Layered(nnx.Module):
    """A model in the parts that a pipeline takes, with dropout and batch norm."""

    def __init__(self, rngs: nnx.Rngs) -> None:
        self.embed = nnx.Sequential(
            nnx.Linear(WIDTH, HIDDEN, rngs=rngs), nnx.Dropout(0.2, rngs=rngs)
        )
        self.blocks = nnx.List(
            nnx.Sequential(
                nnx.Linear(HIDDEN, HIDDEN, use_bias=False, rngs=rngs),
                nnx.BatchNorm(HIDDEN, momentum=0.8, rngs=rngs),
                nnx.relu,
                nnx.Dropout(0.2, rngs=rngs),
            )
            for _ in range(4)
        )
        self.head = nnx.Sequential(
            nnx.BatchNorm(HIDDEN, rngs=rngs), nnx.Linear(HIDDEN, 2, rngs=rngs)
        )

    def __call__(self, x: jax.Array) -> jax.Array:
        """Maps `[examples, WIDTH]` to `[examples, 2]`."""
        x = self.embed(x)
        for block in self.blocks:
            x = block(x)
        return self.head(x)


def batch_at(step: int) -> dict[str, np.ndarray]:
    """Returns the batch of a step: a function of the step alone."""
    x = np.random.default_rng(step).normal(size=(EXAMPLES, WIDTH))
    return {"x": x, "y": 2 * x[:, :2]}


def squares(model: Any, batch: Any) -> jax.Array:
    """Returns the mean squared error."""
    return jnp.mean((model(batch["x"]) - batch["y"]) ** 2)


def compile_model(
    sizes: dict[str, int],
    *clauses: Replicas | Parallel,
    model: Any = Net,
    loss: Any = squares,
    **train: Any,
) -> Program:
    """Compiles a model for a mesh of these sizes, in fp64."""
    scheme = Scheme(
        "own",
        train=Train(**{"steps": STEPS, "precision": "fp64", "optimizer": SGD, **train}),
        mesh=tuple(Axis(*axis) for axis in sizes.items()),
        replicas=tuple(c for c in clauses if isinstance(c, Replicas)),
        parallelism=tuple(c for c in clauses if isinstance(c, Parallel)),
    )
    return diamond.compile(scheme, model=model, loss=loss, batch=batch_at(0))


def train(program: Program, steps: int = STEPS) -> State:
    """Takes some steps, and returns the state."""
    state = program.init(jax.random.key(0))
    for step in range(steps):
        state, _ = program.step(state, batch_at(step))
    return state


def compare_with_reference(
    program: Program, batch_at: Any = batch_at, steps: int = STEPS
) -> Certificate:
    """Trains beside the reference engine.

    Compares losses, parameters, the model's other variables, and an evaluation.
    """
    engine = ReferenceEngine(program.scheme, program.task)
    state, truth = (each.init(jax.random.key(0)) for each in (program, engine))
    for step in range(steps):
        state, metrics = program.step(state, batch_at(step))
        truth, expected = engine.step(truth, batch_at(step))
        losses = np.reshape(metrics["loss"], (engine.num_members, -1)).mean(axis=1)
        np.testing.assert_allclose(losses, np.ravel(expected["loss"]), rtol=TOLERANCE)
    models = [jax.tree.map(np.asarray, model) for model in engine.models(truth)]
    if engine.ensemble_axis is not None:
        models = [jax.tree.map(lambda *leaves: np.stack(leaves), *models)]
    assert_close(program.executables.consolidate(state), models[0])
    found, expected = (
        each.evaluate(of, batch_at(9))
        for each, of in ((program, state), (engine, truth))
    )
    assert found == pytest.approx(expected, rel=TOLERANCE)
    return program.certify()


def assert_close(found: Any, expected: Any) -> None:
    """Asserts that two trees are equal within the tolerance."""
    jax.tree.map(
        lambda a, b: np.testing.assert_allclose(a, b, rtol=TOLERANCE, atol=TOLERANCE),
        found,
        expected,
    )
