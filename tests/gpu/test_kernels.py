"""Each kernel against its plain function, on JAX's first device.

A kernel computes in bf16, and its plain function in fp32 from the same operands. Both
give their output and all gradients: as they are, under `vmap`, and under `remat`. The
shapes are those of real models, or awkward ones that fill no tile. A CPU runs only the
awkward ones, and has a stand-in for cuDNN.
"""

import contextlib
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from diamond.compiler.kernels.attention.blockwise import blockwise_attention
from diamond.compiler.kernels.attention.cudnn import cudnn_attention
from diamond.compiler.kernels.cross_entropy.factored import FactoredLogits
from diamond.compiler.kernels.cross_entropy.table import LOSS
from diamond.compiler.kernels.grouped_matmul.table import EXPERTS
from diamond.compiler.kernels.quantized_matmul import linear
from diamond.compiler.kernels.quantized_matmul.linear import (
    EightBitKernel,
    apply_kernel,
)
from diamond.compiler.kernels.quantized_matmul.packing import Packed, Packing
from diamond.compiler.kernels.quantized_matmul.table import PRODUCTS
from tests.helpers.kernels import stand_in_for_cudnn


def real(*values, id):
    return pytest.param(*values, id=id, marks=pytest.mark.gpu)


def each_row(operation):
    rows = [pytest.param(row, id=row.name) for row in operation.implementations]
    return pytest.mark.parametrize("row", rows)


def draw(*shapes):
    rng = np.random.default_rng(0)
    return [rng.standard_normal(x, np.float32).astype(jnp.bfloat16) for x in shapes]


@pytest.fixture
def compare(hold):
    """Holds `kernel(*arrays, *fixed)` against `plain`, with the arrays' gradients."""

    def differentiate(function, arrays, fixed):
        out, pull_back = jax.vjp(lambda *x: function(*x, *fixed), *arrays)
        d_out = jax.random.normal(jax.random.key(1), out.shape, jnp.bfloat16)
        return out, *pull_back(d_out.astype(out.dtype))

    def compare(row, kernel, plain, arrays, *fixed):
        @jax.jit
        def run_plain(arrays, fixed):
            with jax.default_matmul_precision("highest"):
                return differentiate(plain, [x.astype("f4") for x in arrays], fixed)

        run = jax.jit(differentiate, static_argnums=0)
        expected = run_plain(arrays, fixed)
        hold(row, run(kernel, arrays, fixed), expected)
        hold(row, run(jax.checkpoint(kernel), arrays, fixed), expected)
        # Only the first array is mapped, as the inputs of one model are.
        first, *others = arrays
        map_first = jax.vmap(lambda x, a, b: run(kernel, [x, *a], b), (0, None, None))
        mapped = jax.jit(map_first)(np.stack([first, first[::-1]]), others, fixed)
        hold(row, [x[0] for x in mapped], list(expected))
        expected = run_plain([first[::-1], *others], fixed)
        hold(row, [x[1] for x in mapped], list(expected))

    return compare


def attend_plainly(q, k, v, ids, window):
    distances = jnp.arange(q.shape[1])[:, None] - jnp.arange(q.shape[1])
    is_seen = (distances >= 0) & (distances < (window or q.shape[1]))
    if ids is not None:
        is_seen &= ids[:, :, None] == ids[:, None]

    @jax.checkpoint  # The scores of all heads together would not fit a small GPU.
    def attend(head):
        q, k, v = head
        scores = jnp.einsum("bqd,bkd->bqk", q, k) / q.shape[2] ** 0.5
        return jax.nn.softmax(jnp.where(is_seen, scores, -jnp.inf)) @ v

    k, v = (jnp.repeat(x, q.shape[2] // k.shape[2], axis=2) for x in (k, v))
    heads = [jnp.moveaxis(x, 2, 0) for x in (q, k, v)]
    return jnp.moveaxis(jax.lax.map(attend, heads), 0, 2)


@pytest.mark.fast_cases("gpt2-cudnn")
@pytest.mark.parametrize("method", ["cudnn", "blockwise"])
@pytest.mark.parametrize(
    ("shape", "kv_heads", "document_tokens", "window"),
    [
        real((4, 1024, 12, 64), 12, None, None, id="gpt2"),
        real((1, 4096, 32, 128), 8, 700, None, id="packed llama"),
        pytest.param((3, 333, 6, 40), 2, None, 77, id="odd window"),
        # These documents need several passes of cuDNN's kernel.
        pytest.param((2, 333, 3, 72), 1, 20, 9, id="odd short documents"),
    ],
)
def test_attention(compare, method, shape, kv_heads, document_tokens, window):
    kv_shape = (*shape[:2], kv_heads, shape[3])
    ids = None
    if document_tokens:
        starts = np.random.default_rng(0).random(shape[:2]) < 1 / document_tokens
        starts[-1, -50:] = True  # Padding looks like documents of one token.
        ids = starts.cumsum(1, dtype=np.int32)
    kernel = cudnn_attention if method == "cudnn" else blockwise_attention
    kernel, plain = (partial(f, window=window) for f in (kernel, attend_plainly))
    is_on_gpu = jax.default_backend() == "gpu"
    with contextlib.nullcontext() if is_on_gpu else stand_in_for_cudnn():
        compare("attention", kernel, plain, draw(shape, kv_shape, kv_shape), ids)


@pytest.mark.fast_cases("gpt2-one_pass", "gpt2-blockwise")
@each_row(LOSS)
@pytest.mark.parametrize(
    ("shape", "vocabulary"),
    [
        real((2, 1024, 768), 50257, id="gpt2"),
        pytest.param((3, 1031, 23), 301, id="odd"),
    ],
)
def test_loss(compare, row, shape, vocabulary):
    x, table = draw(shape, (vocabulary, shape[2]))
    table = (table * shape[2] ** -0.5).astype(table.dtype)
    targets = np.random.default_rng(0).integers(0, vocabulary, shape[:2], np.int32)
    weights = np.random.default_rng(1).random(shape[:2], np.float32)

    def score(logits, batch):
        sums = logits.reduce(batch["y"])
        return (batch["w"] * (sums.lse - sums.target)).sum()

    def kernel(x, table, batch):
        return row.function(FactoredLogits(x, table, vocab_dim=0), score, batch)

    def plain(x, table, batch):
        log_probs = jax.nn.log_softmax(x @ table.T)
        losses = -jnp.take_along_axis(log_probs, batch["y"][..., None], 2)[..., 0]
        return (batch["w"] * losses).sum()

    compare("loss", kernel, plain, [x, table], {"y": targets, "w": weights})


@pytest.mark.fast_cases("qwen-ragged", "qwen-tiles")
@each_row(EXPERTS)
@pytest.mark.parametrize(
    ("tokens", "top_k", "shape"),
    [
        real(2048, 8, (32, 2048, 768), id="qwen"),
        pytest.param(333, 2, (5, 37, 43), id="odd"),
    ],
)
def test_experts(compare, row, tokens, top_k, shape):
    # The router is so uneven that some experts need several tiles, and the last none.
    scores = np.random.default_rng(0).gumbel(size=(tokens, shape[0] - 1))
    choices = np.argsort(scores + np.linspace(0, 3, shape[0] - 1))[:, -top_k:]

    def kernel(x, kernels, choices):
        tiles = row.function(choices, len(kernels))
        return tiles.combine(tiles.multiply(tiles.dispatch(x), kernels))

    def plain(x, kernels, choices):
        is_chosen = jax.nn.one_hot(choices, len(kernels)).sum(1)
        return jnp.einsum(
            "te,ten->tn", is_chosen, jnp.einsum("tm,emn->ten", x, kernels)
        )

    arrays = draw((tokens, shape[1]), shape)
    compare("experts", kernel, plain, arrays, choices.astype(np.int32))


@pytest.mark.fast_cases("llama-int8")
@pytest.mark.parametrize(
    ("name", "setting"),
    [("int8", "by_row"), ("fp8", "by_row"), ("fp8", "by_tensor")],
    ids=["int8", "fp8", "fp8 by tensor"],
)
@pytest.mark.parametrize(
    "sizes",
    [real((1024, 4096, 14336), id="llama"), pytest.param((333, 75, 131), id="odd")],
)
def test_a_product_in_eight_bits(compare, name, setting, sizes, monkeypatch):
    monkeypatch.setattr(
        linear, "multiply_in_eight_bits", PRODUCTS.settings[setting].function
    )

    def kernel(x, weights):
        return apply_kernel(jnp.matmul, x, EightBitKernel(weights, name))

    compare(f"{name} product", kernel, jnp.matmul, draw(sizes[:2], sizes[1:]))


@pytest.mark.fast_cases("odd")
@pytest.mark.parametrize(
    "sizes",
    [real((1024, 4096, 4096), id="llama"), pytest.param((33, 192, 13), id="odd")],
)
def test_a_product_with_a_kernel_in_four_bits(compare, sizes):
    x, weights = draw(sizes[:2], sizes[1:])
    packing = Packing("nf4", dim=-2, block=64)
    data = packing.pack(weights.astype(np.float32))

    def kernel(x, data, _):
        return apply_kernel(jnp.matmul, x, Packed(data, packing, x.dtype))

    # NumPy widens the plain function's kernel.
    widened = packing.unpack(data)
    compare("packed product", kernel, lambda x, _, w: x @ w, [x], data, widened)
