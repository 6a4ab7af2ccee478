"""Trees whose leaves differ in type: each keeps its own type, and its value."""

import jax.numpy as jnp
import numpy as np
import pytest

from diamond import exchange
from diamond.dsl.vocabulary import (
    AllReduce,
    Bmuf,
    Cast,
    Dgc,
    Gradiveq,
    Int4,
    Int8,
    Nesterov,
    NoCompression,
    PowerSgd,
    Qsgd,
    RandomK,
    Sign,
    SlowMo,
    Ternary,
    TileTopK,
    TopK,
)
from tests.compiler.exchange.members import AXIS, over_members

SIZE, SHAPE = 2, (32, 64)
# 1e5 is beyond float16, and float16 has no scale for blocks of 1e-5.
TYPES = {
    "a": (jnp.float16, 1e-5),
    "b": (jnp.float32, 1e5),
    "c": (jnp.bfloat16, 3.0),
}
CODECS = (
    NoCompression(),
    Cast(),
    Int8(),
    Int4(),
    Qsgd(bits=8, bucket=8),
    Sign(),
    Ternary(clip=0.0),
    TopK(density=1.0),
    TileTopK(density=1.0, bits=16),
    RandomK(density=1.0),
    Dgc(density=1.0),
    PowerSgd(),
    Gradiveq(),
)
OF_GRADIENTS = {
    "adasum": lambda form: exchange.synchronous(
        AXIS, centralization=AllReduce(reduce="adasum")
    ),
    "ring": lambda form: exchange.synchronous(
        AXIS, centralization=AllReduce(algorithm="ring")
    ),
    "pipelined": lambda form: exchange.pipelined(AXIS, compression=form),
    "stale": lambda form: exchange.stale_synchronous(AXIS, bound=0, compression=form),
    "asynchronous": lambda form: exchange.asynchronous(
        AXIS, compensation="dc", compression=form
    ),
    "hogwild": lambda form: exchange.hogwild(AXIS, compression=form),
}
OF_PARAMETERS = {
    "elastic": lambda form: exchange.elastic(AXIS, every=2, compression=form),
    "average": lambda form: exchange.local(AXIS, every=2, compression=form),
    **{
        type(outer).__name__: lambda form, outer=outer: exchange.local(
            AXIS, every=2, outer=outer, compression=form
        )
        for outer in (Nesterov(), SlowMo(), Bmuf())
    },
    "gossip": lambda form: exchange.gossip(AXIS),
    "push-sum": lambda form: exchange.gossip(AXIS, push_sum=True),
}


def _tree():
    return {name: jnp.full((SIZE, *SHAPE), v, t) for name, (t, v) in TYPES.items()}


def _hold(found):
    for name, (kind, value) in TYPES.items():
        assert found[name].dtype == kind, name
        expected = np.asarray(value, kind).astype(np.float64)
        np.testing.assert_allclose(
            np.asarray(found[name], np.float64), expected, rtol=0.03
        )


@pytest.mark.fast_cases("Cast", "Int8", "TopK", "PowerSgd")
@pytest.mark.parametrize("form", CODECS, ids=lambda form: type(form).__name__)
def test_each_leaf_gets_its_type_back_from_a_codec(form) -> None:
    made = exchange.synchronous(AXIS, compression=form)
    _hold(
        over_members(lambda wire, tree: made.update(tree, made.init(tree))[0], _tree())
    )


@pytest.mark.each_value
@pytest.mark.parametrize("form", [NoCompression(), Int8()], ids=["none", "int8"])
@pytest.mark.parametrize("rule", [*OF_GRADIENTS, *OF_PARAMETERS])
def test_each_leaf_gets_its_type_back_from_a_rule(rule, form) -> None:
    made = (OF_GRADIENTS | OF_PARAMETERS)[rule](form)

    def body(wire, tree):
        state = made.init(tree)
        for _ in range(3):
            if rule in OF_GRADIENTS:
                found, state = made.update(tree, state, tree)
            else:
                found, state = made.update(tree, state)
        return found

    _hold(over_members(body, _tree()))
