"""Common calls that export breaks into rows keep their values and their gradients."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from diamond.runtime.extensions.external_models.graphs.graph import Input
from diamond.runtime.extensions.external_models.graphs.interpreter import run_graph
from tests.runtime.extensions.external_models.graphs.aten import Random, import_torch

# Zeros, ties and the bounds of activations.
X = np.float32([[0, 0, 0, 0], [1, -1, 3, -3], [0.5, 2, 2, 6], [-2, 0, 1, 0.3]])


def compute_calls(x):
    torch = import_torch()
    nn, fft = torch.nn.functional, torch.fft
    labels = torch.tensor([0, 1, 1, 3])
    p, y = torch.tensor([[0, 1, 0.3, 1]] * 4), x.t()
    masked, sliced = x.clone(), x.clone()
    masked[x > 1] = 0
    sliced[:, 1:3] = y[:, :2]
    return {
        "smoothed": nn.cross_entropy(x, labels, p[0], label_smoothing=0.1),
        "ignored": nn.cross_entropy(x, labels, ignore_index=1),
        "with_logits": nn.binary_cross_entropy_with_logits(x, p, pos_weight=p[0]),
        "saturated": nn.binary_cross_entropy((x * 20).sigmoid(), p),
        "l1": nn.l1_loss(x, y),
        "huber": nn.huber_loss(x, y),
        "kl": nn.kl_div(x, p, reduction="sum"),
        "cosine": nn.cosine_similarity(x[1:], y[1:]),
        "logsigmoid": nn.logsigmoid(x * 50),
        "softplus": nn.softplus(x * 50),
        "hardswish": nn.hardswish(x),
        "relu6": nn.relu6(x),
        "one_hot": nn.one_hot(labels, 4) * x.triu(),
        "einsum": torch.einsum("ab,cb->ac", x, y.roll(1, 1)),
        "unfold": y[1:].unfold(1, 2, 1),
        "logsumexp": x.logsumexp(1),
        "norm": x.norm(dim=1),
        "normalize": nn.normalize(x),
        "std": x.std(1),
        "std_mean": sum(torch.std_mean(x, 1)),
        "fill_diagonal": x.clone().fill_diagonal_(0),
        "masked": masked,
        "sliced": sliced,
        "index_add": x.index_add(0, labels, y),
        "circular": nn.pad(x[None], (1, 1), "circular"),
        "col2im": nn.fold(x[None], 3, 2),
        "avg_pool1d": nn.avg_pool1d(x, 2),
        "adaptive_avg_pool1d": nn.adaptive_avg_pool1d(x, 3),
        "channels_last": nn.adaptive_avg_pool2d(x.view(2, 2, 2, 2).movedim(3, 1), 1),
        "cdist": torch.cdist(x, x),
        "spectrum": fft.rfft(x).abs(),
        "correlation": fft.irfft(fft.rfft(x) * fft.rfft(y).conj()),
    }


@pytest.mark.slow
def test_decomposed_calls_match_eager_pytorch():
    torch = import_torch()
    from diamond.runtime.extensions.external_models.graphs.tracing import trace

    def compute(x):
        return tuple(compute_calls(x).values())

    graph = trace(torch.nn.Identity(), compute, [Input("float", X.shape)], True)
    x, random = torch.tensor(X, requires_grad=True), np.random.default_rng(0)
    values, pull_back = jax.vjp(lambda x: run_graph(graph, [x], {})[0], X)
    for i, (name, y) in enumerate(compute_calls(x).items()):
        weights = [np.zeros_like(value) for value in values]
        weights[i] += random.normal(size=y.shape)
        gradient = torch.autograd.grad(y, x, torch.tensor(weights[i]), True)[0]
        for ours, theirs in ((values[i], y), (pull_back(weights)[0], gradient)):
            np.testing.assert_allclose(ours, theirs.detach(), 1e-5, 1e-5, err_msg=name)


@pytest.mark.slow
@pytest.mark.parametrize("view", [lambda x: x.t(), lambda x: x[1:]])
def test_strides_into_the_memory_of_a_view_are_refused(view):
    module = import_torch().nn.Identity()
    from diamond.runtime.extensions.external_models.graphs.tracing import trace

    inputs = [Input("float", X.shape)]
    with pytest.raises(ValueError, match=r"as_strided.* needs a contiguous"):
        trace(module, lambda x: [view(x).as_strided([3], [2], 1)], inputs, True)


def assert_graph_matches(function, x, module=None):
    """Traces a function, compares its values and gradients, and returns the graph."""
    torch = import_torch()
    from diamond.runtime.extensions.external_models.graphs.tracing import (
        read_weights,
        trace,
    )

    module = module or torch.nn.Identity()
    graph = trace(module, lambda x: [function(x)], [Input("float", x.shape)], True)
    tensor = torch.tensor(x[1:], requires_grad=True)  # Another batch size.
    expected = function(tensor)
    expected.sin().sum().backward()

    def run(x):
        y = run_graph(graph, [x], read_weights(module))[0][0]
        return jnp.sin(y).sum(), y

    gradient, y = jax.jit(jax.grad(run, has_aux=True))(x[1:])
    np.testing.assert_allclose(y, expected.detach(), 1e-5, 1e-5)
    np.testing.assert_allclose(gradient, tensor.grad, 1e-4, 1e-4)
    return graph


@pytest.mark.slow
@pytest.mark.parametrize("name", ["LSTM", "GRU", "RNN"])
def test_a_recurrent_layer_is_not_unrolled(name):
    torch = import_torch()
    torch.manual_seed(0)
    layer = getattr(torch.nn, name)(3, 4, batch_first=True)
    x = Random(name).floats(3, 5, 3)
    assert len(assert_graph_matches(lambda x: layer(x)[0], x, layer).nodes) < 10


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mode", "rank"),
    [
        ("nearest", 2),
        ("nearest-exact", 3),
        ("linear", 1),
        ("bilinear", 2),
        ("bicubic", 2),
        ("trilinear", 3),
    ],
)
def test_interpolation_agrees_with_pytorch(mode, rank):
    torch, r = import_torch(), Random(mode)
    resize = functools.partial(torch.nn.functional.interpolate, mode=mode)
    size, corners = r.sizes(rank, 3, 11), None if "nearest" in mode else True
    assert_graph_matches(
        lambda x: resize(resize(x, scale_factor=1.7), size, align_corners=corners),
        r.floats(3, 2, *r.sizes(rank, 4, 7)),
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        ("bilinear", "zeros", False),
        ("nearest", "border", True),
        ("bilinear", "reflection", True),
    ],
)
def test_sampling_on_a_grid_agrees_with_pytorch(options):
    sample = import_torch().nn.functional.grid_sample
    x = Random("").floats(3, 2, 4, 5)
    assert_graph_matches(lambda x: sample(x, x[..., :2], *options), x)
