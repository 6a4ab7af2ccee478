"""Clipping: by the norm of the whole gradient, however a copy is cut up."""

import functools
from collections.abc import Callable, Iterator
from typing import Any

import jax
import numpy as np
import optax
import pytest

import diamond
from diamond.compiler.program.program import Program
from diamond.compiler.step.clipping import GradientNotes, with_clipping
from diamond.compiler.step.task import SQUARED_NORM
from diamond.dsl.vocabulary import (
    Call,
    Expert,
    Features,
    Int8,
    Local,
    ParameterServer,
    Pipeline,
    Sequence,
    Tensor,
    Zero,
)
from tests.helpers import columns, experts, pipelines, shards
from tests.helpers.modules import Mlp, Own, hold, numbers_at, own_scheme, squares

# So small that every gradient is clipped, by an optimizer that sees their size.
MOST = {
    "clip": 0.05,
    "optimizer": Call("sgd", (("learning_rate", 0.3), ("momentum", 0.9))),
}
SITE = ("site", 2, {"consistency": Local(every=2), "compression": Int8()})
SERVER = ("site", 2, {"centralization": ParameterServer()})
OWNERS = (
    "host",
    4,
    {"centralization": ParameterServer(shards=2), "compression": Int8()},
)
EXPERT = Expert(experts=4, top_k=2, capacity=1.0)
PIPE = Pipeline("one_f_one_b", microbatches=2)


@pytest.fixture(autouse=True)
def _in_fp64() -> Iterator[None]:
    with jax.enable_x64(True):
        yield


def own_program() -> Program:
    scheme = own_scheme(2, ("site", 2, {}), **MOST)
    model = functools.partial(Mlp, named=True)
    return diamond.compile(scheme, model=model, loss=squares, batch=numbers_at(0))


def cut(*axes: Any) -> Program:
    return shards.cut_program(shards.cut_scheme(*axes, **MOST))


LAID: dict[str, tuple[Callable[[], Program], Any, set[str]]] = {
    "a model of one's own": (own_program, numbers_at, {"chip"}),
    "copies": (lambda: cut(SITE, ("host", 2, {})), shards.tokens_at, set()),
    "shards of layers": (
        lambda: cut(SITE, ("host", 2, Zero(3)), ("chip", 2, Tensor())),
        shards.tokens_at,
        {"host", "chip"},
    ),
    "coded shards of rows": (
        lambda: cut(("host", 2, Zero(2, Int8(block=8))), ("lane", 2, Sequence("ring"))),
        shards.tokens_at,
        {"host"},
    ),
    "a server": (lambda: cut(SERVER), shards.tokens_at, {"site"}),
    "some owners": (lambda: cut(SITE, OWNERS), shards.tokens_at, {"host"}),
    "a server of shards": (
        lambda: cut(SERVER, ("chip", 2, Tensor())),
        shards.tokens_at,
        {"site", "chip"},
    ),
    "stages": (
        lambda: pipelines.piped_program(
            pipelines.piped(PIPE, 2, SITE, ("host", 2, Zero(1)), **MOST)
        ),
        shards.tokens_at,
        {"host", "stage"},
    ),
    "experts": (
        lambda: experts.mixed_program(experts.mixed(("lane", 2, EXPERT), **MOST)),
        shards.tokens_at,
        {"lane"},
    ),
    "columns": (
        lambda: columns.columns_program(
            columns.columns_scheme(SITE, ("party", 2, Features()), **MOST)
        ),
        columns.images_at,
        {"party"},
    ),
}


@pytest.mark.fast_cases("a model of one's own", "a server of shards")
@pytest.mark.parametrize("laid", LAID)
def test_the_norm_is_that_of_the_whole_gradient(laid: str) -> None:
    make, batch_at, axes = LAID[laid]
    certificate = hold(make(), Own(None, None, batch_at, ()))
    names = {row.exchange for row in certificate.rows if row.exchange.endswith("clip")}
    assert names == {f"{axis}.clip" for axis in axes}


def test_alone_it_is_what_optax_does() -> None:
    gradients = [np.array([3.0, 0.0]), np.array([[4.0]])]
    for most in (0.1, 5.0, 5.1):
        clip = optax.clip_by_global_norm(most)
        expected, _ = clip.update(gradients, optax.EmptyState())
        clipped, _ = with_clipping(optax.identity(), most, ()).update(gradients, ())
        for one, other in zip(clipped, expected, strict=True):
            np.testing.assert_allclose(one, other, rtol=1e-15)


def test_the_logged_norm_squares_small_leaves_at_once() -> None:
    def measure(gradients):
        notes = GradientNotes(measures_norm=True)
        with_clipping(optax.identity(), None, ()).update(gradients, (), notes=notes)
        return notes.metrics[SQUARED_NORM]

    def count_products(num_leaves):
        gradients = [np.full((2, 3), 2.0), np.ones(2**16), *[np.ones(5)] * num_leaves]
        assert jax.jit(measure)(gradients) == 24 + 2**16 + 5 * num_leaves
        return str(jax.make_jaxpr(measure)(gradients)).count(" mul ")

    assert count_products(1) == count_products(9)
