"""`muon` has the arguments, the state and the updates of optax's."""

import inspect

import jax
import numpy as np
import optax
import pytest

from diamond.compiler.optimizers.muon.optimizer import muon
from diamond.compiler.plan.roles import list_dims, make_role_finder
from diamond.dsl.vocabulary.optax.signatures import OPTIMIZERS
from tests.helpers.roles import make_matrix_finder

SHAPES = {"qkv": (6, 3, 2, 3), "out": (2, 3, 6), "up": (4, 12), "down": (12, 4)}
SHAPES |= {"bias": (4,)}
DIMS = {"qkv": ("embed", "qkv", "heads", "head_dim")}
DIMS |= {"out": ("heads", "head_dim", "embed")}


def test_arguments_and_defaults_are_optax_s():
    ours, theirs = (inspect.signature(f).parameters for f in (muon, optax.contrib.muon))
    [signature] = [row for row in OPTIMIZERS if row.name == "muon"]
    for parameter in signature.parameters:
        assert ours[parameter.name].default == theirs[parameter.name].default


@pytest.mark.fast_cases("weight_decay", "nesterov")
@pytest.mark.parametrize(
    "arguments",
    [
        {"weight_decay": 0.3, "adam_weight_decay": 0.2, "adam_eps_root": 0.1},
        {"nesterov": False, "beta": 0.5, "consistent_rms": 0.2, "eps": 0.5},
        {"preconditioning": "aol", "ns_steps": 4, "adaptive": True},
        {"preconditioning": "schatten", "ns_steps": 1, "mu_dtype": "bfloat16"},
        {"preconditioning": "spectral", "ns_steps": 2, "adam_learning_rate": 0.3}
        | {"adam_b1": 0.5, "adam_b2": 0.6},
    ],
    ids=" ".join,
)
def test_two_steps_equal_optax_s(arguments):
    rng = np.random.default_rng(0)
    params, *gradients = (
        {name: rng.normal(size=shape).astype("f") for name, shape in SHAPES.items()}
        for _ in range(3)
    )

    def train(optimizer):
        state, update = optimizer.init(params), jax.jit(optimizer.update)
        for gradient in gradients:
            updates, state = update(gradient, state, params)
        return updates, state

    rate = optax.linear_schedule(1.0, 0.5, 2)
    matrices = {"muon_weight_dimension_numbers": make_matrix_finder(DIMS)}
    ours = train(
        muon(rate, find_role=make_role_finder({}, list_dims(DIMS)), **arguments)
    )
    theirs = train(optax.contrib.muon(rate, **matrices, **arguments))
    assert jax.tree.structure(ours) == jax.tree.structure(theirs)
    for x, y in zip(jax.tree.leaves(ours), jax.tree.leaves(theirs), strict=True):
        assert x.dtype == y.dtype
        x, y = np.asarray(x, "f"), np.asarray(y, "f")
        np.testing.assert_allclose(x, y, atol=3e-5 * np.abs(y).max())
