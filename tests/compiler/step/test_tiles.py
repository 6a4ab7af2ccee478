"""A CPU takes the gradient of a large batch in tiles, which changes no result."""

from collections import defaultdict

import jax
import numpy as np
import pytest

import diamond
from diamond.compiler.program.estimation.estimates import add_activation_memory
from diamond.compiler.step import accumulation, replica_gradient
from diamond.dsl.load import load_text
from diamond.runtime.core.reference import ReferenceEngine

SCHEME = """
model transformer {{ layers = 1; width = 8; heads = 2; context = 6; {model} }}
data text {{ batch = 16 }}
train {{ optimizer = sgd(lr = 0.5); precision = fp64; {train} }}
{rest}
"""
MESH = "mesh { chip = 2 }\nparallelism { %s over chip }"
# Each case has the clauses of the scheme, and the tiles of a device's microbatch.
CASES = {
    "plain": ({}, 16),
    "microbatches": ({"train": "accumulate = 2"}, 8),
    "zero": ({"rest": MESH % "zero(stage = 2)"}, 8),
    "lora": ({"train": "adapt = lora(rank = 2)"}, 16),
    "tensor": ({"rest": MESH % "tensor"}, None),
    "weighted": ({"train": "loss = cross_entropy(ignore = 32)"}, None),
    "experts": ({"model": "experts = 2"}, None),
}


@pytest.mark.parametrize(
    ("examples", "tokens", "cores", "expected"),
    [
        (32, 128, 1, 8),
        (32, 128, 2, 4),
        (32, 128, 4, 1),
        (4, 128, 1, 1),
        (30, 128, 1, 6),
        (31, 128, 1, 1),
        (4, 4096, 1, 4),
    ],
)
def test_tiles_are_equal_and_keep_every_core_busy(
    monkeypatch, examples, tokens, cores, expected
):
    monkeypatch.setattr(accumulation, "count_cores", lambda: cores)
    assert accumulation.count_tiles(examples, tokens) == expected


@pytest.mark.fast_cases("plain")
@pytest.mark.parametrize("name", CASES)
def test_a_step_in_tiles_equals_the_reference(monkeypatch, name):
    clauses, expected = CASES[name]
    counts = set()

    def count_tiles(*shape):
        counts.add(count := accumulation.count_tiles(*shape))
        return count

    monkeypatch.setattr(accumulation, "count_cores", lambda: 1)
    monkeypatch.setattr(accumulation, "TILE_TOKENS", 6)
    monkeypatch.setattr(replica_gradient, "count_tiles", count_tiles)
    scheme, _ = load_text(SCHEME.format_map(defaultdict(str, clauses)))
    data = diamond.open_data(scheme)
    with jax.enable_x64(True):
        program = diamond.compile(scheme)
        losses = []
        for engine in program, ReferenceEngine(scheme, program.task):
            state = engine.init(jax.random.key(0))
            # The second loss depends on the first step's gradient.
            for step in range(2):
                state, metrics = engine.step(state, data.batch_at(step))
            losses.append(np.mean(metrics["loss"]))
        np.testing.assert_allclose(*losses, rtol=1e-10)
        assert program.certify()
    assert counts == ({expected} if expected else set())


def test_the_memory_of_several_devices_is_estimated_without_tiles(monkeypatch):
    monkeypatch.setattr(accumulation, "TILE_TOKENS", 6)
    text = SCHEME.format(model="", train="", rest=MESH % "zero(stage = 1)")
    program = diamond.compile(load_text(text.replace("fp64", "fp32"))[0])
    replica_gradient._jit_gradient.cache_clear()
    monkeypatch.setattr(replica_gradient, "count_tiles", None)
    plan, shapes = program.plan, program.executables.batch_shapes
    estimated = add_activation_memory(plan, program.task, shapes)
    assert sum(x.bytes for x in estimated.memory) > sum(x.bytes for x in plan.memory)


def test_a_batch_too_small_for_tiles_is_not_traced_again_for_its_memory():
    text = SCHEME.format(model="", train="", rest=MESH % "zero(stage = 2)")
    program = diamond.compile(load_text(text.replace("fp64", "fp32"))[0])
    misses = replica_gradient._jit_gradient.cache_info().misses
    add_activation_memory(program.plan, program.task, program.executables.batch_shapes)
    assert replica_gradient._jit_gradient.cache_info().misses == misses
