"""Lets a CPU update a weight and its optimizer's state in one pass over memory.

XLA computes AdamW in three loops: one for each moment, and one for the weight. They
read seven arrays, where a single loop reads four. This module traces any optimizer,
finds the arithmetic that leads to a weight's new arrays, and makes one loop of it. All
else, such as a schedule or the gradient's norm, is computed before that loop.

The loop rounds differently, and gains only if the step donates its state. It is
therefore traced only under `fuse_updates`. Estimates and sites see the plain optimizer.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn
from jax.sharding import Mesh

from diamond.compiler.backend.compat import get_optimization_limits, is_on_cpus
from diamond.compiler.backend.compat.fusion import overwrite_in_one_loop
from diamond.compiler.backend.compat.jaxprs import (
    is_var,
    read_atom,
    run_equations,
    run_jaxpr,
)
from diamond.compiler.backend.processor import is_tuned_for_avx512

# The arrays of a smaller weight stay in the cache from one loop to the next.
MIN_SIZE = 2**16
_ARITHMETIC = {"add", "sub", "mul", "div", "neg", "square", "sqrt", "rsqrt"}
_PIECEWISE = {"abs", "sign", "max", "min"}
_is_enabled = ContextVar("fuses_updates", default=False)


@contextmanager
def fuse_updates(mesh: Mesh) -> Iterator[None]:
    """Declares that a whole step is traced here, to be compiled for `mesh`."""
    # For several devices, XLA forgets which arrays a loop overwrites, and copies them.
    token = _is_enabled.set(
        mesh.size == 1 and is_on_cpus(mesh) and is_tuned_for_avx512()
    )
    try:
        yield
    finally:
        _is_enabled.reset(token)


def should_fuse(params: Any) -> bool:
    """Returns whether the update of these parameters should use `run_fused`."""
    return (
        _is_enabled.get()
        # Under a limit, a short build matters most, and fusing takes further traces.
        and not get_optimization_limits()
        and any(x.size >= MIN_SIZE for x in jax.tree.leaves(params))
    )


def run_fused(update: Callable[[Any, Any], Any], params: Any, state: Any) -> Any:
    """Returns `update(params, state)`, whose result is `(params, state, *more)`."""
    leaves = jax.tree.leaves((params, state))
    nested, shapes = jax.make_jaxpr(update, return_shape=True)(params, state)

    def run_inlined(*arrays: jax.Array) -> Any:
        arguments = [*nested.consts, *arrays]
        return run_jaxpr(nested.jaxpr, arguments, lambda x: x.primitive.name == "jit")

    traced = jax.make_jaxpr(run_inlined)(*leaves)
    jaxpr = traced.jaxpr
    variables = [*jaxpr.constvars, *jaxpr.invars]
    values = dict(zip(variables, [*traced.consts, *leaves], strict=True))
    # This supplies the loops' inputs. The compiler drops whatever the loops replace.
    run_equations(jaxpr.eqns, values)
    sources = {x.outvars[0]: x for x in jaxpr.eqns if _is_fusible(x)}
    successors = {
        old: new
        for old, new in zip(jaxpr.invars, jaxpr.outvars, strict=False)
        if is_var(new) and new in sources and old.aval == new.aval
    }
    for weight in jaxpr.invars[: len(jax.tree.leaves(params))]:
        if weight not in successors:
            continue
        # The state of a weight consists of those arrays that its new value reads.
        _, inputs = _trace_back([successors[weight]], sources)
        olds = [x for x in inputs if x in successors and x.aval == weight.aval]
        if weight in olds and len(olds) > 1:
            _run_loop(olds, [successors.pop(x) for x in olds], sources, values)
    # A constant result is a Python scalar in a jaxpr, but a state consists of arrays.
    results = [jnp.asarray(read_atom(x, values)) for x in jaxpr.outvars]
    return jax.tree.unflatten(jax.tree.structure(shapes), results)


def _is_fusible(equation: JaxprEqn) -> bool:
    """Returns whether an equation is simple, elementwise, large and in fp32."""
    name = equation.primitive.name
    avals: list[Any] = [x.aval for x in (*equation.invars, *equation.outvars)]
    is_simple = (
        name in _ARITHMETIC | _PIECEWISE
        or (name == "integer_pow" and equation.params["y"] in (1, 2))
        or (name == "broadcast_in_dim" and not avals[0].shape)
        # XLA aborts if an array of conditions enters the loop from outside.
        or (name == "select_n" and not avals[0].shape)
    )
    return (
        is_simple
        and avals[-1].size >= MIN_SIZE
        and all(x.dtype.name in ("float32", "bool") for x in avals)
    )


def _trace_back(
    results: Sequence[Any], sources: Mapping[Any, JaxprEqn]
) -> tuple[list[JaxprEqn], list[Any]]:
    """Returns the equations of `sources` that `results` need, and their inputs."""
    needed: dict[Any, None] = {}  # Each variable follows those that it is made of.

    def visit(atom: Any) -> None:
        if is_var(atom) and atom not in needed:
            for operand in sources[atom].invars if atom in sources else ():
                visit(operand)
            needed[atom] = None

    for result in results:
        visit(result)
    equations = [sources[x] for x in needed if x in sources]
    return equations, [x for x in needed if x not in sources]


def _run_loop(
    olds: list[Any],
    news: list[Any],
    sources: Mapping[Any, JaxprEqn],
    values: dict[Any, Any],
) -> None:
    """Computes the `values` of `news` again, in one loop that overwrites `olds`."""
    equations, inputs = _trace_back(news, sources)
    others = [x for x in inputs if x not in olds]

    def compute(*arrays: jax.Array) -> list[jax.Array]:
        local = dict(zip([*olds, *others], arrays, strict=True))
        run_equations(equations, local)
        return [local[x] for x in news]

    overwritten = overwrite_in_one_loop(
        function=compute,
        targets=[values[x] for x in olds],
        others=[values[x] for x in others],
    )
    values.update(zip(news, overwritten, strict=True))
