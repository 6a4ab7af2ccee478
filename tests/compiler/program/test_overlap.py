"""Steps that are cut up, with means formed beside them: the numbers stay."""

from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from typing import Any

import jax
import numpy as np
import pytest

from diamond.compiler.backend.compat import get_compiler_options
from diamond.compiler.plan.plan import list_step_variants
from diamond.compiler.program.certificate.hlo import read_collectives
from diamond.compiler.program.overlapped import OverlappedExecutables
from diamond.compiler.program.split_step import SplitStep
from diamond.dsl.vocabulary import (
    Axis,
    Call,
    Int8,
    Local,
    Nesterov,
    NoCompression,
    Parallel,
    Pipelined,
    Replicas,
    Scheduled,
    Scheme,
    Synchronous,
    TileTopK,
    Train,
    Zero,
)
from diamond.runtime.core.reference import ReferenceEngine
from tests.compiler.programs import checked, program_of
from tests.helpers.comparison import follow
from tests.helpers.conversion import Pair
from tests.helpers.schemes import examples_of, task_of, tiny_batch

KEPT = Int8(block=8, feedback=True)
PLAIN = NoCompression()
STREAMING = Local(every=4, outer=Nesterov(), fragments=2, delay=1, merge=0.5)
LATE = Local(every=4, outer=Nesterov(), delay=3)
ALWAYS = Local(every=4, delay=3, progress="keep")
IN_TURNS = Local(every=4, fragments=2, delay=2, progress="keep")
SPARSE = TileTopK(density=0.1, tile=8, bits=1, feedback=False)
OWN = Local(every=3, outer=Nesterov(0.8, 0.0), delay=2, progress="keep", unsent="keep")
OWN_MERGED = Local(
    every=4, outer=Nesterov(), fragments=2, delay=1, merge=0.5, unsent="keep"
)
LATER = Scheduled(((Synchronous(), 4), (Pipelined(1), None)))
FULL = Local(every=2, outer=Nesterov(), delay=2, progress="keep", merge=0.25)
QUEUED = Local(
    every=2, outer=Nesterov(0.8, 0.5), delay=5, progress="keep", unsent="keep"
)
QUEUED_LATER = Scheduled(
    ((Synchronous(), 3), (Local(every=1, delay=3, progress="keep"), None))
)
WARMED = Scheduled(((PLAIN, 6), (KEPT, None)))
STEPS = 12


def scheme_of(*axes: tuple[str, int, Any, Any]) -> Scheme:
    """Returns a scheme over axes (name, size, rule, codec), outermost first."""
    adam = Call("adam", (("learning_rate", 0.003),))
    return checked(
        Scheme(
            "overlapped",
            train=Train(optimizer=adam, steps=STEPS, precision="fp64"),
            mesh=tuple(Axis(name, size) for name, size, *_ in axes),
            replicas=tuple(
                Replicas(name, consistency=rule, compression=codec)
                for name, _, rule, codec in axes
            ),
        )
    )


SCHEMES = {
    "gradients": (("host", 4, Pipelined(1), KEPT),),
    "two steps late": (("host", 2, Pipelined(2), PLAIN),),
    "inside": (("site", 2, Pipelined(1), KEPT), ("host", 2, Synchronous(), KEPT)),
    "parameters": (("site", 2, STREAMING, KEPT), ("host", 2, Synchronous(), PLAIN)),
    "both": (("site", 2, LATE, PLAIN), ("host", 2, Pipelined(1), KEPT)),
    "progress kept": (("site", 4, ALWAYS, KEPT),),
    "one lands, one is sent": (("site", 4, IN_TURNS, KEPT),),
    "unsent kept": (("site", 4, OWN, SPARSE),),
    "unsent kept, with momentum": (("site", 2, OWN_MERGED, SPARSE),),
    "a full link": (("site", 2, FULL, KEPT), ("host", 2, Pipelined(1), PLAIN)),
    "queued": (("site", 4, QUEUED, SPARSE),),
    "queued later": (("site", 2, QUEUED_LATER, WARMED),),
    "a later phase": (("host", 4, LATER, KEPT),),
}


@pytest.fixture(autouse=True)
def _fp64():
    with jax.enable_x64(True):
        yield


@pytest.mark.fast_cases("both")
@pytest.mark.parametrize("name", SCHEMES)
def test_it_is_what_the_reference_computes(name: str) -> None:
    pair = _pair(scheme_of(*SCHEMES[name]))
    batch_at = partial(tiny_batch, examples=examples_of(pair.program.scheme))
    follow(pair, batch_at, steps=STEPS, tolerance=1e-10)
    pair.program.certify()


@pytest.mark.slow
@pytest.mark.parametrize("stage", [1, 3])
def test_queued_rounds_of_shards_stay_as_planned(stage: int) -> None:
    scheme = scheme_of(("site", 2, FULL, PLAIN))
    mesh, zero = (*scheme.mesh, Axis("chip", 2)), Parallel(Zero(stage), "chip")
    scheme = checked(replace(scheme, mesh=mesh, parallelism=(zero,)))
    states = []
    for overlap in (False, True):
        program = program_of(scheme, overlap=overlap)
        state = program.init(jax.random.key(0))
        for step in range(STEPS):
            state, _ = program.step(state, tiny_batch(step, examples_of(scheme)))
        states.append(state.params)
    jax.tree.map(partial(np.testing.assert_allclose, atol=1e-10), *states)
    program.certify()


def test_means_are_formed_on_devices_of_their_own() -> None:
    program = program_of(scheme_of(*SCHEMES["parameters"]), overlap=True)
    executables = program.executables
    assert isinstance(executables, OverlappedExecutables)
    due = next(
        d for d in list_step_variants(program.plan) if ("site.parameters.1", 0) in d
    )
    *here, across = executables.compile_step_parts(due)
    assert "site.parameters.1" not in {name for piece in here for name in _sent(piece)}
    assert _sent(across) == {"site.parameters.1"}
    inputs = jax.tree.leaves(across.input_shardings[0])
    assert all(s.device_set == set(jax.devices()[4:8]) for s in inputs)


def test_steps_that_differ_only_after_the_gradient_share_its_executable() -> None:
    program = program_of(scheme_of(*SCHEMES["one lands, one is sent"]), overlap=True)
    first, second, *_ = list_step_variants(program.plan)
    parts = program.executables.compile_step_parts
    assert parts(first)[0] is parts(second)[0]
    assert parts(first)[1] is not parts(second)[1]


@pytest.mark.slow
def test_the_optimizer_does_not_wait_for_a_queued_round() -> None:
    """Otherwise the link would stand idle for as long as the optimizer runs."""
    program = program_of(scheme_of(*SCHEMES["a full link"]), overlap=True)
    plain, arrival = sorted(list_step_variants(program.plan), key=len)
    parts = program.executables.compile_step_parts
    assert parts(arrival)[1] is parts(plain)[1]


@pytest.mark.slow
def test_no_step_takes_a_queued_round_before_it_arrives(monkeypatch) -> None:
    """An executable waits for all of its arguments."""
    program = program_of(scheme_of(*SCHEMES["queued"]), overlap=True)
    compile_parts = program.executables.compile_step_parts
    taken = []

    def watch(due):
        def wrap(part):
            return lambda *x: taken.extend(jax.tree.leaves(x)) or part(*x)

        return tuple(map(wrap, compile_parts(due)))

    monkeypatch.setattr(program.executables, "compile_step_parts", watch)
    state, results = program.init(jax.random.key(0)), {}
    for step in range(STEPS):
        taken.clear()
        state, _ = program.step(state, tiny_batch(step, examples_of(program.scheme)))
        ids = set(map(id, taken))
        awaited = [s for s, leaves in results.items() if ids & set(map(id, leaves))]
        assert awaited == ([step - 5] if step - 5 in results else [])
        if step % 2:
            rule = state.rules["site.0"]
            results[step] = jax.tree.leaves((rule.ahead, rule.changes[-1]))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["both", "queued"])
def test_states_of_both_kinds_are_the_same_arrays(name: str) -> None:
    scheme = scheme_of(*SCHEMES[name])
    one, other = program_of(scheme), program_of(scheme, overlap=True)
    batch = tiny_batch(0, examples_of(scheme))
    state = one.init(jax.random.key(0))
    for _ in range(5):
        state, _ = one.step(state, batch)
    moved = jax.device_put(
        jax.tree.map(np.asarray, state[1:]),
        jax.tree.map(lambda like: like.sharding, tuple(other.abstract_state[1:])),
    )
    there = type(state)(state.step, *moved)
    for _ in range(5):
        state, _ = one.step(state, batch)
        there, _ = other.step(there, batch)
    jax.tree.map(partial(np.testing.assert_allclose, rtol=1e-12), state, there)


@pytest.mark.slow
def test_no_step_is_traced_again(monkeypatch: pytest.MonkeyPatch) -> None:
    program = program_of(scheme_of(*SCHEMES["gradients"]), overlap=True)
    batch = tiny_batch(0, examples_of(program.scheme))
    state = program.init(jax.random.key(0))
    state, _ = program.step(state, batch)
    monkeypatch.setattr(SplitStep, "make_gradient_part", None)
    monkeypatch.setattr(SplitStep, "make_update_part", None)
    monkeypatch.setattr(SplitStep, "make_mean_part", None)
    for _ in range(3):
        assert program.is_compiled(state)
        state, _ = program.step(state, batch)


def test_what_has_nothing_late_is_refused() -> None:
    with pytest.raises(ValueError, match="no exchange of `overlapped` can overlap"):
        program_of(scheme_of(("host", 4, Synchronous(), PLAIN)), overlap=True)


def test_twins_are_counted() -> None:
    with pytest.raises(ValueError, match=r"each with a twin, needs 16 devices"):
        program_of(scheme_of(("host", 8, Pipelined(1), PLAIN)), overlap=True)


def test_xla_knows_what_gpus_are_told(monkeypatch) -> None:
    gpu = SimpleNamespace(platform="gpu", client=SimpleNamespace(runtime_type="pjrt"))
    with monkeypatch.context() as patch:
        patch.setattr(jax, "devices", lambda backend=None: [gpu])
        options = get_compiler_options()
    monkeypatch.undo()
    assert options == {"xla_gpu_enable_latency_hiding_scheduler": True}
    assert jax.jit(lambda x: x + 1, compiler_options=options)(1.0) == 2
    # That shows something only because XLA refuses options that it does not know.
    misspelt = {f"{name}s": value for name, value in options.items()}
    with pytest.raises(jax.errors.JaxRuntimeError, match="hiding_schedulers"):
        jax.jit(lambda x: x + 1, compiler_options=misspelt)(1.0)


def _pair(scheme: Scheme) -> Pair:
    task = task_of(scheme)
    return Pair(program_of(scheme, task, overlap=True), ReferenceEngine(scheme, task))


def _sent(piece: Any) -> set[str | None]:
    """Returns the exchanges whose collectives are in a compiled piece."""
    found = read_collectives(piece.as_text(), {"site": 2, "host": 2})
    return {each.scope for each in found}
