"""A number in the optimizer's state trains as the same number in the scheme does."""

import dataclasses
import functools
from collections.abc import Iterator
from typing import Any

import jax
import numpy as np
import pytest

from diamond.compiler.backend.compat import dce_jaxpr
from diamond.compiler.optimizers.build import build_optimizer, build_optimizer_for
from diamond.compiler.program.build import build_program
from diamond.compiler.step.varied_state import read_numbers, replace_numbers
from diamond.dsl.vocabulary import (
    Call,
    Local,
    Lora,
    OneBit,
    ParameterServer,
    Pipeline,
    Zero,
)
from diamond.dsl.vocabulary.optax.signatures import OPTIMIZERS, SCHEDULES, Signature
from diamond.dsl.vocabulary.optax.varied import can_be_state, can_vary_in_state
from diamond.runtime.core.reference import ReferenceEngine
from diamond.runtime.core.tasks.task import make_task
from diamond.runtime.core.tasks.varied import vary_optimizer, vary_task
from tests.helpers.columns import MODEL, Images, images_at
from tests.helpers.shards import MODEL as TRANSFORMER
from tests.helpers.shards import Tokens, cut_scheme, tokens_at

PEAK, DECAY = "train.optimizer.lr.peak", "train.optimizer.weight_decay"
SHAPES = {"w": jax.ShapeDtypeStruct((2, 2), np.float32), "b": np.zeros(2, np.float32)}


def _calls(signature: Signature) -> Iterator[tuple[Call, tuple[str, ...]]]:
    """Yields an optimizer that sets each real argument, and the keywords to it."""
    required = {
        p.name: {"integer": 10}.get(p.kind, 0.5) * (1 + (p.name == "decay_steps"))
        for p in signature.parameters
        if p.is_required
    }
    for parameter in signature.parameters:
        if parameter.kind in ("number", "schedule"):
            arguments = required | {parameter.name: parameter.default or 0.5}
            call = Call(signature.name, tuple(arguments.items()))
            if signature in OPTIMIZERS:
                yield call, (parameter.name,)
            else:
                yield Call("sgd", (("lr", call),)), ("learning_rate", parameter.name)


def _only_updates_read(call: Call, keywords: tuple[str, ...]) -> bool:
    def build(number: Any) -> Any:
        return build_optimizer_for(call, 30, None, numbers={keywords: number})

    def reads(function: Any, *arguments: Any) -> bool:
        jaxpr = jax.make_jaxpr(function)(0.5, *arguments).jaxpr
        return dce_jaxpr(jaxpr, [True] * len(jaxpr.outvars))[1][0]

    state = jax.eval_shape(build_optimizer(call, 30).init, SHAPES)
    try:
        is_read = reads(lambda x, p, s: build(x).update(p, s, p), SHAPES, state)
    except ValueError:
        return False
    return is_read and not reads(lambda x, p: build(x).init(p), SHAPES)


@pytest.mark.filterwarnings("ignore:Specifying a key", "ignore:`optimistic_adam`")
@pytest.mark.fast_cases("adamw", "rprop", "warmup_cosine", "exponential_decay")
@pytest.mark.parametrize("signature", [*OPTIMIZERS, *SCHEDULES], ids=lambda s: s.name)
def test_the_table_lists_the_numbers_that_optax_takes_as_arrays(signature):
    for call, keywords in _calls(signature):
        path = ".".join(["train.optimizer", *keywords])
        assert can_be_state(call, path) == _only_updates_read(call, keywords), path


def _optimizer(name: str, peak: float, decay: float) -> Call:
    rate = Call("warmup_cosine", (("peak", peak), ("warmup", 1), ("end", 1e-4)))
    return Call(name, (("lr", rate), ("weight_decay", decay)))


def test_only_real_numbers_that_have_a_value_can_be_state():
    adamw = _optimizer("adamw", 0.1, 0.0)
    assert can_be_state(adamw, PEAK) and can_be_state(adamw, "train.optimizer.b2")
    for tail in ("lr", "lr.warmup", "mask", "nesterov", "b2.peak", "speed"):
        assert not can_be_state(adamw, f"train.optimizer.{tail}")
    assert not can_be_state(adamw, "train.clip")
    assert not can_be_state(Call("sgd", (("lr", 0.1),)), "train.optimizer.momentum")


def test_one_bit_adam_keeps_its_decay_rates_constant():
    scheme = cut_scheme(("site", 2, {"compression": OneBit(start=2)}))
    assert can_vary_in_state(scheme, "train.optimizer.lr")
    assert not can_vary_in_state(scheme, "train.optimizer.b1")
    assert can_vary_in_state(cut_scheme(("site", 2, {})), "train.optimizer.b1")


def test_a_narrow_moment_stays_narrow():
    call = Call("sgd", (("lr", 0.1), ("momentum", 0.9)))
    build = functools.partial(build_optimizer_for, call, 30, None, None)
    optimizer = vary_optimizer(build, call, ["train.optimizer.momentum"])
    params = {"w": jax.ShapeDtypeStruct((2,), jax.numpy.bfloat16)}
    state = jax.eval_shape(optimizer.init, params)
    assert jax.eval_shape(optimizer.update, params, state, params)[1] == state


DEEP = dataclasses.replace(TRANSFORMER, layers=2)
CASES: dict[str, tuple[str, tuple[str, int, Any], dict[str, Any]]] = {
    "reset": ("adamw", ("site", 2, {"consistency": Local(2, state="reset")}), {}),
    "average": ("adamw", ("site", 2, {"consistency": Local(2, state="average")}), {}),
    "server": ("adamw", ("site", 2, {"centralization": ParameterServer()}), {}),
    "zero": ("adamw", ("host", 2, Zero(3)), {"clip": 0.1}),
    "muon": ("muon", ("host", 2, Zero(3)), {}),
    "pipeline": ("adamw", ("host", 2, Pipeline(microbatches=2)), {"model": DEEP}),
    "lora": (
        "adamw",
        ("host", 2, Pipeline(microbatches=2)),
        {"model": DEEP, "adapt": Lora(2)},
    ),
}


@pytest.mark.fast_cases("reset")
@pytest.mark.parametrize("case", CASES)
def test_replaced_numbers_train_as_written_ones(case):
    name, axis, train = CASES[case]
    data, batch_at = (
        (Tokens(), tokens_at) if "model" in train else (Images(), images_at)
    )
    train = {"model": MODEL} | train
    numbers = {PEAK: 0.03, DECAY: 0.2}
    with jax.enable_x64(True):
        start = cut_scheme(axis, optimizer=_optimizer(name, 0.001, 0.0), **train)
        task = vary_task(make_task(start, data), start.train.optimizer, numbers)
        program = build_program(start, task, data.example_shapes())
        program.certify()
        state = program.init(jax.random.key(0))
        assert (read_numbers(state.optimizer)[PEAK] == 0.001).all()
        state = state._replace(optimizer=replace_numbers(state.optimizer, numbers))
        varied = ReferenceEngine(start, task)
        mirror = varied.init(jax.random.key(0))
        replaced = tuple(replace_numbers(x, numbers) for x in mirror.optimizer)
        mirror = mirror._replace(optimizer=replaced)
        goal = cut_scheme(axis, optimizer=_optimizer(name, 0.03, 0.2), **train)
        engine = ReferenceEngine(goal, make_task(goal, data))
        truth = engine.init(jax.random.key(0))
        for step in range(5):
            state, metrics = program.step(state, batch_at(step))
            mirror, mirrored = varied.step(mirror, batch_at(step))
            truth, expected = engine.step(truth, batch_at(step))
            for found in (metrics, mirrored):
                loss = np.mean(np.asarray(found["loss"]))
                np.testing.assert_allclose(loss, expected["loss"].mean(), rtol=1e-8)
        assert (read_numbers(state.optimizer)[PEAK] == 0.03).all()
