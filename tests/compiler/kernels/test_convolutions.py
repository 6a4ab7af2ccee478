"""A CPU's algorithms for convolutions give XLA's results, and are chosen by shape."""

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx
from jax import lax
from jax.sharding import NamedSharding, PartitionSpec

import diamond
from diamond.compiler.backend import compat
from diamond.compiler.backend.compat.lowering import lower_traced
from diamond.compiler.kernels import compiling
from diamond.compiler.kernels.cpu.convolutions import (
    choice,
    chunks,
    convolve,
    folding,
    patches,
    updates,
    winograd,
)
from diamond.compiler.step.privacy import example_gradients
from diamond.dsl.load import load_text
from diamond.runtime.core.models import convnet

FLAX, TORCH = ("NHWC", "HWIO", "NHWC"), ("NHWC", "OIHW", "NHWC")


def make_layer(strides=(1, 1), padding="SAME", dims=FLAX, **settings):
    return partial(
        lax.conv_general_dilated,
        window_strides=strides,
        padding=padding,
        dimension_numbers=dims,
        **settings,
    )


def differentiate(layer):
    """Returns a function that gives a layer's output and both gradients."""

    def run(x, kernel):
        y, pull_back = jax.vjp(layer, x, kernel)
        return y, *pull_back(jnp.cos(lax.iota(y.dtype, y.size)).reshape(y.shape))

    return run


def draw(*shapes, dtype="float64"):
    random = np.random.default_rng(0)
    return [jnp.asarray(random.standard_normal(shape), dtype) for shape in shapes]


def make_mesh(size=1):
    return compat.make_mesh((size,), ("chip",), jax.devices()[:size])


def assert_as_by_xla(function, arguments, tolerance=1e-12):
    jitted = jax.jit(function)
    results = compiling.compile_on_call(jitted, make_mesh())(*arguments)
    for got, expected in zip(results, jitted(*arguments), strict=True):
        assert (got.shape, got.dtype) == (expected.shape, expected.dtype)
        got, expected = np.asarray(got, float), np.asarray(expected, float)
        assert abs(got - expected).max() <= tolerance * abs(expected).max()


@pytest.fixture
def small_chunks(monkeypatch):
    """Makes small arrays take the loops and the algorithms of large ones."""
    monkeypatch.setattr(compat.lowering, "count_cores", lambda: 1)
    monkeypatch.setattr(patches, "CHUNK_PATCHES", 16)
    monkeypatch.setattr(winograd, "_CHUNK_TILES", 12)
    monkeypatch.setattr(choice, "MIN_WINOGRAD_WORK", 0)


@pytest.fixture(params=[False, True], ids=["avx2", "avx512"])
def has_avx512(request, monkeypatch):
    """Makes the choices of each processor in turn, whichever runs the tests."""
    for module in (choice, winograd):
        monkeypatch.setattr(module, "is_tuned_for_avx512", lambda: request.param)
    return request.param


@pytest.fixture
def chosen(monkeypatch):
    """Lists the algorithms as they are chosen."""
    names = []

    def record(module, name):
        function = getattr(module, name)

        def call(*arguments):
            names.append(f"{module.__name__.rpartition('.')[2]}.{name}")
            return function(*arguments)

        monkeypatch.setattr(module, name, call)

    for module in (patches, winograd):
        record(module, "convolve")
        record(module, "compute_kernel_gradient")
    record(patches, "convolve_transposed")
    return names


LAYERS = {
    "strided": (make_layer((2, 2)), (3, 7, 6, 2), (3, 3, 2, 5)),
    "plain": (make_layer(), (1, 7, 7, 2), (3, 3, 2, 3)),
    "one tap": (make_layer((2, 2)), (2, 6, 5, 3), (1, 1, 3, 4)),
    "uneven": (
        make_layer((3, 1), [(2, -1), (0, 5)], rhs_dilation=(1, 2)),
        (2, 9, 6, 2),
        (2, 3, 2, 3),
    ),
    "transposed": (
        make_layer((1, 1), [(1, 4), (0, 2)], lhs_dilation=(2, 3), rhs_dilation=(2, 1)),
        (2, 4, 3, 2),
        (3, 4, 2, 3),
    ),
    "spread and strided": (
        make_layer((2, 1), [(1, 1)] * 2, lhs_dilation=(3, 2)),
        (2, 4, 3, 2),
        (3, 2, 2, 3),
    ),
    "large kernel": (make_layer(dims=TORCH), (2, 3, 3, 10), (12, 10, 3, 2)),
    "large and strided": (make_layer((2, 2), dims=TORCH), (2, 4, 3, 5), (12, 5, 3, 3)),
    "groups": (make_layer((2, 1), feature_group_count=3), (2, 5, 4, 6), (3, 2, 2, 9)),
    "depthwise": (
        make_layer((2, 1), feature_group_count=4),
        (2, 6, 5, 4),
        (3, 3, 1, 4),
    ),
    "multiplier": (make_layer(feature_group_count=2), (2, 4, 4, 2), (3, 3, 1, 6)),
    "batch groups": (
        make_layer((2, 2), batch_group_count=2),
        (4, 7, 6, 3),
        (2, 3, 3, 4),
    ),
    "channels first": (make_layer(dims=None), (2, 3, 5, 4), (4, 3, 3, 3)),
    "examples last": (
        make_layer((3, 2), "VALID", ("CHWN", "HWOI", "HWCN")),
        (2, 8, 9, 3),
        (3, 2, 4, 2),
    ),
    "one dim": (make_layer((2,), dims=("NWC", "WIO", "NWC")), (1, 74, 2), (60, 2, 3)),
    "three dims": (make_layer((1, 2, 1), dims=None), (2, 2, 3, 4, 3), (3, 2, 2, 3, 2)),
}


def mark_slow(names, fast):
    return [pytest.param(n, marks=() if n in fast else pytest.mark.slow) for n in names]


@pytest.mark.parametrize("name", mark_slow(LAYERS, ["strided", "large kernel"]))
def test_a_layer_and_its_gradients_are_xla_s(name, small_chunks):
    layer, *shapes = LAYERS[name]
    with jax.enable_x64():
        assert_as_by_xla(differentiate(layer), draw(*shapes))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["strided", "large kernel", "groups", "depthwise"])
@pytest.mark.parametrize("dims", [(0, None), (None, 0), (0, 0)])
def test_so_they_are_for_each_example_or_each_member(name, dims, small_chunks):
    layer, *shapes = LAYERS[name]
    shapes = [
        s if dim is None else (3, *s) for s, dim in zip(shapes, dims, strict=True)
    ]
    with jax.enable_x64():
        assert_as_by_xla(jax.vmap(differentiate(layer), dims), draw(*shapes))


@pytest.mark.slow
def test_so_are_second_derivatives(small_chunks):
    layer, *shapes = LAYERS["strided"]

    def penalize(x, kernel):
        return sum(jnp.sum(each**2) for each in differentiate(layer)(x, kernel))

    with jax.enable_x64():
        assert_as_by_xla(jax.grad(penalize, (0, 1)), draw(*shapes))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("dtype", "tolerance"), [("float32", 1e-5), ("bfloat16", 1e-2)]
)
@pytest.mark.parametrize("dims", [FLAX, TORCH])
def test_winograd_s_rounding_is_small(
    dtype, tolerance, dims, small_chunks, chosen, has_avx512
):
    kernel = (3, 3, 16, 17) if dims == FLAX else (17, 16, 3, 3)
    arguments = draw((7, 7, 10, 16), kernel, dtype=dtype)
    assert_as_by_xla(differentiate(make_layer(dims=dims)), arguments, tolerance)
    assert {name.partition(".")[0] for name in chosen} == {"winograd"}


@pytest.mark.parametrize(
    "padding",
    [((1, 1), (0, 3)), pytest.param(((-1, 2), (2, 2)), marks=pytest.mark.slow)],
)
def test_winograd_s_formula_is_exact(padding, small_chunks, has_avx512):
    window = patches.Window((3, 3), (1, 1), padding, (1, 1), (1, 1))

    @jax.jit
    def compute_errors(x, kernel):
        y, pull_back = jax.vjp(partial(make_layer(padding=padding), x), kernel)
        gradient = winograd.compute_kernel_gradient(x, y, window, 1)
        return winograd.convolve(x, kernel, window, 1) - y, gradient - pull_back(y)[0]

    with jax.enable_x64():
        errors = compute_errors(*draw((5, 7, 5, 2), (3, 3, 2, 3)))
    assert max(abs(np.asarray(each)).max() for each in errors) < 1e-11


FOLDED_LAYERS = {
    "first": (make_layer(), (2, 3, 8, 3), (3, 3, 3, 16), 4),
    "strided": (make_layer((3, 2), [(0, 1), (2, -1)]), (2, 7, 13, 2), (2, 3, 2, 5), 2),
    "narrow": (make_layer(dims=TORCH), (3, 4, 8, 16), (12, 16, 3, 3), 2),
}


@pytest.mark.parametrize("name", mark_slow(FOLDED_LAYERS, ["strided"]))
def test_folds_give_a_layer_and_its_gradients(name, small_chunks, monkeypatch):
    layer, *shapes, size = FOLDED_LAYERS[name]
    sizes, widen = [], folding.widen_window
    monkeypatch.setattr(choice, "is_tuned_for_avx512", lambda: True)
    monkeypatch.setattr(choice, "MIN_FOLDED_PIXELS", 0)
    monkeypatch.setattr(
        folding, "widen_window", lambda x, n: sizes.append(n) or widen(x, n)
    )
    assert_as_by_xla(differentiate(layer), draw(*shapes, dtype="float32"), 2e-6)
    assert sizes.count(size) >= 2  # The output and the kernel's gradient are folded.


@pytest.mark.parametrize("width", [32, 33])
def test_only_avx512_folds_and_only_whole_rows(has_avx512, width):
    text = lower_layer((4, 32, width, 16), (3, 3, 16, 16))
    assert ("<3x4x16x32xf32>" in text) == (has_avx512 and width == 32)


@pytest.mark.parametrize("kernel", [(7, 7, 3, 64), (1, 1, 16, 16)])
def test_a_layer_that_folds_would_slow_down_gets_none(kernel, monkeypatch):
    monkeypatch.setattr(choice, "is_tuned_for_avx512", lambda: True)
    text = lower_layer((4, 32, 32, kernel[2]), kernel)
    assert f"x{kernel[2]}x{2 * kernel[3]}xf32>" not in text


def test_pooling_shares_a_gradient_among_equal_maxima():
    def pool(x):
        return x[:, :4].reshape(2, 2, 2, 3, 2, 4).max((2, 4))

    def run(function, x):
        y, pull_back = jax.vjp(function, x)
        return y, *pull_back(y + 1)

    x = np.random.default_rng(0).integers(0, 3, (2, 5, 6, 4)).astype("f")
    results = jax.jit(lambda x: (run(convnet._max_pool, x), run(pool, x)))(x)
    jax.tree.map(np.testing.assert_allclose, *results)


WINOGRAD = {"winograd.convolve", "winograd.compute_kernel_gradient"}
GRADIENT = {"patches.compute_kernel_gradient"}


@pytest.mark.parametrize(
    ("layer", "pixels", "dtype", "expected"),
    [
        (make_layer(), 32, "float32", WINOGRAD),
        (make_layer(), 4, "float32", GRADIENT),
        (make_layer(), 32, "float64", GRADIENT | {"patches.convolve"}),
        (make_layer((2, 2)), 32, "float32", GRADIENT | {"patches.convolve_transposed"}),
    ],
)
def test_the_shape_and_the_type_choose(layer, pixels, dtype, expected, chosen):
    shapes = (8, pixels, pixels, 32), (3, 3, 32, 32)
    with jax.enable_x64():
        arguments = [jax.ShapeDtypeStruct(shape, dtype) for shape in shapes]
        traced = jax.jit(differentiate(layer)).trace(*arguments)
        # Other programs, and those for accelerators, keep all three convolutions.
        assert traced.lower().as_text().count("stablehlo.convolution") >= 3
        assert not chosen
        lower_traced(traced, make_mesh(), None, convolve)
    assert set(chosen) == expected


def lower_layer(*shapes):
    arguments = [jax.ShapeDtypeStruct(shape, "float32") for shape in shapes]
    traced = jax.jit(differentiate(make_layer())).trace(*arguments)
    return lower_traced(traced, make_mesh(), None, convolve).as_text()


def test_the_processor_chooses_a_first_layer_s_algorithm(has_avx512, chosen):
    lower_layer((2, 8, 8, 3), (3, 3, 3, 32))
    assert ("patches.convolve" in chosen) == has_avx512


def test_the_processor_chooses_winograd_s_chunks(has_avx512, monkeypatch):
    monkeypatch.setattr(compat.lowering, "count_cores", lambda: 1)
    text = lower_layer((8, 32, 32, 32), (3, 3, 32, 32))
    assert f"<36x{128 if has_avx512 else 256}x32xf32>" in text


@pytest.mark.parametrize("num_columns", [2, 3])
def test_chunks_of_a_prime_number_of_rows_are_joined_in_order(num_columns):
    # With three columns, the results are written over the rows of `x`.
    def subtract(x, y):
        return (x[:, ::-1] - y)[:, :num_columns]

    x, y = np.random.default_rng(0).standard_normal((2, 11, 3), "f")
    joined = jax.jit(partial(chunks.map_chunks, subtract, 4))(x, y)
    np.testing.assert_array_equal(joined, subtract(x, y))


@pytest.mark.slow
@pytest.mark.parametrize("is_manual", [False, True])
def test_examples_stay_on_their_devices(is_manual, small_chunks, chosen):
    mesh, split = make_mesh(2), PartitionSpec("chip")

    def compute_gradient(x, kernel):
        return jax.grad(lambda k: jnp.sum(make_layer((2, 2))(x, k) ** 2))(kernel)

    function = whole = compute_gradient
    if is_manual:
        specs = {"in_specs": (split, PartitionSpec()), "out_specs": PartitionSpec()}
        function = jax.shard_map(whole, mesh=mesh, **specs)
    x, kernel = draw((4, 8, 8, 2), (3, 3, 2, 3), dtype="float32")
    sharded = jax.device_put(x, NamedSharding(mesh, split))
    compiled = compiling.compile_traced(jax.jit(function).trace(sharded, kernel), mesh)
    assert bool(chosen) == is_manual
    assert "all-gather" not in compiled.as_text()
    np.testing.assert_allclose(compiled(sharded, kernel), whole(x, kernel), atol=1e-3)


@pytest.mark.parametrize("dims", [TORCH, pytest.param(FLAX, marks=pytest.mark.slow)])
def test_a_private_step_keeps_a_large_kernel_s_gradient_in_factors(dims):
    layer = make_layer((2, 1), dims=dims)
    with jax.enable_x64():
        x, kernel = draw((3, 4, 2, 5), (3, 2, 5, 8) if dims == FLAX else (8, 5, 3, 2))

        def compute_gradient(batch):
            return [jax.grad(lambda k: jnp.sin(layer(batch["x"], k)).sum())(kernel)]

        @jax.jit
        def run(x):
            first = {"x": x[:1]}
            factor, _ = example_gradients._factor_gradient(compute_gradient, first)
            assert [each.shape for each in factor(first)[0]] == [(4, 30), (4, 8)]
            [each] = jax.vmap(compute_gradient)({"x": x[:, None]})
            units = each / jnp.sqrt((each**2).sum((1, 2, 3, 4), keepdims=True))
            clip = example_gradients.sum_clipped_gradients
            return clip(compute_gradient, {"x": x}, jnp.ones(3), 1.0)[0], units.sum(0)

        np.testing.assert_allclose(*run(x), atol=1e-12)


def test_jax_s_setting_of_the_precision_turns_winograd_off(chosen):
    shapes = (8, 32, 32, 32), (3, 3, 32, 32)
    arguments = [jax.ShapeDtypeStruct(shape, "float32") for shape in shapes]
    with jax.default_matmul_precision("highest"):
        traced = jax.jit(differentiate(make_layer())).trace(*arguments)
    lower_traced(traced, make_mesh(), None, convolve)
    assert set(chosen) == GRADIENT


@pytest.mark.parametrize(("optimizer", "is_merged"), [("adamw", True), ("sm3", False)])
def test_an_elementwise_optimizer_gets_kernels_with_long_rows(
    monkeypatch, optimizer, is_merged
):
    class Model(nnx.Module):
        def __init__(self):
            self.kernel = nnx.Param(*draw((2, 4, 3, 3), dtype="float32"))

    def step(min_size):
        monkeypatch.setattr(updates, "MIN_SIZE", min_size)
        scheme, _ = load_text(f"train {{ optimizer = {optimizer}(lr = 0.1) }}")
        batch = {"x": np.ones((1, 1), "float32")}
        program = diamond.compile(
            scheme,
            Model(),
            lambda m, b: (m.kernel[...] ** 2 * b["x"]).sum(),
            batch=batch,
        )
        state, _ = program.step(program.init(jax.random.key(0)), batch)
        return jax.tree.leaves(state.params)[0]

    merged, merge = [], updates._merge_last_dims
    monkeypatch.setattr(
        updates, "_merge_last_dims", lambda x: merged.append(merge(x)) or merged[-1]
    )
    result = step(min_size=1)
    assert ((2, 1, 1, 36) in {x.shape for x in merged}) == is_merged
    np.testing.assert_allclose(result, step(min_size=100), rtol=1e-6)
