"""Dropout masks, document masks and token weights give the result of one device."""

import dataclasses
import functools
from typing import Any

import jax
import numpy as np
import pytest

import diamond
from diamond.compiler.program.build import build_program
from diamond.dsl.load import verify_scheme
from diamond.dsl.vocabulary import (
    CrossEntropy,
    Digits,
    Expert,
    Features,
    Mlp,
    Pipeline,
    Sequence,
    Tensor,
    Text,
    Transformer,
    Zero,
)
from diamond.runtime.core.tasks.task import make_task
from tests.helpers.lengths import blocks_of
from tests.helpers.shards import cut_scheme
from tests.helpers.texts import make_text
from tests.helpers.training_layers import SGD, assert_close, compare_with_reference

pytestmark = pytest.mark.slow

VOCAB, EXAMPLES = 6, 8
INPUTS = ("dropout", "separator", "weights")
ALL = "+".join(INPUTS)
# Routing is that of one device only with room for all tokens and no balance term.
ROOMY = Expert(experts=4, top_k=2, capacity=2.0, balance=0.0)
STRATEGIES = {
    "pipeline": (2, Pipeline(microbatches=2)),
    "zero_bubble": (2, Pipeline("zero_bubble", microbatches=2)),
    "expert": (2, ROOMY),
    "mixture": (1, ROOMY),
    "crowded": (2, Expert(experts=4, capacity=0.75, balance=0.1)),
    "tensor": (2, Tensor()),
    "ring": (2, Sequence("ring")),
    "wide_ring": (4, Sequence("ring")),
    "all_to_all": (2, Sequence("all_to_all")),
    "zero": (2, Zero(3)),
    "features": (2, Features()),
    "copies": (2, {}),
}


@pytest.fixture(autouse=True)
def _in_fp64():
    with jax.enable_x64(True):
        yield


def list_axes(layout: str) -> list[tuple[str, int, Any]]:
    return [(f"{name}_axis", *STRATEGIES[name]) for name in layout.split("+") if name]


def build(
    inputs: str,
    layout: str,
    layers: int = 2,
    context: int = 16,
    kv_heads: int | None = None,
    **train: Any,
):
    dropout = 0.25 if "dropout" in inputs else 0.0
    model = Transformer(
        layers=layers,
        width=8,
        heads=4,
        kv_heads=kv_heads,
        context=context,
        dropout=dropout,
    )
    if "weights" in inputs:
        train["loss"] = CrossEntropy(ignore=1, weights=(1.0, 1.0, 3.0, 0.5, 2.0, 1.0))
    scheme = cut_scheme(*list_axes(layout), model=model, optimizer=SGD, **train)
    separator = 0 if "separator" in inputs else None
    source = Text(files="*.txt", tokenizer="t.json", separator="<eos>", batch=EXAMPLES)
    verify_scheme(dataclasses.replace(scheme, data=source))
    text = np.random.default_rng(0).integers(0, VOCAB, 400, np.int32)
    data = make_text(text, context, EXAMPLES, VOCAB, separator)
    task = make_task(scheme, data)
    return build_program(scheme, task, data.example_shapes()), data


def run(program, data):
    """Returns the losses of two steps and the parameters that follow them."""
    state, losses = program.init(jax.random.key(0)), []
    for step in range(2):
        state, metrics = program.step(state, data.batch_at(step))
        losses.append(float(np.mean(metrics["loss"])))
    program.certify()
    params = program.task.export(program.member_params(state, 0))
    return losses, jax.tree.map(np.asarray, params)


@functools.cache
def train(inputs: str, layout: str = "", **settings: Any):
    return run(*build(inputs, layout, **settings))


def train_alone(inputs: str, layout: str):
    return train(inputs, "mixture") if "expert" in layout else train(inputs)


@pytest.mark.parametrize("inputs", INPUTS)
def test_each_input_changes_the_loss(inputs: str) -> None:
    assert train(inputs)[0] != pytest.approx(train("")[0], rel=1e-5)


@pytest.mark.parametrize(
    "layout", ["tensor", "wide_ring", "all_to_all", "pipeline", "zero_bubble", "expert"]
)
@pytest.mark.parametrize("inputs", [*INPUTS, ALL])
def test_each_input_passes_each_strategy(inputs: str, layout: str) -> None:
    assert_close(train(inputs, layout), train_alone(inputs, layout))


@pytest.mark.parametrize(
    ("layout", "settings"),
    [
        ("pipeline+all_to_all+tensor", {"remat": "block"}),
        ("zero_bubble+all_to_all", {"accumulate": 2}),
        ("pipeline+expert", {}),
        ("expert+ring+tensor", {"remat": "block"}),
        ("copies+ring+tensor", {"remat": "full"}),
        ("zero+all_to_all+tensor", {"remat": "block", "accumulate": 2}),
    ],
)
def test_strategies_combine(layout: str, settings: dict[str, Any]) -> None:
    assert_close(train(ALL, layout, **settings), train_alone(ALL, layout))


def test_each_input_passes_more_devices_than_key_heads() -> None:
    assert_close(train(ALL, "all_to_all+tensor", kv_heads=1), train(ALL, kv_heads=1))


@pytest.mark.parametrize("layout", ["crowded+ring", "pipeline+crowded"])
def test_crowded_experts_route_as_in_the_reference(layout: str) -> None:
    program, data = build(ALL, layout)
    compare_with_reference(program, data.batch_at, steps=2)


def test_blocks_in_a_loop_keep_their_masks() -> None:
    deep = functools.partial(train, ALL, layers=16, remat="block")
    assert_close(deep("zero+ring"), deep())


def test_documents_cross_the_padded_blocks_of_a_long_ring() -> None:
    with blocks_of(3):
        found = train("separator", "ring", layers=1, context=20)
    assert_close(found, train("separator", layers=1, context=20))


@pytest.mark.parametrize("layout", ["tensor", "features", "zero+features+tensor"])
def test_an_mlp_drops_the_units_that_one_device_drops(layout: str) -> None:
    def train_mlp(layout: str):
        model = Mlp(width=8, layers=3, dropout=0.25)
        loss = CrossEntropy(ignore=1, weights="balanced")
        scheme = cut_scheme(*list_axes(layout), model=model, optimizer=SGD, loss=loss)
        scheme = dataclasses.replace(scheme, data=Digits(batch=EXAMPLES))
        return run(diamond.compile(scheme), diamond.open_data(scheme))

    assert_close(train_mlp(layout), train_mlp(""))
