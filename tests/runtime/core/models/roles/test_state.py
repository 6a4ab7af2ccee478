"""What a model writes from its examples is the same on several devices as on one."""

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import diamond
from diamond.compiler.actors.server import Push, make_update
from diamond.compiler.actors.wire_format import WireFormat
from diamond.compiler.step.state import StateArrays
from diamond.runtime.core.reference import ReferenceEngine
from diamond.runtime.core.tasks.task import make_task

RANDOM = np.random.default_rng(0)
BATCHES = [{"x": RANDOM.normal(size=(8, 3)).astype(np.float32)} for _ in range(2)]
SHAPES = {"x": jax.ShapeDtypeStruct((8, 3), np.float32)}
INTEGERS, FLOATS = np.zeros(3, np.int32), np.full(3, 0.5, np.float32)


def count(x):
    return jax.nn.one_hot(x.argmax(-1), 3, dtype=jnp.int32).sum(0)


def count_in_a_loop(old, x):
    return jax.lax.scan(lambda n, s: (n + count(s * x), None), old, jnp.arange(2.0))[0]


# The first value, the next one given the examples, and the rule.
WRITES = {
    "count": (INTEGERS, lambda old, x: old + count(x), "increments"),
    "count in floats": (FLOATS, lambda old, x: old + count(x), "increments"),
    "by index": (INTEGERS, lambda old, x: old.at[x.argmax(-1)].add(1), "increments"),
    "bincount": (
        INTEGERS,
        lambda old, x: old + jnp.bincount(x.argmax(-1), length=3),
        "increments",
    ),
    "in a loop": (INTEGERS, count_in_a_loop, "increments"),
    "if finite": (
        FLOATS,
        lambda old, x: jnp.where(jnp.isfinite(x).all(), old - x.sum(0), old),
        "increments",
    ),
    "examples seen": (INTEGERS, lambda old, x: old + len(x), "increments"),
    "sizes": (
        INTEGERS,
        lambda old, x: old + np.array([0, len(x), x.size]),
        "increments",
    ),
    "last count": (INTEGERS, lambda old, x: count(x), "sum"),
    "steps": (INTEGERS, lambda old, x: old + 1, "equal"),
    "maximum": (FLOATS, lambda old, x: jnp.maximum(old, abs(x).max(0)), "max"),
    "minimum": (INTEGERS, lambda old, x: jnp.minimum(old, (9 * x).min(0)), "min"),
    "observer": (FLOATS, lambda old, x: 0.9 * old + 0.1 * x.min(0), "min"),
    "by differences": (FLOATS, lambda old, x: old - 0.1 * (old - x.max(0)), "max"),
    "negated": (FLOATS, lambda old, x: -2 * x.max(0), "min"),
    "history": (FLOATS, lambda old, x: jnp.roll(old, 1).at[0].set(x.max()), "max"),
    "was seen": (np.zeros(3, bool), lambda old, x: old | (x > 1).any(0), "max"),
    "average": (FLOATS, lambda old, x: 0.9 * old + 0.1 * x.mean(0), "mean"),
    "sum of means": (FLOATS, lambda old, x: old + (x / len(x)).sum(0), "mean"),
    "constant": (FLOATS, lambda old, x: old, None),
}
APPROXIMATE = {
    "variance": (FLOATS, lambda old, x: 0.9 * old + 0.1 * x.var(0, ddof=1), "mean"),
    "by class": (
        FLOATS,
        lambda old, x: (x * (x > 0)).sum(0) / jnp.maximum((x > 0).sum(0), 1),
        "mean",
    ),
}
UNKNOWN = {
    "queue": (FLOATS, lambda old, x: jnp.concatenate([old[1:], x[0, :1]]), "unknown"),
    "balance": (FLOATS, lambda old, x: old + jnp.sign(2 - count(x)), "unknown"),
    "decayed count": (FLOATS, lambda old, x: 0.9 * old + count(x), "unknown"),
    "steps in use": (INTEGERS, lambda old, x: old + (count(x) > 0), "unknown"),
    "range": (FLOATS, lambda old, x: x.max(0) - x.min(0), "unknown"),
    "listed": (INTEGERS, lambda old, x: old + np.array([1, 1, len(x)]), "unknown"),
    "stacked": (INTEGERS, lambda old, x: old + jnp.stack([1, 1, len(x)]), "unknown"),
    "two maxima": (FLOATS, lambda old, x: x.max(0) + (-x).max(0), "unknown"),
    "smoothed count": (FLOATS, lambda old, x: count(x) + 1, "unknown"),
    "dropped": (FLOATS, lambda old, x: old + jnp.maximum(count(x) - 2, 0), "unknown"),
    "per example": (FLOATS, lambda old, x: (old + x.sum(0)) / len(x), "unknown"),
    "row by row": (FLOATS, lambda old, x: old + sum(row for row in x), "unknown"),
}
ALL = WRITES | APPROXIMATE | UNKNOWN
REPLICAS = (
    "mesh { site = 2; gpu = 2 }\nreplicas over site { }\nparallelism { zero over gpu }"
)


class Writer(nnx.Module):
    def __init__(self, names):
        self.linear = nnx.Linear(3, 1, rngs=nnx.Rngs(0))
        self.kept = nnx.Dict({x: nnx.Variable(jnp.asarray(ALL[x][0])) for x in names})
        self.names = tuple(names)

    def __call__(self, x):
        for name in self.names:
            old = self.kept[name][...]
            self.kept[name][...] = ALL[name][1](old, x).astype(old.dtype)
        return self.linear(x)


def loss(model, batch):
    return jnp.mean(model(batch["x"]) ** 2)


def train(text, model, optimizer=None, batches=BATCHES, function=loss, **options):
    scheme = diamond.loads(text)
    program = diamond.compile(
        scheme, model, function, optimizer, batch=batches[0], **options
    )
    state = program.init(jax.random.key(0))
    for batch in batches:
        state, _ = program.step(state, batch)
    return program, state


def test_each_way_of_writing_has_its_rule():
    task = make_task(diamond.Scheme("one"), model=Writer(ALL), loss=loss, shapes=SHAPES)
    found = {name: task.roles[f"kept/{name}"].combination for name in ALL}
    assert found == {name: rule for name, (_, _, rule) in ALL.items()}


def test_what_every_device_has_gathered_is_not_added_up():
    def gathering_loss(model, batch):
        return loss(model, diamond.gather_batch(batch))

    names = ["count", "by index", "balance", "queue"]
    _, expected = train("train { steps = 2 }", Writer(names))
    _, state = train(REPLICAS, Writer(names), function=gathering_loss)
    jax.tree.map(np.testing.assert_allclose, state.variables, expected.variables)
    model, scheme = Writer(["examples seen"]), diamond.Scheme("one")
    task = make_task(scheme, model=model, loss=gathering_loss, shapes=SHAPES)
    assert task.roles["kept/examples seen"].combination == "unknown"


class Normalizer(Writer):
    def __call__(self, x):
        seen, mean = (self.kept[name] for name in self.names)
        seen[...] += len(x)
        mean[...] += (x.mean(0) - mean[...]) * len(x) / seen[...]
        return self.linear(x)


def test_a_mean_that_is_derived_from_a_count_is_refused_or_right():
    model = Normalizer(["count", "average"])
    with pytest.warns(UserWarning, match="`kept/average`.*`kept/count`"):
        _, state = train(REPLICAS, model)
    expected = np.mean([batch["x"] for batch in BATCHES], (0, 1))
    np.testing.assert_allclose(state.variables["kept"]["average"], expected, atol=1e-6)


@pytest.mark.parametrize("devices", [4, 1])
def test_four_devices_write_what_one_does(devices):
    program, state = train(REPLICAS, Writer(WRITES), devices=devices)
    for name, (expected, write, _) in WRITES.items():
        for batch in BATCHES:
            expected = write(jnp.asarray(expected), batch["x"]).astype(expected.dtype)
        own = state.variables["kept"][name]
        np.testing.assert_allclose(own, expected, atol=1e-6, err_msg=name)
    program.certify()


def test_the_reference_engine_combines_alike():
    text = f"train {{ accumulate = 2 }}\n{REPLICAS}"
    program, state = train(text, Writer(WRITES))
    engine = ReferenceEngine(program.scheme, program.task)
    expected = engine.init(jax.random.key(0))
    for batch in BATCHES:
        expected, _ = engine.step(expected, batch)
    for name, own in state.variables["kept"].items():
        np.testing.assert_allclose(own, expected.variables[0]["kept"][name], rtol=1e-6)


def test_a_server_of_actors_combines_alike():
    text = "mesh { site = 2 }\nreplicas over site { centralization = parameter_server }"
    program, expected = train(text, Writer(WRITES), batches=BATCHES[:1])
    wire_format = WireFormat(program.scheme, program.plan)
    first, pushes = program.init(jax.random.key(0)), []
    pulled = jax.tree.leaves((first.params, first.variables))
    for rank, x in enumerate(np.split(BATCHES[0]["x"], 2)):
        _, own = train("train { steps = 1 }", Writer(WRITES), batches=[{"x": x}])
        arrays = jax.device_get(jax.tree.leaves((first.params, own.variables)))
        pushes.append(Push(arrays, pulled, staleness=0, rank=rank))
    optimizer = program.task.optimizer.init(first.params)
    state = StateArrays(first.params, optimizer, {}, {}, first.variables)
    update = make_update(program.scheme, program.task, program.plan, wire_format)
    found = update(*jax.device_get((state, pushes)), 0).variables["kept"]
    for name in WRITES:
        np.testing.assert_allclose(found[name], expected.variables["kept"][name], 1e-6)


LOCAL = "mesh { site = 2 }\nreplicas over site { consistency = local(every = 2) }"


@pytest.mark.parametrize(
    ("text", "name"), [(REPLICAS, "queue"), (LOCAL, "queue"), (LOCAL, "count")]
)
@pytest.mark.filterwarnings("ignore:the model")
def test_a_run_refuses_what_it_cannot_combine(text, name, tmp_path):
    data = diamond.dataset(BATCHES.__getitem__, held_out=BATCHES[0])
    scheme = diamond.loads(f"train {{ steps = 2 }}\n{text}")
    with pytest.raises(Exception, match=rf"`kept/{name}`.*allow = \[split_state\]"):
        diamond.run(scheme, tmp_path, model=Writer([name]), loss=loss, data=data)


@pytest.mark.filterwarnings("error")
def test_one_device_may_write_anything():
    _, state = train("train { steps = 2 }", Writer(["queue"]))
    assert state.variables["kept"]["queue"][-1] == BATCHES[-1]["x"][0, 0]


class InFp8(nn.Module):
    @nn.compact
    def __call__(self, x):
        return nn.Dense(4, dot_general_cls=nn.Fp8DirectDotGeneralOp, name="up")(x)


def make_in_fp8():
    return nnx.bridge.ToNNX(InFp8(), rngs=nnx.Rngs(0)).lazy_init(BATCHES[0]["x"])


def read_scales(variables):
    [own] = variables["up"].values()
    return {name: np.asarray(x) for name, x in own.items()}


def test_the_scales_of_fp8_are_those_of_a_plain_loop():
    program, state = train("train { steps = 2 }", make_in_fp8(), optax.sgd(0.1))
    variables = InFp8().init(jax.random.key(0), BATCHES[0]["x"])
    variables["params"] = program.params(program.init(jax.random.key(0)))
    variables["params"]["up"].pop("Fp8DirectDotGeneralOp_0", None)

    @jax.jit
    def step(variables, batch):
        new = jax.grad(lambda v: loss(lambda x: InFp8().apply(v, x), batch))(variables)
        pair = variables["params"], new["params"]
        return new | {"params": jax.tree.map(lambda w, g: w - 0.1 * g, *pair)}

    for batch in BATCHES:
        variables = step(variables, batch)
    expected = read_scales(variables["_overwrite_with_gradient"])
    assert expected["output_grad_scale"] != 1
    for name, own in read_scales(state.variables).items():
        np.testing.assert_allclose(own, expected[name], rtol=1e-5)


def test_the_scales_of_fp8_cover_all_devices_and_microbatches():
    text = f"train {{ accumulate = 2 }}\n{REPLICAS}"
    program, state = train(text, make_in_fp8(), batches=BATCHES[:1])
    history = read_scales(state.variables)["input_amax_history"]
    assert history.max() == np.abs(BATCHES[0]["x"]).max()
    program.certify()
