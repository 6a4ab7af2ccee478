"""The table of optimizers and schedules against the installed optax."""

import inspect
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from optax import contrib

from diamond.compiler.optimizers.build import (
    build_optimizer,
    build_schedule,
    check_mask,
)
from diamond.compiler.plan.roles import guess_by_rank
from diamond.dsl.vocabulary.optax.signatures import (
    COUPLED_DECAY,
    OPTIMIZERS,
    SCHEDULES,
    Parameter,
    Signature,
)
from diamond.dsl.vocabulary.training import Call
from diamond.runtime.core.tasks.optimizers import check_user_optimizer
from docs.generate.optax_signatures import LEFT_OUT, NO_SCHEDULES, optax_signatures

ROOT = Path(__file__).parents[4]
OURS = [row for row in SCHEDULES if row.module == "diamond"]
BY_NAME = {row.name: row for row in (*OPTIMIZERS, *SCHEDULES)}
PARAMS = {"w": jnp.ones((4, 3)), "b": jnp.zeros(3)}
NUMBERS = {"decay_rate": 0.9, "transition_steps": 5, "warmup_steps": 3, "warmup": 3}


def name_of(row: Any) -> str:
    return str(row.name)


def test_the_signatures_are_those_of_optax(golden: Callable[[Path, str], None]) -> None:
    golden(ROOT / "dsl/vocabulary/optax/signatures.json", optax_signatures())


def test_what_is_left_out_is_in_optax() -> None:
    assert all(hasattr(optax, name) or hasattr(contrib, name) for name in LEFT_OUT)


@pytest.mark.parametrize(("name", "argument"), sorted(NO_SCHEDULES))
def test_some_numbers_cannot_be_scheduled(name: str, argument: str) -> None:
    call = Call(name, (("lr", 0.1), (argument, Call("cosine", (("peak", 1.0),)))))
    with pytest.raises(ValueError, match="cannot be built"):
        build_optimizer(call, total_steps=10)
    parameters = {p.name: p for p in BY_NAME[name].parameters}
    assert parameters[argument].kind == "number"


@pytest.mark.fast_cases("momo_adam")
@pytest.mark.parametrize("name", ["lbfgs", "polyak_sgd", "momo", "momo_adam"])
def test_what_needs_the_loss_is_left_out_since_it_does(name: str) -> None:
    function = getattr(optax, name, None) or getattr(contrib, name)
    required = {
        p: 0.1
        for p, value in inspect.signature(function).parameters.items()
        if value.default is inspect.Parameter.empty
    }
    optimizer = function(**required)
    with pytest.raises((TypeError, ValueError)):
        optimizer.update(PARAMS, optimizer.init(PARAMS), PARAMS)


TAKES_THE_LOSS = {
    "plateau": lambda: optax.chain(optax.adam(0.1), contrib.reduce_on_plateau()),
    "polyak": optax.polyak_sgd,
    "momo": contrib.momo,
    "lbfgs": optax.lbfgs,
    "line_search": lambda: optax.scale_by_backtracking_linesearch(5),
    "sophia": lambda: contrib.sophia(0.1),
    "sam": lambda: contrib.sam(optax.sgd(0.1), optax.sgd(0.1), opaque_mode=True),
    "wrapped": lambda: optax.apply_if_finite(optax.polyak_sgd(), 3),
    "accumulated": lambda: optax.MultiSteps(contrib.momo(), 2),
}


@pytest.mark.fast_cases("plateau", "sam")
@pytest.mark.parametrize("name", TAKES_THE_LOSS)
def test_a_users_optimizer_that_takes_the_loss_is_refused(name: str) -> None:
    with pytest.raises(ValueError, match=r"needs `(value|obj_fn|grad_fn)`.* schedule"):
        check_user_optimizer(TAKES_THE_LOSS[name](), PARAMS)


def test_an_optimizer_with_a_collective_is_not_taken_for_one() -> None:
    optimizer = optax.stateless(lambda updates, _: jax.lax.pmean(updates, "data"))
    with pytest.raises(ValueError, match="uses the mesh axis `data`"):
        check_user_optimizer(optimizer, PARAMS)


def examples(row: Signature) -> list[Call]:
    """Returns a call with what is required, and one with every argument."""
    needed = [(p.name, _example(p)) for p in row.parameters if p.is_required]
    full = [(p.name, _full(p)) for p in row.parameters]
    return [Call(row.name, tuple(needed)), Call(row.name, tuple(full))]


def _example(parameter: Parameter) -> Any:
    known = NUMBERS.get(parameter.name)
    fallback = {"schedule": 1e-3, "integer": 10, "string": "float32", "boolean": True}
    return known or fallback.get(parameter.kind, 0.1)


def _full(parameter: Parameter) -> Any:
    if parameter.kind == "schedule":
        return Call("cosine", (("peak", 1e-3),))
    return _example(parameter) if parameter.default is None else parameter.default


@pytest.mark.fast_cases("adam", "adamw", "lamb", "lion", "sgd")
@pytest.mark.filterwarnings("ignore:Specifying a key")
@pytest.mark.filterwarnings("ignore:`optimistic_adam` is deprecated")
@pytest.mark.parametrize("row", OPTIMIZERS, ids=name_of)
def test_every_optimizer_takes_two_steps(row: Signature) -> None:
    for call in examples(row):
        optimizer = build_optimizer(call, total_steps=20)
        state, params = optimizer.init(PARAMS), PARAMS
        for _ in range(2):
            updates, state = optimizer.update(PARAMS, state, params)
            params = optax.apply_updates(params, updates)
        assert jax.tree.structure(params) == jax.tree.structure(PARAMS)
        assert all(bool(jnp.isfinite(x).all()) for x in jax.tree.leaves(params))


@pytest.mark.parametrize("row", SCHEDULES, ids=name_of)
def test_every_schedule_is_a_function_of_the_step(row: Signature) -> None:
    for call in examples(row):
        schedule = build_schedule(call, total_steps=20)
        assert all(np.isfinite(float(schedule(step))) for step in (0, 5, 19, 20, 99))


def test_the_short_name_of_the_learning_rate() -> None:
    long, short = (
        build_optimizer(Call("sgd", ((name, 0.5),)), 1)
        for name in ("learning_rate", "lr")
    )
    for optimizer in (long, short):
        updates, _ = optimizer.update(PARAMS, optimizer.init(PARAMS))
        assert updates["w"].tolist() == (-0.5 * PARAMS["w"]).tolist()


@pytest.mark.parametrize(
    ("name", "values"),
    [
        ("warmup_cosine", [0, 0.5, 1, 0.5, 0]),
        ("warmup_linear", [0, 0.5, 1, 0.5, 0]),
    ],
)
def test_warm_ups_rise_and_fall(name: str, values: list[float]) -> None:
    call = Call(name, (("peak", 1.0), ("warmup", 4)))
    schedule = build_schedule(call, total_steps=12)
    got = [float(schedule(step)) for step in (0, 2, 4, 8, 12)]
    np.testing.assert_allclose(got, values, atol=1e-6)


def test_a_rate_may_stay_constant_between_warm_up_and_decay() -> None:
    steps = ("warmup", 2), ("decay_steps", 4)
    schedule = build_schedule(
        Call("warmup_stable_decay", (("peak", 1.0), *steps)), total_steps=12
    )
    got = [float(schedule(step)) for step in (0, 1, 2, 5, 8, 10, 12)]
    np.testing.assert_allclose(got, [0, 0.5, 1, 1, 1, 0.5, 0], atol=1e-6)


def test_a_decay_that_does_not_fit_leaves_the_warm_up_whole() -> None:
    steps = ("warmup", 4), ("decay_steps", 4)
    schedule = build_schedule(
        Call("warmup_stable_decay", (("peak", 1.0), *steps)), total_steps=6
    )
    got = [float(schedule(step)) for step in range(5)]
    np.testing.assert_allclose(got, [0, 0.25, 0.5, 0.75, 1], atol=1e-6)


@pytest.mark.parametrize("name", ["warmup_cosine", "warmup_linear"])
@pytest.mark.parametrize("steps", [2, 4])
def test_a_short_run_is_the_beginning_of_a_warm_up(name: str, steps: int) -> None:
    call = Call(name, (("peak", 1.0), ("warmup", 4)))
    schedule = build_schedule(call, total_steps=steps)
    got = [float(schedule(step)) for step in range(steps)]
    np.testing.assert_allclose(got, [0, 0.25, 0.5, 0.75][:steps], atol=1e-6)


@pytest.mark.parametrize("row", OURS, ids=name_of)
def test_short_forms_end_where_they_are_told(row: Signature) -> None:
    lengths = {"warmup": 0, "decay_steps": 10}
    names = [p.name for p in row.parameters if p.name in lengths]
    steps = tuple((name, lengths[name]) for name in names)
    call = Call(row.name, (("peak", 1.0), *steps, ("end", 0.25)))
    schedule = build_schedule(call, total_steps=10)
    ends = [float(schedule(step)) for step in (0, 10, 50)]
    np.testing.assert_allclose(ends, [1, 0.25, 0.25], atol=1e-6)


def test_only_what_the_mask_names_decays() -> None:
    call = Call("adamw", (("lr", 1.0), ("weight_decay", 0.5), ("mask", "w")))
    optimizer = build_optimizer(call, total_steps=1)
    zeros = jax.tree.map(jnp.zeros_like, PARAMS)
    updates, _ = optimizer.update(zeros, optimizer.init(PARAMS), PARAMS)
    np.testing.assert_allclose(updates["w"], -0.5 * PARAMS["w"])
    assert not np.any(updates["b"])


def test_a_mask_that_names_nothing_is_refused() -> None:
    call = Call("adamw", (("lr", 1.0), ("mask", "*kernl")))
    with pytest.raises(ValueError, match="no parameter of the model: it has `b`"):
        check_mask(call, PARAMS, guess_by_rank)


def test_a_schedule_moves_the_learning_rate() -> None:
    rate = Call("warmup_linear", (("peak", 1.0), ("warmup", 2)))
    optimizer = build_optimizer(Call("sgd", (("lr", rate),)), total_steps=4)
    state, sizes = optimizer.init(PARAMS), []
    for _ in range(5):
        updates, state = optimizer.update({**PARAMS, "b": jnp.ones(3)}, state)
        sizes.append(-float(updates["b"][0]))
    np.testing.assert_allclose(sizes, [0, 0.5, 1, 0.5, 0], atol=1e-6)


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (Call("adamm"), "unknown optimizer `adamm`"),
        (Call("lbfgs"), "unknown optimizer `lbfgs`"),
        (Call("cosine", (("peak", 0.1),)), "unknown optimizer `cosine`"),
        (Call("adam"), "requires the argument `learning_rate`"),
        (Call("adam", (("lr", 0.1), ("beta", 1.0))), "`beta`; it takes lr, b1, b2"),
        (Call("adam", (("lr", 1.0), ("learning_rate", 1.0))), "twice"),
        (
            Call("adam", (("lr", Call("sgd", (("lr", 0.1),))),)),
            "unknown schedule `sgd`",
        ),
        (
            Call("muon", (("lr", 1.0), ("preconditioning", "nothing"))),
            "`muon` cannot be built: Unknown preconditioning nothing",
        ),
        (Call("adam", (("lr", 0.1), ("mu_dtype", "fp33"))), "`adam` cannot be built"),
    ],
)
def test_what_cannot_be_built_is_refused(call: Call, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        build_optimizer(call, total_steps=10)


def test_names_are_unique() -> None:
    assert len(BY_NAME) == len(OPTIMIZERS) + len(SCHEDULES)
    for row in BY_NAME.values():
        names = [n for p in row.parameters for n in (p.name, p.alias) if n]
        assert len(set(names)) == len(names)


@pytest.mark.parametrize("name", COUPLED_DECAY)
def test_a_coupled_decay_is_the_gradient_of_a_penalty(name: str) -> None:
    plain = build_optimizer(Call(name, (("lr", 0.1),)), 1)
    decayed = build_optimizer(Call(name, (("lr", 0.1), ("weight_decay", 0.5))), 1)
    weights, state = jnp.array([4.0, -2.0]), plain.init(jnp.zeros(2))
    found = decayed.update(jnp.array([-1.0, 0.5]), state, weights)
    expected = plain.update(jnp.array([1.0, -0.5]), state, weights)
    jax.tree.map(np.testing.assert_array_equal, found, expected)
