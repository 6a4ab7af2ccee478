"""Finds how the equations of a per-device jaxpr depend on mesh axes.

`split_jaxpr` uses this to decide where to cut a jaxpr, and how to lay out the values
that pass from one subprogram to the next.
"""

from collections import defaultdict
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
from jax.extend.core import Jaxpr, JaxprEqn, Var
from jax.sharding import PartitionSpec

from diamond.compiler.backend.compat import iter_inner_jaxprs, run_jaxpr
from diamond.compiler.plan import CollectiveKind

COLLECTIVE_KINDS: dict[str, CollectiveKind] = {
    "psum": "all-reduce",
    "pmax": "all-reduce",
    "all_gather": "all-gather",
    "all_to_all": "all-to-all",
    "reduce_scatter": "reduce-scatter",
    "ppermute": "collective-permute",
}
# Primitives whose result is replicated along the axes they communicate over.
_REPLICATING_PRIMITIVES = {"psum", "pmax", "all_gather"}


class EquationGroups(NamedTuple):
    """The equations of a jaxpr, keyed by the index of their subprogram."""

    local_equations: dict[int, list[JaxprEqn]]
    collectives: dict[int, list[JaxprEqn]]
    rank_vars: list[Var]  # outputs of `axis_index` along the split axis


def inline_calls(
    traced: Any, axis_env: Sequence[tuple[str, int]], inlines_all: bool = False
) -> Any:
    """Replaces each `jit` call that uses a mesh axis with the equations inside it.

    `SplitJaxpr` can only cut between top-level equations, and it depends on JAX's
    version whether `jit(inline=True)` leaves a call in a jaxpr.

    Args:
        traced: A result of `jax.make_jaxpr`.
        axis_env: The names and sizes of the axes that it was traced with.
        inlines_all: Whether to replace the other calls too, which may join layers.
    """

    # Inner axes count too: all outputs of a call would seem to vary along them.
    def should_inline(equation: JaxprEqn) -> bool:
        is_call = equation.primitive.name == "jit"
        return is_call and (inlines_all or bool(_find_axis_names(equation)))

    def run(*arguments: jax.Array) -> Sequence[jax.Array]:
        return run_jaxpr(traced.jaxpr, [*traced.consts, *arguments], should_inline)

    if not any(map(should_inline, traced.jaxpr.eqns)):
        return traced
    return jax.make_jaxpr(run, axis_env=axis_env)(*traced.in_avals)


def group_by_depth(body: Jaxpr, split_axis: str) -> EquationGroups:
    """Assigns each equation to the first subprogram in which its inputs are known."""
    groups = EquationGroups(defaultdict(list), defaultdict(list), [])
    depths: dict[Var, int] = defaultdict(int)
    for equation in body.eqns:
        name = equation.primitive.name
        depth = max((depths[v] for v in filter_vars(equation.invars)), default=0)
        if split_axis not in _find_axis_names(equation):
            groups.local_equations[depth].append(equation)
        elif name == "axis_index":
            # The axis has size 1 on the member's mesh, so the compiled index would
            # always be 0. `SplitJaxpr` passes the real rank as an input instead.
            groups.rank_vars.extend(equation.outvars)
        elif name in COLLECTIVE_KINDS:
            groups.collectives[depth].append(equation)
            depth += 1
        else:
            raise ValueError(
                f"collectives over `{split_axis}` are unsupported inside `{name}`"
            )
        depths |= dict.fromkeys(equation.outvars, depth)
    return groups


def find_varying_axes(
    body: Jaxpr, in_specs: Sequence[PartitionSpec], inner_axes: Sequence[str]
) -> dict[Var, tuple[str, ...]]:
    """Returns, for each variable, the inner mesh axes along which it may vary."""
    varying: dict[Var, set[str]] = {var: set() for var in body.constvars}
    for var, spec in zip(body.invars, in_specs, strict=True):
        varying[var] = flatten_axis_names(*spec)
    for equation in body.eqns:
        axes = {name for var in filter_vars(equation.invars) for name in varying[var]}
        if equation.primitive.name in _REPLICATING_PRIMITIVES:
            axes -= _find_axis_names(equation)
        else:
            # Any other use of an axis, e.g. `axis_index` or a loop that contains a
            # collective, is conservatively assumed to make the result vary.
            axes |= _find_axis_names(equation)
        varying |= dict.fromkeys(equation.outvars, axes)
    return {
        var: tuple(name for name in inner_axes if name in axes)
        for var, axes in varying.items()
    }


def list_defined_vars(equations: Sequence[JaxprEqn]) -> list[Var]:
    """Returns the outputs of `equations`, in order."""
    return [var for equation in equations for var in equation.outvars]


def find_free_vars(equations: Sequence[JaxprEqn], results: Sequence[Any]) -> list[Var]:
    """Returns the variables read by `equations` or `results` but defined elsewhere."""
    defined = set(list_defined_vars(equations))
    atoms = [v for equation in equations for v in equation.invars] + list(results)
    return [v for v in dict.fromkeys(filter_vars(atoms)) if v not in defined]


def filter_vars(atoms: Sequence[Any]) -> list[Var]:
    """Returns the variables among `atoms`, skipping literals."""
    return [atom for atom in atoms if isinstance(atom, Var)]


def _find_axis_names(equation: JaxprEqn) -> set[str]:
    """Returns the mesh axes used by an equation, including its nested jaxprs."""
    params = equation.params
    names = flatten_axis_names(params.get("axes"), params.get("axis_name"))
    for jaxpr in iter_inner_jaxprs(equation):
        for inner_equation in jaxpr.eqns:
            names |= _find_axis_names(inner_equation)
    return names


def flatten_axis_names(*axes: object) -> set[str]:
    """Collects names from arguments that are None, an axis or a sequence of axes."""
    # Reductions such as `reduce_sum` also have an `axes` parameter, holding integers.
    return {name for name in jax.tree.leaves(axes) if isinstance(name, str)}
