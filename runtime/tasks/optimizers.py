"""Builds the optax optimizer or schedule that a scheme names."""

import functools
from collections.abc import Callable
from fnmatch import fnmatchcase
from typing import Any, cast

import jax
import numpy as np
import optax
from optax import contrib

from diamond.dsl.diagnostics.wording import join_words
from diamond.dsl.vocabulary.optax.signatures import OPTIMIZERS, SCHEDULES, Signature
from diamond.dsl.vocabulary.training import Call

Schedule = Callable[[Any], jax.Array]


@functools.lru_cache(maxsize=32)  # the same functions are traced and compiled once
def build_optimizer(call: Call, total_steps: int) -> optax.GradientTransformation:
    """Returns the optax optimizer that a call names.

    Args:
        call: Name and arguments, as in optax; `lr` is `learning_rate`.
        total_steps: Steps of the whole training, over which short forms of schedules
            decay.

    Raises:
        ValueError: If there is no such optimizer, it has no such argument, or optax
            refuses the values.

    Example:
        >>> warm = Call("warmup_cosine", (("peak", 0.1), ("warmup", 5)))
        >>> optimizer = build_optimizer(Call("sgd", (("lr", warm),)), total_steps=20)
        >>> int(optimizer.init({"w": 1.0})[1].count)
        0
    """
    optimizer = cast(
        optax.GradientTransformation, _build(call, OPTIMIZERS, "optimizer", total_steps)
    )
    # optax judges some arguments only when a step is taken, so one is traced.
    params = {"weight": jax.ShapeDtypeStruct((2, 2), np.float32)}
    try:
        jax.eval_shape(lambda p: optimizer.update(p, optimizer.init(p), p), params)
    except (TypeError, ValueError) as error:
        reason = str(error).partition("\n")[0]
        raise ValueError(f"`{call.name}` cannot be built: {reason}") from error
    return optimizer


def build_schedule(call: Call, total_steps: int) -> Schedule:
    """Returns the schedule that a call names: a function of the step.

    Example:
        >>> rate = build_schedule(Call("cosine", (("peak", 0.5),)), total_steps=10)
        >>> float(rate(0)), float(rate(10))
        (0.5, 0.0)
    """
    return cast(Schedule, _build(call, SCHEDULES, "schedule", total_steps))


def match_parameters(patterns: str) -> Callable[[Any], Any]:
    """Returns a function of a tree that says which parameters some patterns match.

    Args:
        patterns: Paths of parameters, with spaces between them; `*` stands for any
            text, also for a `/`.

    Example:
        >>> match_parameters("*kernel head/*")({"kernel": 1, "head": {"b": 2}, "b": 3})
        {'b': False, 'head': {'b': True}, 'kernel': True}
    """

    def matches(path: Any, _: Any) -> bool:
        names = _name_path(path)
        return any(fnmatchcase(names, pattern) for pattern in patterns.split())

    return functools.partial(jax.tree_util.tree_map_with_path, matches)


def _name_path(path: Any) -> str:
    return jax.tree_util.keystr(path, simple=True, separator="/")


def check_mask(call: Call, params: Any) -> None:
    """Checks that the `mask` of an optimizer names parameters of the model.

    Raises:
        ValueError: If it does not.
    """
    mask = dict(call.arguments).get("mask")
    if mask is None or any(jax.tree.leaves(match_parameters(str(mask))(params))):
        return
    names = [
        _name_path(path) for path, _ in jax.tree_util.tree_leaves_with_path(params)
    ]
    raise ValueError(
        f'`mask = "{mask}"` of `{call.name}` matches no parameter of the model: it has '
        f"{join_words(names[:5], 'and')}"
    )


def _build(
    call: Call, table: tuple[Signature, ...], family: str, total_steps: int
) -> object:
    signature = next((row for row in table if row.name == call.name), None)
    if signature is None:
        raise ValueError(f"there is no {family} `{call.name}`")
    arguments = _keyword_arguments(call, signature, total_steps)
    try:
        if signature.module == "diamond":
            return SHORT_FORMS[call.name](**arguments, total_steps=total_steps)
        module = contrib if signature.module == "optax.contrib" else optax
        return getattr(module, call.name)(**arguments)
    except (TypeError, ValueError) as error:
        raise ValueError(f"`{call.name}` cannot be built: {error}") from error


def _keyword_arguments(
    call: Call, signature: Signature, total_steps: int
) -> dict[str, Any]:
    """Returns a call's arguments by optax's names, with schedules built."""
    optax_names = {p.alias or p.name: p.name for p in signature.parameters}
    arguments: dict[str, Any] = {}
    for alias, value in call.arguments:
        name = optax_names.get(alias, alias)  # both names are taken
        if name not in optax_names.values():
            names = ", ".join(optax_names)
            raise ValueError(
                f"`{call.name}` has no argument `{alias}`; it takes {names}"
            )
        if name in arguments:
            raise ValueError(f"`{call.name}` is given `{name}` twice")
        if isinstance(value, Call):
            arguments[name] = build_schedule(value, total_steps)
        elif name == "mask":
            arguments[name] = match_parameters(str(value))
        else:
            arguments[name] = value
    for parameter in signature.parameters:
        if parameter.is_required and parameter.name not in arguments:
            raise ValueError(f"`{call.name}` needs its argument `{parameter.name}`")
    return arguments


def warmup_cosine(
    peak: float, warmup: int, end: float = 0.0, *, total_steps: int
) -> Schedule:
    """From 0 up to `peak` in a line, then down to `end` along half a cosine."""
    if warmup == 0:
        return cosine(peak, end, total_steps=total_steps)
    if warmup >= total_steps:  # the run is the first part of a longer one
        return cast(Schedule, optax.linear_schedule(0.0, peak, warmup))
    return cast(
        Schedule,
        optax.warmup_cosine_decay_schedule(0.0, peak, warmup, total_steps, end),
    )


def warmup_linear(
    peak: float, warmup: int, end: float = 0.0, *, total_steps: int
) -> Schedule:
    """From 0 up to `peak` and down to `end`, both in a line."""
    down = optax.linear_schedule(peak, end, max(total_steps - warmup, 1))
    if warmup == 0:
        return cast(Schedule, down)
    up = optax.linear_schedule(0.0, peak, warmup)
    return cast(Schedule, optax.join_schedules([up, down], [warmup]))


def warmup_stable_decay(
    peak: float, warmup: int, decay_steps: int, end: float = 0.0, *, total_steps: int
) -> Schedule:
    """From 0 up to `peak`, constant, and down to `end`, both in a line."""
    stable = optax.constant_schedule(peak)
    up = optax.linear_schedule(0.0, peak, warmup) if warmup else stable
    down = optax.linear_schedule(peak, end, decay_steps)
    decay_start = max(total_steps - decay_steps, warmup)
    return cast(
        Schedule, optax.join_schedules([up, stable, down], [warmup, decay_start])
    )


def cosine(peak: float, end: float = 0.0, *, total_steps: int) -> Schedule:
    """From `peak` down to `end` along half a cosine."""
    floor = end / peak if peak else 0.0
    return cast(Schedule, optax.cosine_decay_schedule(peak, total_steps, floor))


SHORT_FORMS: dict[str, Callable[..., Schedule]] = {
    "warmup_cosine": warmup_cosine,
    "warmup_linear": warmup_linear,
    "warmup_stable_decay": warmup_stable_decay,
    "cosine": cosine,
}
