"""Builds optimizers that read some hyperparameters, or *numbers*, from their state.

One compiled step then serves every value: a sweep sets the numbers before a trial, and
a population gives each member its own. They are saved and copied with the state.
"""

import functools
from collections.abc import Callable, Iterable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from diamond.compiler.backend.compat import dce_jaxpr
from diamond.compiler.parallelism.whole_matrices import ParamLayout
from diamond.compiler.step.task import Numbers, Params, Task
from diamond.compiler.step.varied_state import VariedState
from diamond.dsl.vocabulary.optax.signatures import is_own_optimizer
from diamond.dsl.vocabulary.optax.varied import find_number
from diamond.dsl.vocabulary.training import Call


def vary_task(task: Task, optimizer: Call, paths: Iterable[str]) -> Task:
    """Returns `task` with the numbers at `paths` in the state of its optimizer.

    Args:
        task: A task that was built with the scheme's `optimizer`.
        optimizer: That optimizer, whose numbers are the initial ones.
        paths: Paths as in `--set`, for which `can_be_state` holds.

    Raises:
        ValueError: If the optimizer comes from Python, or a number cannot be state.
    """
    paths = tuple(paths)
    if not paths:
        return task
    traits = task.optimizer_traits
    if traits.rebuild is None:
        raise ValueError(
            f"`{paths[0]}` varies, but an optimizer from Python replaces the scheme's: "
            "pass none, and name it in `train`, with `@diamond.optimizer`"
        )
    named = traits.rebuild
    for path in paths if is_own_optimizer(optimizer.name) else ():
        if (found := find_number(optimizer, path)) and _is_constant(task, *found):
            raise ValueError(
                f"`{path}` cannot change during a run, since `{optimizer.name}` reads "
                "it in Python or to initialize its state: search it with a sweep"
            )

    def build(layout: ParamLayout | None = None) -> optax.GradientTransformation:
        return vary_optimizer(functools.partial(named, layout), optimizer, paths)

    traits = traits._replace(for_shards=build if traits.for_shards else None)
    return task._replace(optimizer=build(), optimizer_traits=traits)


def _is_constant(task: Task, keywords: tuple[str, ...], number: float) -> bool:
    """Whether the optimizer refuses an array here, or keeps it from its start."""

    def start(value: jax.Array, params: Params) -> optax.OptState:
        assert task.optimizer_traits.rebuild
        optimizer = task.optimizer_traits.rebuild(None, {keywords: value})
        optimizer.update(params, state := optimizer.init(params), params)
        return state

    try:
        jaxpr = jax.make_jaxpr(start)(number, task.abstract_params()).jaxpr
    except Exception:  # The user's code may raise anything.
        return True
    return bool(dce_jaxpr(jaxpr, [True] * len(jaxpr.outvars))[1][0])


def vary_optimizer(
    build: Callable[[Numbers], optax.GradientTransformation],
    optimizer: Call,
    paths: Iterable[str],
) -> optax.GradientTransformation:
    """Returns the optimizer that `build` makes of the state's numbers in each step."""
    keywords, written = {}, {}
    for path in paths:
        if (found := find_number(optimizer, path)) is None:
            raise ValueError(f"`{path}` is a constant of `{optimizer.name}`")
        keywords[path], written[path] = found

    def init(params: Params) -> VariedState:
        dtype = jnp.result_type(jnp.float32, *jax.tree.leaves(params))
        numbers = {
            path: jnp.asarray(value, dtype).view(f"u{dtype.itemsize}")
            for path, value in written.items()
        }
        return VariedState(numbers, build({}).init(params))

    def update(gradients: Params, state: VariedState, params: Params = None) -> Any:
        numbers = {
            keywords[path]: bits.view(f"f{bits.dtype.itemsize}")
            for path, bits in state.numbers.items()
        }
        updates, inner = build(numbers).update(gradients, state.inner, params)
        # Unlike a Python number, an array widens the 16-bit moments that it multiplies.
        inner = jax.tree.map(_cast_like, inner, state.inner)
        return updates, state._replace(inner=inner)

    return optax.GradientTransformation(init, update)


def _cast_like(new: jax.Array, old: jax.Array) -> jax.Array:
    return new if new.dtype == old.dtype else new.astype(old.dtype)
