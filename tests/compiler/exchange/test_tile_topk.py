"""Top-k in tiles: the compressor against its NumPy twin, and against what it means."""

import math
from dataclasses import replace

import jax
import numpy as np
import pytest

from diamond.compiler.exchange.centralization.allreduce import allreduce
from diamond.compiler.exchange.compression.topk import topk
from diamond.compiler.exchange.contract import ExchangeContext
from diamond.compiler.exchange.payloads import tiles
from diamond.compiler.exchange.registry import make_compressor
from diamond.compiler.exchange.wire import MessageRecorder
from diamond.compiler.plan import TensorSpec
from diamond.dsl.vocabulary import TileTopK
from diamond.runtime.core.reference import compression as reference
from diamond.runtime.core.reference import context as reference_context
from diamond.runtime.core.reference.compression.tile_topk import list_tiles, quantize
from tests.compiler.exchange.members import exchange_rounds
from tests.compiler.exchange.rounds import drawn, exchanged, means_of, messages_of

# Two tensors share a batch, one is a stack of vectors, and one has no dims.
SHAPES = ((16, 2, 8), (8, 24), (2, 12), ())
DIMS = (("embed", "heads", "head_dim"), (), ("layers", "embed"), ())


def _make(term, shapes, dims=None):
    dims = dims or [()] * len(shapes)
    tensors = tuple(
        TensorSpec(f"t{index}", shape, "float32", names)
        for index, (shape, names) in enumerate(zip(shapes, dims, strict=True))
    )
    wire = MessageRecorder().wire("host", 2)
    return make_compressor(term, ExchangeContext(wire, tensors))


@pytest.mark.fast_cases("sparseloco", "demo")
@pytest.mark.parametrize(
    "term",
    [
        pytest.param(TileTopK(0.25, 8, decay=0.9), id="sparseloco"),
        pytest.param(TileTopK(0.1, 8, 32, transform="dct", at_least=7), id="demo"),
        pytest.param(TileTopK(1.0, 8, mean="all", exclude=("t2",)), id="muloco"),
        pytest.param(TileTopK(0.3, 8, 1, mean="all"), id="1"),
        pytest.param(TileTopK(0.1, 64, 4, feedback=False), id="4"),
        pytest.param(TileTopK(0.5, 5, 8, transform="dct"), id="8"),
        pytest.param(TileTopK(0.01, 8, 16), id="16"),
    ],
)
def test_it_is_the_reference_s(term) -> None:
    _compare_with_reference(term, SHAPES, DIMS)


@pytest.mark.fast_cases("none-0.1")
@pytest.mark.parametrize(
    ("transform", "density"), [("none", 0.1), ("dct", 0.1), ("none", 1.0)]
)
def test_chunks_of_tiles_make_no_difference(monkeypatch, transform, density) -> None:
    # The first tensor has chunks within its rows. The others share a batch of 7 tiles,
    # whose last chunks overlap.
    monkeypatch.setattr(tiles, "_CHUNK_SIZE", 2 * 64)
    monkeypatch.setattr(tiles, "_LARGE_SIZE", 512)
    term = TileTopK(density, tile=8, transform=transform)
    _compare_with_reference(term, [(16, 32), (16, 16), (8, 24)], [()] * 3)


def test_the_reference_tiles_a_leaf_by_its_own_dims_after_a_frozen_one() -> None:
    term, shape, names = TileTopK(0.25, 8), SHAPES[0], DIMS[0]
    [[values]] = drawn(2, shapes=[shape])[:1]

    def average(paths):
        context = reference_context.ExchangeContext(
            "host", paths, 0, dims={"w": names}, frozen=paths[:-1]
        )
        by_member = [[value] * len(paths) for value in values]
        states = [reference.init(term, by_member[0], 2, context)] * 2
        return reference.all_reduce(term, by_member, states, context)[0][-1]

    np.testing.assert_array_equal(average(("base", "w")), average(("w",)))


def test_the_reference_rounds_fp64_next_to_a_tie_of_bf16_as_xla_does() -> None:
    values = np.array([1 + 2**-8 + 2**-50, 1 + 3 * 2**-8 - 2**-50])
    with jax.enable_x64(True):
        expected = jax.jit(lambda x: x.astype("bfloat16").astype(x.dtype))(values)
    np.testing.assert_array_equal(quantize(values[None], bits=16), expected)


def _compare_with_reference(term, shapes, names):
    rounds = drawn(3, shapes=shapes)
    means, state = exchanged(_make(term, shapes, names), rounds)
    paths = tuple(f"t{index}" for index in range(len(shapes)))
    dims = dict(zip(paths, names, strict=True))
    context = reference_context.ExchangeContext("host", paths, 0, dims=dims)
    states = [reference.init(term, [x[0] for x in rounds[0]], 3, context)] * 3
    for values, made in zip(rounds, means, strict=True):
        by_member = [[leaf[member] for leaf in values] for member in range(3)]
        wanted, states = reference.all_reduce(term, by_member, states, context)
        for copies, leaf in zip(made, wanted, strict=True):
            np.testing.assert_allclose(copies[0], leaf, atol=1e-5)
            assert (copies == copies[0]).all()
    assert term.feedback or state.residual is None
    for index, residual in enumerate(state.residual or ()):
        if residual is not None:
            wanted = [each[index].residual for each in states]
            np.testing.assert_allclose(residual, wanted, atol=1e-5)


@pytest.mark.parametrize(
    ("shape", "dims", "tile"),
    [
        ((96, 3, 4, 32), ("embed", "qkv", "heads", "head_dim"), (48, 64)),
        ((4, 32, 96), ("heads", "head_dim", "embed"), (64, 48)),
        ((2, 4, 8, 2, 16), ("layers", "expert", "embed", "gate", "mlp"), (8, 32)),
        ((4, 96), ("layers", "embed"), (1, 48)),
        ((3, 4, 32), ("qkv", "heads", "head_dim"), (1, 64)),
        ((3, 3, 8, 16), (), (36, 16)),
        ((257, 128), ("vocab", "embed"), (1, 64)),
        ((4,), ("layers",), (1, 1)),
    ],
)
def test_a_tensor_is_a_matrix_of_inputs_by_outputs(shape, dims, tile) -> None:
    tiling = tiles.find_tiling(TensorSpec("w", shape, "float32", dims), 64)
    assert (tiling.height, tiling.width) == tile
    assert list_tiles(shape, dims, 64).shape == (tiling.num_tiles, *tile)


@pytest.mark.parametrize(
    ("mean", "weights", "wanted"),
    [
        ("senders", (), [6, -3, 0, 4]),
        ("all", (), [6, -1.5, 0, 2]),
        ("senders", (0.75, 0.25), [7, -3, 0, 4]),
    ],
)
def test_a_value_is_averaged_over_its_senders(mean, weights, wanted) -> None:
    compressor = _make(TileTopK(0.5, bits=32, mean=mean), [(4,)])

    def exchange(pattern, wire, values, state):
        mixer = allreduce(wire=wire._replace(weights=weights), compressor=compressor)
        return mixer.mean(values, state, pattern)

    values = np.array([[8, -3, 1, 2], [4, 1, 2, 4]], np.float32)
    [[made]], _ = exchange_rounds(
        lambda wire, leaves: compressor.init(leaves), exchange, (0,), [[values]]
    )
    np.testing.assert_allclose(made, [wanted] * 2)


def test_one_tile_of_floats_is_topk() -> None:
    rounds, term = drawn(2), TileTopK(0.2, bits=32, mean="all")
    made = means_of(_make(term, ((6, 5), (4, 7))), rounds)
    wanted = means_of(topk(density=0.2), rounds)
    jax.tree.map(np.testing.assert_array_equal, made, wanted)


def test_what_is_sent_and_what_is_kept_add_up() -> None:
    rounds = drawn(1, shapes=[(8, 16)])
    term = TileTopK(0.1, tile=8, transform="dct")
    made, state = exchanged(_make(term, [(8, 16)]), rounds)
    sent, total = (sum(each[0] for each in xs) for xs in (made, rounds))
    np.testing.assert_allclose(sent + state.residual[0], total, atol=1e-5)


@pytest.mark.fast_cases("2")
@pytest.mark.parametrize("bits", [1, 2, 16, 32])
def test_only_what_is_no_number_becomes_none(bits) -> None:
    scales = (1, 1, 1, 2.0**120, 2.0**-100, 0, 1)
    shapes = [(8, 8)] * len(scales)
    [[values]] = drawn(2, rounds=1, shapes=shapes[:1])
    leaves = [values * np.float32(scale) for scale in scales]
    for leaf, wild in zip(leaves, (np.nan, -np.nan, np.inf), strict=False):
        leaf[1, 5, 6] = wild
    [made] = means_of(_make(TileTopK(0.25, bits=bits), shapes), [leaves])
    assert not np.isfinite([mean[5, 6] for mean in made[:3]]).any()
    assert np.isfinite(made[-1]).all() and made[-1].any()
    for mean, scale in zip(made[3:], scales[3:], strict=True):
        np.testing.assert_array_equal(mean, made[-1] * np.float32(scale))


def test_signs_leave_an_unchanged_tile_alone() -> None:
    [[values]] = drawn(2, rounds=1, shapes=[(16, 8)])
    values[:, 8:] = 0
    term = TileTopK(0.25, tile=8, bits=1, feedback=False)
    [[mean]] = means_of(_make(term, [(16, 8)]), [[values]])
    assert mean[:8].any() and not mean[8:].any()


@pytest.mark.parametrize(
    ("term", "bits_a_tile", "bytes_a_tensor"),
    [
        (TileTopK(), 128 * (7 + 2), 16),
        (TileTopK(1 / 64, bits=1), 64 * (8 + 1) + 32, 0),
        (TileTopK(1 / 128, bits=32, transform="dct"), 32 * (9 + 32), 0),
        (TileTopK(1.0), 4096 * 2, 16),
    ],
)
def test_one_gather_of_packed_bytes_is_the_bill(
    term, bits_a_tile, bytes_a_tensor
) -> None:
    shapes = [(128, 192), (64, 64)]
    wanted = 7 * bits_a_tile // 8 + 2 * bytes_a_tensor
    assert messages_of(_make(term, shapes), 4, shapes) == [("all-gather", "u8", wanted)]


def test_a_prime_side_costs_little_or_is_explained() -> None:
    shapes, term = [(257, 128)], TileTopK()
    [(_, _, num_bytes)] = messages_of(_make(term, shapes), 4, shapes)
    assert 8 * num_bytes / math.prod(shapes[0]) < 0.28
    assert "small tiles" not in str(_make(term, shapes).equations)
    assert _make(replace(term, at_least=32), shapes).equations[-1] == (
        "small tiles raise the density to 0.5: t0 sends 32 of each 1 x 64"
    )


@pytest.mark.slow
def test_it_lowers_for_accelerators() -> None:
    compressor = _make(TileTopK(transform="dct"), [(256, 512)])
    wire = MessageRecorder().wire("host", 4)

    def mean(values):
        return compressor.mean(values, compressor.init(values), wire, 0)

    traced = jax.jit(mean).trace([jax.ShapeDtypeStruct((256, 512), np.float32)])
    for platform in ("cuda", "tpu"):
        assert "callback" not in traced.lower(lowering_platforms=(platform,)).as_text()
