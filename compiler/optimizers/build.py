"""Builds optax optimizers and learning-rate schedules from their descriptions.

A training configuration stores `adamw(lr = cosine(peak = 1e-3))` as plain data, a
`Call` with a name and keyword arguments. This module validates a call against the known
signatures and invokes the optax function of that name. It also defines shorthand
schedules, such as `warmup_cosine`, that take their length from the run.
"""

import functools
from collections.abc import Callable, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from optax import contrib

from diamond.compiler.optimizers.muon.optimizer import muon
from diamond.compiler.parallelism.whole_matrices import ParamLayout
from diamond.compiler.plan.roles import RoleFinder, format_path, guess_by_rank
from diamond.dsl.diagnostics.wording import join_words
from diamond.dsl.vocabulary.optax.objects import TRANSFORMATIONS, is_transformation_name
from diamond.dsl.vocabulary.optax.signatures import (
    COUPLED_DECAY,
    OPTIMIZERS,
    SCHEDULES,
    Signature,
    is_own_optimizer,
)
from diamond.dsl.vocabulary.phases import Percent
from diamond.dsl.vocabulary.training import Call

# Replacements for an optimizer's numbers, by optax's keywords down to each.
Numbers = Mapping[tuple[str, ...], jax.Array]
# In a `mask`, a role after this stands for the paths of all that have it.
ROLE_PREFIX = "role:"


# Returning the same function objects lets JAX reuse its tracing and compilation caches.
@functools.lru_cache(maxsize=32)
def build_optimizer(call: Call, total_steps: int) -> optax.GradientTransformation:
    """Builds the optax optimizer that `call` describes.

    Args:
        call: Name and arguments as in optax, with `lr` as alias of `learning_rate`.
        total_steps: Length of the run, over which shorthand schedules decay.

    Raises:
        ValueError: If the name or an argument is unknown, or optax rejects a value.

    Example:
        >>> warm = Call("warmup_cosine", (("peak", 0.1), ("warmup", 5)))
        >>> optimizer = build_optimizer(Call("sgd", (("lr", warm),)), total_steps=20)
        >>> int(optimizer.init({"w": 1.0})[1].count)
        0
    """
    optimizer = _call_factory(call, OPTIMIZERS, "optimizer", total_steps)
    # optax validates some arguments only in `update`, so trace one to fail early.
    params = {"weight": jax.ShapeDtypeStruct((2, 2), np.float32)}
    try:
        jax.eval_shape(lambda p: optimizer.update(p, optimizer.init(p), p), params)
    except (TypeError, ValueError) as error:
        reason = str(error).partition("\n")[0]
        raise ValueError(f"`{call.name}` cannot be built: {reason}") from error
    return optimizer


def build_optimizer_for(
    call: Call,
    total_steps: int,
    find_role: RoleFinder,
    layout: ParamLayout | None = None,
    numbers: Numbers | None = None,
) -> optax.GradientTransformation:
    """Like `build_optimizer`, for a model whose roles `find_role` tells.

    With a `layout`, an optimizer of `JOINS_SHARDS` updates one device's shards.
    `numbers` replace those of `call`, and may be traced.
    """
    # One's own optimizer may be redefined, or need the model's tree.
    if not is_own_optimizer(call.name):
        optimizer = build_optimizer(call, total_steps)
        has_roles = ROLE_PREFIX in str(dict(call.arguments).get("mask"))
        if not (call.name == "muon" or has_roles or numbers):
            return optimizer
    extras = {"layout": layout} if call.name == "muon" else {}
    return _call_factory(
        call, OPTIMIZERS, "optimizer", total_steps, numbers, find_role, **extras
    )


def build_outer_optimizer(
    call: Call, num_rounds: int, find_role: RoleFinder
) -> optax.GradientTransformation:
    """Like `build_optimizer_for`, for the `outer` of a rule with so many rounds."""
    if not is_transformation_name(call.name):
        optimizer = build_optimizer_for(call, max(num_rounds, 1), find_role)
        if not (hasattr(optimizer, "init") and hasattr(optimizer, "update")):
            raise ValueError(f"`{call.name}` must return an optax transformation")
        return optimizer
    if call.name not in TRANSFORMATIONS:
        raise ValueError(
            f"`outer = {call.name}` stands for an optax transformation of a Python "
            "program: run that program, or name the optimizer with "
            "`@diamond.optimizer` in a file that `--plugin` loads"
        )
    return TRANSFORMATIONS[call.name]


@functools.lru_cache(maxsize=32)
def build_schedule(call: Call, total_steps: int) -> optax.Schedule:
    """Builds the function `step -> value` that `call` describes.

    Example:
        >>> rate = build_schedule(Call("cosine", (("peak", 0.5),)), total_steps=10)
        >>> float(rate(0)), float(rate(10))
        (0.5, 0.0)
    """
    return _call_factory(call, SCHEDULES, "schedule", total_steps)


def make_mask_fn(
    patterns: str, find_role: RoleFinder = guess_by_rank
) -> Callable[[Any], Any]:
    """Returns an optax mask function that selects parameters by path or by role.

    Args:
        patterns: Space-separated glob patterns for paths such as `head/kernel`. A `*`
            also matches `/`, and `role:matrix` matches all with that role.
        find_role: Tells the model's roles.

    Example:
        >>> make_mask_fn("*kernel head/*")({"kernel": 1, "head": {"b": 2}, "b": 3})
        {'b': False, 'head': {'b': True}, 'kernel': True}
    """

    def matches(path: tuple[Any, ...], x: Any) -> bool:
        name, each = format_path(path), patterns.split()
        role = ROLE_PREFIX + find_role(name, len(getattr(x, "shape", ()))).kind
        return role in each or any(fnmatchcase(name, pattern) for pattern in each)

    return functools.partial(jax.tree_util.tree_map_with_path, matches)


def check_mask(call: Call, params: optax.Params, find_role: RoleFinder) -> None:
    """Raises `ValueError` if the optimizer's `mask` matches none of `params`."""
    mask = dict(call.arguments).get("mask")
    if mask is None or any(jax.tree.leaves(make_mask_fn(str(mask), find_role)(params))):
        return
    ranks = {format_path(k): x.ndim for k, x in jax.tree.leaves_with_path(params)}
    names = [*ranks]
    if ROLE_PREFIX in str(mask):
        names = sorted({ROLE_PREFIX + find_role(*pair).kind for pair in ranks.items()})
    raise ValueError(
        f'`mask = "{mask}"` of `{call.name}` matches no parameter of the model: it has '
        f"{join_words(names[:5], 'and')}"
    )


def _call_factory(
    call: Call,
    signatures: Sequence[Signature],
    family: str,
    total_steps: int,
    numbers: Numbers | None = None,
    find_role: RoleFinder = guess_by_rank,
    **extras: Any,
) -> Any:
    """Looks `call` up in `signatures` and invokes its factory, adding `extras`."""
    signature = next((row for row in signatures if row.name == call.name), None)
    if signature is None:
        raise ValueError(f"unknown {family} `{call.name}`")

    numbers = numbers or {}
    # Resolve argument aliases and build nested schedules and masks.
    optax_names = {
        parameter.alias or parameter.name: parameter.name
        for parameter in signature.parameters
    }
    arguments: dict[str, Any] = {}
    for alias, value in call.arguments:
        name = optax_names.get(alias, alias)  # optax's own name is accepted too
        if name not in optax_names.values():
            names = ", ".join(optax_names)
            raise ValueError(
                f"`{call.name}` has no argument `{alias}`; it takes {names}"
            )
        if name in arguments:
            raise ValueError(f"`{call.name}` got the argument `{name}` twice")
        if isinstance(value, Call):
            inner = {keys[1:]: x for keys, x in numbers.items() if keys[0] == name}
            arguments[name] = _call_factory(
                value, SCHEDULES, "schedule", total_steps, inner
            )
        elif isinstance(value, Percent):
            arguments[name] = value.count_steps(total_steps)
        elif name == "mask":
            arguments[name] = make_mask_fn(str(value), find_role)
        else:
            arguments[name] = value
    arguments |= {keys[0]: x for keys, x in numbers.items() if len(keys) == 1}
    for parameter in signature.parameters:
        if parameter.is_required and parameter.name not in arguments:
            raise ValueError(f"`{call.name}` requires the argument `{parameter.name}`")

    try:
        if signature.function:
            return signature.function(**arguments)
        if signature.module == "diamond":
            return SHORTHAND_SCHEDULES[call.name](**arguments, total_steps=total_steps)
        if call.name == "muon":
            return muon(**arguments, find_role=find_role, **extras)
        if call.name in COUPLED_DECAY and "weight_decay" in arguments:
            decay = arguments.pop("weight_decay")
            return _couple_decay(getattr(optax, call.name)(**arguments), decay)
        module = contrib if signature.module == "optax.contrib" else optax
        return getattr(module, call.name)(**arguments)
    except (TypeError, ValueError) as error:
        raise ValueError(f"`{call.name}` cannot be built: {error}") from error


def _couple_decay(
    optimizer: optax.GradientTransformation, decay: Any
) -> optax.GradientTransformation:
    """Adds `decay` times the weights to the gradients that `optimizer` gets.

    `optax.chain` would nest the optimizer's state in another. Here the state keeps its
    structure, and a checkpoint thus has the same arrays with and without a decay.
    """

    def update(gradients: Any, state: optax.OptState, params: Any = None) -> Any:
        decayed = jax.tree.map(lambda g, w: g + decay * w, gradients, params)
        return optimizer.update(decayed, state, params)

    return optax.GradientTransformation(optimizer.init, update)


def warmup_cosine(
    peak: float, warmup: int, end: float = 0.0, *, total_steps: int
) -> optax.Schedule:
    """Linear warmup from 0 to `peak` over `warmup` steps, then cosine decay."""
    if warmup == 0:
        return cosine(peak, end, total_steps=total_steps)
    ramp = optax.linear_schedule(0.0, peak, warmup)
    if warmup >= total_steps:  # The run ends during the warmup.
        return ramp
    # This is `optax.warmup_cosine_decay_schedule`, which takes no traced `peak`.
    decay = cosine(peak, end, total_steps=total_steps - warmup)
    return optax.join_schedules([ramp, decay], [warmup])


def warmup_linear(
    peak: float, warmup: int, end: float = 0.0, *, total_steps: int
) -> optax.Schedule:
    """Linear warmup from 0 to `peak` over `warmup` steps, then linear decay."""
    decay = optax.linear_schedule(peak, end, max(total_steps - warmup, 1))
    if warmup == 0:
        return decay
    ramp = optax.linear_schedule(0.0, peak, warmup)
    return optax.join_schedules([ramp, decay], [warmup])


def warmup_stable_decay(
    peak: float, warmup: int, decay_steps: int, end: float = 0.0, *, total_steps: int
) -> optax.Schedule:
    """Linear warmup, constant `peak`, then linear decay in the last `decay_steps`."""
    stable = optax.constant_schedule(peak)
    ramp = optax.linear_schedule(0.0, peak, warmup) if warmup else stable
    decay = optax.linear_schedule(peak, end, decay_steps)
    # In a short run, the warmup completes and the decay is truncated.
    decay_start = max(total_steps - decay_steps, warmup)
    return optax.join_schedules([ramp, stable, decay], [warmup, decay_start])


def cosine(peak: float, end: float = 0.0, *, total_steps: int) -> optax.Schedule:
    """Cosine decay from `peak` to `end` over the full run."""
    # optax takes the final value as a fraction of the initial one.
    if isinstance(peak, jax.Array):
        end_fraction = jnp.where(peak == 0, 0.0, end / peak)
    else:
        end_fraction = end / peak if peak else 0.0
    return optax.cosine_decay_schedule(peak, total_steps, end_fraction)


SHORTHAND_SCHEDULES: dict[str, Callable[..., optax.Schedule]] = {
    "warmup_cosine": warmup_cosine,
    "warmup_linear": warmup_linear,
    "warmup_stable_decay": warmup_stable_decay,
    "cosine": cosine,
}
