"""Models and losses are evaluated without dropout and with their running statistics."""

import copy
import functools
import pickle
import warnings
from types import SimpleNamespace
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen, nnx, struct
from flax.core import FrozenDict

import diamond
from diamond.dsl.diagnostics.diagnostic import DiamondWarning
from diamond.runtime.core.models import functionalize
from diamond.runtime.core.models.modes import SWITCHES, Mode, evaluating

pytestmark = pytest.mark.filterwarnings("error::UserWarning")
RNG = np.random.default_rng(0)
BATCH = {
    "x": RNG.normal(3, 1, (12, 5)).astype("f4"),
    "y": RNG.integers(0, 3, 12, "i4"),
}
X, SGD = BATCH["x"], optax.sgd(0.1)


def cross_entropy(logits, batch=BATCH):
    return optax.softmax_cross_entropy_with_integer_labels(logits, batch["y"]).mean()


def bridge(module, **kwargs):
    return lambda rngs: nnx.bridge.ToNNX(module, rngs=rngs).lazy_init(X, **kwargs)


def make_scheme(size=1, train=""):
    mesh = f"mesh {{ a = {size} }}\nreplicas over a {{ }}\n"
    return diamond.loads(f"{mesh}train {{ steps = 2; {train} }}")


def start(model, loss=None, size=1):
    program = diamond.compile(make_scheme(size), model, loss, SGD, batch=BATCH)
    return program, program.init(jax.random.key(0))


def list_warnings(model, loss=None, size=1):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", DiamondWarning)
        diamond.compile(make_scheme(size), model, loss, SGD, batch=BATCH)
    return [str(x.message) for x in caught if x.category is DiamondWarning]


def rebuild(model, mode):
    """Returns a model as Diamond rebuilds it in a mode, without compiling anything."""
    module = functionalize(model)
    with evaluating(mode):
        return module.merge(module.init(jax.random.key(0)))


class Net(linen.Module):
    rate: float = 0.5

    @linen.compact
    def __call__(self, x, train=True):
        # The name of the axis is that of the author's own `pmap`.
        norm = linen.BatchNorm(not train, momentum=0.5, axis_name="batch")
        x = linen.Dropout(self.rate)(norm(linen.Dense(7)(x)), deterministic=not train)
        return linen.Dense(3)(x)


def to_linen(model):
    arrays = functools.partial(jax.tree.map, np.array)
    return {
        "params": arrays(nnx.to_pure_dict(nnx.state(model, nnx.Param))),
        "batch_stats": arrays(nnx.to_pure_dict(nnx.state(model, nnx.BatchStat))),
    }


def plain_loss(model, batch):
    return cross_entropy(model(batch["x"]), batch)


def told_loss(model, batch, train):
    return cross_entropy(model(batch["x"], train=train), batch)


def fixed_loss(model, batch):
    return cross_entropy(model(batch["x"], True), batch)


@pytest.mark.parametrize("loss", [None, plain_loss, told_loss, fixed_loss])
def test_linen_trains_and_evaluates_as_in_its_own_loop(loss):
    net = Net(rate=0.0)
    program, state = start(bridge(net), loss, size=3)
    variables = to_linen(program.model(state))

    def compute(params):
        apply = functools.partial(net.apply, mutable=["batch_stats"])
        given = variables | {"params": params}
        outputs = jax.vmap(lambda x: apply(given, x), axis_name="batch")(X[None])
        logits, updates = jax.tree.map(lambda x: x[0], outputs)
        return cross_entropy(logits), updates

    gradient, updates = jax.jit(jax.grad(compute, has_aux=True))(variables["params"])
    params = jax.tree.map(lambda x, g: x - 0.1 * g, variables["params"], gradient)
    expected = {"params": params, **updates}
    state, _ = program.step(state, BATCH)
    program.certify()
    assert_close = functools.partial(np.testing.assert_allclose, atol=1e-5)
    jax.tree.map(assert_close, to_linen(program.model(state)), expected)
    logits = net.apply(expected, X, train=False)
    assert_close(program.evaluate(state, BATCH)["loss"], cross_entropy(logits))
    assert_close(program.model(state)(X), logits)


@pytest.mark.parametrize("loss", [told_loss, fixed_loss])
def test_a_run_and_its_predictions_have_no_dropout(tmp_path, loss):
    model = bridge(Net())
    result = diamond.run(
        make_scheme(),
        tmp_path,
        model=model,
        loss=loss,
        data=diamond.dataset(lambda step: BATCH, held_out=BATCH),
        metrics={"again": lambda outputs, batch: cross_entropy(outputs, batch)},
    )
    logits = Net().apply(to_linen(result.load_model()), X, train=False)
    for name in ("loss", "again"):
        np.testing.assert_allclose(result.metrics[name], cross_entropy(logits), 1e-5)
    found = diamond.predict(tmp_path, {"x": X}, model=model)["predictions"]
    np.testing.assert_allclose(found, logits, atol=1e-5)
    np.testing.assert_allclose(result.load_model()(X), logits, atol=1e-5)
    assert not np.allclose(result.load_model()(X, train=True), logits, atol=0.1)


def make_weights(rngs):
    return {"w": jnp.ones(())}


def test_a_loss_learns_the_mode():
    def loss(model, batch, *, training):
        return jnp.mean(model["w"] * batch["x"]) + 100 * training

    program, state = start(make_weights, loss)
    assert program.evaluate(state, BATCH)["loss"] == pytest.approx(X.mean())
    assert program.step(state, BATCH)[1]["loss"] == pytest.approx(X.mean() + 100)


def test_annotations_may_name_what_only_a_type_checker_imports():
    class Model(nnx.Module):
        def __init__(self, rngs: Rngs):  # noqa: F821
            self.w = nnx.Param(jnp.ones(()))

        def __call__(self, x: Array, train: bool = True):  # noqa: F821
            return self.w * x + 100 * train

    def loss(model, batch: Batch):  # noqa: F821
        return jnp.mean(model(batch["x"]))

    program, state = start(Model, loss)
    assert program.evaluate(state, BATCH)["loss"] == pytest.approx(X.mean())


def test_the_weight_of_a_mean_follows_the_mode():
    def loss(model, batch, train=True):
        counts = (batch["y"] > 0) if train else (batch["y"] >= 0)
        values = model["w"] * batch["x"][:, 0]
        return diamond.Mean(jnp.sum(values * counts), jnp.sum(counts))

    program, state = start(make_weights, loss, size=3)
    assert program.evaluate(state, BATCH)["loss"] == pytest.approx(X[:, 0].mean())
    trained = program.step(state, BATCH)[1]["loss"].mean()
    assert trained == pytest.approx(X[BATCH["y"] > 0, 0].mean())


def test_a_loss_must_return_the_same_in_both_modes():
    def loss(model, batch, train):
        return model["w"], {} if train else {"more": model["w"]}

    with pytest.raises(ValueError, match="same keys in `aux`"):
        start(make_weights, loss)


def test_a_loss_that_couples_examples_only_in_training_gets_the_warning():
    def loss(model, batch, train):
        return jnp.mean(model["w"] * batch["x"]) + (batch["x"].max() if train else 0)

    [message] = list_warnings(make_weights, loss, size=2)
    assert "not the mean of its examples' losses" in message


def make_echo(base, name, default):
    """Returns a class of modules that return the switch that they are called with."""
    scope = {}
    exec(f"def call(self, x, {name}{default}): return {name}", scope)
    return type(base)("Echo", (base,), {"__call__": scope["call"]})


class Tree(struct.PyTreeNode):
    """Like a module of Equinox, this is a frozen dataclass and a pytree."""

    w: Any = 1.0
    inference: bool = False
    parts: Any = ()


def build_echo(library, name, default):
    if library == "linen":
        return nnx.bridge.ToNNX(make_echo(linen.Module, name, default)())
    if library == "nnx":
        return make_echo(nnx.Module, name, default)()
    return lambda rngs: make_echo(Tree, name, default)(jnp.ones(()))


@pytest.mark.parametrize("name", SWITCHES)
@pytest.mark.parametrize("library", ["linen", "nnx", "tree"])
def test_an_argument_is_set(library, name):
    value = SWITCHES[name]
    for default in ("", f"={value}"):
        model = build_echo(library, name, default)
        trained, evaluated, overridden = (rebuild(model, mode) for mode in Mode)
        assert (trained(0), evaluated(0)) == (value, not value)
        assert evaluated(0, value) is evaluated(0, **{name: value}) is value
        assert overridden(0, value) is overridden(0, **{name: value}) is (not value)


@pytest.mark.parametrize("library", ["linen", "nnx"])
def test_a_returned_model_can_be_trained_again(library):
    returned = rebuild(build_echo(library, "train", "=True"), Mode.EVALUATION)
    assert rebuild(returned, Mode.TRAINING)(0) is True


@struct.dataclass
class Config:
    deterministic: bool = False


class Pair(NamedTuple):
    width: int
    deterministic: bool


class Configured(linen.Module):
    config: Any
    read: Any = lambda config: config.deterministic

    def __call__(self):
        return self.read(self.config)


@pytest.mark.parametrize(
    "module",
    [
        Configured(Config()),
        Configured(Pair(1, False)),
        Configured(SimpleNamespace(deterministic=False)),
        Configured({"a": {"deterministic": False}}, lambda x: x["a"]["deterministic"]),
        Configured([Configured(Config())], lambda layers: layers[0]()),
        Configured(
            functools.partial(Config, deterministic=False), lambda x: x().deterministic
        ),
    ],
)
def test_a_field_is_set_in_a_copy(module):
    model = nnx.bridge.ToNNX(module)
    assert rebuild(model, Mode.EVALUATION)() is True
    assert rebuild(model, Mode.TRAINING)() is model() is False


def test_the_fields_of_a_tree_and_of_a_module_without_variables_are_set():
    tree = Tree(jnp.ones(()), parts=[Tree()])
    assert rebuild(lambda rngs: tree, Mode.EVALUATION).parts[0].inference
    assert not rebuild(lambda rngs: tree, Mode.TRAINING).parts[0].inference
    module = type("Own", (nnx.Module,), {})()
    module.config, module.dropout = Config(), nnx.Dropout(0.5)
    evaluated, trained = (rebuild(module, x) for x in (Mode.EVALUATION, Mode.TRAINING))
    assert evaluated.config.deterministic and evaluated.dropout.deterministic
    assert not (trained.config.deterministic or trained.dropout.deterministic)


class Unknown(linen.Module):
    @linen.compact
    def __call__(self, x, learns=True):
        return linen.BatchNorm(use_running_average=not learns)(x)


class Outer(nnx.Module):
    def __init__(self, rngs):
        self.net = bridge(Net())(rngs)

    def __call__(self, x):
        return self.net(x, train=True, mutable=["batch_stats"])


def test_running_statistics_are_used_whatever_the_switch_is_called():
    np.testing.assert_allclose(rebuild(bridge(Unknown()), Mode.EVALUATION)(X), X, 1e-4)


def test_a_constant_that_a_model_passes_to_linen_is_replaced():
    model = rebuild(Outer, Mode.EVALUATION)
    expected = Net().apply(to_linen(model.net), X, train=False)
    np.testing.assert_allclose(model(X), expected, atol=1e-5)


class Noisy(linen.Module):
    is_used: bool = True

    @linen.compact
    def __call__(self, x):
        dropped = linen.Dropout(0.5, deterministic=False)(x)
        return linen.Dense(3)(dropped if self.is_used else x)


def sampling_loss(model, batch):
    return model["w"] * jax.random.normal(jax.random.key(0))


@pytest.mark.parametrize(
    ("model", "loss", "warns"),
    [
        (bridge(Noisy()), None, True),
        (bridge(Noisy()), plain_loss, True),
        (bridge(Noisy()), lambda model, batch, train: plain_loss(model, batch), True),
        (bridge(Noisy(is_used=False)), None, False),
        (make_weights, sampling_loss, True),
        (make_weights, lambda model, batch, train: sampling_loss(model, batch), False),
    ],
)
def test_an_evaluation_that_draws_gets_one_warning(model, loss, warns):
    messages = list_warnings(model, loss)
    assert ["loss(model, batch, train=True)" in x for x in messages] == [True] * warns


class Off(linen.Module):
    @linen.compact
    def __call__(self, x, train=False):
        return linen.Dense(3)(x) + 100 * train


def test_a_default_is_kept_in_training_with_one_warning():
    [message] = list_warnings(bridge(Off()))
    assert "`train` keeps its default of False" in message
    assert rebuild(bridge(Off()), Mode.TRAINING)(X).max() < 50
    assert not list_warnings(bridge(Off()), told_loss)


def test_a_model_in_evaluation_mode_gets_a_warning():
    tree = Tree(jnp.ones(()), inference=True)
    [message] = list_warnings(tree, lambda model, batch: model.w)
    assert "`Tree` is built in evaluation mode" in message


class Local(linen.Module):
    @linen.compact
    def __call__(self, x, train=True):
        return linen.Dense(3)(linen.BatchNorm(use_running_average=not train)(x))


def test_a_loss_that_passes_mutable_keeps_the_statistics_of_each_device():
    def loss(model, batch):
        logits = model(batch["x"], train=True, mutable=["batch_stats"])
        return cross_entropy(logits, batch)

    with pytest.warns(DiamondWarning, match="omit `mutable`"):
        program, state = start(bridge(Local()), loss, size=2)
        model = program.model(state)
        held_out = program.evaluate(state, BATCH)["loss"]
        trained = program.step(state, BATCH)[1]["loss"]
    np.testing.assert_allclose(held_out, cross_entropy(model(X)), 1e-5)
    halves = [{k: x[i : i + 6] for k, x in BATCH.items()} for i in (0, 6)]
    expected = [loss(copy.deepcopy(model), half) for half in halves]
    np.testing.assert_allclose(trained, expected, 1e-5)


class Masked(linen.Module):
    @linen.compact
    def __call__(self, x, train=True):
        return linen.Dense(3)(linen.BatchNorm(not train)(x, mask=x > 2))


def test_a_masked_norm_on_several_devices_gets_a_warning():
    assert any("`mask`" in x for x in list_warnings(bridge(Masked()), size=2))


class StateIndex(struct.PyTreeNode):
    """Equinox marks the state of a layer with a field of this class."""


def test_a_state_of_equinox_gets_a_warning_unless_it_is_fixed():
    layer = Tree(jnp.ones(()), parts=StateIndex())
    [warning] = list_warnings(layer, lambda model, _: model.w)
    assert "`Tree` updates an `eqx.nn.State`" in warning
    assert not list_warnings(layer.replace(inference=True), lambda model, _: model.w)


class Blocks(nnx.Module):
    def __init__(self, rngs):
        self.blocks = nnx.List([bridge(Local())(rngs) for _ in range(2)])

    def __call__(self, x):
        return self.blocks[0](x) + self.blocks[1](x)


def test_a_block_in_linen_updates_its_statistics_under_remat():
    program = diamond.compile(make_scheme(1, "remat = block"), Blocks, batch=BATCH)
    state, _ = program.step(program.init(jax.random.key(0)), BATCH)
    mean = state.variables["blocks"]["0"]["BatchNorm_0"]["mean"]
    np.testing.assert_allclose(mean, 0.01 * X.mean(0), 1e-5)


def test_nested_frozen_configs_stay_apart():
    configs = [FrozenDict(layer={"deterministic": False, "n": n}) for n in range(9)]
    model = nnx.bridge.ToNNX(Configured(tuple(configs), lambda configs: configs))
    found = [config.unfreeze() for config in rebuild(model, Mode.EVALUATION)()]
    assert found == [{"layer": {"deterministic": True, "n": n}} for n in range(9)]


class TwoHeads(nnx.Module):
    """Has an auxiliary output in training, as Inception does."""

    def __init__(self, rngs):
        self.w = nnx.Param(jnp.ones(()))

    def __call__(self, x, train=True):
        y = self.w * x.mean()
        return (y, 2 * y) if train else y


@pytest.mark.parametrize("passed", [{"train": True}, {}])
def test_a_loss_that_needs_the_outputs_of_training_gets_a_warning(passed):
    def loss(model, batch):
        y, auxiliary = model(batch["x"], **passed)
        return y + auxiliary

    with pytest.warns(DiamondWarning, match=r"loss\(model, batch, train=True\)"):
        program, state = start(TwoHeads, loss)
    assert program.evaluate(state, BATCH)["loss"] == pytest.approx(3 * X.mean())
    assert program.step(state, BATCH)[1]["loss"] == pytest.approx(3 * X.mean())


class LayersWithTwoHeads(nnx.Module):
    def __init__(self, rngs):
        self.layers = nnx.List([nnx.Linear(5, 5, rngs=rngs) for _ in range(2)])

    def __call__(self, x, train=True):
        for layer in self.layers:
            x = layer(x)
        return (x, 2 * x) if train else x


def test_blocks_are_found_for_a_loss_that_needs_the_outputs_of_training():
    def loss(model, batch):
        y, auxiliary = model(batch["x"])
        return jnp.mean(y + auxiliary)

    scheme = diamond.loads(
        "mesh { a = 2 }\nparallelism { pipeline(microbatches = 2) over a }\ntrain { }"
    )
    with pytest.warns(DiamondWarning, match="the loss fails if the model is switched"):
        diamond.compile(scheme, LayersWithTwoHeads, loss, SGD, batch=BATCH)


class ByArgument(nnx.Module):
    def __init__(self, rngs=None):
        self.w = nnx.Param(jnp.ones(()))

    def __call__(self, x, train=True):
        return self.w * x * (1 + train)


class ByField(nnx.Module):
    def __init__(self, name="training"):
        self.w, self.name = nnx.Param(jnp.ones(())), name
        setattr(self, name, SWITCHES[name])

    def __call__(self, x):
        return self.w * x * (1 + (getattr(self, self.name) == SWITCHES[self.name]))


class TreeByArgument(struct.PyTreeNode):
    w: Any

    def __call__(self, x, train=True):
        return self.w * x * (1 + train)


class InLinen(linen.Module):
    deterministic: bool = False

    @linen.compact
    def __call__(self, x, train=True):
        w = self.param("w", linen.initializers.ones, ())
        return w * x * (1 + (train and not self.deterministic))


class OwnBridge(nnx.bridge.ToNNX):
    pass


class AroundLinen(nnx.Module):
    def __init__(self, rngs):
        self.net = OwnBridge(InLinen(), rngs=rngs).lazy_init(X)

    def __call__(self, x):
        return self.net(x)


def mean_loss(model, batch):
    return model(batch["x"]).mean()


def get_back(model):
    program, state = start(model, mean_loss)
    assert program.evaluate(state, BATCH)["loss"] == pytest.approx(X.mean())
    return program.model(state)


@pytest.mark.parametrize("make", [ByArgument, lambda: TreeByArgument(jnp.ones(()))])
def test_a_returned_model_has_the_class_of_its_author(make):
    returned = pickle.loads(pickle.dumps(get_back(make())))
    assert type(returned) is type(make())
    assert jax.tree.leaves(jax.tree.map(jnp.subtract, returned, make())) == [0]
    assert (returned(1.0), returned(1.0, train=False)) == (2, 1)


@pytest.mark.parametrize("model", [bridge(InLinen()), AroundLinen])
def test_a_returned_model_of_linen_follows_train_and_eval(model):
    returned = pickle.loads(pickle.dumps(get_back(model)))
    assert returned(1.0) == 1
    returned.train()
    assert returned(1.0) == 2
    returned.eval()
    assert returned(1.0) == 1


@pytest.mark.parametrize("model", [ByField(), bridge(InLinen())])
def test_a_returned_model_trains_again_with_its_fields_as_written(model):
    program, state = start(get_back(model), mean_loss)
    assert program.step(state, BATCH)[1]["loss"] == pytest.approx(2 * X.mean())


def test_a_returned_model_that_needs_train_gets_a_warning():
    returned = get_back(ByField("deterministic"))
    [message] = list_warnings(returned, mean_loss)
    assert "`model.train()`" in message
    returned.train()
    assert not list_warnings(returned, mean_loss)
