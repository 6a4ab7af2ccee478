"""Runs a member's jaxpr inside the `vmap`s, with the folded axes' collectives replaced.

An equation that names no folded axis is bound as it is, in a loop if `vmap` cannot map
it. Control flow that names one in its body is built again around the replaced
collectives.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any

from jax import lax
from jax.custom_batching import sequential_vmap
from jax.extend.core import Jaxpr, JaxprEqn

from diamond.compiler.backend.compat import (
    count_scan_operands,
    is_var,
    read_atom,
    run_equations,
)
from diamond.compiler.backend.folding.collectives import (
    Members,
    is_replaced,
    run_collective,
)
from diamond.compiler.backend.folding.equations import (
    iter_nested,
    names_axes,
    read_axes,
)
from diamond.compiler.backend.folding.layout import Role
from diamond.compiler.backend.folding.loops import run_in_loops

Arrays = Sequence[Any]
# Computes a jaxpr of an equation's parameters, from its arguments.
Call = Callable[[Any, Arrays], Arrays]


def run_folded(
    equations: Iterable[JaxprEqn], values: dict[Any, Any], members: Members
) -> None:
    """Interprets equations, reading and writing the `values` of their variables."""

    def call(jaxpr: Any, arguments: Arrays) -> Arrays:
        constants = jaxpr.consts
        variables = [*jaxpr.constvars, *jaxpr.invars]
        inner = dict(zip(variables, [*constants, *arguments], strict=True))
        run_folded(jaxpr.eqns, inner, members)
        return [read_atom(atom, inner) for atom in jaxpr.outvars]

    for equation in equations:
        if _branches_by_stage(equation, members):
            depth, needed = len(members.loopable), set(equation.outvars)
            run_in_loops(run_folded, [equation], values, members, depth, needed, {})
            continue
        nested = list(iter_nested([equation]))
        if not any(is_replaced(each, members) for each in nested):
            if any(map(_needs_loop, nested)):
                _run_in_sequence(equation, values)
            else:
                run_equations([equation], values)
            continue
        operands = [read_atom(atom, values) for atom in equation.invars]
        results: Arrays
        if read_axes(equation):
            results = run_collective(equation, operands, members)
        else:
            rebuild = _CONTROL_FLOW.get(equation.primitive.name, _inline)
            results = rebuild(equation.params, operands, call)
        values.update(zip(equation.outvars, results, strict=True))


def _needs_loop(equation: JaxprEqn) -> bool:
    """Returns whether `vmap` refuses an equation of a user's model, or changes it."""
    name = equation.primitive.name
    if name in ("pure_callback", "ffi_call"):
        return equation.params["vmap_method"] is None
    # A mapped `cond` runs all of its branches, and thus also the callbacks in them.
    has_effects = name in ("debug_callback", "debug_print", "io_callback")
    return has_effects or name == "ragged_dot_general"


def _run_in_sequence(equation: JaxprEqn, values: dict[Any, Any]) -> None:
    """Computes an equation without collectives for one member after another."""
    inputs = list(dict.fromkeys(filter(is_var, equation.invars)))

    def compute(arrays: Arrays) -> Arrays:
        own = dict(zip(inputs, arrays, strict=True))
        run_equations([equation], own)
        return [own[x] for x in equation.outvars]

    results = sequential_vmap(compute)([values[x] for x in inputs])
    values.update(zip(equation.outvars, results, strict=True))


def _branches_by_stage(equation: JaxprEqn, members: Members) -> bool:
    """Returns whether an equation chooses a pipeline's pass, which a loop should do.

    Under `vmap`, every stage would compute all branches, and then select one result.
    """
    axes = members.loopable
    return (
        equation.primitive.name == "cond"
        and any(members.axes[name].role is Role.STAGES for name in axes)
        and any(x.primitive.name == "dot_general" for x in iter_nested([equation]))
        and not names_axes(equation, axes, counts_ranks=False)
    )


def _inline(params: Mapping[str, Any], operands: Arrays, call: Call) -> Arrays:
    """Runs the body of a call. Nothing differentiates a step, so no rule is lost."""
    [body] = [value for value in params.values() if isinstance(value, Jaxpr)]
    return call(body, operands)


def _rematerialize(params: Mapping[str, Any], operands: Arrays, call: Call) -> Arrays:
    # JAX lowers a `checkpoint` in the same way. Without the barrier, XLA would find the
    # same computation in the forward pass, and keep its results instead.
    flags, operands = params["prevent_cse"], list(operands)
    if not isinstance(flags, tuple):
        flags = (flags,) * len(operands)
    positions = [i for i, flag in enumerate(flags) if flag and params["differentiated"]]
    if positions:
        hidden = lax.optimization_barrier([operands[i] for i in positions])
        for position, x in zip(positions, hidden, strict=True):
            operands[position] = x
    return call(params["jaxpr"], operands)


def _scan(params: Mapping[str, Any], operands: Arrays, call: Call) -> Arrays:
    num_constants, num_carried = count_scan_operands(params)
    constants, operands = operands[:num_constants], operands[num_constants:]

    def body(carry: Arrays, rows: Arrays) -> tuple[Arrays, Arrays]:
        results = call(params["jaxpr"], [*constants, *carry, *rows])
        return results[:num_carried], results[num_carried:]

    carry, stacked = lax.scan(
        body,
        operands[:num_carried],
        operands[num_carried:],
        length=params["length"],
        reverse=params["reverse"],
        unroll=params["unroll"],
    )
    return [*carry, *stacked]


def _while(params: Mapping[str, Any], operands: Arrays, call: Call) -> Arrays:
    first = params["cond_nconsts"]
    second = first + params["body_nconsts"]
    return lax.while_loop(
        lambda carry: call(params["cond_jaxpr"], [*operands[:first], *carry])[0],
        lambda carry: call(params["body_jaxpr"], [*operands[first:second], *carry]),
        operands[second:],
    )


def _switch(params: Mapping[str, Any], operands: Arrays, call: Call) -> Arrays:
    branches = [partial(call, branch) for branch in params["branches"]]
    results: Arrays = lax.switch(operands[0], branches, operands[1:])
    return results


_CONTROL_FLOW = {
    "remat2": _rematerialize,
    "scan": _scan,
    "while": _while,
    "cond": _switch,
}
