"""What a traced function does with each value of an array is followed everywhere."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax

from diamond.compiler.passes.analyze_optimizer import (
    BRANCHES_ON_ALL_VALUES,
    DEPENDS_ON_POSITION,
    MIXES_PARAMETERS,
    AbstractValue,
    ElementwiseAnalyzer,
)

X = jax.ShapeDtypeStruct((4, 4), np.float32)
TABLE = np.arange(4.0, dtype=np.float32)


def made(function: Callable[..., Any], *shapes: Any) -> AbstractValue:
    """Returns what is known of the output of a function of some parameters."""
    analyzer = ElementwiseAnalyzer()
    given = [AbstractValue(analyzer.intern("x"), leaf) for leaf in range(len(shapes))]
    [value] = analyzer.interpret(jax.make_jaxpr(function)(*shapes), given)
    return value


BY_PLACE = {
    "a function": lambda x: jax.jit(lambda y: y / 2)(x) + jnp.zeros((4, 4)),
    "a derivative of its own": jax.nn.relu,
    "computed again": jax.checkpoint(jnp.tanh),
    "a way that a number picks": lambda x: lax.cond(
        jnp.arange(3).sum() > 2, lambda y: -y, lambda y: y, x
    ),
    "a loop over a table": lambda x: lax.scan(lambda y, t: (y * t, None), x, TABLE)[0],
    "a loop that counts": lambda x: lax.while_loop(
        lambda c: c[0] < 3, lambda c: (c[0] + 1, c[1] * c[0]), (0, x)
    )[1],
}
NOT_SO = {
    "a sum in a function": (lambda x: x / jax.jit(jnp.sum)(x), "`reduce_sum`"),
    "a loop that asks all": (
        lambda x: lax.while_loop(lambda y: y.max() > 1, lambda y: y / 2, x),
        "`reduce_max`",
    ),
    "a later round": (
        lambda x: lax.fori_loop(0, 3, lambda _, c: (c[1], c[1].sum() + x), (x, x))[0],
        "`reduce_sum`",
    ),
    "a loop over rows": (lambda x: lax.scan(lambda c, y: (c, -y), 0, x)[1], "`scan`"),
    "a way that all pick": (
        lambda x: lax.cond(jnp.isfinite(x).all(), lambda y: -y, lambda y: y, x),
        BRANCHES_ON_ALL_VALUES,
    ),
    "another place": (jnp.transpose, "`transpose`"),
    "a table": (lambda x: x * TABLE, DEPENDS_ON_POSITION),
}


@pytest.mark.parametrize("name", BY_PLACE)
def test_what_is_computed_place_by_place(name: str) -> None:
    assert made(BY_PLACE[name], X)[1:] == (0, False, None)


@pytest.mark.parametrize("name", NOT_SO)
def test_what_depends_on_other_places(name: str) -> None:
    function, reason = NOT_SO[name]
    assert reason in (made(function, X).violation or "")


def test_two_parameters_are_told_apart() -> None:
    assert made(lambda x, y: x + y, X, X).violation == MIXES_PARAMETERS


def test_formulas_are_equal_where_functions_are() -> None:
    analyzer = ElementwiseAnalyzer()

    def formula(function: Callable[..., Any], *shape: int) -> int:
        traced = jax.make_jaxpr(function)(jax.ShapeDtypeStruct(shape, np.float32))
        return analyzer.interpret(traced, [AbstractValue(analyzer.intern("x"), 0)])[
            0
        ].expr_id

    assert formula(lambda x: x * 2 + 1, 4) == formula(lambda x: x * 2 + 1, 2, 3)
    assert formula(lambda x: x * 2 + 1, 4) != formula(lambda x: x * 3 + 1, 4)

    def halved(times: int) -> Callable[..., Any]:
        def loop(x: Any) -> Any:
            first, more = (0, x), lambda c: c[0] < times
            return lax.while_loop(more, lambda c: (c[0] + 1, c[1] / 2), first)[1]

        return loop

    assert formula(halved(2), 4) == formula(halved(2), 3)
    assert formula(halved(2), 4) != formula(halved(3), 4)
