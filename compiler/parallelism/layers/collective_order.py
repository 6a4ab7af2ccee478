"""Keeps collectives inside and outside a loop from running concurrently on CPUs.

XLA's CPU runtime starts a collective as soon as the one before it has *begun*. If that
one is inside a loop, the two may then run side by side. They look alike to the runtime,
so a device can receive the data of the wrong one, wait for ever, or abort.

Only the use of a result makes an operation wait there, and a barrier does not. So the
operands of each collective pass through a selection that reads a result of the loop
before it, and each loop waits for the collectives before it in the same way.
"""

import contextlib
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp

from diamond.compiler.backend.compat import jaxprs

_COLLECTIVES = {
    "all_gather",
    "all_to_all",
    "pmax",
    "ppermute",
    "psum",
    "reduce_scatter",
}


def run_in_order(function: Callable[..., Any], *args: Any) -> Any:
    """Returns `function(*args)`, with its loops and collectives in the traced order."""
    traced, shapes = jax.make_jaxpr(function, return_shape=True)(*args)
    # Waiting for a collective whose result is unused would keep it in the program.
    is_used = [True] * len(traced.jaxpr.outvars)
    live, _ = jaxprs.dce_jaxpr(traced.jaxpr, is_used, instantiate=True)
    order = _Order()
    results = order.run(live, [*traced.consts, *jax.tree.leaves(args)])
    # The caller may send these on.
    return jax.tree.unflatten(jax.tree.structure(shapes), order.follow_loop(results))


class _Order:
    """Interprets a jaxpr, and remembers what its next loop or collective waits for."""

    def __init__(self) -> None:
        self._after_loop: jax.Array | None = None
        self._after_all = jnp.array(True)

    def follow_loop(self, arrays: Sequence[Any]) -> list[Any]:
        return [_wait(self._after_loop, x) for x in arrays]

    def run(self, jaxpr: Any, arguments: Sequence[Any]) -> list[Any]:
        values = dict(zip([*jaxpr.constvars, *jaxpr.invars], arguments, strict=True))
        for equation in jaxpr.eqns:
            if _communicates(equation):
                inputs = [jaxprs.read_atom(atom, values) for atom in equation.invars]
                # The scopes identify the collectives.
                scope = str(equation.source_info.name_stack)
                with jax.named_scope(scope) if scope else contextlib.nullcontext():
                    results = self._communicate(equation, inputs)
                values.update(zip(equation.outvars, results, strict=True))
            else:
                jaxprs.run_equations([equation], values)
        return [jaxprs.read_atom(atom, values) for atom in jaxpr.outvars]

    def _communicate(self, equation: Any, inputs: list[Any]) -> list[Any]:
        primitive, params = equation.primitive, equation.params
        is_loop = primitive.name in ("scan", "while", "cond")
        body = params.get("jaxpr", params.get("call_jaxpr"))
        if body is not None and not is_loop:
            # This is a call, or a checkpoint whose recomputation begins with a barrier.
            if params.get("differentiated") and params["prevent_cse"]:
                inputs = jax.lax.optimization_barrier(inputs)
            consts = body.consts
            return self.run(body, [*consts, *inputs])
        if is_loop:
            # A loop needs all its operands to begin, so the smallest one will do.
            at = min(range(len(inputs)), key=lambda i: jnp.size(inputs[i]) or jnp.inf)
            inputs[at] = _wait(self._after_all, inputs[at])
        else:
            inputs = self.follow_loop(inputs)
        bound = primitive.bind(*inputs, **primitive.get_bind_params(params))
        results = jax.tree.leaves(bound)
        # This is always true, which the barrier hides from XLA.
        is_done = (results[0].ravel()[0] != 0) | jax.lax.optimization_barrier(True)
        # Fused into a later reader, it would keep the result in memory until then.
        is_done = jax.lax.optimization_barrier(is_done)
        self._after_all &= is_done
        self._after_loop = is_done if is_loop else self._after_loop
        return results


def _communicates(equation: Any) -> bool:
    inner = (x for body in jaxprs.iter_inner_jaxprs(equation) for x in body.eqns)
    return equation.primitive.name in _COLLECTIVES or any(map(_communicates, inner))


def _wait(signal: jax.Array | None, x: Any) -> Any:
    return x if signal is None else jnp.where(signal, x, jnp.ones_like(x))
