"""Experts on several devices compute their definition, however uneven the router."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from diamond.compiler.kernels.grouped_matmul.ragged import sort_without_padding
from diamond.compiler.parallelism.layers import sharded_experts
from diamond.compiler.parallelism.layers.group import DeviceGroup
from diamond.compiler.parallelism.layers.sharded_experts import apply_sharded_experts

DEVICES, EXPERTS, TOKENS, WIDTH = 4, 8, 12, 3


def apply_on_device(kernels, tokens, weights, choices):
    def apply(tiles, x, w):
        rows = tiles.multiply(tiles.dispatch(x), kernels)
        return tiles.combine(jnp.tanh(rows) * tiles.slots.spread(w))

    group = DeviceGroup("lane", DEVICES, "experts")
    return apply_sharded_experts(group, kernels, apply, tokens, weights, choices)


def sort_raggedly(choices, kernels, max_choices):
    return sort_without_padding(choices, len(kernels), max_choices)


def apply_by_definition(kernels, tokens, weights, choices):
    chosen = kernels.reshape(EXPERTS, WIDTH, WIDTH)[choices]
    outputs = jnp.tanh(jnp.einsum("dtm,dtkmn->dtkn", tokens, chosen))
    return jnp.einsum("dtk,dtkn->dtn", weights, outputs)


@pytest.mark.parametrize("layout", ["cpu", "primaries", "ragged"])
def test_outputs_and_gradients_under_any_load(layout, monkeypatch):
    path = "diamond.compiler.kernels.grouped_matmul.tiles.is_traced_for_cpu"
    monkeypatch.setattr(path, lambda: layout == "cpu")
    if layout == "ragged":
        monkeypatch.setattr(sharded_experts, "sort_by_expert", sort_raggedly)
    rng = np.random.default_rng(0)
    shapes = (2, WIDTH, WIDTH), (TOKENS, WIDTH), (TOKENS, 2), (TOKENS, WIDTH)
    *inputs, cotangent = (rng.standard_normal((DEVICES, *x), "float32") for x in shapes)

    def differentiate(function, cotangent, choices, *inputs):
        y, pull_back = jax.vjp(lambda *x: function(*x, choices), *inputs)
        return y, *pull_back(cotangent)

    on_device = functools.partial(differentiate, apply_on_device)
    found = jax.jit(jax.vmap(on_device, axis_name="lane"))
    expected = jax.jit(functools.partial(differentiate, apply_by_definition))
    # The last two experts share a device, which then needs all four turns.
    for num_used in 8, 4, 2:
        order = rng.random((DEVICES, TOKENS, num_used)).argsort(axis=-1)
        choices = jnp.asarray(EXPERTS - 1 - order[..., :2], jnp.int32)
        results = (f(cotangent, choices, *inputs) for f in (found, expected))
        for pair in zip(*results, strict=True):
            np.testing.assert_allclose(*pair, atol=2e-5)
