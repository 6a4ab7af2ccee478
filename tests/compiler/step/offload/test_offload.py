"""A step in turns trains as the reference engine does, with two layers on a device."""

import dataclasses
import functools
import re
import sys
from collections import Counter
from typing import Any

import jax
import numpy as np
import optax
import pytest

from diamond.compiler.cost.host_copies import count_transfers, estimate_waits
from diamond.compiler.cost.machine import look_up_machine
from diamond.compiler.cost.memory import count_peak_bytes
from diamond.compiler.cost.step_time import estimate_step_time
from diamond.compiler.parallelism.padding import NO_PADDING
from diamond.compiler.passes.count_memory import count_bytes
from diamond.compiler.passes.trace_task import plan_scheme
from diamond.compiler.plan import Work
from diamond.compiler.plan.plan import find_due_exchanges
from diamond.compiler.program.build import build_program
from diamond.compiler.program.program import Program
from diamond.compiler.program.restored_state import place_state
from diamond.compiler.step.offload import turns
from diamond.dsl.legality.rules import check_legality
from diamond.dsl.support import list_objections
from diamond.dsl.vocabulary import (
    Asynchronous,
    Call,
    CrossEntropy,
    Ema,
    Expert,
    Int8,
    Local,
    Lora,
    ParameterServer,
    Pipeline,
    Pipelined,
    Qsgd,
    Scheme,
    Sequence,
    Tensor,
    Zero,
)
from diamond.runtime.base.processes import finite_check
from diamond.runtime.core.reference import ReferenceEngine
from diamond.runtime.core.tasks.task import make_task
from tests.helpers import compilers
from tests.helpers.comparison import follow_copies
from tests.helpers.conversion import Pair
from tests.helpers.live_arrays import watch_new_arrays
from tests.helpers.shards import (
    MODEL,
    Tokens,
    cut_program,
    cut_scheme,
    task_of,
    tokens_at,
)

LAYERS = 3
DEEP = dataclasses.replace(MODEL, layers=LAYERS)
ADAMW = Call(
    "adamw",
    (
        ("lr", Call("cosine", (("peak", 0.01),))),
        ("weight_decay", 0.1),
        ("mask", "blocks/1/* head/*"),  # One program must not serve all blocks.
    ),
)
SHAPES = Tokens().example_shapes()
SHARDS = ("host", 2, Zero(3))
CASES: dict[str, tuple[str, tuple[Any, ...], dict[str, Any]]] = {
    "replicas": ("parameters", (("host", 2, {}),), {"accumulate": 2}),
    "zero, tensor, tied": (
        "parameters",
        (SHARDS, ("chip", 2, Tensor())),
        {"model": dataclasses.replace(DEEP, tied=True, positions="learned")},
    ),
    "sequence, weights, remat": (
        "parameters",
        (("lane", 2, Sequence("ring")),),
        {"loss": CrossEntropy(ignore=3), "remat": "offload", "accumulate": 2},
    ),
    "products": ("parameters", (SHARDS,), {"remat": "products"}),
    "lora": ("parameters", (("site", 2, {}), SHARDS), {"adapt": Lora(2)}),
    "adafactor": ("parameters", (), {"optimizer": Call("adafactor", (("lr", 0.01),))}),
    "local, zero 2": (
        "optimizer",
        (("site", 2, {"consistency": Local(2)}), ("host", 2, Zero(2))),
        {"model": dataclasses.replace(DEEP, dropout=0.1), "average": Ema(0.5)},
    ),
    "stale, experts": (
        "optimizer",
        (("site", 2, {"consistency": Pipelined()}), ("seat", 2, Expert(experts=2))),
        {},
    ),
}


def _scheme(offload: str, *axes: Any, **settings: Any) -> Scheme:
    defaults = {"model": DEEP, "optimizer": ADAMW, "clip": 0.1}
    return cut_scheme(*axes, offload=offload, **defaults | settings)


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_it_is_certified_and_follows_the_reference(name: str) -> None:
    offload, axes, settings = CASES[name]
    scheme = _scheme(offload, *axes, **settings)
    assert not [f for f in check_legality(scheme) if f.severity == "error"]
    with jax.enable_x64(True):
        pair = Pair(cut_program(scheme), ReferenceEngine(scheme, task_of(scheme)))
        pair.program.certify()
        follow_copies(pair, tokens_at, steps=3, tolerance=1e-10)
        if offload == "parameters":
            _check_evaluation(pair.program)


def test_two_blocks_follow_the_reference() -> None:
    scheme = _scheme("parameters", model=dataclasses.replace(MODEL, layers=2))
    with jax.enable_x64(True):
        pair = Pair(cut_program(scheme), ReferenceEngine(scheme, task_of(scheme)))
        follow_copies(pair, tokens_at, steps=3, tolerance=1e-10)


def _check_evaluation(program: Program) -> None:
    """Compares each example's metrics with those of the whole model."""
    state, batch = program.init(jax.random.key(0)), tokens_at(0)
    whole = jax.jit(program.task.measure)(program.local_params(state), batch)
    parts = program.evaluate_parts(state, batch, [[1], [2, 5]])
    for rows, metrics in zip((slice(None), [1], [2, 5]), parts, strict=True):
        means = {key: float(np.asarray(x)[rows].mean()) for key, x in whole.items()}
        assert metrics == pytest.approx(program.task.report(means), rel=1e-10)


@functools.cache
def _program(offload: str) -> Program:
    model = dataclasses.replace(MODEL, layers=6, width=32)
    optimizer = Call("adam", (("lr", 0.01),))
    scheme = _scheme(offload, model=model, optimizer=optimizer, precision="fp32")
    shapes = {name: jax.ShapeDtypeStruct((1, 2), np.uint8) for name in SHAPES}
    return build_program(scheme, task_of(scheme), shapes)


@pytest.mark.slow
def test_a_device_never_has_the_model_and_the_copies_are_as_planned(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    program = _program("parameters")
    batch = {name: x[:1, :2] for name, x in tokens_at(0).items()}
    count_live_bytes = watch_new_arrays()
    held, moved = [], {turns.DEVICE: 0, turns.HOST: 0}
    device_put = jax.device_put

    def watch(arrays: Any, targets: Any = None) -> Any:
        copies = device_put(arrays, targets)
        if isinstance(arrays, list):
            moved[targets[0].memory_kind] += arrays[0].nbytes
            held.append(count_live_bytes())
        return copies

    monkeypatch.setattr(jax, "device_put", watch)
    state = program.init(jax.random.key(0))
    model_bytes = count_bytes(state.params)
    program.evaluate(state, batch)
    assert 0 < max(held) < model_bytes

    held.clear()
    moved.update(dict.fromkeys(moved, 0))
    old = jax.tree.leaves(state.params)
    state, _ = program.step(state, batch)
    assert all(array.is_deleted() for array in old)
    kinds = {x.sharding.memory_kind for x in jax.tree.leaves(state.arrays) if x.ndim}
    assert kinds == {turns.HOST}
    step = program.executables.get_turns(find_due_exchanges(program.plan, 0))
    assert max(held) <= step.count_peak_bytes(lambda turn: 0) < 1.4 * model_bytes
    # Of the two blocks' eight parts, only the last program holds its gradient by now.
    assert max(held) == pytest.approx(count_peak_bytes(program.plan) * 7 / 8, rel=0.02)
    planned = np.sum(list(count_transfers(program.plan).values()), axis=0)
    assert list(moved.values()) == pytest.approx(planned, rel=0.02)
    # The blocks share three programs. Only the first update has Adam's scalars too.
    assert sorted(Counter(turn.key for turn in step.turns).values())[-3:] == [5, 6, 6]
    program.certify()


def test_only_the_optimizer_state_is_on_the_host() -> None:
    state = _program("optimizer").abstract_state
    kinds = jax.tree.map(lambda x: x.sharding.memory_kind, state.arrays)
    assert set(jax.tree.leaves((kinds.params, kinds.optimizer[0].count))) == {"device"}
    assert set(jax.tree.leaves(kinds.optimizer[0].nu)) == {turns.HOST}


def test_a_state_is_moved_to_the_memory_of_the_program_that_gets_it() -> None:
    kinds, target = [], _program("optimizer").abstract_state
    state = jax.tree.map(lambda x: np.ones(x.shape, x.dtype), target)
    for offload in ("parameters", "none"):
        state = place_state(
            state, lambda o=offload: _program(o).abstract_state, NO_PADDING
        )
        leaves = state.params["embed"], state.optimizer[0].mu["embed"]
        kinds.append([leaf.sharding.memory_kind == turns.HOST for leaf in leaves])
    assert kinds == [[True, True], [False, False]]


def test_an_array_on_the_host_is_checked_on_an_accelerator(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(finite_check, "_is_read_on_host", lambda array: False)
    sharding = _program("optimizer").abstract_state.optimizer[0].mu["embed"].sharding
    good, bad = (jax.device_put(np.float32([1, x]), sharding) for x in (1, np.nan))
    assert finite_check.FiniteCheck({"mu": good}).find_non_finite({"mu": bad}) == "mu"


def test_more_compute_hides_the_copies_of_the_gradient() -> None:
    scheme = _scheme("parameters", precision="fp32")
    plan = plan_scheme(scheme, task_of(scheme), SHAPES)
    machine = look_up_machine("a100", "fp32")
    idle, busy = (dataclasses.replace(plan, work=Work(x)) for x in (0.0, 1e12))
    assert all(estimate_waits(idle, machine).values())
    waits = estimate_waits(busy, machine)
    assert [phase for phase, seconds in waits.items() if seconds] == ["update"]
    # Adam's update fetches 16 bytes for each parameter.
    assert waits["update"] == pytest.approx(16 * plan.num_parameters / 25e9, rel=0.05)
    resident = dataclasses.replace(busy, offload="none")
    slow, fast = (estimate_step_time(p, machine).seconds for p in (busy, resident))
    assert slow - fast == pytest.approx(waits["update"])


@pytest.mark.parametrize(
    ("axes", "settings", "words", "allows_optimizer"),
    [
        ([("host", 2, {"compression": Qsgd()})], {}, "`qsgd` over `host`", True),
        ([("host", 2, {"consistency": Asynchronous()})], {}, "old versions", True),
        ([("host", 2, Zero(2))], {}, "this `zero`", True),
        ([("host", 2, Zero(3, Int8()))], {}, "this `zero`", True),
        ([], {"optimizer": Call("prodigy")}, "`prodigy`", False),
        ([("stage", 3, Pipeline())], {}, "`pipeline`", True),
        ([("host", 2, {"centralization": ParameterServer()})], {}, "_server`", False),
    ],
)
def test_refusals(axes: Any, settings: Any, words: str, allows_optimizer: bool) -> None:
    def list_refusals(offload: str) -> list[str]:
        findings = check_legality(_scheme(offload, *axes, **settings | {"clip": None}))
        return [finding.message for finding in findings if finding.code == "D185"]

    [message] = list_refusals("parameters")
    assert words in message
    assert (not list_refusals("optimizer")) == allows_optimizer
    assert not list_refusals("none")


def test_refusals_of_what_a_file_does_not_show() -> None:
    scheme = _scheme("optimizer", model=MODEL, precision="fp32")
    # This clips Adam's update, whose norm needs all moments.
    coupled = optax.chain(optax.adam(0.1), optax.clip_by_global_norm(1.0))
    with pytest.raises(ValueError, match="state of one layer at a time"):
        build_program(scheme, make_task(scheme, Tokens(), optimizer=coupled), SHAPES)
    [problem] = list_objections(_scheme("parameters", ("host", 2, {})), "actors")
    assert "`offload = parameters`" in problem


@pytest.mark.slow
def test_the_8b_shape_needs_at_most_24_gib_of_an_a100() -> None:
    command = [sys.executable, "-m", "benchmarks.large_models.memory", "8B-offload"]
    report = compilers.run_with_compilers(command, "a100")
    assert "8,030,261,248" in report
    _, compiled = report.split("(compiled, not run)")
    sizes = re.findall(r"^  [a-z ]+? +([\d.]+) GiB", compiled, re.MULTILINE)
    assert len(sizes) == 3
    assert all(0.5 < float(size) <= 24 for size in sizes)
