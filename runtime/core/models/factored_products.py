"""Runs a trace again, with LoRA's factors beside the values that a matrix leads to.

The factors follow the matrix through casts, transposes, reshapes, slices, calls and
scans. A product applies them in turn, and any other operation gets the merged matrix.
`traced_adapters.py` describes their layout.
"""

import string
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from diamond.compiler.backend.compat import (
    count_scan_operands,
    is_var,
    read_atom,
    run_equations,
)
from diamond.compiler.step.task import gather_batch
from diamond.runtime.core.models.roles.parameters import match_reshaped_dims
from diamond.runtime.core.models.weight_trace import is_gather

# These change neither the values of an array nor their places.
_COPIES = {"sharding_constraint", "name", "copy"}


class Adapted(NamedTuple):
    """A value that is made from a frozen matrix, and the factors in the same layout."""

    base: jax.Array
    a: jax.Array
    b: jax.Array

    def merge(self, scale: float) -> jax.Array:
        """Returns the value for the matrix with its update."""
        update = jnp.einsum("...r,...r->...", self.a, self.b)
        return (self.base + scale * update).astype(self.base.dtype)


def run_factored(jaxpr: Any, arguments: Sequence[Any], scale: float) -> list[Any]:
    """Evaluates a jaxpr, given its constants and inputs, some of them `Adapted`."""
    values = dict(zip([*jaxpr.constvars, *jaxpr.invars], arguments, strict=True))
    for equation in jaxpr.eqns:
        operands = [read_atom(x, values) for x in equation.invars]
        if is_gather(equation):
            results = [gather_batch(operands[0])]
        elif any(isinstance(x, Adapted) for x in operands):
            results = _run_adapted(equation, operands, scale)
        else:
            results = _run(equation, operands)
        values.update(zip(equation.outvars, results, strict=True))
    return [read_atom(x, values) for x in jaxpr.outvars]


def merge_all(values: Sequence[Any], scale: float) -> list[Any]:
    """Returns the values with a plain array for each `Adapted`."""
    return [x.merge(scale) if isinstance(x, Adapted) else x for x in values]


def _run(equation: Any, operands: Sequence[Any]) -> list[Any]:
    pairs = zip(equation.invars, operands, strict=True)
    values = {atom: x for atom, x in pairs if is_var(atom)}
    run_equations([equation], values)
    return [values[x] for x in equation.outvars]


def _run_adapted(equation: Any, operands: list[Any], scale: float) -> list[Any]:
    name, params = equation.primitive.name, equation.params

    def call(*arguments: Any) -> list[Any]:
        body = params.get("jaxpr") or params["call_jaxpr"]
        return run_factored(body, [*body.consts, *arguments], scale)

    if name in ("jit", "closed_call"):
        return call(*operands)
    if name in ("checkpoint", "remat2"):
        options = {
            "policy": params["policy"],
            "prevent_cse": bool(params["prevent_cse"]),
        }
        return [*jax.checkpoint(call, **options)(*operands)]
    if name == "scan":
        return _scan(params, call, operands, scale)
    [place, *others] = (i for i, x in enumerate(operands) if isinstance(x, Adapted))
    weight = operands[place]
    plain = [*operands[:place], weight.base, *operands[place + 1 :]]
    if name == "dot_general" and not others:
        [y] = _run(equation, plain)
        update = _multiply(
            operands[1 - place], weight, place, params["dimension_numbers"]
        )
        if update is not None:
            return [y + (scale * update).astype(y.dtype)]
    elif place == 0 and not others:
        factors = [_move(equation, operands, x) for x in (weight.a, weight.b)]
        if all(factors):
            return [*map(Adapted, _run(equation, plain), *factors)]
    return _run(equation, merge_all(operands, scale))


def _scan(params: Any, call: Any, operands: list[Any], scale: float) -> list[Any]:
    start, count = count_scan_operands(params)

    def is_stacked(x: Any) -> bool:
        return all(len(leaf) == params["length"] for leaf in jax.tree.leaves(x))

    def turn(carry: list[Any], rows: list[Any]) -> tuple[list[Any], list[Any]]:
        results = merge_all(call(*operands[:start], *carry, *rows), scale)
        return results[:count], results[count:]

    carry = merge_all(operands[start : start + count], scale)
    stacks = [x if is_stacked(x) else x.merge(scale) for x in operands[start + count :]]
    options = {name: params[name] for name in ("length", "reverse", "unroll")}
    carry, results = jax.lax.scan(turn, carry, stacks, **options)
    return [*carry, *results]


def _move(equation: Any, operands: list[Any], factor: jax.Array) -> list[jax.Array]:
    """Does to a factor what an equation does to its matrix, or else returns nothing."""
    name, params = equation.primitive.name, equation.params
    old, new = operands[0].base.shape, equation.outvars[0].aval.shape
    is_whole = [own == size for own, size in zip(factor.shape, old, strict=False)]
    rank = factor.shape[-1]
    match name:
        case _ if name in _COPIES:
            return [factor]
        case "convert_element_type" if jnp.dtype(params["new_dtype"]).itemsize > 1:
            # A model that quantizes its matrix does so to the merged one later, too.
            return [factor]
        case "transpose":
            return [factor.transpose(*params["permutation"], len(old))]
        case "reshape" | "squeeze" if (
            params.get("dimensions") is None or name != "reshape"
        ):
            kinds = [
                {is_whole[x] for x in dims} for dims in match_reshaped_dims(old, new)
            ]
            if all(len(kind) < 2 for kind in kinds):
                sizes = (n if True in x else 1 for n, x in zip(new, kinds, strict=True))
                return [factor.reshape(*sizes, rank)]
        case "slice" if params["strides"] is None:
            bounds = zip(params["start_indices"], params["limit_indices"], strict=True)
            pairs = zip(bounds, is_whole, strict=True)
            return [
                factor[*(slice(*x) if whole else slice(None) for x, whole in pairs)]
            ]
        case "dynamic_slice":
            for dim, (start, size) in enumerate(zip(operands[1:], new, strict=True)):
                if is_whole[dim] and size < old[dim]:
                    factor = jax.lax.dynamic_slice_in_dim(factor, start, size, dim)
            return [factor]
        case "unstack" if is_whole[params["axis"]]:
            return [*jnp.unstack(factor, axis=params["axis"])]
    return []


def _multiply(x: Any, weight: Adapted, place: int, numbers: Any) -> jax.Array | None:
    """Returns `(x a) b` for a `dot_general`, or None if it sums over the outputs."""
    (own_summed, summed), (own_shared, shared) = (
        (pair[place], pair[1 - place]) for pair in numbers
    )
    if any(weight.b.shape[dim] > 1 for dim in own_summed):
        return None
    of_x = string.ascii_lowercase[: jnp.ndim(x)]
    joined = dict(zip((*own_summed, *own_shared), (*summed, *shared), strict=True))
    of_w = "".join(
        of_x[joined[dim]] if dim in joined else string.ascii_uppercase[dim]
        for dim in range(weight.base.ndim)
    )
    batch = "".join(of_x[dim] for dim in shared)
    free_x = "".join(c for dim, c in enumerate(of_x) if dim not in (*summed, *shared))
    free_w = "".join(filter(str.isupper, of_w))
    result = batch + (free_x + free_w if place else free_w + free_x)
    a, b = (factor.astype(weight.base.dtype) for factor in (weight.a, weight.b))
    # `einsum` broadcasts the dims of length 1.
    low_rank = jnp.einsum(f"{of_x},{of_w}Z->{result}Z", x, a)
    return jnp.einsum(f"{result}Z,{of_w}Z->{result}", low_rank, b)
