"""Finds integers that PyTorch would compute in 64 bits, and that overflow JAX's 32.

The part of the loss that depends only on the first batch and on the model's buffers is
computed in both widths. Its results are compared where the rest of the loss takes them
over, since an overflow before `% 1024` changes nothing.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from diamond.compiler.backend.compat import is_var, iter_equations, iter_inner_jaxprs
from diamond.compiler.backend.compat.jaxprs import CALL_PRIMITIVES
from diamond.compiler.step.task import Task
from diamond.runtime.base.console.hazards import note_hazard
from diamond.runtime.core.tasks.tracing import trace_model_state

_GROWING = {"mul", "shift_left", "integer_pow", "dot_general", "reduce_prod"}
_DTYPES = np.int32, np.int16, np.int8, np.uint8, bool, np.float32
# Larger arrays, such as the masks of attention, would take long and are no hashes.
MAX_VALUES = 2**22


class _Pair(NamedTuple):
    """A value as it is computed with 32 bits, and with 64."""

    narrow: Any
    wide: Any


def check_overflow(task: Task, read_batch: Callable[[], Any]) -> None:
    """Notes a hazard if the first batch gives the loss other integers than PyTorch."""
    if jax.config.read("jax_enable_x64"):
        return
    batch, state = read_batch(), trace_model_state(task)
    jaxpr = jax.make_jaxpr(task.loss)(state, batch)
    growing = (x for x in iter_equations(jaxpr) if x.primitive.name in _GROWING)
    if not any(getattr(x.outvars[0].aval, "dtype", None) == np.int32 for x in growing):
        return
    buffers = task.variables.init(jax.random.key(0)) if task.variables else {}
    by_path = dict(jax.tree.leaves_with_path(buffers))
    leaves = [by_path.get(path) for path, _ in jax.tree.leaves_with_path(state)]
    differences: list[bool] = []
    _evaluate(jaxpr, [*map(_pair_up, [*leaves, *jax.tree.leaves(batch)])], differences)
    if any(differences):
        note_hazard(
            "integer_overflow",
            "the model's integers overflow, since `int64` is computed in 32 bits: "
            "compute them in the data, or set `precision = fp64`",
        )


def _is_followed(x: Any) -> bool:
    return getattr(x, "dtype", None) in _DTYPES and x.size <= MAX_VALUES


def _pair_up(x: Any) -> _Pair | None:
    if not _is_followed(x):
        return None
    x = np.asarray(x)
    return _Pair(x, x.astype(np.int64) if x.dtype == np.int32 else x)


def _evaluate(
    jaxpr: Any, inputs: Sequence[_Pair | None], differences: list[bool]
) -> list[_Pair | None]:
    """Returns the results that are known, and compares the values that leave them."""
    variables = [*jaxpr.constvars, *jaxpr.invars]
    known = dict(zip(variables, [*map(_pair_up, jaxpr.consts), *inputs], strict=True))

    def read(atom: Any) -> _Pair | None:
        if is_var(atom):
            return known.get(atom)
        return _pair_up(np.asarray(atom.val, atom.aval.dtype))

    for equation in jaxpr.eqns:
        operands = [*map(read, equation.invars)]
        pairs = [x for x in operands if x is not None]
        bodies, results = [*iter_inner_jaxprs(equation)], equation.outvars
        is_followed = all(_is_followed(x.aval) for x in results) and not bodies
        if equation.primitive.name in CALL_PRIMITIVES:
            found = _evaluate(bodies[0], operands, differences)
            known.update(zip(results, found, strict=True))
            continue
        is_followed &= len(pairs) == len(operands) and not equation.effects
        has_floats = is_followed and any(x.aval.dtype == np.float32 for x in results)
        if has_floats or not is_followed:
            differences += [
                x.wide is not x.narrow and (x.wide != x.narrow).any() for x in pairs
            ]
        if is_followed:
            known.update(zip(results, _bind(equation, pairs, has_floats), strict=True))
    return [*map(read, jaxpr.outvars)]


def _bind(equation: Any, operands: Sequence[_Pair], has_floats: bool) -> list[_Pair]:
    """Computes an equation in both widths, or only once if its results are floats."""

    def bind(arrays: Iterable[Any], params: dict[str, Any]) -> list[Any]:
        results = equation.primitive.bind(*arrays, **equation.params | params)
        return [*map(np.asarray, jax.tree.leaves(results))]

    wide = narrow = bind((x.narrow for x in operands), {})
    if not has_floats:
        widened = {
            name: np.dtype(np.int64)
            for name, x in equation.params.items()
            if isinstance(x, np.dtype) and x == np.int32
        }
        with jax.enable_x64():
            wide = bind((x.wide for x in operands), widened)
    return [*map(_Pair, narrow, wide)]
