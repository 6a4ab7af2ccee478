"""The rows of layers against PyTorch's operators, on seeded random arguments."""

import functools
import itertools

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import Mesh, PartitionSpec
from jax.test_util import check_grads

from diamond.runtime.extensions.external_models.graphs.operators.table import (
    OPERATORS,
    find_row,
)
from tests.runtime.extensions.external_models.graphs import aten
from tests.runtime.extensions.external_models.graphs.aten import (
    Random,
    split_arguments,
    supply,
)

FILES = ("convolutions", "norms", "pools", "products")
CASES = {}  # By operator: a function that yields its arguments, and options.
BOTH = (False, True)


def cases(*names, **options):
    def enter(function):
        CASES.update(dict.fromkeys(names, (function, options)))

    return enter


@cases("mm", "bmm")
def _(r, name):
    *batch, m, k, n = r.sizes(len(name) + 1, 2, 6)
    yield r.floats(*batch, m, k), r.floats(*batch, k, n)


@cases("addmm")
def _(r, name):
    m, k, n = r.sizes(3, 2, 6)
    yield r.floats(n), r.floats(m, k), r.floats(k, n), 0.5, -2
    yield r.floats(m, n) * np.nan, r.floats(m, k), r.floats(k, n), 0


@cases("linear")
def _(r, name):
    for rank in (2, 1, 0):
        *batch, k, n = r.sizes(rank + 2, 2, 6)
        yield r.floats(*batch, k), r.floats(n, k), None if rank == 1 else r.floats(n)
    yield r.floats(2, 3), r.floats(3)


@cases("silu", "gelu")
def _(r, name):
    x = np.append(3 * r.floats(99), r.dtype([0, -200, 200]))
    yield from [(x,), (x, "tanh")] if name == "gelu" else [(x,)]


@cases("_softmax", "_log_softmax")
def _(r, name):
    for dim in (0, -1, 1):
        yield 300 + r.floats(*r.sizes(3, 2)), dim, False
    yield r.floats(), 0, False


@cases("scaled_dot_product_attention")
def _(r, name):
    q, k, v = r.floats(2, 4, 3, 6), r.floats(2, 4, 5, 6), r.floats(2, 4, 5, 7)
    mask = r.random((2, 1, 3, 5)) < 0.6
    mask[0, 0, 1] = False
    yield q, k, v, mask
    yield q, k, v, np.where(mask, r.floats(3, 5), -np.inf)
    yield q, k, v, np.where(mask, 0, np.finfo(r.dtype).min)
    yield q[0], k[0], v[0], None, 0.0, True, 0.7
    yield q, k[:, :2], v[:, :2], None, 0.0, False, None, True
    yield q, k, v, None, 1.0


@cases("embedding")
def _(r, name):
    for padding in (2, 0, -1):
        yield r.floats(4, 3), r.integers(0, 4, (3, 9)), padding


@cases("_embedding_bag_forward_only", results=1, gradients=False)
def _(r, name):
    yield r.floats(5, 4), r.integers(0, 5, 9), np.array([0, 4])


@cases("_embedding_bag", results=1)
def _(r, name):
    for mode, has_end in itertools.product((2, 1, 0), BOTH):
        offsets = np.array([0, 5, 5, 6, 14][: 4 + has_end])
        weights = r.floats(14) if mode == 0 else None
        options = False, mode, False, weights, has_end, 1 if has_end else -1
        yield r.ties(5, 4), r.integers(0, 5, 14), offsets, *options


@cases("convolution", tol=1e-4)
def _(r, name):
    channels = [(1, 3, 2), (3, 1, 1), (2, 2, 3)]
    for rank, transposed, (groups, a, b) in itertools.product(
        (2, 1, 3), BOTH, channels
    ):
        x = r.floats(2, groups * a, *r.sizes(rank, 5, 7))
        shape = (groups * a, b) if transposed else (groups * b, a)
        weight = r.floats(*shape, *r.sizes(rank, 1, 3))
        bias = r.floats(groups * b) if r.random() < 0.5 else None
        stride, pad, gap = r.sizes(rank, 1, 3), r.sizes(rank, 0, 2), r.sizes(rank, 1, 2)
        extra = r.sizes(rank, 0, np.subtract(stride, 1) * transposed)
        yield x, weight, bias, stride, pad, gap, transposed, extra, groups
    for rank in (1, 2, 3):  # Fewer pixels than channels.
        x, weight = r.floats(2, 3, *[4] * rank), r.floats(40, 3, *r.sizes(rank, 2, 3))
        yield x, weight, None, [2], [1], r.sizes(rank, 1, 2), False, [0], 1
    # One setting serves both dims.
    x = r.floats(3, 2, 31, 29) / 9
    yield x, r.floats(2, 2, 3, 3), None, [1], [1], [1], False, [0], 1


@cases("max_pool2d_with_indices", "max_pool3d_with_indices", "avg_pool2d", "avg_pool3d")
def _(r, name):
    rank = 2 if "2d" in name else 3
    for ceil_mode, is_varied, batch in itertools.product(BOTH, BOTH, ([2], [])):
        x, kernel = r.ties(*batch, 3, *r.sizes(rank, 7, 9)), r.sizes(rank, 2)
        window = kernel, r.sizes(rank), r.sizes(rank, 0, np.array(kernel) // 2)
        if "max" in name:
            yield x, *window, r.sizes(rank, 1, 1 + is_varied), ceil_mode
        else:
            yield x, *window, ceil_mode, is_varied
    yield (
        (x, [2], [], [1], [1], True)
        if "max" in name
        else (x, [2], [], [1], True, True, 5)
    )


@cases(*(f"{x}_pool{n}d" for x in ("adaptive_max", "_adaptive_avg") for n in (2, 3)))
def _(r, name):
    rank = 2 if "2d" in name else 3
    for batch in ([2], [], [1]):
        yield r.ties(*batch, 2, *r.sizes(rank, 3, 11)), r.sizes(rank, 1, 6)


@cases("upsample_nearest2d.vec", "upsample_bilinear2d.vec")
def _(r, name):
    for corners in ([False], [True]) if "linear" in name else ([], []):
        x = r.floats(2, 3, *r.sizes(2, 4, 14))
        yield x, r.sizes(2, 2, 30), *corners, None
        yield x, None, *corners, [1.7, 0.6]
        yield x, [1, x.shape[3]], *corners, None


@cases("native_layer_norm")
def _(r, name):
    shape = r.sizes(2, 3, 5)
    yield r.floats(3, *shape), shape, r.floats(*shape), r.floats(*shape), 0.1
    yield r.floats(3, *shape), shape[1:], None, None, 1e-5


@cases("native_group_norm")
def _(r, name):
    yield r.floats(2, 6, 4, 5), r.floats(6), r.floats(6), 2, 6, 20, 3, 0.1
    yield r.floats(3, 8), None, None, 3, 8, 1, 2, 1e-5


@cases("_native_batch_norm_legit.no_stats", results=3)
def _(r, name):
    yield r.floats(4, 3, *r.sizes(2)), r.floats(3), r.floats(3), True, 0.1, 0.01
    yield r.floats(5, 3), None, None, True, 0.1, 1e-5


# PyTorch refuses running statistics that ask for a gradient.
@cases("_native_batch_norm_legit_functional", gradients=False)
def _(r, name):
    for rank in (2, 0, 3):
        x = r.floats(4, 3, *r.sizes(rank))
        yield x, *r.floats(3, 3), r.floats(3) ** 2, True, r.random(), 0.01


@cases("_native_batch_norm_legit_no_training", gradients=False, results=1)
def _(r, name):
    yield r.floats(4, 3, 5), *r.floats(3, 3), r.floats(3) ** 2, 0.1, 0.01


@cases("lstm.input", "gru.input", "rnn_tanh.input", "rnn_relu.input")
def _(r, name):
    gates = 4 * {"lstm.input": 4, "gru.input": 3}.get(name, 1)
    for layers, ways, has_biases, dropout in (
        (1, 1, False, 0),
        (2, 2, True, 0),
        (2, 1, True, 1),
    ):
        out, params = 3 if gates == 16 and not dropout else 4, []
        for i in range(layers * ways):
            shapes = [(gates, 5 if i < ways else out * ways), (gates, out)]
            shapes += [(gates,)] * 2 * has_biases + [(out, 4)] * (out != 4)
            params += [r.floats(*shape) / 2 for shape in shapes]
        h, cell = r.floats(layers * ways, 2, out), r.floats(layers * ways, 2, 4)
        x = r.floats(2, 6, 5) if ways == 2 else r.floats(6, 2, 5)
        options = has_biases, layers, float(dropout), True, ways == 2, ways == 2
        yield x, [h, cell] if gates == 16 else h, params, *options


ONES = np.ones((4, 5000), np.float32)


@pytest.fixture
def compare(monkeypatch):
    monkeypatch.setattr(aten, "find_row", supply)

    def run(name, dtype=np.float32, count=None, **overrides):
        generate, options = CASES[name]
        for values in itertools.islice(generate(Random(name, dtype), name), count):
            args, named = split_arguments(name, values)
            aten.assert_matches(name, *args, **named, **options | overrides)

    return run


def test_no_row_is_left_out():
    files = {k: getattr(x, "func", x).__module__ for k, x in OPERATORS.items()}
    rows = {k.removesuffix(".default") for k, x in files.items() if x.endswith(FILES)}
    assert rows == set(CASES)


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_a_row_agrees_with_pytorch(name, compare):
    compare(name)
    with jax.enable_x64():
        compare(name, np.float64, 1, tol=1e-11)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["convolution", "max_pool2d_with_indices"])
def test_what_accelerators_run_agrees_with_pytorch(name, compare, monkeypatch):
    monkeypatch.setattr(
        jax.lax, "platform_dependent", lambda *x, cpu, default: default(*x)
    )
    compare(name, count=9)


@pytest.mark.slow
def test_batch_norm_pools_its_statistics_far_from_zero():
    x, dy = Random("").floats(2, 8, 3, 5)
    x += 1000

    def run(axes, x, dy):
        norm = supply("_native_batch_norm_legit_functional", axes=axes)
        norm = functools.partial(
            norm, weight=None, bias=None, momentum=1, eps=0, training=True
        )
        y, pull_back = jax.vjp(lambda x: norm(x)[0], x)
        return (y, *pull_back(dy)), norm(x)[3:]

    mesh = Mesh(np.reshape(jax.devices()[:4], (2, 2)), ("a", "b"))
    split = PartitionSpec(("a", "b"))
    specs = {"in_specs": split, "out_specs": (split, PartitionSpec())}
    pooled = jax.shard_map(
        functools.partial(run, ("a", "b")), mesh=mesh, check_vma=False, **specs
    )
    got, (mean, variance) = jax.jit(pooled)(x, dy)
    np.testing.assert_allclose(
        got, jax.jit(run, static_argnums=0)((), x, dy)[0], atol=1e-3
    )
    np.testing.assert_allclose(mean, x.mean((0, 2), float), 1e-6)
    np.testing.assert_allclose(variance, x.var((0, 2), float, ddof=1), 1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("groups", [1, 4])
def test_layers_work_in_bf16_under_vmap_and_with_second_derivatives(groups):
    r = Random("")
    x, weights = r.ties(2, 4, 5, 5), r.ties(2, 4, 4 // groups, 2, 2)

    def loss(weight):
        y = find_row("convolution")(
            x.astype(weight.dtype), weight, None, [1], [1], [1], False, [0], groups
        )
        y = find_row("native_layer_norm")(y.astype(x.dtype), [6], None, None, 0.1)[0]
        return jnp.sin(y).sum()

    grad = jax.jit(jax.grad(loss))
    rounded = jax.vmap(grad)(weights.astype(jnp.bfloat16))
    assert rounded.dtype == jnp.bfloat16
    np.testing.assert_allclose(np.float32(rounded), list(map(grad, weights)), atol=0.05)
    with jax.enable_x64():
        x = x.astype(float)
        check_grads(
            jax.jit(jax.grad(lambda w: 2 * loss(w))),
            [weights[0].astype(float)],
            1,
            ["rev"],
        )


@pytest.mark.slow
def test_max_pooling_keeps_nan_and_never_picks_padding():
    x = np.full((2, 4, 4), -np.inf, np.float32)
    x[0, 1, 2] = np.nan
    aten.assert_matches("max_pool2d_with_indices", x, [3], [1], [1], [2])


@pytest.mark.slow
@pytest.mark.parametrize("platform", ["cpu", "cuda", "tpu"])
def test_only_a_cpu_gathers_windows(platform):
    def loss(weight, x):
        y = find_row("convolution")(x, weight, None, [1], [1], [1], False, [0], 1)
        return find_row("max_pool2d_with_indices")(y, [2], [], [0], [1], False)[0].sum()

    traced = jax.jit(jax.grad(loss)).trace(*np.ones((2, 3, 3, 3, 3), np.float32))
    text = traced.lower(lowering_platforms=(platform,)).as_text()
    assert ("stablehlo.gather" in text) == (platform == "cpu")
    assert ("stablehlo.scatter" in text) == (platform == "cpu")


def test_an_index_outside_an_embedding_gives_nan():
    embed = jax.jit(lambda *args: find_row("embedding")(*args, -1, False, False))
    rows = embed(np.ones((3, 1)), np.array([-1, 2, 3]))
    np.testing.assert_array_equal(rows, [[np.nan], [1], [np.nan]])


@pytest.mark.parametrize(
    ("name", "args", "word"),
    [
        ("gelu", ["fast"], "`approximate`"),
        ("embedding", [np.arange(2), -1, True, False], "`scale_grad_by_freq`"),
        ("_embedding_bag", [*np.eye(2, dtype=int), 0, 3, 0, None, 0, -1], "`mode`"),
        ("native_dropout", [1.5, True], "`p`"),
        ("_native_batch_norm_legit.no_stats", [None, None, 0.1, 0.1], "one value"),
    ],
)
def test_an_unsupported_argument_is_refused_by_name(name, args, word):
    with pytest.raises(ValueError, match=word):
        jax.eval_shape(lambda x: supply(name, training=True)(x, *args), ONES[:1])
