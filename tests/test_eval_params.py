"""An optimizer whose model is not its training point is evaluated at its model."""

from typing import Any, NamedTuple

import jax
import numpy as np
import optax
import pytest
from flax import nnx

import diamond
from diamond.runtime.inference.trained_run import read_run

MLP = "model mlp { width = 6; layers = 1 }\ndata digits { batch = 12 }\n"
LOCAL = "mesh { site = 3 }\nreplicas over site { consistency = local(every = 3) }"
ZERO = "mesh { chip = 2 }\nparallelism { zero(stage = 1) over chip }"
PIPELINE = """
    model transformer { layers = 3; width = 8; heads = 2; context = 8 }
    data text { batch = 4 }
    mesh { chip = 2 }
    parallelism { pipeline(microbatches = 2) over chip }
"""
FREE = optax.contrib.schedule_free_sgd(0.5, b1=0.6)


class Averaging(NamedTuple):
    eval_params: Any


def update_with_average(gradients, state, params):
    updates = jax.tree.map(lambda x: -0.5 * x, gradients)
    params = optax.apply_updates(params, updates)
    return updates, Averaging(optax.incremental_update(params, state.eval_params, 0.3))


AVERAGING = optax.GradientTransformation(Averaging, update_with_average)
LOOKAHEAD = optax.lookahead(optax.sgd(0.5, momentum=0.5), 2, 0.4)


def load(text, train=""):
    return diamond.loads(f"{text}\ntrain {{ steps = 3; {train} }}")


@pytest.mark.parametrize(
    ("optimizer", "read"),
    [
        (FREE, optax.contrib.schedule_free_eval_params),
        (AVERAGING, lambda state, params: state.eval_params),
    ],
    ids=["schedule_free", "own"],
)
def test_the_model_is_the_one_that_the_optimizer_names(optimizer, read):
    program = diamond.compile(
        load(MLP), optimizer=optax.chain(optax.clip(1), optimizer)
    )
    data, state = diamond.open_data(load(MLP)), program.init(jax.random.key(0))
    for step in range(3):
        state, _ = program.step(state, data.batch_at(step))
    expected = read(state.optimizer[1], state.params)["head"]["kernel"]
    assert not np.allclose(expected, state.params["head"]["kernel"], atol=1e-3)
    found = program.params(state)["head"]["kernel"]
    np.testing.assert_allclose(found, expected, atol=1e-6)


@pytest.mark.parametrize(
    ("text", "train", "optimizer"),
    [
        pytest.param(MLP + LOCAL, "", FREE, id="local"),
        pytest.param(MLP + ZERO, "", LOOKAHEAD, id="slow", marks=pytest.mark.slow),
        pytest.param(MLP + LOCAL, "", AVERAGING, id="own", marks=pytest.mark.slow),
        pytest.param(
            MLP + ZERO,
            'groups = [group(paths = ["hidden/*"], frozen = true)]',
            FREE,
            id="zero",
            marks=pytest.mark.slow,
        ),
        pytest.param(PIPELINE, "", FREE, id="pipeline", marks=pytest.mark.slow),
    ],
)
def test_both_engines_and_an_export_have_that_model(text, train, optimizer, tmp_path):
    scheme = load(text, train)
    result = diamond.run(scheme, tmp_path / "a", optimizer=optimizer)
    other = diamond.run(scheme, tmp_path / "b", engine="reference", optimizer=optimizer)
    assert result.metrics["loss"] == pytest.approx(other.metrics["loss"], abs=1e-5)
    exported = read_run(tmp_path / "a").tensors
    for path, param in nnx.to_flat_state(nnx.state(result.load_model(), nnx.Param)):
        name = ".".join(map(str, path))
        np.testing.assert_allclose(exported[name], param[...], atol=1e-6)


def test_a_scheme_that_cannot_read_that_model_warns():
    server = "mesh { a = 2 }\nreplicas over a { centralization = parameter_server }"
    with pytest.warns(UserWarning, match="schedule-free.*`parameter_server`"):
        diamond.compile(load(MLP + server), optimizer=FREE)


def test_lookahead_trains_the_fast_weights_and_evaluates_the_slow_ones():
    def loss(weights, batch):
        return ((weights["w"] - batch["x"]) ** 2).mean()

    weights, batch = {"w": np.zeros(3, "f4")}, {"x": np.ones((2, 3), "f4")}
    program = diamond.compile(load(""), weights, loss, LOOKAHEAD, batch=batch)
    state, pair = (
        program.init(jax.random.key(0)),
        optax.LookaheadParams(weights, weights),
    )
    own_state = LOOKAHEAD.init(pair)
    for _ in range(5):
        state, _ = program.step(state, batch)
        gradient = jax.grad(loss)(pair.fast, batch)
        updates, own_state = LOOKAHEAD.update(gradient, own_state, pair)
        pair = optax.apply_updates(pair, updates)
    assert not np.allclose(pair.fast["w"], pair.slow["w"], atol=0.01)
    np.testing.assert_allclose(state.params["w"], pair.fast["w"], rtol=1e-5)
    np.testing.assert_allclose(program.model(state)["w"], pair.slow["w"], rtol=1e-5)


@pytest.mark.parametrize(
    ("train", "optimizer", "advice"),
    [
        ("", optax.chain(optax.clip(1), LOOKAHEAD), "outermost"),
        ('groups = [group(paths = ["head/*"], rate = 2)]', LOOKAHEAD, "of its own"),
    ],
)
def test_lookahead_within_another_transformation_is_refused(train, optimizer, advice):
    with pytest.raises(ValueError, match=advice):
        diamond.compile(load(MLP, train), optimizer=optimizer)
