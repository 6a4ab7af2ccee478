"""A digest follows what a function computes, and not how or where it is written."""

import json
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import diamond
from diamond.runtime.assembly.session import open_session
from diamond.runtime.core.tasks.user_code.digests import (
    Computation,
    Likeness,
    add_probes,
    compare_code,
    digest_code,
)
from diamond.runtime.core.tasks.user_code.user_parts import UserParts

SHAPE = jax.ShapeDtypeStruct((3, 5), "float32")
TABLE = np.sin(np.arange(15, dtype="float32")).reshape(3, 5)


def digest(function, shape=SHAPE, probes=False, **fields):
    computation = Computation(function, (shape,), probe=Computation(function, (shape,)))
    found = digest_code(code := {"loss": computation})
    found = add_probes(found, code) if probes else found
    return json.loads(json.dumps({"loss": found["loss"] | fields}))


def scan(body):
    return lambda x: jax.lax.scan(lambda c, row: (body(c, row), None), x[0], x)


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (jnp.sin, jnp.cos),
        (lambda x: x * 0.999, lambda x: x * 0.9999),
        (lambda x: x + 1e-8, lambda x: x + 1e-9),
        (lambda x: x * 1.0, lambda x: x * -1.0),
        (lambda x: (x * 0.9, x * 0.1), lambda x: (x * 0.1, x * 0.9)),
        (lambda x: x[0] - x[1], lambda x: x[1] - x[0]),
        (lambda x: np.float32([-1e9, 0.5]), lambda x: np.float32([-1e9, 4])),
        (lambda x: np.ones(200_001), lambda x: np.r_[1, 0, np.ones(199_999)]),
        (lambda x: x**2, lambda x: x**3),
        (lambda x: x * TABLE, lambda x: x * TABLE[::-1]),
        (lambda x: x[np.array([0, 1])], lambda x: x[np.array([0, 2])]),
        (lambda x: x * x, lambda x: x * jax.lax.stop_gradient(x)),
        (scan(lambda c, row: c + row / 2), scan(lambda c, row: c + row / 3)),
    ],
)
def test_an_edit_is_noticed(one, other):
    assert compare_code(digest(one), digest(other)) == (Likeness.DIFFERENT, "the loss")


def test_wrappers_dead_code_and_another_processors_rounding_are_no_edits():
    def rewritten(inputs):
        jax.debug.print("{}", inputs * 7)
        scaled = jax.checkpoint(jax.jit(jnp.multiply))(inputs, np.nextafter(TABLE, 2))
        return scaled + np.nextafter(np.float32(0.3), np.float32(1))

    plain = digest(lambda x: 0.3 + x * TABLE)
    assert compare_code(plain, digest(rewritten))[0] == Likeness.SAME


def test_under_other_libraries_a_probe_decides():
    own = digest(lambda x: x + x, probes=True)
    for factor, probes, expected in [
        (2.0, True, Likeness.SIMILAR),
        (2.1, True, Likeness.DIFFERENT),
        (2.1, False, Likeness.UNKNOWN),
    ]:
        other = digest(lambda x, k=factor: k * x, probes=probes, libraries="newer")
        assert compare_code(own, other)[0] == expected


def test_a_large_function_is_only_traced():
    found = digest(jnp.sin, jax.ShapeDtypeStruct((8192, 8192), "float32"), probes=True)
    assert found["loss"]["operations"]
    assert not found["loss"]["probe"]


def test_a_malformed_digest_shows_nothing():
    for stored in (None, [], {"loss": {}}, digest(jnp.sin, constants=["x"])):
        assert compare_code(digest(jnp.sin), stored)[0] == Likeness.UNKNOWN


def digest_session(
    clauses="", scale=0.1, dropout=0.1, slope=1.0, power=2, drop_at=9000, held=1.0
):
    @jax.custom_gradient
    def quantize(x):
        return jnp.round(x), lambda gradient: slope * gradient

    def make_model(rngs):
        head = nnx.Linear(64, 2, kernel_init=nnx.initializers.normal(scale), rngs=rngs)
        head.temperature = nnx.Variable(jnp.array(held))
        return nnx.Sequential(nnx.Dropout(dropout, rngs=rngs), head, quantize)

    parts = UserParts(
        model=make_model,
        loss=lambda model, batch: jnp.mean(model(batch["x"].reshape(-1, 64)) ** power),
        optimizer=optax.sgd(optax.piecewise_constant_schedule(0.1, {drop_at: 0.1})),
    )
    scheme = diamond.loads(f"model mlp {{ }}\ndata digits {{ batch = 6 }}\n{clauses}")
    return open_session(scheme, Path(), engine=None, user_parts=parts).code_digests


@pytest.fixture(scope="module")
def original():
    return digest_session()


@pytest.mark.parametrize(
    ("edit", "part"),
    [
        ({"scale": 0.2}, "the model's initialization"),
        ({"held": 2.0}, "the model's initialization"),
        ({"dropout": 0.2}, "the model or loss"),
        ({"slope": 0.5}, "the model or loss"),
        ({"power": 4}, "the model or loss"),
        ({"drop_at": 9001}, "the optimizer"),
    ],
)
def test_the_edited_part_is_named(original, edit, part):
    assert compare_code(digest_session(**edit), original) == (Likeness.DIFFERENT, part)


def test_the_mesh_the_seed_and_the_length_change_no_digest(original):
    clauses = """
        train { steps = 77; seed = 5 }
        mesh { site = 3; chip = 2 }
        replicas over site { }
        parallelism { zero over chip }
    """
    assert digest_session(clauses) == original
