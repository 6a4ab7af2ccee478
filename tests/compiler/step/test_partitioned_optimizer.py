"""An optimizer that needs whole parameters takes optax's steps on shards of them."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import diamond

# Neither 3 nor 4 divides a dim, and Adafactor factors both matrices.
SHAPES = {"up": (130, 262), "down": (262, 130), "bias": (130,)}
RANDOM = np.random.default_rng(0)
PARAMS = {name: RANDOM.normal(size=shape) / 10 for name, shape in SHAPES.items()}
BATCHES = [{"x": RANDOM.normal(size=(24, 130))} for _ in range(4)]

ADAMW = optax.adamw(1e-2)
CLIPPED = optax.chain(optax.clip_by_global_norm(0.1), ADAMW)
OPTIMIZERS = {
    "adamw": ADAMW,
    "clipped": CLIPPED,
    "lamb": optax.lamb(1e-2),
    "adafactor": optax.adafactor(1e-2),
    "muon": optax.contrib.muon(1e-2),
    "prodigy": optax.contrib.prodigy(),
    "if_finite": optax.apply_if_finite(ADAMW, 3),
    "sm3": optax.sm3(1e-2),
    "noisy_sgd": optax.noisy_sgd(1e-2, key=0),
}
ZERO = "mesh { gpu = 3 }\nparallelism { zero over gpu }"
TWO_AXES = "mesh { node = 2; gpu = 2 }\nparallelism { zero(stage = 1) over node, gpu }"
REPLICAS = """
    mesh { site = 2; gpu = 4 }
    replicas over site { }
    parallelism { zero(stage = 2) over gpu }
"""
TENSOR = """
    mesh { node = 2; gpu = 2 }
    parallelism {
      zero over node
      tensor over gpu
      shard "up" (embed, mlp)
      shard "down" (mlp, embed)
    }
"""


@pytest.fixture(autouse=True)
def in_fp64():
    jax.config.update("jax_enable_x64", True)


def loss(params, batch):
    outputs = jnp.tanh(batch["x"] @ params["up"]) @ params["down"] + params["bias"]
    return jnp.mean(outputs**2)


def load(text, train="", steps=3):
    return diamond.loads(
        f"{text}\ntrain {{ precision = fp64; steps = {steps}\n{train} }}"
    )


def train_with_optax(optimizer, batches, params=PARAMS):
    @jax.jit
    def step(params, state, batch):
        updates, state = optimizer.update(jax.grad(loss)(params, batch), state, params)
        return optax.apply_updates(params, updates), state

    state = optimizer.init(params)
    for batch in batches:
        params, state = step(params, state, batch)
    return params


def train(scheme, optimizer=None, devices=None, steps=3):
    program = diamond.compile(
        scheme, PARAMS, loss, optimizer, batch=BATCHES[0], devices=devices
    )
    state = program.init(jax.random.key(0))
    for batch in BATCHES[:steps]:
        state, _ = program.step(state, batch)
    return program, state


def assert_equal(params, expected):
    for name in SHAPES:
        assert np.abs(expected[name] - PARAMS[name]).max() > 1e-7
        np.testing.assert_allclose(params[name], expected[name], rtol=0, atol=1e-9)


@pytest.mark.parametrize(
    ("text", "devices"),
    [(ZERO, 3), (TWO_AXES, 2), (REPLICAS, 1), (TENSOR, 4)],
    ids=["padded", "half folded", "folded", "tensor"],
)
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_steps_equal_those_on_one_device(name, text, devices):
    program, state = train(load(text), OPTIMIZERS[name], devices)
    assert_equal(program.params(state), train_with_optax(OPTIMIZERS[name], BATCHES[:3]))
    assert bool(program.plan.update_axes) == (name != "adamw")
    program.certify()


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_a_run_resumes_on_another_mesh(name, tmp_path):
    parts = {"model": PARAMS, "loss": loss, "optimizer": OPTIMIZERS[name]}
    data = diamond.dataset(BATCHES.__getitem__, held_out=BATCHES[0])
    diamond.run(load(ZERO, steps=2), tmp_path, **parts, data=data)
    result = diamond.run(
        load(TWO_AXES, steps=4), tmp_path, **parts, data=data, devices=2
    )
    assert_equal(result.load_model(), train_with_optax(OPTIMIZERS[name], BATCHES))


def test_the_certificate_only_counts_the_messages_of_the_update():
    program, _ = train(load(ZERO), CLIPPED)
    certificate = program.certify()
    # Each of the two sharded matrices adds one sum of squares to the norm.
    [row] = certificate.chosen
    assert row[:5] == ("gpu.optimizer", "gpu", "all-reduce", "f64", 2)
    assert certificate.rows == train(load(ZERO), ADAMW)[0].certify().rows
    assert "gpu.optimizer: the optimizer needs whole parameters" in program.explain()
    assert "The optimizer gets whole parameters" in program.emit("jax")


def test_only_what_has_a_parameter_s_shape_is_cut():
    _, state = train(load(ZERO), OPTIMIZERS["adafactor"], steps=1)
    means = state.optimizer[0].v_row["up"]
    assert means.shape == (130,) and means.sharding.is_fully_replicated
    _, state = train(load(ZERO), CLIPPED, steps=1)
    moment = state.optimizer[1][0].nu["up"]
    assert moment.addressable_shards[0].data.size == moment.size // 3


def test_a_mask_sees_the_true_shapes():
    def is_large(params):
        return jax.tree.map(lambda x: x.size == 130 * 262, params)

    optimizer = optax.adamw(1e-2, weight_decay=0.5, mask=is_large)
    program, state = train(load(ZERO), optimizer)
    assert_equal(program.params(state), train_with_optax(optimizer, BATCHES[:3]))


def test_a_scheme_names_such_optimizers_for_its_groups():
    groups = """groups = [
      group(paths = ["up"], optimizer = muon(lr = 0.01)),
      group(paths = ["bias"], frozen = true),
    ]"""
    settings = f"optimizer = lamb(lr = 0.01); clip = 0.1\n{groups}"
    program, state = train(load(ZERO, settings))
    alone, expected = train(load("", settings))
    for name, array in alone.params(expected).items():
        np.testing.assert_allclose(program.params(state)[name], array, atol=1e-9)
    program.certify()


@pytest.mark.parametrize("kept", ["keep", "reset"])
def test_replicas_with_local_steps_each_have_their_own_norms(kept):
    text = REPLICAS.replace(
        "{ }", f"{{ consistency = local(every = 2, state = {kept}) }}"
    )
    program, state = train(load(text, steps=2), OPTIMIZERS["lamb"], steps=2)
    halves = ([{"x": x["x"][at : at + 12]} for x in BATCHES[:2]] for at in (0, 12))
    models = [train_with_optax(OPTIMIZERS["lamb"], half) for half in halves]
    assert_equal(program.params(state), jax.tree.map(lambda a, b: (a + b) / 2, *models))
    assert np.any(state.optimizer[0].mu["up"]) == (kept == "keep")


@pytest.mark.parametrize(
    ("optimizer", "settings"), [(CLIPPED, ""), (None, "optimizer = lamb(lr = 1)")]
)
def test_offload_still_needs_an_elementwise_optimizer(optimizer, settings):
    with pytest.raises((ValueError, diamond.SchemeError), match=r"`zero.* `offload`"):
        train(load(ZERO, f"offload = optimizer\n{settings}"), optimizer)
