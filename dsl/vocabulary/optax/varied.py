"""Tells which hyperparameters of an optimizer can change without recompiling.

Such a number is kept in the optimizer's state, and the step reads it from there. optax
uses some of its arguments in Python or only to initialize the state, so these stay
constants of the program. `tests/runtime/core/tasks/test_varied.py` tries every
argument.
"""

import re

from diamond.dsl.vocabulary.compression import OneBit
from diamond.dsl.vocabulary.consistency import ByRate
from diamond.dsl.vocabulary.optax.signatures import find_signature
from diamond.dsl.vocabulary.phases import list_phases
from diamond.dsl.vocabulary.queries.roles import (
    find_adaptive_period,
    find_rate_schedule,
)
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.dsl.vocabulary.training import Call
from diamond.dsl.vocabulary.vary import Domain, Range

OPTIMIZER_PATH = "train.optimizer."

# By function. Whole numbers, booleans and strings are constants anyway.
CONSTANTS = {
    "adagrad": "initial_accumulator_value",
    "cocob": "eps",
    "dadapt_adamw": "estim_lr0",
    "dowg": "init_estim_sq_dist eps",
    "prodigy": "estim_lr0",
    "rmsprop": "initial_scale",
    "rprop": "learning_rate",
    "cosine_onecycle_schedule": "pct_start div_factor final_div_factor",
    "exponential_decay": "decay_rate",
    "linear_onecycle_schedule": "pct_start pct_final div_factor final_div_factor",
    "warmup_cosine_decay_schedule": "peak_value",
    "warmup_exponential_decay_schedule": "decay_rate",
}


def find_number(optimizer: Call, path: str) -> tuple[tuple[str, ...], float] | None:
    """Returns optax's keywords along `path` and the number there, if it can be state.

    Example:
        >>> rate = Call("cosine", (("peak", 0.5),))
        >>> find_number(Call("sgd", (("lr", rate),)), "train.optimizer.lr.peak")
        (('learning_rate', 'peak'), 0.5)
    """
    if not path.startswith(OPTIMIZER_PATH):
        return None
    keywords = []
    value: object = optimizer
    for word in path.removeprefix(OPTIMIZER_PATH).split("."):
        if not isinstance(value, Call) or not (signature := find_signature(value.name)):
            return None
        parameter = signature.find_parameter(word)
        if parameter is None or parameter.kind not in ("number", "schedule"):
            return None
        if parameter.name in CONSTANTS.get(value.name, "").split():
            return None
        keywords.append(parameter.name)
        value = dict(value.arguments).get(parameter.name, parameter.default)
    # A default of None, such as the `momentum` of `sgd`, means another optimizer.
    return (tuple(keywords), float(value)) if isinstance(value, int | float) else None


def can_be_state(optimizer: Call, path: str) -> bool:
    """Whether `path` is a real number of `optimizer` that a step can read as an array.

    Example:
        >>> adam = Call("adam", (("lr", 1e-3),))
        >>> [can_be_state(adam, f"train.optimizer.{x}") for x in ("b1", "nesterov")]
        [True, False]
    """
    return find_number(optimizer, path) is not None


def can_vary_in_state(scheme: Scheme, path: str) -> bool:
    """Like `can_be_state`, but also asks the rest of the scheme."""
    phases = (x for block in scheme.replicas for x in list_phases(block.compression))
    # 1-bit Adam compiles the decay rates into its exchange.
    is_decay_rate = path.removeprefix(OPTIMIZER_PATH) in ("b1", "b2")
    if is_decay_rate and any(isinstance(phase.value, OneBit) for phase in phases):
        return False
    return can_be_state(scheme.train.optimizer, path) and not _moves_period(
        scheme, path
    )


def _moves_period(scheme: Scheme, path: str) -> bool:
    """Whether `path` changes the shape of a schedule that `by_rate` is planned from."""
    adaptive, schedule = find_adaptive_period(scheme), find_rate_schedule(scheme)
    if not (adaptive and schedule and isinstance(adaptive[1].value.adaptive, ByRate)):
        return False
    rate, _, name = path.removeprefix(OPTIMIZER_PATH).partition(".")
    if rate not in ("lr", "learning_rate"):
        return False
    # A peak only scales the schedule, unless it may be 0 or there may be an `end`.
    written = dict(schedule.arguments)
    if name != "peak" or not written.get("peak") or written.get("end"):
        return True
    return any(
        each.path.endswith(".end") or (each.path == path and _has_zero(each))
        for each in scheme.vary
    )


def _has_zero(domain: Domain) -> bool:
    if isinstance(domain, Range):
        return domain.low <= 0
    return any(re.fullmatch(r"-?[0._]+([eE].*)?", text) for text in domain.values)
