"""Inputs of blocks in the host's memory: what moves there and back, and what trains.

XLA's CPU backend moves nothing, so what moves is read off programs lowered for CUDA.
"""

import dataclasses
import functools
import re
from collections import Counter
from typing import Any

import jax
import jax.numpy as jnp
import pytest

from diamond.compiler.parallelism.layers.remat import (
    checkpoint_block,
    make_checkpoint_policy,
)
from diamond.compiler.plan import ON_HOST
from diamond.compiler.program.estimation.estimates import add_activation_memory
from diamond.compiler.program.estimation.liveness import (
    count_device_bytes,
    count_host_bytes,
    estimate_peak_bytes,
)
from diamond.compiler.program.program import Program
from diamond.dsl.vocabulary import Expert, Int8, Scheme, Sequence, Tensor, Zero
from diamond.runtime.core.reference import ReferenceEngine
from tests.helpers.comparison import follow_copies
from tests.helpers.conversion import Pair
from tests.helpers.shards import (
    EXAMPLES,
    MODEL,
    TOKENS,
    cut_program,
    cut_scheme,
    task_of,
    tokens_at,
)

LAYERS, WIDTH = 3, 48
DEEP = dataclasses.replace(MODEL, layers=LAYERS, width=WIDTH)
MOVED = re.compile(r'annotate_device_placement.*placement = "(\w+)".*-> tensor<(\w+)>')
SHARDS = ("host", 2, Zero(3))
AXES: dict[str, tuple[Any, ...]] = {
    "alone": (),
    "zero": (SHARDS,),
    "coded": (("host", 2, Zero(3, Int8(block=8))), ("chip", 2, Tensor())),
    "ring": (("lane", 2, Sequence("ring")),),
    "all_to_all": (SHARDS, ("lane", 2, Sequence("all_to_all"))),
    "expert": (("seat", 2, Expert(experts=4)),),
}


def _offloaded(name: str, **settings: Any) -> Scheme:
    settings = {"precision": "fp32", "model": DEEP} | settings
    return cut_scheme(*AXES[name], remat="offload", **settings)


@functools.cache
def _program(name: str, precision: str) -> Program:
    return cut_program(_offloaded(name, precision=precision))


@functools.cache
def _lowered(name: str, precision: str = "fp32") -> str:
    traced = _program(name, precision).executables.trace_step(frozenset())
    return str(traced.lower(lowering_platforms=("cuda",)).as_text())


@pytest.mark.fast_cases("alone")
@pytest.mark.parametrize(
    ("name", "shape", "precision"),
    [
        ("alone", (16, 8), "bf16"),
        ("zero", (8, 8), "fp32"),
        pytest.param("coded", (8 * 8 // 2,), "fp32", marks=pytest.mark.slow),
        pytest.param("ring", (16, 4), "fp32", marks=pytest.mark.slow),
        pytest.param("all_to_all", (8, 4), "fp32", marks=pytest.mark.slow),
        pytest.param("expert", (8, 8), "fp32", marks=pytest.mark.slow),
    ],
)
def test_what_goes_into_each_block_moves_to_the_host_and_nothing_else(
    name: str, shape: tuple[int, ...], precision: str
) -> None:
    item = "bf16" if precision == "bf16" else "f32"
    block = "x".join(map(str, (*shape, WIDTH, item)))
    moved = Counter(MOVED.findall(_lowered(name, precision)))
    assert {k: n for k, n in moved.items() if k[0] == "pinned_host"} == {
        ("pinned_host", block): LAYERS
    }
    # Where the loss is computed again around the blocks, so is the last one's output.
    again = any(isinstance(axis[2], Zero) for axis in AXES[name])
    assert moved["device", block] == LAYERS + again


@pytest.mark.slow
def test_it_comes_back_when_the_gradient_does() -> None:
    """One block is computed between one input's return and that of the next."""
    back = f'placement = "device"}}}} : (tensor<8x8x{WIDTH}xf32>)'
    _, last, *between, _ = _lowered("zero").split(back)
    assert len(between) == LAYERS - 1
    assert all(part.count("dot_general") > 12 for part in between)
    assert "dot_general" in last


@pytest.mark.slow
@pytest.mark.parametrize("remat", ["offload", "products"])
@pytest.mark.parametrize("name", AXES)
def test_it_trains_as_the_whole_copy_that_keeps_everything(
    name: str, remat: str
) -> None:
    scheme = cut_scheme(*AXES[name], model=DEEP, remat=remat, accumulate=2)
    train = dataclasses.replace(scheme.train, remat="none")
    plain = dataclasses.replace(scheme, train=train)
    with jax.enable_x64(True):
        pair = Pair(cut_program(scheme), ReferenceEngine(plain, task_of(plain)))
        pair.program.certify()
        follow_copies(pair, tokens_at, steps=3, tolerance=1e-10)


def test_the_estimate_says_what_the_host_holds() -> None:
    program = _program("alone", "bf16")
    shapes = program.executables.batch_shapes
    memory = add_activation_memory(program.plan, program.task, shapes).memory
    [held] = [each.bytes for each in memory if each.name == ON_HOST]
    assert held == LAYERS * EXAMPLES * TOKENS * WIDTH * 2


def _blocks(x: jax.Array, remat: str) -> jax.Array:
    for _ in range(6):
        x = checkpoint_block(lambda x: jnp.tanh(x @ x.T @ x) @ jnp.ones((8, 8)), remat)(
            x
        )
    return x.sum()


@pytest.mark.slow
def test_the_device_has_the_input_of_one_block_at_a_time() -> None:
    x = jnp.ones((64, 8))

    def peaks(remat: str) -> list[int]:
        # The estimate leaves out arguments, so the first block's input is computed too.
        gradient = jax.grad(lambda x: _blocks(x @ jnp.ones((8, 8)), remat))
        traced = jax.make_jaxpr(gradient)(x).jaxpr
        return [
            estimate_peak_bytes(traced, [], size)
            for size in (count_device_bytes, count_host_bytes)
        ]

    (kept, nothing), (device, host) = peaks("block"), peaks("offload")
    assert (nothing, host) == (0, 6 * x.nbytes)
    assert kept - device == 5 * x.nbytes


def test_gradients_are_those_of_what_is_kept() -> None:
    x = jnp.linspace(-0.1, 0.1, 64).reshape(8, 8)
    plain = jax.jit(jax.grad(lambda x: _blocks(x, "none")))(x)
    outer = jax.checkpoint(
        lambda x: _blocks(x, "offload"), policy=make_checkpoint_policy("offload")
    )
    for loss in (lambda x: _blocks(x, "offload"), outer):
        assert jnp.allclose(jax.jit(jax.grad(loss))(x), plain, rtol=1e-5)
