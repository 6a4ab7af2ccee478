"""What a module keeps in Python is traced rightly, or is named, and is put back."""

import types
import warnings

import numpy as np
import pytest

from diamond.runtime.extensions.external_models.graphs.graph import describe_array
from diamond.runtime.extensions.external_models.graphs.interpreter import run_graph

torch = pytest.importorskip("torch", reason="needs torch")
nn = torch.nn
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("error::UserWarning")]

X = np.random.default_rng(0).normal(size=(4, 3)).astype("float32")


class Net(nn.Module):
    def __init__(self, call, switch=lambda self, mode: None, **parts):
        super().__init__()
        self.linear, self.call, self.switch = nn.Linear(3, 3), call, switch
        for name, part in parts.items():
            setattr(self, name, part)

    def forward(self, x):
        return self.call(self, x)

    def train(self, mode=True):
        self.switch(self, mode)
        return super().train(mode)


def trace(net, is_training=True):
    """Returns the graph of a call, and holds that the module stays as it was."""
    from diamond.runtime.extensions.external_models.graphs import tracing

    def describe():
        return repr([*map(vars, net.modules())])

    before = describe()
    graph = tracing.trace(net, lambda x: [net(x)], [describe_array(X)], is_training)
    assert describe() == before
    return graph


def fold_into_data(self, mode):
    self.linear.weight.data += self.change.data
    self.is_folded = True


def fold_without_gradients(self, mode):
    with torch.no_grad():
        self.linear.weight.add_(self.change)


def cache_the_sum(self, mode):
    self.cached = (self.linear.weight + self.change).detach()


@pytest.mark.parametrize(
    "switch", [fold_into_data, fold_without_gradients, cache_the_sum]
)
def test_what_eval_computes_follows_the_trained_weights(switch):
    def call(self, x):
        return x @ getattr(self, "cached", self.linear.weight).T

    graph = trace(Net(call, switch, change=nn.Parameter(torch.zeros(3, 3))), False)
    trained = {"linear.weight": X[:3], "change": X[1:]}
    [found], updates = run_graph(graph, [X], trained)
    np.testing.assert_allclose(found, X @ (X[:3] + X[1:]).T, atol=1e-5)
    assert not updates


def set_flag(self, x):
    x, self.state = x if self.state else x - x.mean(0), True
    return x


def count_inside(self, x):
    self.state.step += 1
    return x * min(self.state.step / 100, 1)


def name_a_phase(self, x):
    x, self.state.phase = x if self.state.phase else x - x.mean(0), "warm"
    return x


def carry(self, x):
    self.state = self.linear(x if self.state is None else x + self.state).detach()
    return self.state + x


def remember(self, x):
    self.state.append(x)
    return x + torch.stack(self.state).mean(0)


def count_in_a_tensor(self, x):
    self.state = self.state + 1
    return x * self.state


def draw_once(self, x):
    self.state = self.state or {"noise": torch.randn(3)}
    return x + self.state["noise"]


@pytest.mark.parametrize(
    ("call", "make_state"),
    [
        (set_flag, bool),
        (count_inside, lambda: types.SimpleNamespace(step=5)),
        (name_a_phase, lambda: types.SimpleNamespace(phase=None)),
        (carry, lambda: None),
        (remember, list),
        (count_in_a_tensor, lambda: torch.ones(())),
        (draw_once, dict),
    ],
)
def test_state_that_a_later_call_would_read_is_named(call, make_state):
    with pytest.warns(UserWarning, match="`state` of `Net`"):
        trace(Net(call, state=make_state()))


def test_the_state_of_a_criterion_is_named_too():
    criterion = Net(set_flag, state=False)
    with pytest.warns(UserWarning, match="`state` of `Net`"):
        trace(Net(lambda self, x: criterion(x)))
    assert criterion.state is False


def cache_a_mask(self, x):
    if self.length != x.shape[1]:
        self.length, self.mask = x.shape[1], x.new_ones(3, 3).tril().to(x)
    return x @ self.mask


def note_the_shape(self, x):
    self.rows, self.length = x.shape
    return x.view(self.rows, self.length, 1)


def hook_into_a_dict():
    seen = {}
    net = Net(lambda self, x: self.linear(x) + self.seen["linear"], seen=seen)
    net.linear.register_forward_hook(lambda _, x, y: seen.update(linear=y))
    return net


def normalize(how):
    return Net(lambda self, x: self.linear(x), linear=how(nn.Linear(3, 3)))


@pytest.mark.filterwarnings("ignore::FutureWarning")
@pytest.mark.parametrize(
    "make",
    [
        lambda: Net(cache_a_mask, length=0),
        lambda: Net(note_the_shape, length=0),
        hook_into_a_dict,
        lambda: normalize(nn.utils.weight_norm),
        lambda: normalize(nn.utils.spectral_norm),
        lambda: Net(lambda self, x: self.gru(x[:, None])[0], gru=nn.GRU(3, 3)),
    ],
)
def test_an_attribute_that_loses_nothing_gets_no_warning(make):
    trace(make())


def test_a_name_that_the_first_call_fills_in_gets_no_warning():
    from diamond.runtime.extensions.external_models.graphs.graph import Input
    from diamond.runtime.extensions.external_models.graphs.tracing import trace

    class Classifier(torch.nn.Linear):
        def forward(self, x):  # As a classifier of `transformers` does.
            self.config.problem_type = self.config.problem_type or "regression"
            return super().forward(x)

    module = Classifier(2, 1)
    module.config = types.SimpleNamespace(problem_type=None)
    with warnings.catch_warnings():
        warnings.filterwarnings("error", "a call changes")
        trace(module, lambda x: [module(x)], [Input("float", (4, 2))], True)
