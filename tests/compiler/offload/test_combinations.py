"""Exchanges, Muon, stages and members take turns, and change no result by it."""

from typing import Any

import jax
import numpy as np
import pytest

from diamond.compiler.cost.memory import count_peak_bytes
from diamond.compiler.offload import turns
from diamond.compiler.plan.plan import list_step_variants
from diamond.compiler.program.build import build_program
from diamond.compiler.program.program import Program
from diamond.dsl.load import load_text
from diamond.runtime.reference import ReferenceEngine
from diamond.runtime.tasks.task import make_task
from tests.helpers.comparison import follow_copies
from tests.helpers.conversion import Pair
from tests.helpers.shards import Tokens, tokens_at

ADAM = "optimizer = adam(lr = cosine(peak = 0.01))"
CLIP = f"{ADAM}; clip = 0.1"
MUON = "optimizer = muon(lr = 0.01, adaptive = true); clip = 0.1"
DILOCO = "consistency = local(every = 2, outer = nesterov)"
ZERO = "parallelism { zero(stage = 3) over host }"
STAGES = "mesh { stage = 2 }\nparallelism { pipeline(microbatches = 2) over stage }"


def _sites(clauses: str, mesh: str = "site = 2") -> str:
    return f"mesh {{ {mesh} }}\nreplicas over site {{ {clauses} }}\n"


def _local(arguments: str) -> str:
    return _sites(f"consistency = local(every = 2, {arguments})")


# The settings of `train`, and the other blocks. The default is `offload = parameters`.
CASES = {
    "int8": (CLIP, _sites("compression = int8(block = 8)", "site = 4")),
    "diloco": (CLIP, _sites(DILOCO)),
    "tile_topk": (ADAM, _sites("compression = tile_topk(tile = 8, density = 0.25)")),
    "gossip": (CLIP, _sites("centralization = gossip(push_sum = true)")),
    "adaptive": (ADAM, _local("adaptive = by_rate(longer = [4])")),
    "average": (f"{ADAM}; average = ema", ""),
    "ensemble": (ADAM, "mesh { seat = 2 }\nparallelism { ensemble over seat }"),
    "muon": (MUON, "mesh { host = 2 }\n" + ZERO),
    "muon, optimizer": (f"{MUON}; offload = optimizer", ""),
    "pipeline": (f"{CLIP}; offload = optimizer", STAGES),
    "pipelined": (CLIP, _sites("consistency = pipelined")),
    "streaming": (ADAM, _local("outer = nesterov, fragments = 2")),
    "proximal": (CLIP, _local("correction = proximal, state = average")),
    "lora at sharded sites": (
        f"{CLIP}; adapt = lora(rank = 2); average = ema",
        _sites(f"{DILOCO}; compression = int8", "site = 2; host = 2") + ZERO,
    ),
    "phases": (
        ADAM,
        _sites(DILOCO.replace("= local", "= synchronous for 2 steps, then local")),
    ),
}


def _build(name: str, layers: int, width: int, shapes: Any) -> Program:
    train, rest = CASES[name]
    train += "" if "offload" in train else "; offload = parameters"
    sizes = f"layers = {layers}; width = {width}; heads = 2; context = 8"
    scheme, _ = load_text(
        f"model transformer {{ {sizes} }}\n"
        f"train {{ steps = 8; precision = fp64; {train} }}\n{rest}"
    )
    return build_program(scheme, make_task(scheme, Tokens()), shapes)


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_it_is_certified_and_trains_and_evaluates_as_the_reference(name: str) -> None:
    with jax.enable_x64(True):
        program = _build(name, 2, 8, Tokens().example_shapes())
        engine = ReferenceEngine(program.scheme, program.task)
        program.certify()
        follow_copies(Pair(program, engine), tokens_at, steps=4, tolerance=1e-10)
        metrics = []
        for runner in (program, engine):
            state, _ = runner.step(runner.init(jax.random.key(0)), tokens_at(0))
            metrics.append(runner.evaluate(state, tokens_at(1)))
        assert metrics[0] == pytest.approx(metrics[1], rel=1e-10)


def _count_local_bytes(arrays: Any) -> int:
    shapes = [(x.sharding.shard_shape(x.shape), x.dtype) for x in arrays]
    return sum(int(np.prod(shape)) * dtype.itemsize for shape, dtype in shapes)


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_the_compiled_turns_hold_a_part_of_what_is_offloaded(name: str) -> None:
    shapes = dict.fromkeys("xy", jax.ShapeDtypeStruct((4, 1), np.uint8))
    with jax.enable_x64(True):
        program = _build(name, 24, 32, shapes)
        plan, state = program.plan, program.abstract_state
        count = program.executables.count_compiled_bytes
        peak = max(map(count, list_step_variants(plan)))
    arrays = jax.tree.leaves(state[1:])
    on_host = [x for x in arrays if x.sharding.memory_kind == turns.HOST]
    rows = [x for x in plan.memory if x.is_on_host]
    planned = sum(x.bytes for x in rows if not x.name.startswith("gradients"))
    assert _count_local_bytes(on_host) == pytest.approx(planned, rel=1e-3)
    model = _count_local_bytes(jax.tree.leaves(state.params))
    print("PEAK", name, peak / model, count_peak_bytes(plan) / model, planned / model)
    if plan.offload == "parameters":
        assert _count_local_bytes(arrays) == pytest.approx(planned, rel=1e-3)
        assert peak < model
