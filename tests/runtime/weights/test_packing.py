"""The formats of frozen kernels, against their definitions."""

from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from diamond.compiler.parallelism.layers.packing import (
    FORMATS,
    Packed,
    Packing,
    apply_kernel,
)
from diamond.compiler.program.estimation.liveness import estimate_peak_bytes
from diamond.runtime.weights import quantize
from diamond.runtime.weights.lazy import LazyStack, release_pages


def round_slowly(name, rows):
    """Rounds `[outputs, inputs]` value by value, in groups that run across the rows."""
    levels, size, _ = FORMATS[name]
    levels, values = levels[np.isfinite(levels)], rows.ravel()
    rounded = []
    for group in np.split(values, range(size, len(values), size)):
        scale = abs(group).max() / levels.max()
        if name == "mxfp4" and scale:
            scale = np.float32(2 ** np.floor(np.log2(abs(group).max())) / 4)
        choices = levels * scale
        rounded += [choices[abs(choices - x).argmin()] for x in group]
    return np.reshape(rounded, rows.shape)


@pytest.mark.parametrize("name", FORMATS)
@pytest.mark.parametrize(("inputs", "block"), [(96, 32), (18, 2), (7, 1)])
def test_each_value_gets_its_nearest_level(name, inputs, block, monkeypatch):
    monkeypatch.setattr(quantize, "_CHUNK_VALUES", 1)
    parts = np.random.default_rng(0).standard_normal((2, 35, 3 * inputs), np.float32)
    parts[0, :4] = 0
    # The kernel has two dims of inputs, and stacks two stored matrices behind them.
    stack = LazyStack([x.T.reshape(3, inputs, -1) for x in parts], dim=2)
    packing = Packing(name, dim=-3, block=block, input_dims=2)
    packed = quantize.pack_lazily(stack, packing)
    assert packed.shape == packed[()].shape == packing.pack_shape(stack.shape)
    found = packing.unpack(packed[()]).reshape(3 * inputs, 2, -1).transpose(1, 2, 0)
    np.testing.assert_array_equal(found, [round_slowly(name, x) for x in parts])


def test_a_value_takes_half_a_bit_beside_its_code():
    sizes = {
        name: 8 * Packing(name, -1, each.group).pack(np.ones((2, 64))).nbytes / 128
        for name, each in FORMATS.items()
    }
    assert sizes == {"nf4": 4.5, "int8": 8.5, "fp8": 8.5, "mxfp4": 4.5}


def test_a_product_keeps_only_the_codes_for_its_gradient():
    packing = Packing("nf4", -2, 64)
    data = packing.pack(np.random.default_rng(0).standard_normal((64, 5)))
    kernel, x = Packed(jnp.asarray(data), packing, jnp.float32), jnp.eye(64)
    y, pull_back = jax.vjp(lambda x: apply_kernel(jnp.matmul, x, kernel), x)
    np.testing.assert_array_equal(y, packing.unpack(data))
    assert sum(saved.nbytes for saved in jax.tree.leaves(pull_back)) == data.nbytes
    np.testing.assert_array_equal(pull_back(jnp.eye(64, 5))[0][:5], y.T)


def test_all_shards_come_from_one_pass_that_is_then_released():
    stack = LazyStack([np.ones((64, 4))] * 2, dim=1)
    packed = quantize.pack_lazily(stack, Packing("nf4", -3, 64))
    with mock.patch.object(quantize, "quantize", wraps=quantize.quantize) as spy:
        shards = [packed[:, :, i : i + 1] for i in range(4)]
        assert spy.call_count == 2
        release_pages(packed)
        np.testing.assert_array_equal(packed[()], np.concatenate(shards, 2))
        assert spy.call_count == 4


@pytest.mark.parametrize("name", ["nf4", "mxfp4"])
def test_a_cpu_decodes_four_bits_without_a_gather(name):
    packing = Packing(name, -2, 32)
    data = packing.pack(np.random.default_rng(0).standard_normal((3, 96, 5)))
    traced = jax.jit(jax.vmap(packing.unpack)).trace(data)
    assert "gather" in traced.lower(lowering_platforms=("cuda",)).as_text()
    assert "gather" not in traced.lower().as_text()
    found = np.asarray(traced.lower().compile()(data))
    assert found.tobytes() == packing.unpack(data).tobytes()


def test_the_estimate_knows_that_looking_up_a_level_stores_nothing():
    packing = Packing("nf4", dim=-2, block=64)
    data = jax.ShapeDtypeStruct((72, 100), np.uint8)
    traced = jax.make_jaxpr(lambda x: packing.unpack(x).astype("bfloat16"))(data)
    assert estimate_peak_bytes(traced.jaxpr, []) < 4 * 128 * 100
