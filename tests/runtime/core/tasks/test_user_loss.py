"""Losses of the caller's own: means over examples, quotients, and neither."""

import dataclasses
import json
import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import diamond
from diamond.dsl.vocabulary import (
    Asynchronous,
    Axis,
    Call,
    Int8,
    Local,
    Parallel,
    ParameterServer,
    Replicas,
    Scheme,
    StaleSynchronous,
    Train,
    Zero,
)
from diamond.runtime.core.reference import ReferenceEngine

EXAMPLES, WIDTH = 16, 5
SGD = Call("sgd", (("learning_rate", 0.1), ("momentum", 0.9)))
DATA, COPY = Replicas("data"), Parallel(Zero(3), "copy")
LAID = {
    "one": ((), (), 1),
    "microbatches": ((("data", 1),), (DATA,), 4),
    "replicas": ((("data", 4),), (DATA,), 2),
    "zero": ((("copy", 2),), (COPY,), 2),
    "all": ((("data", 2), ("copy", 2)), (DATA, COPY), 2),
    "local": (
        (("site", 2), ("data", 2), ("copy", 2)),
        (Replicas("site", consistency=Local(2)), DATA, COPY),
        1,
    ),
    "stale": ((("data", 4),), (Replicas("data", consistency=StaleSynchronous()),), 1),
    "viewed": (
        (("data", 2), ("copy", 2)),
        (Replicas("data", consistency=Asynchronous(2)), COPY),
        1,
    ),
    "server": ((("data", 4),), (Replicas("data", ParameterServer()),), 1),
}
EQUAL = ("microbatches", "replicas", "zero", "all")


def scheme_of(name: str, precision: str = "fp64") -> Scheme:
    mesh, roles, microbatches = LAID[name]
    return Scheme(
        "own",
        train=Train(
            steps=8, optimizer=SGD, precision=precision, accumulate=microbatches
        ),
        mesh=tuple(Axis(*each) for each in mesh),
        replicas=tuple(each for each in roles if isinstance(each, Replicas)),
        parallelism=tuple(each for each in roles if isinstance(each, Parallel)),
    )


def make(rngs):
    return nnx.Linear(WIDTH, 2, rngs=rngs)


def batch_at(step):
    """Few examples are of class 1, so that the shares of a batch weigh unlike much."""
    x = np.random.default_rng(step).normal(size=(EXAMPLES, WIDTH))
    return {"x": x, "y": (x[:, 0] > 0.8).astype(np.int32)}


def weighed(model, batch):
    logits, labels = model(batch["x"]), batch["y"]
    each = optax.softmax_cross_entropy_with_integer_labels(logits, labels)
    weight = jnp.array([1.0, 9.0])[labels]
    return diamond.Mean(jnp.sum(weight * each), jnp.sum(weight))


def divided(model, batch):
    total, weight = weighed(model, batch)
    return total / weight


def contrastive(model, batch):
    scores = model(batch["x"]) @ model(batch["x"] + 0.01).T
    return jnp.mean(jax.nn.logsumexp(scores, axis=1) - jnp.diag(scores))


def compiled(name, loss, precision="fp32", batch=None):
    batch = batch_at(0) if batch is None else batch
    return diamond.compile(
        scheme_of(name, precision), model=make, loss=loss, batch=batch
    )


def trained(engine, steps=4):
    state, losses = engine.init(jax.random.key(0)), []
    for step in range(steps):
        state, metrics = engine.step(state, batch_at(step))
        losses.append(np.mean(metrics["loss"]))
    return state, losses


@pytest.mark.parametrize(
    ("loss", "what"),
    [
        (lambda model, batch: model(batch["x"])[:, 0], r"of shape \(16,\)"),
        (lambda model, batch: (jnp.sum(model(batch["x"])), 3.0), "not tuple"),
    ],
)
def test_a_loss_that_gives_no_number_is_refused_by_what_it_gives(loss, what) -> None:
    with pytest.raises(ValueError, match=f"one number.*{what}"):
        compiled("one", loss)


def test_a_loss_whose_loop_may_never_end_is_not_judged() -> None:
    def settled(model, batch):
        y = model(batch["x"])
        far = jax.lax.while_loop(lambda z: z < 1, lambda z: z * 0.5, jnp.sum(y * 0))
        return jnp.mean(y**2) + jax.lax.stop_gradient(far)

    assert not compiled("one", settled).task.is_joint


@pytest.mark.fast_cases("all")
@pytest.mark.parametrize("name", LAID)
def test_a_quotient_is_trained_as_the_equations_say(name) -> None:
    with jax.enable_x64(True):
        program = compiled(name, weighed, "fp64")
        state, losses = trained(program)
        oracle = ReferenceEngine(program.scheme, program.task)
        expected, told = trained(oracle)
        np.testing.assert_allclose(losses, told, rtol=1e-10)
        found, right = program.params(state), oracle.params(expected)
        jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, 1e-10), found, right)
        data = batch_at(9)
        assert program.evaluate(state, data) == pytest.approx(
            oracle.evaluate(expected, data), rel=1e-10
        )
        sent = {each.name for each in program.plan.traffic if "weight" in each.name}
        tight = {f"{axis}.weight" for axis, size in LAID[name][0] if size > 1}
        tight -= {"site.weight"} | ({"data.weight"} if name == "stale" else set())
        assert sent == tight
        program.certify()


@pytest.mark.slow
def test_a_batch_has_one_loss_however_it_is_taken() -> None:
    with jax.enable_x64(True):
        state, losses = trained(compiled("one", weighed, "fp64"))
        for name in EQUAL:
            other, found = trained(compiled(name, weighed, "fp64"))
            np.testing.assert_allclose(found, losses, rtol=1e-10)
            jax.tree.map(
                lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-10),
                other.params,
                state.params,
            )


@pytest.mark.slow
def test_an_evaluation_divides_once() -> None:
    program = compiled("replicas", weighed)
    state, data = program.init(jax.random.key(0)), batch_at(3)
    data = {name: array[:11] for name, array in data.items()}
    expected = float(divided(program.model(state), data))
    assert program.evaluate(state, data)["loss"] == pytest.approx(expected, rel=1e-5)


def test_a_batch_that_weighs_nothing_changes_nothing() -> None:
    def masked(model, batch):
        labels = batch["y"][:, None]
        return diamond.Mean(jnp.sum(model(batch["x"]) * labels), jnp.sum(labels))

    program = compiled("replicas", masked)
    state = program.init(jax.random.key(0))
    before = jax.tree.map(np.array, state.params)
    state, metrics = program.step(state, {**batch_at(0), "y": np.zeros(EXAMPLES, int)})
    assert not np.any(metrics["loss"])
    jax.tree.map(np.testing.assert_array_equal, state.params, before)


@pytest.mark.slow
@pytest.mark.parametrize("loss", [divided, contrastive])
def test_what_is_no_mean_is_told_where_a_batch_is_taken_in_parts(loss) -> None:
    with pytest.warns(UserWarning, match=r"each of 8 parts.*`diamond.Mean\(sum, wei"):
        compiled("replicas", loss)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        program = compiled("one", loss)
    state, data = program.init(jax.random.key(0)), batch_at(1)
    expected = float(loss(program.model(state), data))
    assert program.evaluate(state, data)["loss"] == pytest.approx(expected, rel=1e-5)
    # A short last batch is evaluated as it is, and counts for its examples.
    rest = {name: array[:11] for name, array in batch_at(2).items()}
    both = {name: np.concatenate([data[name], rest[name]]) for name in data}
    expected = (16 * expected + 11 * float(loss(program.model(state), rest))) / 27
    assert program.evaluate(state, both)["loss"] == pytest.approx(expected, rel=1e-5)


def counted(labels_of):
    """Returns a loss that divides by a weight made of the labels."""

    def loss(model, batch):
        weight = labels_of(batch["y"]).astype(jnp.float32)
        labels = jnp.clip(batch["y"], 0, 1)
        each = optax.softmax_cross_entropy_with_integer_labels(
            model(batch["x"]), labels
        )
        return jnp.sum(weight * each) / jnp.maximum(jnp.sum(weight), 1)

    return loss


QUOTIENTS = {
    "ignored": (counted(lambda y: y != -100), (-100, 0, 1)),
    "classes": (counted(lambda y: jnp.array([1.0, 1.0, 9.0])[y]), (0, 1, 2)),
    "masked": (counted(lambda y: y >= 2), (0, 1, 2)),
}


@pytest.mark.each_value
@pytest.mark.parametrize("is_real", [True, False])
@pytest.mark.parametrize("kind", QUOTIENTS)
def test_weights_that_hang_on_rare_labels_are_found(kind, is_real) -> None:
    """The labels are sorted, and one example in 64 is treated unlike the others."""
    loss, labels = QUOTIENTS[kind]
    y = np.sort(np.resize(labels[1:] if kind == "ignored" else labels[:2], 64))
    y[0 if kind == "ignored" else -1] = labels[0 if kind == "ignored" else 2]
    x = np.random.default_rng(0).normal(size=(64, WIDTH))
    shapes = {
        "x": jax.ShapeDtypeStruct(x.shape, x.dtype),
        "y": jax.typeof(jnp.array(y)),
    }
    batch = {"x": x, "y": y} if is_real else shapes
    with pytest.warns(UserWarning, match="not the mean of its examples' losses"):
        assert compiled("replicas", loss, batch=batch).task.is_joint


def squares(model, batch):
    return jnp.mean((model(batch["x"]) - batch["y"][:, None]) ** 2)


MEANS = {
    "plain": squares,
    "tiny": lambda model, batch: 1e-30 * squares(model, batch),
    "huge": lambda model, batch: 1e30 * squares(model, batch),
    "logarithms": lambda model, batch: jnp.mean(
        jnp.log(batch["x"]) * model(batch["x"])[:, :1]
    ),
    "decay": lambda model, batch: (
        squares(model, batch) + 0.1 * jnp.sum(model.kernel[...] ** 2)
    ),
    # A loss that takes `train` may draw noise in an evaluation without a warning.
    "noise": lambda model, batch, train=True: jnp.mean(
        model(batch["x"] + jax.random.normal(jax.random.key(0), batch["x"].shape)) ** 2
    ),
}


@pytest.mark.fast_cases("tiny-bf16")
@pytest.mark.parametrize("precision", ["fp32", "bf16"])
@pytest.mark.parametrize("kind", MEANS)
def test_a_mean_over_examples_raises_no_alarm(kind, precision) -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        batch = {name: array.astype(np.float32) for name, array in batch_at(0).items()}
        if precision == "fp32":
            batch = {
                name: jax.ShapeDtypeStruct(array.shape, array.dtype)
                for name, array in batch.items()
            }
        program = compiled("replicas", MEANS[kind], precision, batch)
    assert not program.task.is_joint
    assert not program.plan.traffic


def test_a_weight_of_the_model_is_refused() -> None:
    def loss(model, batch):
        outputs = model(batch["x"])
        return diamond.Mean(jnp.sum(outputs), jnp.sum(outputs**2))

    with pytest.raises(ValueError, match="compute it from the batch alone"):
        compiled("one", loss)


@pytest.mark.slow
def test_codes_are_made_of_the_gradient_of_the_quotient() -> None:
    scheme = scheme_of("replicas", "fp32")
    form = Int8(block=4)
    coded = dataclasses.replace(
        scheme, replicas=(dataclasses.replace(DATA, compression=form),)
    )
    exact, rounded = (
        trained(diamond.compile(each, model=make, loss=weighed, batch=batch_at(0)))[1]
        for each in (scheme, coded)
    )
    np.testing.assert_allclose(rounded, exact, rtol=0.05)


def hits_beside(loss):
    """Returns a loss with the share of right answers beside it."""

    def loss_and_hits(model, batch):
        hits = jnp.argmax(model(batch["x"]), axis=1) == batch["y"]
        return loss(model, batch), {"accuracy": jnp.mean(hits), "one": 1}

    return loss_and_hits


@pytest.mark.slow
@pytest.mark.parametrize("name", ["all", "local", "viewed"])
def test_what_stands_beside_a_loss_is_averaged_like_it(name) -> None:
    with jax.enable_x64(True):
        program = compiled(name, hits_beside(weighed), "fp64")
        engines = program, ReferenceEngine(program.scheme, program.task)
        found = []
        for engine in engines:
            state = engine.init(jax.random.key(0))
            for step in range(3):
                state, metrics = engine.step(state, batch_at(step))
            means = {name: float(np.mean(value)) for name, value in metrics.items()}
            found.append((means, engine.evaluate(state, batch_at(9))))
    for mine, expected in zip(*found, strict=True):
        assert sorted(mine) == ["accuracy", "loss", "one"]
        assert mine["one"] == 1
        assert 0 < mine["accuracy"] < 1
        assert mine == pytest.approx(expected, rel=1e-10)


def test_a_loss_of_whole_batches_has_numbers_beside_it_too() -> None:
    program = compiled("one", hits_beside(contrastive))
    state = program.init(jax.random.key(0))
    assert sorted(program.evaluate(state, batch_at(0))) == ["accuracy", "loss", "one"]


@pytest.mark.parametrize(
    ("aux", "message"),
    [
        ({"logits": jnp.ones(3)}, "`logits`.* must be one number"),
        ({"step": 1.0}, "`step`.* is already used in the log"),
    ],
)
def test_what_cannot_be_logged_beside_a_loss_is_refused(aux, message) -> None:
    with pytest.raises(ValueError, match=message):
        compiled("one", lambda model, batch: (jnp.mean(model(batch["x"])), aux))


@pytest.mark.slow
def test_a_run_logs_what_stands_beside_its_loss(tmp_path) -> None:
    result = diamond.run(
        scheme_of("one", "fp32"),
        tmp_path / "run",
        model=make,
        loss=hits_beside(divided),
        data=diamond.dataset(batch_at, held_out=batch_at(9)),
    )
    assert sorted(result.metrics) == ["accuracy", "loss", "one"]
    lines = (tmp_path / "run/metrics.jsonl").read_text().splitlines()
    first, *_, last = map(json.loads, lines)
    assert first["one"] == 1
    assert 0 <= first["accuracy"] <= 1
    assert last["evaluation"] == result.metrics


def compared(model, batch):
    """Holds each example's outputs against those of the whole batch."""
    mine, others = model(batch["x"]), diamond.gather_batch(model(batch["x"] + 0.01))
    all_of_mine = diamond.gather_batch(mine)
    scores = all_of_mine @ others.T
    return jnp.mean(jax.nn.logsumexp(scores, axis=1) - jnp.diag(scores))


@pytest.mark.fast_cases("all")
@pytest.mark.parametrize("name", ["microbatches", "replicas", "all", "zero"])
def test_a_loss_that_gathers_the_batch_trains_as_on_one_device(name) -> None:
    with jax.enable_x64(True):
        program, alone = (
            compiled(each, compared, precision="fp64") for each in (name, "one")
        )
        assert program.task.gathers_batch
        runs = [trained(p, 3) for p in (program, alone)]
        (state, losses), (expected, told) = runs
        np.testing.assert_allclose(losses, told, rtol=1e-10)
        jax.tree.map(
            lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-10, atol=1e-12),
            program.params(state),
            alone.params(expected),
        )
        is_sent = "gathers the inputs of the loss" in program.explain()
        assert is_sent == (name != "microbatches")
    program.certify()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["local", "viewed"])
def test_a_gathered_batch_is_that_of_equal_copies(name) -> None:
    with jax.enable_x64(True):
        program = compiled(name, compared, "fp64")
        oracle = ReferenceEngine(program.scheme, program.task)
        (state, losses), (expected, told) = trained(program), trained(oracle)
        np.testing.assert_allclose(losses, told, rtol=1e-10)
        jax.tree.map(
            lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-9, atol=1e-12),
            program.params(state),
            oracle.params(expected),
        )
    program.certify()


def test_only_outputs_of_the_model_are_gathered_from_microbatches() -> None:
    def loss(model, batch):
        outputs = diamond.gather_batch(model(batch["x"]))
        return jnp.mean(diamond.gather_batch(outputs / jnp.sum(outputs)))

    with pytest.raises(ValueError, match="pass only outputs of the model to"):
        compiled("replicas", loss)
