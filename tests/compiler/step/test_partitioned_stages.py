"""A user's model whose stages XLA shards: it trains as on one device."""

import functools
from collections.abc import Iterator
from typing import Any

import jax
import numpy as np
import pytest

from diamond.compiler.program.program import Program
from diamond.runtime.core.reference import ReferenceEngine
from tests.helpers.sharded_stages import batch_at, compile_tied, make_scheme

STAGES = "pipeline(microbatches = 2) over stage"
TENSOR = "tensor over chip"


def staged(arguments: str) -> str:
    return f"pipeline(microbatches = 2, {arguments}) over stage; {TENSOR}"


LAYOUTS = {
    "2 x 2": ("stage = 2; chip = 2", f"{STAGES}; {TENSOR}"),
    "3 x 2": ("stage = 3; chip = 2", staged("blocks = [2, 1, 1]")),
    "2 x 3": ("stage = 2; chip = 3", staged("schedule = gpipe, blocks = [1, 3]")),
    "interleaved": (
        "stage = 2; chip = 2",
        staged("schedule = interleaved, chunks = 2, blocks = [3, 1]"),
    ),
    "zero_bubble": (
        "stage = 2; chip = 2",
        staged("schedule = zero_bubble, blocks = [3, 1]"),
    ),
    **{
        f"stages and zero {n}": (
            "stage = 2; host = 2; chip = 2",
            f"{STAGES}; zero(stage = {n}) over host; {TENSOR}",
        )
        for n in (1, 2, 3)
    },
    "stages and sequence": (
        "stage = 2; lane = 2; chip = 2",
        f"{STAGES}; sequence over lane; {TENSOR}",
    ),
    "stages and experts": (
        "stage = 2; lane = 2",
        f"{STAGES}; expert(experts = 2) over lane",
    ),
    "stages, and zero along sequence": (
        "stage = 2; lane = 3",
        f"{STAGES}; sequence over lane; zero(stage = 3) over lane",
    ),
    "tensor": ("chip = 3", TENSOR),
    **{
        f"zero {n}": ("host = 3; chip = 2", f"zero(stage = {n}) over host; {TENSOR}")
        for n in (1, 3)
    },
    "zero over two axes": (
        "node = 2; host = 2; chip = 2",
        f"zero(stage = 3) over node; zero(stage = 3) over host; {TENSOR}",
    ),
    "zero along sequence": (
        "lane = 3; chip = 2",
        f"sequence over lane; zero(stage = 3) over lane; {TENSOR}",
    ),
}


@pytest.fixture(autouse=True)
def _in_fp64() -> Iterator[None]:
    with jax.enable_x64(True):
        yield


def train(program: Program) -> tuple[Any, dict[str, Any]]:
    """Returns the state after three steps, and all that the program has computed."""
    state, losses = program.init(jax.random.key(0)), []
    for step in range(3):
        state, metrics = program.step(state, batch_at(step))
        losses.append(np.mean(metrics["loss"]))
    params = program.task.export(program.member_params(state, 0))
    held_out = program.evaluate(state, batch_at(9))["loss"]
    return state, {"params": params, "losses": losses, "held_out": held_out}


@functools.cache
def train_alone() -> dict[str, Any]:
    return train(compile_tied(make_scheme()))[1]


def assert_close(actual: Any, expected: Any) -> None:
    close = functools.partial(np.testing.assert_allclose, rtol=1e-9, atol=1e-11)
    jax.tree.map(close, actual, expected)


@pytest.mark.parametrize("layout", LAYOUTS)
def test_it_equals_one_device_and_the_reference_and_certifies(layout: str) -> None:
    program = compile_tied(make_scheme(*LAYOUTS[layout]))
    state, results = train(program)
    assert_close(results, train_alone())
    engine = ReferenceEngine(program.scheme, program.task)
    truth = engine.make_state(
        [program.member_params(program.init(jax.random.key(0)), 0)]
    )
    for step in range(3):
        truth, _ = engine.step(truth, batch_at(step))
    assert_close(program.member_params(state, 0), engine.member_params(truth, 0))
    print(program.certify())
