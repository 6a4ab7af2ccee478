"""An nnx module as pure functions: the caller's own modules too."""

import warnings
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx
from jax.sharding import PartitionSpec

from diamond.runtime.core.models import functionalize

KEY = jax.random.key(0)


class Net(nnx.Module):
    """Has a list, a shared parameter and a constant."""

    def __init__(self, rngs: nnx.Rngs) -> None:
        self.layers = nnx.List([nnx.Linear(3, 3, rngs=rngs) for _ in range(12)])
        self.layers[1].kernel = self.layers[0].kernel
        self.shift = jax.random.normal(rngs.params(), (3,))

    def __call__(self, x: jax.Array) -> jax.Array:
        for layer in self.layers:
            x = jnp.tanh(layer(x))
        return x + self.shift


class Holder(nnx.Module):
    """Holds whatever is given to it."""

    def __init__(self, inner: Any) -> None:
        self.inner = inner


def test_parameters_are_plain_dicts_of_arrays() -> None:
    params = functionalize(Net).init(KEY)
    paths = jax.tree_util.tree_flatten_with_path(params)[0]
    for path, leaf in paths:
        assert all(type(entry) is jax.tree_util.DictKey for entry in path)
        assert all(type(entry.key) is str for entry in path)
        assert isinstance(leaf, jax.Array)
    assert len(paths) == 2 * 12 - 1


def test_a_module_keeps_its_parameters_whatever_the_key() -> None:
    module = Net(nnx.Rngs(7))
    f = functionalize(module)
    x = jnp.ones((2, 3))
    expected = module(x)
    for seed in (0, 1):
        params = f.init(jax.random.key(seed))
        np.testing.assert_array_equal(f.apply(params, x), expected)


def test_a_module_outlives_the_donation_of_its_parameters() -> None:
    module = nnx.Linear(2, 2, rngs=nnx.Rngs(0))
    params = functionalize(module).init(KEY)
    jax.jit(lambda tree: jax.tree.map(jnp.zeros_like, tree), donate_argnums=0)(params)
    for leaf in jax.tree.leaves(params):
        leaf.delete()
    assert jnp.isfinite(module(jnp.ones((1, 2)))).all()


class Own(nnx.Module):
    """Takes `rngs` by name only, as flax's own modules do."""

    def __init__(self, width: int = 4, *, rngs: nnx.Rngs) -> None:
        self.layer = nnx.Linear(3, width, rngs=rngs)

    def __call__(self, x: jax.Array) -> jax.Array:
        return self.layer(x)


def test_a_class_may_take_rngs_by_name_only() -> None:
    f = functionalize(Own)
    params = f.init(KEY)
    expected = Own(rngs=nnx.Rngs(KEY)).layer.kernel
    np.testing.assert_array_equal(params["layer"]["kernel"], expected)
    assert f.apply(params, jnp.ones((2, 3))).shape == (2, 4)

    def made(*, rngs: nnx.Rngs) -> nnx.Module:
        return Own(5, rngs=rngs)

    assert functionalize(made).init(KEY)["layer"]["kernel"].shape == (3, 5)


def test_a_class_may_take_rngs_after_other_arguments() -> None:
    class Late(Own):
        def __init__(self, width: int = 4, rngs: nnx.Rngs | None = None) -> None:
            assert rngs is not None
            super().__init__(width, rngs=rngs)

    assert functionalize(Late).init(KEY)["layer"]["kernel"].shape == (3, 4)


def test_a_class_that_needs_more_is_refused_with_what_to_write() -> None:
    message = r"`Linear` needs `in_features`, `out_features`: .*Linear\(\.\.\., rngs"
    with pytest.raises(ValueError, match=message):
        functionalize(nnx.Linear)


def test_a_function_draws_by_the_key() -> None:
    f = functionalize(Net)
    first, again = f.init(KEY), jax.jit(f.init)(KEY)
    other = f.init(jax.random.key(1))
    jax.tree.map(np.testing.assert_array_equal, first, again)
    kernel = ("layers", "3", "kernel")
    a, b = (tree[kernel[0]][kernel[1]][kernel[2]] for tree in (first, other))
    assert (a != b).any()


def test_a_function_is_what_it_makes() -> None:
    x = jnp.ones((2, 3))
    f = functionalize(Net)
    np.testing.assert_allclose(
        f.apply(f.init(KEY), x),
        Net(nnx.Rngs(KEY))(x) - Net(nnx.Rngs(KEY)).shift + Net(nnx.Rngs(0)).shift,
        atol=1e-6,
    )


def test_gradients_reach_shared_parameters_once() -> None:
    f = functionalize(Net)
    params = f.init(KEY)
    gradient = jax.grad(lambda p: jnp.sum(f.apply(p, jnp.ones((2, 3)))))(params)
    assert jax.tree.structure(gradient) == jax.tree.structure(params)
    assert all(jnp.any(leaf != 0) for leaf in jax.tree.leaves(gradient))


def test_steps_compile_once() -> None:
    f = functionalize(Net)
    traces = 0

    @jax.jit
    def step(params: Any, x: jax.Array) -> Any:
        nonlocal traces
        traces += 1
        gradient = jax.grad(lambda p: jnp.sum(f.apply(p, x)))(params)
        return jax.tree.map(lambda a, b: a - 0.1 * b, params, gradient)

    params = f.init(KEY)
    for _ in range(3):
        params = step(params, jnp.ones((2, 3)))
    assert traces == 1


def test_names_of_dims_are_found() -> None:
    own = nnx.Param(jnp.ones((2, 3)), dims=("embed", "mlp"))
    assert functionalize(nnx.Dict(w=own)).dims == {"w": ("embed", "mlp")}
    assert functionalize(nnx.Linear(2, 3, rngs=nnx.Rngs(0))).dims["bias"] == ()


@pytest.mark.parametrize(
    ("sharding", "names"),
    [
        (("embed", "mlp"), ("embed", "mlp")),
        (("in", "mlp"), ("none", "mlp")),
        ((None, "layers"), ("none", "none")),
        (("heads",), ("heads", "none")),
        ((("batch", "embed"), ("data", "mlp")), ("embed", "mlp")),
        (PartitionSpec(None, ("data", "mlp")), ("none", "mlp")),
        ((), ()),
    ],
)
def test_names_that_flax_keeps_are_read_one_a_dim(
    sharding: Any, names: tuple[str, ...]
) -> None:
    with nnx.use_eager_sharding(False):
        model = nnx.Dict(w=nnx.Param(jnp.ones((2, 3)), out_sharding=sharding))
    assert functionalize(model).dims == {"w": names}


def _named(*names: Any) -> nnx.Module:
    with nnx.use_eager_sharding(False):
        return nnx.Dict(w=nnx.Param(jnp.ones((2, 3)), out_sharding=names))


@pytest.mark.parametrize("slip", ["mpl", ("data", "mpl")])
def test_a_name_that_is_nearly_one_that_is_cut_is_warned_of(slip: Any) -> None:
    with pytest.warns(
        UserWarning, match="`mpl` will not be sharded .*: did you mean `mlp`"
    ):
        assert functionalize(_named(slip, None)).dims == {"w": ("none", "none")}


def test_other_names_of_a_modules_own_are_no_slips() -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        functionalize(_named("head_dim", "hidden"))
        functionalize(_named(("data", "mlp"), "embedding"))


@pytest.mark.parametrize("as_module", [True, False])
def test_integers_are_no_parameters(as_module: bool) -> None:
    def make(rngs: nnx.Rngs) -> nnx.Module:
        return Holder(nnx.Param(jnp.arange(3)))

    with pytest.raises(ValueError, match=r"parameter `inner` .*int32"):
        functionalize(make(nnx.Rngs(0)) if as_module else make)


class Counting(nnx.Module):
    """A layer with variables of its own."""

    def __init__(self, rngs: nnx.Rngs) -> None:
        self.norm = nnx.BatchNorm(3, momentum=0.5, rngs=rngs)
        self.drop = nnx.Dropout(0.5, rngs=rngs)
        self.calls = nnx.Variable(jnp.array(0))
        self.largest = nnx.Variable(jnp.array(0.0))

    def __call__(self, x: jax.Array) -> jax.Array:
        """Maps `[examples, 3]` to the same shape."""
        self.calls[...] += 1
        self.largest[...] = jnp.maximum(self.largest[...], jnp.max(x))
        return self.drop(self.norm(x))


@pytest.mark.parametrize("as_module", [True, False])
def test_other_variables_change_in_training_alone(as_module: bool) -> None:
    f = functionalize(Counting(nnx.Rngs(0)) if as_module else Counting)
    assert f.variables is not None
    params, variables = f.init(KEY), f.variables.init(KEY)
    assert set(params) == {"norm"}
    assert set(variables) == {"norm", "drop", "calls", "largest"}
    x = jnp.arange(12.0).reshape(4, 3)
    module = f.variables.merge(params, variables, jnp.arange(4), ())
    y = module(x)
    after = f.variables.read(module, variables)
    assert (int(after["calls"]), float(after["largest"])) == (1, 11.0)
    np.testing.assert_allclose(after["norm"]["mean"], x.mean(0) / 2)
    assert 0 < (y == 0).sum() < y.size
    # In evaluation nothing is dropped, and running averages take the batch's place.
    evaluated = f.merge(params | {"norm": params["norm"] | after["norm"]})(x)
    scale = np.sqrt(after["norm"]["var"] + module.norm.epsilon)
    np.testing.assert_allclose(evaluated, (x - x.mean(0) / 2) / scale, rtol=1e-5)


def test_a_stream_draws_new_numbers_in_each_step() -> None:
    f = functionalize(lambda rngs: nnx.Dropout(0.5, rngs=rngs))
    assert f.variables is not None
    variables = f.variables.init(KEY)

    def draw(variables: Any) -> Any:
        return f.variables.merge({}, variables, jnp.arange(8), ())(jnp.ones((8, 16)))

    next_step = f.variables.start_next_step(variables)
    assert (draw(variables) == draw(variables)).all()
    assert (draw(variables) != draw(next_step)).any()
    assert (draw(f.variables.init(jax.random.key(1))) != draw(variables)).any()


def test_static_attributes_are_never_compared() -> None:
    class Incomparable:
        def __eq__(self, other):
            raise TypeError

    def make(rngs):
        module = nnx.Linear(2, 2, rngs=rngs)
        module.settings = Incomparable()
        return module

    assert functionalize(make).dtypes == functionalize(make).dtypes
