"""Gathers and scatters that two automatic axes shard, beside a manual one."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.lax import with_sharding_constraint
from jax.sharding import Mesh, PartitionSpec

from diamond.compiler.step.xla_indexing import constrain_indexing

EXAMPLES, TOKENS, WIDTH = 4, 6, 8


def look_up(table, tokens):
    return table[tokens]


def look_up_in_a_loop(table, tokens):
    def layer(x, _):
        return jnp.sin(x + table[tokens]), None

    start = jnp.zeros((EXAMPLES, TOKENS, WIDTH))
    return jax.lax.scan(jax.checkpoint(layer), start, length=2)[0]


def pick_labels(logits, labels):
    return jnp.take_along_axis(logits, labels[..., None], axis=-1)


def pick_tokens(x, positions):
    return x[jnp.arange(EXAMPLES)[:, None], positions]


def solve_with_a_lookup(table, tokens):
    def multiply(x):
        return 2 * x + jax.linear_transpose(lambda y: y[tokens], x)(x[tokens])[0]

    return jax.scipy.sparse.linalg.cg(multiply, table, maxiter=4)[0]


def shuffle_tokens(x, order):
    return x[:, order.ravel()[:TOKENS]]


# Each has an operand's shape and shards, and the length of the dim that it indexes.
CASES = {
    "a small table": (look_up, (4, WIDTH), ("chip",), 4),
    "a large table": (look_up, (64, WIDTH), ("chip", "lane"), 64),
    "a loop": (look_up_in_a_loop, (4, WIDTH), ("chip",), 4),
    "labels": (pick_labels, (EXAMPLES, TOKENS, 10), ("lane", None, "chip"), 10),
    "a solver": (solve_with_a_lookup, (4, WIDTH), ("chip",), 4),
    "a shuffle": (shuffle_tokens, (EXAMPLES, TOKENS, 10), ("lane", None, "chip"), 6),
    "tokens": (pick_tokens, (EXAMPLES, 10, WIDTH), (None, "chip"), 10),
}


def map_over_sites(function, shape, in_specs, out_specs):
    """Makes `site` a manual axis, and leaves `lane` and `chip` to XLA."""
    devices = np.reshape(jax.devices()[: np.prod(shape)], shape)
    return jax.shard_map(
        function,
        mesh=Mesh(devices, ("site", "lane", "chip")),
        in_specs=in_specs,
        out_specs=out_specs,
        axis_names={"site"},
        check_vma=False,
    )


def build(case, shape=(2, 2, 2)):
    """Returns the gradient over replicas, that of one device, and their arguments."""
    index, operand_shape, shards, length = CASES[case]
    draw = np.random.default_rng(0)
    operand = draw.normal(size=operand_shape).astype(np.float32)
    indices = draw.integers(0, length, (shape[0], EXAMPLES, TOKENS))
    gradient = jax.grad(lambda *arrays: jnp.sin(index(*arrays)).sum())

    def replica(operand, indices):
        operand = with_sharding_constraint(operand, PartitionSpec(*shards))
        indices = with_sharding_constraint(indices[0], PartitionSpec("lane"))
        result = gradient(operand, indices)
        return with_sharding_constraint(result, PartitionSpec(*shards))[None]

    by_site = PartitionSpec("site")
    mapped = map_over_sites(replica, shape, (PartitionSpec(), by_site), by_site)
    alone = jax.jit(jax.vmap(gradient, (None, 0)))
    return jax.jit(constrain_indexing(mapped)), alone, (operand, indices)


@pytest.mark.parametrize("case", CASES)
def test_the_gradient_is_that_of_one_device(case):
    sharded, alone, arguments = build(case)
    np.testing.assert_allclose(sharded(*arguments), alone(*arguments), atol=1e-5)


@pytest.mark.parametrize(
    ("case", "shard", "whole"),
    [
        ("a large table", "f32[32,8]", "f32[64,"),
        ("a shuffle", "f32[2,6,5]", "f32[4,6,"),
        ("labels", "f32[2,6,5]", ",6,10]"),
    ],
)
def test_no_device_gathers_what_can_stay_sharded(case, shard, whole):
    sharded, _, arguments = build(case)
    program = sharded.lower(*arguments).compile().as_text()
    gathers = [line for line in program.splitlines() if " all-gather(" in line]
    assert shard in program and not any(whole in line for line in gathers)


@pytest.mark.parametrize(
    ("mode", "dtype"), [("fill", "int32"), ("clip", "int32"), ("clip", "uint32")]
)
def test_labels_out_of_range_and_infinite_logits_are_as_on_one_device(mode, dtype):
    def pick(logits, labels):
        take = functools.partial(jnp.take_along_axis, axis=1, mode=mode)
        picked, transpose = jax.vjp(lambda x: take(x, labels), logits)
        return picked, *transpose(jnp.ones_like(picked))

    logits = jnp.arange(12.0).reshape(4, 3).at[:, 1].set(-jnp.inf)
    labels = jnp.array([[0], [-1], [3], [-100]]).astype(dtype)
    mapped = map_over_sites(pick, (2, 2, 2), PartitionSpec(), PartitionSpec())
    found = jax.jit(constrain_indexing(mapped))(logits, labels)
    jax.tree.map(np.testing.assert_array_equal, found, pick(logits, labels))


@pytest.mark.parametrize("shape", [(1, 2, 2), (2, 1, 2)])
def test_nothing_is_constrained_where_an_axis_has_one_device(shape):
    def is_constrained(shape):
        sharded, _, arguments = build("tokens", shape)
        return "UNCONSTRAINED" in str(sharded.trace(*arguments).jaxpr)

    assert is_constrained((2, 2, 2)) and not is_constrained(shape)
