"""A new run refuses own code that would give a wrong result, unless it is allowed."""

import random
import typing
import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen, nnx

import diamond
from diamond.dsl.diagnostics.diagnostic import DiamondWarning
from diamond.dsl.vocabulary.training import HazardKind
from diamond.runtime.assembly import run as assembly
from diamond.runtime.failures import InvalidSchemeError

pytestmark = pytest.mark.filterwarnings(
    "ignore::diamond.dsl.diagnostics.diagnostic.DiamondWarning"
)
X = np.random.default_rng(0).normal(size=(40, 3)).astype("f4")
ARRAYS = {"x": X, "y": (X[:, 0] > 0).astype("i4")}
REPLICAS = "mesh { a = 2 }\nreplicas over a { }\n"
LOCAL = "mesh { a = 2 }\nreplicas over a { consistency = local(every = 2) }\n"


class BeganError(Exception):
    """The run has passed its checks."""


def stop(*args, **kwargs):
    raise BeganError


def linear(rngs):
    return nnx.Linear(3, 2, rngs=rngs)


def mean(model, batch):
    return jnp.mean(model(batch["x"]) ** 2)


def root_of_mean(model, batch):
    return jnp.sqrt(mean(model, batch))


class Normalized(linen.Module):
    is_masked: bool = False

    @linen.compact
    def __call__(self, x, train=True):
        mask = x > 0 if self.is_masked else None
        norm = linen.BatchNorm(use_running_average=not train)
        return linen.Dense(2)(norm(x, mask=mask))


def bridge(module):
    return lambda rngs: nnx.bridge.ToNNX(module, rngs=rngs).lazy_init(X)


def mutating(model, batch):
    return jnp.mean(model(batch["x"], mutable=["batch_stats"]) ** 2)


class Dropping(nnx.Module):
    def __init__(self, rngs):
        self.linear, self.rngs = linear(rngs), rngs.fork()

    def __call__(self, x):
        y = self.linear(x)
        return y * jax.random.bernoulli(self.rngs.dropout(), 0.5, y.shape)


class Sampling(Dropping):
    def __call__(self, x):
        y = self.linear(x)
        return y + jax.random.normal(self.rngs.dropout(), y.shape)


def masking(model, batch):
    mask = jax.random.bernoulli(model.rngs.dropout(), 0.5, batch["x"].shape)
    return jnp.mean(model.linear(batch["x"] * mask) ** 2)


class Loader:
    def __init__(self, *sizes):
        self.sizes, self.start, self.read = sizes, 0, 0

    def __iter__(self):
        self.read, self.start = self.start, 0
        return self.generate()

    def generate(self):
        for size in self.sizes[self.read :]:
            self.read += 1
            yield {name: x[self.read :][:size] for name, x in ARRAYS.items()}

    def state_dict(self):
        return {"read": self.read}

    def load_state_dict(self, state):
        self.start = state["read"]


def train(out, head="", settings="", steps=2, held_out=0.2, sizes=(), **parts):
    scheme = diamond.loads(f"{head}train {{ steps = {steps}\n{settings} }}")
    if sizes:
        data = diamond.dataset(Loader(*sizes))
    else:
        data = diamond.dataset(ARRAYS, batch=8, held_out=held_out)
    parts = {"model": linear} | parts
    return diamond.run(scheme, out, data=data, progress=False, **parts)


@pytest.fixture
def begin(tmp_path, monkeypatch):
    """Makes the checks of a new run, and returns the warnings."""
    monkeypatch.setattr(assembly, "open_engine", stop)

    def begin(**case):
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always", DiamondWarning)
            with pytest.raises(BeganError):
                train(tmp_path, **case)
        return [str(x.message) for x in caught if x.category is DiamondWarning]

    return begin


def assert_refused_unless_allowed(begin, word, settings="", **case):
    with pytest.raises(InvalidSchemeError, match=rf"`allow = \[{word}\]`"):
        begin(settings=settings, **case)
    assert begin(settings=f"{settings}\nallow = [{word}]", **case) == []


FREE = optax.contrib.schedule_free_sgd(0.5)
MASKED = bridge(Normalized(is_masked=True))
MUTATED = {"model": bridge(Normalized()), "loss": mutating}
REFUSED = {
    "devices": ("split_loss", {"head": REPLICAS, "loss": root_of_mean}),
    "microbatches": (
        "split_loss",
        {"settings": "accumulate = 2", "loss": root_of_mean},
    ),
    "mask": ("split_statistics", {"head": REPLICAS, "model": MASKED}),
    "mutable": ("split_statistics", {"head": REPLICAS, **MUTATED}),
    "dropout": ("held_out_dropout", {"model": Dropping}),
    "dropout in own loss": ("held_out_dropout", {"model": Dropping, "loss": mean}),
    "offload": (
        "training_point",
        {"settings": "offload = optimizer", "optimizer": FREE},
    ),
    "loader": ("short_batches", {"sizes": (8, 7, 8, 8, 8)}),
}
BEGUN = {
    "whole batch": {"loss": root_of_mean},
    "own models": {"head": LOCAL, "loss": root_of_mean},
    "mask on one device": {"model": MASKED},
    "own statistics": {"head": REPLICAS, "settings": "statistics = own", **MUTATED},
    "nothing held out": {"model": Dropping, "held_out": 0.0},
    "other noise": {"model": Sampling},
    "masked inputs": {"model": Dropping, "loss": masking},
    "schedule-free": {"optimizer": FREE},
    "short last batch": {"sizes": (8, 7)},
    "few short batches": {"sizes": (8, 3, 8, 8, 8)},
}


@pytest.mark.parametrize(("word", "case"), REFUSED.values(), ids=REFUSED)
def test_a_hazard_is_refused_unless_allowed(begin, word, case):
    assert_refused_unless_allowed(begin, word, **case)


@pytest.mark.parametrize("case", BEGUN.values(), ids=BEGUN)
def test_what_may_be_right_begins(begin, case):
    begin(**case)


def test_a_loss_that_is_only_suspected_gets_a_warning(begin):
    def shifted(model, batch):
        y = model(batch["x"])
        return jnp.mean(jax.nn.log_softmax(y - y.max())[:, 0])

    (message,) = begin(head=REPLICAS, loss=shifted)
    assert "not the mean" in message


def test_each_kind_can_be_allowed():
    words = typing.get_args(HazardKind)
    scheme = diamond.loads(f"train {{ allow = [{', '.join(words)}] }}")
    assert scheme.train.allow == words


def test_a_run_that_has_begun_goes_on_with_a_warning(tmp_path):
    case = {"loss": root_of_mean, "sizes": (8, 7, 8)}
    with warnings.catch_warnings(action="error", category=DiamondWarning):
        allowed = "accumulate = 2; allow = [split_loss, short_batches]"
        train(tmp_path, settings=allowed, **case)
    with pytest.warns(DiamondWarning) as caught:
        assert train(tmp_path, settings="accumulate = 2", steps=4, **case).steps == 4
    said = " ".join(str(x.message) for x in caught)
    assert "not the mean" in said and "fewer than 8" in said


def test_reading_ahead_does_not_move_a_loader():
    data = diamond.dataset(Loader(8, 7, 8, 8))
    first = data.batch_at(0)["x"]
    assert data.fingerprint.loader.estimate_lost_share() == 7 / 31
    np.testing.assert_array_equal(data.batch_at(1)["x"], X[3:11])
    np.testing.assert_array_equal(data.batch_at(0)["x"], first)


@pytest.mark.slow
def test_pytorch_code_that_draws_elsewhere_is_refused_unless_allowed(begin):
    torch = pytest.importorskip("torch")

    class Net(torch.nn.Linear):
        def forward(self, x):
            return super().forward(x) * random.random()

    assert_refused_unless_allowed(begin, "repeated_draws", model=Net(3, 2))
