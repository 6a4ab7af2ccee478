"""A deep model's blocks run in one loop, and train as they do unrolled."""

import dataclasses
import math

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

from diamond.compiler.backend.compat import iter_inner_jaxprs
from diamond.compiler.parallelism import zero
from diamond.compiler.parallelism.layers import block_loop
from diamond.compiler.parallelism.layers.block_loop import (
    LoopSettings,
    configure_loop,
    make_feed,
    scan_blocks,
)
from diamond.compiler.parallelism.layers.group import DeviceGroup
from diamond.compiler.program.build import build_program
from diamond.dsl.vocabulary import Expert, Int8, Local, Lora, Sequence, Tensor, Zero
from diamond.runtime.core.models.layers import init_weights
from diamond.runtime.core.models.transformer import TransformerModule
from diamond.runtime.core.tasks import built_in
from diamond.runtime.core.tasks.task import make_task
from tests.helpers.shards import MODEL, VOCAB, Tokens, cut_scheme, tokens_at

DEEP = dataclasses.replace(MODEL, layers=6)
DROPPING = dataclasses.replace(DEEP, dropout=0.2)
# From 11 blocks on, the order of the tree's keys is not that of the model.
ELEVEN = dataclasses.replace(MODEL, layers=11, kv_heads=2, bias="all")
SHARDS, CHIPS = ("host", 2, Zero(3)), ("chip", 2, Tensor())
SITES = ("site", 2, {"consistency": Local(every=2), "compression": Int8(block=8)})
CASES = {
    "zero, tensor, remat": ((SHARDS, CHIPS), {"remat": "block", "model": ELEVEN}),
    "alone": ((), {}),
    "zero": ((SHARDS,), {}),
    "zero 2, accumulation": ((("host", 2, Zero(2)),), {"accumulate": 2}),
    "coded zero": ((("host", 2, Zero(3, Int8(block=8))), CHIPS), {"remat": "full"}),
    "lora": ((SHARDS, CHIPS), {"adapt": Lora(2)}),
    "lora, sites": ((SITES,), {"adapt": Lora(2), "remat": "block"}),
    "dropout": ((SHARDS,), {"model": DROPPING, "remat": "block"}),
    "ring": ((SHARDS, ("lane", 2, Sequence("ring"))), {"remat": "block"}),
    "experts": ((SHARDS, ("seat", 2, Expert(experts=4))), {"remat": "block"}),
    "bf16": ((SHARDS, CHIPS), {"precision": "bf16", "model": ELEVEN}),
    "bf16, lora": ((SHARDS,), {"precision": "bf16", "adapt": Lora(2)}),
}


@pytest.fixture(autouse=True)
def _loop_over_few_blocks(monkeypatch):
    monkeypatch.setattr(block_loop, "MIN_LOOPED_BLOCKS", 3)
    # Some arrays of each model are stacked, and the others picked.
    monkeypatch.setattr(block_loop, "MAX_STACKED_VALUES", 16)
    monkeypatch.setattr(built_in, "_build_cached", built_in._build_model_task)


def scheme_of(name, **changes):
    axes, settings = CASES[name]
    return cut_scheme(*axes, **{"model": DEEP} | settings | changes)


def program_of(scheme, **own):
    task = make_task(scheme, Tokens(), **own)
    return build_program(scheme, task, Tokens().example_shapes())


def count(jaxpr, name):
    return sum(
        (equation.primitive.name == name)
        + sum(count(inner, name) for inner in iter_inner_jaxprs(equation))
        for equation in jaxpr.eqns
    )


def count_products(program):
    traced = program.executables.trace_step(frozenset())
    return count(traced.jaxpr.jaxpr, "dot_general")


def train(program):
    state, losses = program.init(jax.random.key(0)), []
    for step in range(3):
        state, metrics = program.step(state, tokens_at(step))
        losses.append(float(np.mean(metrics["loss"])))
    return losses, jax.tree.leaves(program.params(state))


def assert_trains_as_unrolled(scheme, monkeypatch):
    looped = program_of(scheme)
    losses, params = train(looped)
    looped.certify()
    num_products = count_products(looped)
    monkeypatch.setattr(block_loop, "MIN_LOOPED_BLOCKS", 99)
    unrolled = program_of(scheme)
    assert 3 * num_products < count_products(unrolled)
    expected_losses, expected_params = train(unrolled)
    is_exact = scheme.train.precision == "fp64"
    np.testing.assert_allclose(losses, expected_losses, 1e-12 if is_exact else 1e-3)
    if is_exact:
        for x, expected in zip(params, expected_params, strict=True):
            np.testing.assert_allclose(x, expected, atol=1e-9)
    # In bf16 single values differ, but a lost gradient would show in the whole change.
    initial = jax.tree.leaves(looped.params(looped.init(jax.random.key(0))))
    start, end, expected = (
        np.concatenate([np.ravel(x) for x in leaves])
        for leaves in (initial, params, expected_params)
    )
    assert np.linalg.norm(end - expected) < 0.25 * np.linalg.norm(expected - start)


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_the_loop_trains_as_the_unrolled_blocks_do(name, monkeypatch):
    with jax.enable_x64("bf16" not in name):
        assert_trains_as_unrolled(scheme_of(name), monkeypatch)


@pytest.mark.fast_cases("alone")
@pytest.mark.parametrize("name", ["alone", "zero"])
def test_offloaded_inputs_are_not_read_back_in_a_loop(name):
    looped, offloaded = (
        count_products(program_of(scheme_of(name, remat=remat, precision="fp32")))
        for remat in ("block", "offload")
    )
    assert offloaded > 3 * looped


def test_depth_adds_no_products_and_keeps_the_bytes_of_each_block():
    def measure(layers):
        model = dataclasses.replace(MODEL, layers=layers)
        program = program_of(scheme_of("lora", model=model, precision="fp32"))
        messages = [m for each in program.plan.traffic for m in each.messages]
        return count_products(program), len(messages)

    (few, few_messages), (many, many_messages) = measure(4), measure(6)
    assert few == many
    assert many_messages > 1.3 * few_messages


@pytest.mark.parametrize(
    "settings",
    [
        {"remat": "none"},
        {"remat": "block"},
        {"adapt": Lora(2), "model": dataclasses.replace(MODEL, layers=2)},
    ],
)
def test_zero_gathers_each_block_once_in_each_pass(settings):
    scheme = scheme_of("zero", precision="fp32", **settings)
    plan = program_of(scheme).plan
    messages = [m for each in plan.traffic for m in each.messages]
    gathered = sum(m.elements for m in messages if m.kind == "all-gather")
    owned = sum(math.prod(tensor.shape) for tensor in plan.local_tensors)
    assert 1.9 * owned < gathered <= 2 * owned


def test_blocks_that_are_partly_frozen_stay_unrolled():
    def label(params):
        return jax.tree.map_with_path(
            lambda path, _: jax.tree_util.DictKey("0") not in path, params
        )

    rules = {True: optax.sgd(0.1), False: optax.set_to_zero()}
    scheme = scheme_of("alone", precision="fp32")
    program = program_of(scheme, optimizer=optax.partition(rules, label))
    assert any(tensor.is_frozen for tensor in program.plan.tensors)
    assert count(program.executables.trace_step(frozenset()).jaxpr.jaxpr, "scan") == 0


def test_a_block_that_a_user_has_changed_is_applied_as_it_is():
    def apply(window):
        module = init_weights(TransformerModule(DEEP, VOCAB), nnx.Rngs(0))
        module.blocks[5].attention.window = window
        return module.compute_features(jnp.asarray(tokens_at(0)["x"]))

    assert count(jax.make_jaxpr(lambda: apply(None))().jaxpr, "scan") == 1
    assert count(jax.make_jaxpr(lambda: apply(2))().jaxpr, "scan") == 0
    with configure_loop(LoopSettings(is_enabled=False)):
        assert count(jax.make_jaxpr(lambda: apply(None))().jaxpr, "scan") == 0


def looped(weights, x):
    def apply(w, _, x):
        return jnp.tanh(x @ w["a"].reshape(4, 4)) * w["b"], None

    return scan_blocks(apply, make_feed(weights), None, x, "none")[0].sum()


def unrolled(weights, x):
    for w in weights:
        x = jnp.tanh(x @ w["a"].reshape(4, 4)) * w["b"]
    return x.sum()


def draw_weights():
    draw = np.random.default_rng(0)
    sizes = {"a": 16, "b": 4}
    return [
        {k: np.float32(draw.normal(size=n)) for k, n in sizes.items()} for _ in "xyz"
    ]


def test_first_and_second_derivatives_are_right(monkeypatch):
    monkeypatch.setattr(block_loop, "MAX_STACKED_VALUES", 4)

    def derivatives(function):
        def penalty(weights, x):
            gradients = jax.grad(function, (0, 1))(weights, x)
            return sum(jnp.sum(g**2) for g in jax.tree.leaves(gradients))

        both = jax.jit(lambda *a: (jax.grad(function)(*a), jax.grad(penalty)(*a)))
        return jax.tree.leaves(both(draw_weights(), jnp.ones((1, 4))))

    for x, expected in zip(derivatives(looped), derivatives(unrolled), strict=True):
        np.testing.assert_allclose(x, expected, rtol=1e-3, atol=1e-5)


@pytest.mark.fast_cases("grad")
@pytest.mark.parametrize("inner", [jax.grad, jax.jacfwd, jax.hessian])
def test_a_derivative_by_the_input_keeps_its_gradient(inner, monkeypatch):
    monkeypatch.setattr(block_loop, "MAX_STACKED_VALUES", 4)

    def gradients(function):
        def penalty(weights, x):
            return jnp.sum(inner(function, 1)(weights, x) ** 2)

        return jax.tree.leaves(jax.jit(jax.grad(penalty))(draw_weights(), np.ones(4)))

    for x, expected in zip(gradients(looped), gradients(unrolled), strict=True):
        np.testing.assert_allclose(x, expected, rtol=1e-3, atol=1e-5)


def test_no_copy_of_the_weights_is_made_or_saved():
    def temporary_bytes(width):
        def apply(w, _, x):
            return jnp.tanh(x @ w.reshape(width, width)), None

        def loss(x, weights):
            return scan_blocks(apply, make_feed(weights), None, x, "none")[0].sum()

        weights = [jax.ShapeDtypeStruct((width * width,), "float32")] * 16
        compiled = (
            jax.jit(jax.grad(loss)).lower(jnp.ones((1, width)), weights).compile()
        )
        return compiled.memory_analysis().temp_size_in_bytes

    assert temporary_bytes(256) < 3 * 4 * 256**2


def test_a_large_array_leaves_its_bucket(monkeypatch):
    monkeypatch.setattr(zero, "MAX_PACKED_VALUES", 4)
    devices = (DeviceGroup("x", 2, "zero"),)
    cuts = tuple(zero.ZeroCut(devices, 0, 2 * n) for n in (2, 5, 3))
    group = zero.ZeroGroup(devices, 3, cuts, ((0, 1, 2),))
    shards = [jnp.arange(2.0 * n).reshape(2, n) for n in (2, 5, 3)]
    gather = jax.vmap(group.all_gather, axis_name="x")
    for full, shard in zip(gather(shards), shards, strict=True):
        np.testing.assert_array_equal(full[0], shard.reshape(-1))
    traced = jax.make_jaxpr(group.all_gather, axis_env=[("x", 2)])
    assert count(traced([shard[0] for shard in shards]).jaxpr, "all_gather") == 2
