"""Gathers and scatters that two automatic axes shard, beside a manual one."""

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


# Each has an operand's shape and shards, and the length of the dim that it indexes.
CASES = {
    "a small table": (look_up, (4, WIDTH), ("chip",), 4),
    "a large table": (look_up, (64, WIDTH), ("chip", "lane"), 64),
    "a loop": (look_up_in_a_loop, (4, WIDTH), ("chip",), 4),
    "labels": (pick_labels, (EXAMPLES, TOKENS, 10), ("lane", None, "chip"), 10),
    "tokens": (pick_tokens, (EXAMPLES, 10, WIDTH), (None, "chip"), 10),
}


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

    devices = np.reshape(jax.devices()[: np.prod(shape)], shape)
    mapped = jax.shard_map(
        replica,
        mesh=Mesh(devices, ("site", "lane", "chip")),
        in_specs=(PartitionSpec(), PartitionSpec("site")),
        out_specs=PartitionSpec("site"),
        axis_names={"site"},
        check_vma=False,
    )
    alone = jax.jit(jax.vmap(gradient, (None, 0)))
    return jax.jit(constrain_indexing(mapped)), alone, (operand, indices)


@pytest.mark.parametrize("case", CASES)
def test_the_gradient_is_that_of_one_device(case):
    sharded, alone, arguments = build(case)
    np.testing.assert_allclose(sharded(*arguments), alone(*arguments), atol=1e-5)


def test_no_device_holds_all_rows_of_a_large_table():
    sharded, _, arguments = build("a large table")
    program = sharded.lower(*arguments).compile().as_text()
    results = [line for line in program.splitlines() if " all-gather(" in line]
    assert "f32[32,8]" in program
    assert not any("f32[64," in line for line in results)


@pytest.mark.parametrize("shape", [(1, 2, 2), (2, 1, 2)])
def test_nothing_is_constrained_where_an_axis_has_one_device(shape):
    def is_constrained(shape):
        sharded, _, arguments = build("labels", shape)
        return "UNCONSTRAINED" in str(sharded.trace(*arguments).jaxpr)

    assert is_constrained((2, 2, 2)) and not is_constrained(shape)
