"""Lets one device's step call a function of whole arrays, which XLA partitions.

A step is written for one device, inside a `shard_map` over all axes. JAX cannot hand an
axis back to XLA's partitioner from there. So `call_globally` only leaves a mark in the
trace, and `map_around_calls` cuts the step at each mark:

    before the call   manual over every axis
    the call          automatic over the axes that it names, manual over the others
    after the call    manual over every axis

The cuts cost nothing at run time, since XLA fuses across them once it has partitioned.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import jax
from jax.extend import core
from jax.sharding import AbstractMesh, Mesh, PartitionSpec

from diamond.compiler.backend.compat import (
    dce_jaxpr,
    is_var,
    read_atom,
    run_equations,
)
from diamond.compiler.backend.folding import Folding
from diamond.compiler.step.xla_partition import XlaPartition

Tree = Any
# Maps a device's function over all axes, given the specs of its arguments and results.
ShardMap = Callable[[Callable[..., Tree], Tree, Tree], Callable[..., Tree]]


@dataclass(frozen=True, eq=False)
class GlobalFunction:
    """A function of arrays that have all shards along the axes of `partition`.

    Attributes:
        function: Maps a tuple of trees to a tree.
        partition: The axes that XLA partitions.
        scope: Labels the collectives that XLA inserts.
        in_specs: How the devices divide each array of the arguments.
        out_specs: How they divide each array of the result.
        shards: The shapes of one device's part of the result.
    """

    function: Callable[..., Tree]
    partition: XlaPartition
    scope: str
    in_specs: Tree
    out_specs: Tree
    shards: Tree


_call_p = core.Primitive("global_call")
_call_p.multiple_results = True
_call_p.def_abstract_eval(
    lambda *_, callee: [
        jax.core.ShapedArray(x.shape, x.dtype) for x in jax.tree.leaves(callee.shards)
    ]
)


def call_globally(callee: GlobalFunction, *shards: Tree) -> Tree:
    """Returns this device's part of a function's result, given its part of the input.

    It must be traced by `map_around_calls`, and outside of any loop or `jit`.
    """
    results = _call_p.bind(*jax.tree.leaves(shards), callee=callee)
    return jax.tree.unflatten(jax.tree.structure(callee.shards), results)


def map_around_calls(
    shard_map: ShardMap,
    mesh: Mesh | AbstractMesh,
    folding: Folding,
    body: Callable[..., Tree],
    in_specs: Tree,
    out_specs: Tree,
) -> Callable[..., Tree]:
    """Returns `shard_map(body, in_specs, out_specs)`, for a body with such calls."""

    def run(*arguments: Tree) -> Tree:
        traced, shapes = _trace_member(shard_map, body, in_specs, arguments)
        jaxpr, _ = dce_jaxpr(traced.jaxpr, [True] * len(traced.out_avals), True)
        pieces = _Pieces(shard_map, mesh, jaxpr, traced.consts)
        pieces.add(jaxpr.invars, arguments, jax.tree.broadcast(in_specs, arguments))
        for position, equation in enumerate(jaxpr.eqns):
            if equation.primitive is not _call_p:
                continue
            callee = equation.params["callee"]
            operands = pieces.run_until(position, equation.invars, callee.in_specs)
            mapped = callee.partition.shard_map(
                callee.function,
                mesh,
                callee.in_specs,
                callee.out_specs,
                folding,
                callee.scope,
            )
            pieces.add(equation.outvars, mapped(*operands), callee.out_specs)
        specs = jax.tree.broadcast(out_specs, shapes)
        return pieces.run_until(len(jaxpr.eqns), jaxpr.outvars, specs)

    return run


def _trace_member(
    shard_map: ShardMap, body: Callable[..., Tree], in_specs: Tree, arguments: Tree
) -> tuple[Any, Tree]:
    """Returns the trace of one member's function, and the shapes of its results."""
    traces = []

    # Code asks for its axes and its kind of device, so it is traced inside the map.
    def trace(*parts: Tree) -> None:
        traces.append(jax.make_jaxpr(body, return_shape=True)(*parts))

    jax.eval_shape(shard_map(trace, in_specs, None), *arguments)
    return traces[0]


class _Pieces:
    """Runs a member's trace over the mesh, from one global call to the next."""

    def __init__(
        self,
        shard_map: ShardMap,
        mesh: Mesh | AbstractMesh,
        jaxpr: Any,
        constants: Sequence[Any],
    ) -> None:
        self._shard_map, self._jaxpr, self._start = shard_map, jaxpr, 0
        self._constants = dict(zip(jaxpr.constvars, constants, strict=True))
        # Whatever passes a call without being its operand may differ on each device.
        self._stacked_spec = PartitionSpec(mesh.axis_names)
        self._stacked: dict[Any, jax.Array] = {}
        self._arrays: dict[Any, tuple[jax.Array, PartitionSpec]] = {}

    def add(self, atoms: Sequence[Any], arrays: Tree, specs: Tree) -> None:
        """Notes the global arrays of which a member knows its parts as `atoms`."""
        leaves = jax.tree.leaves(arrays), jax.tree.leaves(specs)
        for atom, array, spec in zip(atoms, *leaves, strict=True):
            if is_var(atom):
                self._arrays.setdefault(atom, (array, spec))

    def run_until(self, stop: int, atoms: Sequence[Any], specs: Tree) -> Tree:
        """Runs the equations before `stop`, and returns `atoms` in the tree `specs`."""
        equations, later = self._jaxpr.eqns[self._start : stop], self._jaxpr.eqns[stop:]
        self._start = stop + 1
        needed = _collect_inputs(later, self._jaxpr.outvars) if later else set()
        made = (x for equation in equations for x in equation.outvars)
        needed -= {*filter(is_var, atoms)}
        passed = [x for x in made if x in needed]
        read = _collect_inputs(equations, atoms)
        known = {x: pair for x, pair in self._arrays.items() if x in read}
        stacked = {x: array for x, array in self._stacked.items() if x in read}

        def run_member(arrays: Sequence[jax.Array], rows: Sequence[jax.Array]) -> Tree:
            values = self._constants | dict(zip(known, arrays, strict=True))
            values |= {x: row[0] for x, row in zip(stacked, rows, strict=True)}
            run_equations(equations, values)
            leaves = map(partial(read_atom, values=values), atoms)
            results = jax.tree.unflatten(jax.tree.structure(specs), leaves)
            return results, [values[x][None] for x in passed]

        in_specs = [spec for _, spec in known.values()], self._stacked_spec
        mapped = self._shard_map(run_member, in_specs, (specs, self._stacked_spec))
        results, rows = mapped([x for x, _ in known.values()], [*stacked.values()])
        self._stacked |= zip(passed, rows, strict=True)
        self.add(atoms, results, specs)
        return results


def _collect_inputs(equations: Sequence[Any], results: Sequence[Any]) -> set[Any]:
    inputs = (x for equation in equations for x in equation.invars)
    return {*filter(is_var, inputs), *filter(is_var, results)}
