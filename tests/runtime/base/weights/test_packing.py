"""The formats of frozen kernels, against their definitions."""

from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from diamond.compiler.kernels.quantized_matmul.linear import apply_kernel
from diamond.compiler.kernels.quantized_matmul.packing import FORMATS, Packed, Packing
from diamond.compiler.program.estimation.liveness import estimate_peak_bytes
from diamond.runtime.base.weights import chunks, compiled_nf4, quantize
from diamond.runtime.base.weights.lazy import (
    LazyJoin,
    LazyStack,
    read_into,
    release_pages,
)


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


@pytest.mark.parametrize("dtype", [jnp.bfloat16, np.float16, np.float32])
def test_compiled_loops_give_the_bits_of_numpy(dtype, monkeypatch):
    rng = np.random.default_rng(0)
    levels = FORMATS["nf4"].levels
    # These values lie at the borders between two codes, and on either side.
    groups = rng.choice((levels[1:] + levels[:-1]) / 2, (600, 64))
    groups *= 1 + rng.integers(-2, 3, groups.shape) * 2.0**-23
    groups[:, :3] = -1, -0.0, 1e-39
    groups *= rng.uniform(0.01, 2, (600, 1))
    for index, factor in enumerate([0, 1e-39, 1e-37, float(jnp.finfo(dtype).max) / 2]):
        groups[60 * index] *= factor
    kernel = groups.astype(dtype).reshape(400, 96)[:399].T
    packing = Packing("nf4", -2, 32)
    find_codes = mock.Mock(wraps=compiled_nf4._find_codes)
    monkeypatch.setattr(compiled_nf4, "_find_codes", find_codes)
    monkeypatch.setattr(quantize, "_COMPILED_CHUNK_VALUES", 60 * 64)
    jax.devices()
    packed = quantize.pack_lazily(kernel, packing)[()]
    np.testing.assert_array_equal(packed, packing.pack(kernel), strict=True)
    assert find_codes.call_count >= 5


@pytest.mark.parametrize("index", [(), np.s_[1:4, 1:, :1, 2:5]])
def test_a_stack_is_read_into_its_place(index, monkeypatch):
    values = np.arange(210, dtype=np.float16).reshape(5, 3, 2, 7)
    pairs = [
        LazyStack([pair[:, 0], LazyJoin([pair[:2, 1], pair[2:, 1]], dim=0)], dim=1)
        for pair in values.swapaxes(0, 1)
    ]
    monkeypatch.delattr(LazyStack, "__getitem__")
    target = np.zeros(values[index].shape, np.float32)
    read_into(target, LazyStack(pairs, dim=1), index)
    np.testing.assert_array_equal(target, values[index])


@pytest.mark.parametrize("order", [(3, 2, 1, 0), (2, 3, 0, 1), (1, 0, 2, 3)])
def test_tiles_cover_a_transposed_array(order, monkeypatch):
    monkeypatch.setattr(chunks, "_TILE_SIDE", 5)
    source = np.arange(1, 232, dtype=np.float16).reshape(7, 11, 1, 3).transpose(order)
    target = np.zeros(source.shape, np.float32)
    chunks.copy_in_tiles(target, source)
    np.testing.assert_array_equal(target, source)
