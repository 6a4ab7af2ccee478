"""Drawn schemes in which features meet, such as `offload`, pipelines and experts.

Each is certified, and follows the reference engine in fp64. Some pipelines train with a
host for each stage instead, and must agree with both the mesh and the reference engine.
"""

import dataclasses
import functools
import itertools

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

import diamond
from diamond.compiler.program.build import build_program
from diamond.dsl.emit import emit_scheme
from diamond.dsl.vocabulary import Tensor, Transformer
from diamond.dsl.vocabulary.queries.roles import iter_strategies
from diamond.runtime.assembly.session import open_session
from diamond.runtime.core.tasks.task import make_task
from tests.helpers.columns import Images, images_at
from tests.helpers.drawn_terms import HOSTED_TERM_DRAWS, TERM_DRAWS, draw_term_with
from tests.helpers.drawn_terms import plugins as plugins
from tests.helpers.islands import fp64 as fp64
from tests.helpers.lockstep import train_in_lockstep
from tests.helpers.schemes import (
    GENERAL_FEATURES,
    GENERAL_SEEDS,
    HOSTED_FEATURES,
    RARE_DRAWS,
    TRANSFORMER_FEATURES,
    TRANSFORMER_SEEDS,
    choose_batch_size,
    draw_with,
    write_corpus,
)
from tests.helpers.stages import simulate

ROWS = 64


class Recommender(nnx.Module):
    """Two tables, of which one is looked up twice for an example."""

    def __init__(self, rngs):
        embed = functools.partial(nnx.Embed, param_dtype=float, rngs=rngs)
        self.users, self.items = embed(8, 3), embed(ROWS, 3)
        # Two classes have opposite gradients, so rounding would decide a top-k's ties.
        self.out = nnx.Linear(3, 4, param_dtype=float, rngs=rngs)

    def __call__(self, x):
        return self.out(jnp.tanh(self.users(x[:, 0] % 8) * self.items(x).sum(1)))


def ids_at(step, num_examples):
    rng = np.random.default_rng(step)
    x = rng.integers(0, ROWS, (num_examples, 2), np.int32)
    return {"x": x, "y": rng.integers(0, 4, num_examples, np.int32)}


def build(scheme, folder):
    if scheme.data is not None:
        write_corpus(folder)
        session = open_session(scheme, folder)
        return session.program, session.data.batch_at
    size = choose_batch_size(scheme)
    if scheme.model is None:
        batch_at = functools.partial(ids_at, num_examples=size)
        return diamond.compile(scheme, Recommender, batch=batch_at(0)), batch_at
    data, batch_at = Images(size), functools.partial(images_at, num_examples=size)
    task = make_task(scheme, data)
    return build_program(scheme, task, data.example_shapes()), batch_at


@pytest.mark.fast_cases("rows", "population")
@pytest.mark.sweep(count=GENERAL_SEEDS)
@pytest.mark.parametrize("feature", GENERAL_FEATURES)
def test_a_general_feature_follows_the_reference(feature, seed, tmp_path):
    assert_follows_reference(draw_with(feature, seed), tmp_path)


@pytest.mark.fast_cases("rotated")
@pytest.mark.sweep(count=TRANSFORMER_SEEDS)
@pytest.mark.parametrize("feature", TRANSFORMER_FEATURES)
def test_a_transformers_feature_follows_the_reference(feature, seed, tmp_path):
    assert_follows_reference(draw_with(feature, seed), tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize(("feature", "seed"), RARE_DRAWS)
def test_a_rare_draw_follows_the_reference(feature, seed, tmp_path):
    assert_follows_reference(draw_with(feature, seed), tmp_path)


@pytest.mark.usefixtures("plugins")
@pytest.mark.fast_cases("codec")
@pytest.mark.sweep(count=1)
@pytest.mark.parametrize(("kind", "feature"), TERM_DRAWS)
def test_a_term_beside_a_feature_follows_the_reference(kind, feature, seed, tmp_path):
    assert_follows_reference(draw_term_with(kind, feature, seed), tmp_path)


@pytest.mark.slow
@pytest.mark.sweep(count=1)
@pytest.mark.parametrize("feature", TRANSFORMER_FEATURES)
def test_int8_products_beside_a_feature_follow_the_reference(feature, seed, tmp_path):
    draws = (draw_with(feature, each) for each in itertools.count(100 * seed))
    # Devices that share a key head each round their own part of its gradient.
    scheme = next(x for x in draws if not shares_key_heads(x))
    train = dataclasses.replace(scheme.train, products="int8")
    assert_follows_reference(dataclasses.replace(scheme, train=train), tmp_path)


def shares_key_heads(scheme):
    count = scheme.model.kv_heads or scheme.model.heads
    return any(count % axis.size for axis, _ in iter_strategies(scheme, Tensor))


def assert_follows_reference(scheme, tmp_path):
    print(emit_scheme(scheme))
    with jax.enable_x64(True):
        program, batch_at = build(scheme, tmp_path)
        engine, state, truth = train_in_lockstep(scheme, program, batch_at)
        if isinstance(scheme.model, Transformer) and not scheme.vary:
            batch = batch_at(scheme.train.steps)
            expected = engine.evaluate(truth, batch)
            assert program.evaluate(state, batch) == pytest.approx(expected, 1e-8)


@pytest.mark.slow
@pytest.mark.usefixtures("fp64")
@pytest.mark.sweep(count=TRANSFORMER_SEEDS)
@pytest.mark.parametrize("feature", HOSTED_FEATURES)
def test_hosted_stages_follow_the_mesh_and_the_reference(feature, seed, tmp_path):
    assert_hosts_follow_both(draw_with(feature, seed, is_hosted=True), tmp_path)


@pytest.mark.slow
@pytest.mark.usefixtures("fp64", "plugins")
@pytest.mark.sweep(count=1)
@pytest.mark.parametrize(("kind", "feature"), HOSTED_TERM_DRAWS)
def test_hosted_stages_with_a_term_follow_both(kind, feature, seed, tmp_path):
    scheme = draw_term_with(kind, feature, seed, is_hosted=True)
    assert_hosts_follow_both(scheme, tmp_path)


def assert_hosts_follow_both(scheme, tmp_path):
    text = emit_scheme(scheme)
    print(text)
    write_corpus(tmp_path)
    simulate(text, tmp_path, tmp_path / "run").assert_equal_to_mesh(and_reference=True)
