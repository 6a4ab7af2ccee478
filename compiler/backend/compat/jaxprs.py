"""Walks and evaluates jaxprs, whose form is no stable part of JAX."""

import contextlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, cast

import jax
from jax.extend import core
from jax.interpreters.partial_eval import dce_jaxpr as dce_jaxpr

# These primitives only call their jaxpr.
CALL_PRIMITIVES = {
    *("jit", "closed_call", "checkpoint", "remat2"),
    *("custom_jvp_call", "custom_vjp_call"),
}


def iter_inner_jaxprs(equation: core.JaxprEqn) -> Iterator[core.Jaxpr]:
    """Yields an equation's sub-jaxprs, such as a `scan` body or `cond` branches.

    Custom differentiation rules are not included.
    """
    for value in equation.params.values():
        candidates = value if isinstance(value, tuple | list) else (value,)
        for candidate in candidates:
            if isinstance(candidate, core.Jaxpr):
                yield candidate


def iter_equations(jaxpr: core.Jaxpr) -> Iterator[core.JaxprEqn]:
    """Yields each equation, followed by those of its sub-jaxprs."""
    for equation in jaxpr.eqns:
        yield equation
        for inner in iter_inner_jaxprs(equation):
            yield from iter_equations(inner)


def replace_equations(jaxpr: Any, equations: Sequence[core.JaxprEqn]) -> Any:
    """Returns a jaxpr with other equations."""
    return jaxpr.replace(eqns=equations)


def rewrite_equations(
    jaxpr: core.Jaxpr, rewrite: Callable[[core.JaxprEqn], core.JaxprEqn]
) -> core.Jaxpr:
    """Returns a jaxpr with `rewrite` applied to each equation, also of sub-jaxprs."""

    def visit(value: Any) -> Any:
        if isinstance(value, tuple) and any(isinstance(x, core.Jaxpr) for x in value):
            # A `cond` has its branches in a tuple, and a linear solver in a named one.
            return getattr(value, "_make", tuple)(map(visit, value))
        if not isinstance(value, core.Jaxpr):
            return value
        equations = [
            rewrite(each.replace(params={k: visit(x) for k, x in each.params.items()}))
            for each in value.eqns
        ]
        return replace_equations(value, equations)

    return cast(core.Jaxpr, visit(jaxpr))


def is_var(atom: Any) -> bool:
    """Returns whether an operand in a jaxpr is a variable, and no literal."""
    return not isinstance(atom, core.Literal)


def lift_literals(equation: core.JaxprEqn, places: Sequence[tuple[int, int]]) -> Any:
    """Returns a `checkpoint` that takes some literals of its body as further operands.

    A place is the position of an equation in the body, and that of one of its operands.
    """
    body, prevents_cse = equation.params["jaxpr"], equation.params["prevent_cse"]
    inner, literals, variables = [*body.eqns], [], []
    for position, index in places:
        operands = [*inner[position].invars]
        literals.append(operands[index])
        variables.append(core.Var(operands[index].aval))
        operands[index] = variables[-1]
        inner[position] = inner[position].replace(invars=operands)
    body = body.replace(invars=[*body.invars, *variables], eqns=inner)
    if isinstance(prevents_cse, tuple):  # It then has a flag for each operand.
        prevents_cse += (False,) * len(literals)
    params = {**equation.params, "jaxpr": body, "prevent_cse": prevents_cse}
    return equation.replace(invars=[*equation.invars, *literals], params=params)


def read_atom(atom: Any, values: Mapping[Any, Any]) -> Any:
    """Returns the value of an operand, given those of the variables."""
    return values[atom] if is_var(atom) else atom.val


def run_jaxpr(
    jaxpr: core.Jaxpr,
    arguments: Sequence[Any],
    should_inline: Callable[[core.JaxprEqn], bool] = lambda equation: False,
) -> Sequence[Any]:
    """Evaluates a jaxpr under the current mesh.

    JAX's built-in evaluator would restore the mesh that was active during tracing.

    Args:
        jaxpr: The jaxpr.
        arguments: One value per constant variable, then one per input variable.
        should_inline: Selects the `jit` calls whose bodies are evaluated in place.

    Returns:
        One value per output variable.
    """
    values = dict(zip([*jaxpr.constvars, *jaxpr.invars], arguments, strict=True))
    run_equations(jaxpr.eqns, values, should_inline)
    return [read_atom(atom, values) for atom in jaxpr.outvars]


def run_equations(
    equations: Iterable[core.JaxprEqn],
    values: dict[Any, Any],
    should_inline: Callable[[core.JaxprEqn], bool] = lambda equation: False,
) -> None:
    """Interprets equations, reading and writing the `values` of their variables."""
    for equation in equations:
        inputs = [read_atom(atom, values) for atom in equation.invars]
        # `bind` drops the named scopes, which identify collectives.
        scope = str(equation.source_info.name_stack)
        with jax.named_scope(scope) if scope else contextlib.nullcontext():
            if should_inline(equation):
                body = equation.params["jaxpr"]
                results = run_jaxpr(body.jaxpr, [*body.consts, *inputs], should_inline)
            else:
                params = equation.primitive.get_bind_params(equation.params)
                results = equation.primitive.bind(*inputs, **params)
        if not equation.primitive.multiple_results:
            results = [results]
        values.update(zip(equation.outvars, results, strict=True))


def is_marked_call(equation: core.JaxprEqn) -> bool:
    """Returns whether an equation is a call of `jit(inline=True)`."""
    return getattr(equation.params.get("inline"), "name", None) == "JAX_LATE"


def inline_marked_calls(traced: Any) -> Any:
    """Inlines the calls of `jit(inline=True)` in a result of `jax.make_jaxpr`.

    JAX itself does so only while lowering.
    """

    def run(*arguments: jax.Array) -> Sequence[jax.Array]:
        return run_jaxpr(traced.jaxpr, [*traced.consts, *arguments], is_marked_call)

    if not any(map(is_marked_call, traced.jaxpr.eqns)):
        return traced
    return jax.make_jaxpr(run)(*traced.in_avals)


def count_scan_operands(params: Mapping[str, Any]) -> tuple[int, int]:
    """Returns `(num_consts, num_carry)` from the params of a `scan` equation."""
    consts, carry, _ = params["ft_in"].unpack()
    return len(consts), len(carry)
