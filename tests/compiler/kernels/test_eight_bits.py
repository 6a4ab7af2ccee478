"""Products in eight bits: their arithmetic, and that a mesh does not change them."""

from dataclasses import replace
from functools import partial

import jax
import jax.numpy as jnp
import ml_dtypes
import numpy as np
import pytest

from diamond.compiler.kernels.quantized_matmul.linear import (
    EightBitKernel,
    apply_kernel,
)
from diamond.compiler.kernels.quantized_matmul.packing import Packed, Packing
from diamond.compiler.parallelism.layers.remat import make_checkpoint_policy
from diamond.compiler.program.build import build_program
from diamond.dsl.vocabulary import Pipeline, Sequence, Tensor, Zero
from diamond.dsl.vocabulary.models import Lora
from diamond.runtime.core.reference import ReferenceEngine
from diamond.runtime.core.tasks.task import make_task
from tests.helpers.islands import fp64 as fp64
from tests.helpers.own_blocks import SGD, train_briefly
from tests.helpers.shards import MODEL, Tokens, cut_scheme

FORMATS = ("int8", "fp8")
# No width is a multiple of another, or of a block of NF4.
ODD = replace(MODEL, layers=2, width=12, heads=2, expansion=1.5, bias="all")


def round_rows(name, x):
    """Returns the values that the rows of a matrix have in a format, by NumPy."""
    largest = np.abs(x).max(axis=1, keepdims=True)
    if name == "int8":
        return np.rint(x / largest * 127) * largest / 127
    scales = 2 ** np.ceil(np.log2(largest / 448))
    return (x / scales).astype(ml_dtypes.float8_e4m3fn).astype(x.dtype) * scales


def run_layer(name, x, kernel, dy, product=jnp.matmul):
    """Returns the output and the two gradients of a linear layer."""

    def run(x, kernel, dy):
        y, pull_back = jax.vjp(
            lambda x, kernel: apply_kernel(product, x, EightBitKernel(kernel, name)),
            x,
            kernel,
        )
        return y, *pull_back(dy)

    return jax.jit(run)(x, kernel, dy)


def draw_operands(width=7):
    """Returns `x`, `w` and `dy`. An odd width is not rotated."""
    rng, shapes = np.random.default_rng(0), ((5, width), (width, 3), (5, 3))
    return [rng.standard_normal(shape, np.float32) for shape in shapes]


@pytest.mark.parametrize("name", FORMATS)
@pytest.mark.parametrize("is_transposed", [False, True])
def test_each_token_and_each_channel_has_its_own_scale(name, is_transposed):
    x, w, dy = draw_operands()
    x[1] *= 1e4  # With a shared scale, the other tokens would be rounded to zero.

    def multiply(a, b):
        return round_rows(name, a) @ round_rows(name, b.T).T

    dw = multiply(x.T, dy) if name == "fp8" else x.T @ dy
    expected = multiply(x, w), multiply(dy, w.T), dw.T if is_transposed else dw
    kernel, product = (w.T, jnp.inner) if is_transposed else (w, jnp.matmul)
    for ours, theirs in zip(
        run_layer(name, x, kernel, dy, product), expected, strict=True
    ):
        np.testing.assert_allclose(ours, theirs, rtol=2e-5)
    assert not np.allclose(expected[0], x @ w, rtol=1e-3)


@pytest.mark.parametrize("name", FORMATS)
@pytest.mark.parametrize("dtype", [jnp.float32, jnp.bfloat16])
@pytest.mark.parametrize("width", [7, 16, 96])
def test_zeros_and_outliers_give_finite_results(name, dtype, width):
    x, w, dy = draw_operands(width)
    x[0] = w[0] = w[:, 0] = dy[0] = 0
    x[1, 1], x[2], dy[3] = 1e30, x[2] * 1e-37, dy[3] * 1e-37
    # Just below a power of two, the largest value must not be rounded out of range.
    x[4, 1] = np.nextafter(np.float32(448), np.float32(1e3))
    y, dx, dw = run_layer(name, *(a.astype(dtype) for a in (x, w, dy)))
    assert all(np.isfinite(a).all() and a.dtype == dtype for a in (y, dx, dw))
    assert not (y[0].any() or y[:, 0].any() or dx[0].any())
    np.testing.assert_allclose(float(y[1, 1]), 1e30 * w[1, 1], rtol=0.1)


@pytest.mark.parametrize("product", [jnp.matmul, lambda x, w: (w.T @ x.T).T])
def test_int8_keeps_the_small_activations_beside_an_outlier(product):
    rng = np.random.default_rng(0)
    x, w = (rng.standard_normal(shape, np.float32) for shape in ((9, 192), (192, 40)))
    # The outlier meets zeros, so the result is that of the small activations alone.
    x[:, 70], w[70] = 100, 0
    w[:, 0] = 1  # Rotated without signs, this channel would be clipped.
    x += 0.5

    def measure_error(y):
        return np.linalg.norm(y - x @ w) / np.linalg.norm(x @ w)

    unrotated = round_rows("int8", x) @ round_rows("int8", w.T).T
    y, _, _ = run_layer("int8", x, w, x @ w, product)
    assert measure_error(y) < measure_error(unrotated) / 2
    np.testing.assert_allclose(y[:, 0], x.sum(axis=1), rtol=0.03)


def test_the_unscaled_sums_of_fp8_do_not_overflow_fp16():
    x = jnp.ones((4, 4), jnp.float16)
    for result in run_layer("fp8", x, x, x):
        np.testing.assert_array_equal(result, 4 * x)


@pytest.mark.parametrize("name", FORMATS)
def test_remat_of_products_saves_the_scaled_output_and_not_the_sums(name):
    def run(x, kernel):
        return jnp.sin(apply_kernel(jnp.matmul, x, EightBitKernel(kernel, name)))

    x, w, dy = draw_operands()
    saving = jax.checkpoint(run, policy=make_checkpoint_policy("products"))
    _, pull_back = jax.eval_shape(partial(jax.vjp, saving), x, w)
    saved = [a.dtype for a in jax.tree.leaves(pull_back) if a.shape == dy.shape]
    assert saved == [dy.dtype]


@pytest.mark.parametrize("name", FORMATS)
def test_a_value_that_is_no_number_is_not_hidden(name):
    x, w, dy = draw_operands()
    x[1, 2], x[3, 0] = np.nan, np.inf
    y, _, _ = run_layer(name, x, w, dy)
    assert np.isfinite(y).any(axis=1).tolist() == [True, False, True, False, True]


def test_a_packed_kernel_is_multiplied_like_its_values():
    x, w, dy = draw_operands()
    packing = Packing("nf4", dim=-2, block=1)
    packed = Packed(packing.pack(w), packing, jnp.dtype("float32"))
    ours, theirs = (run_layer("int8", x, k, dy) for k in (packed, packed.unpack()))
    np.testing.assert_allclose(ours[0], theirs[0], rtol=1e-6)
    np.testing.assert_allclose(ours[1], theirs[1], rtol=1e-6)


MESHES = {
    "tensor": ([("chip", 2, Tensor())], {}),
    "zero": ([("chip", 4, Zero(3))], {"accumulate": 2}),
    "sequence": ([("chip", 2, Sequence())], {"remat": "products"}),
    "pipeline": ([("stage", 2, Pipeline(microbatches=4))], {"remat": "block"}),
    "zero-bubble": ([("stage", 2, Pipeline("zero_bubble", 4))], {}),
    "all": (
        [
            ("stage", 2, Pipeline(microbatches=2)),
            ("host", 2, Zero(3)),
            ("chip", 2, Tensor()),
        ],
        {"remat": "full", "adapt": Lora(2, base="nf4")},
    ),
    "offload": ([("chip", 2, {})], {"offload": "parameters"}),
}


@pytest.mark.usefixtures("fp64")
@pytest.mark.parametrize("name", FORMATS)
@pytest.mark.parametrize("mesh", MESHES)
@pytest.mark.fast_cases("tensor-int8", "pipeline-fp8")
def test_a_mesh_trains_like_the_reference_engine(name, mesh):
    axes, train = MESHES[mesh]
    train = train | {"adapt": None} if name == "fp8" else train
    scheme = cut_scheme(*axes, model=ODD, optimizer=SGD, products=name, **train)
    task = make_task(scheme, Tokens())
    program = build_program(scheme, task, Tokens().example_shapes())
    losses, metrics, weights = train_briefly(program)
    expected = train_briefly(ReferenceEngine(scheme, task))
    # Under `fp8`, a device's own scales round its very smallest values more finely.
    tolerance = 1e-10 if name == "int8" else 1e-6
    np.testing.assert_allclose(losses, expected[0], 0, tolerance)
    np.testing.assert_allclose(metrics["loss"], expected[1]["loss"], 0, tolerance)
    for ours, theirs in zip(weights, expected[2], strict=True):
        np.testing.assert_allclose(ours, theirs, 0, tolerance)
    assert program.certify()
