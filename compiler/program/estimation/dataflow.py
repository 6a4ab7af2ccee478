"""Flattens a jaxpr into the dataflow graph that `liveness.py` analyzes.

The graph mimics the simplifications that XLA makes before it assigns buffers: calls are
inlined, reshapes alias their operand, and consecutive all-reduces are merged. Loops and
conditionals remain single operations.

Sets of operations are stored as integer bitsets, with bit i for operation i. A training
step has thousands of operations, and Python sets would take seconds.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from jax.extend import core

from diamond.compiler.backend.compat import count_scan_operands, is_var
from diamond.compiler.backend.folding.loops import MEMBER_LOOP
from diamond.compiler.program.estimation.repeats import (
    NO_REPEATS,
    IrregularError,
    IsRepeated,
    Repeats,
)

SizeFn = Callable[[Any], int]  # Maps a jaxpr variable to its size in bytes.

# Primitives whose outputs share the memory of their inputs.
_RESHAPES = {"reshape", "squeeze", "expand_dims"}
ALIASING = _RESHAPES | {"bitcast_convert_type", "copy", "name"}
ALIASING |= {"optimization_barrier", "stop_gradient"}
# Parameters under which call primitives, such as `jit`, store their body.
_BODY_PARAMS = ("jaxpr", "call_jaxpr", "fun_jaxpr", "call")


@dataclass(eq=False, slots=True)
class ArrayNode:
    """An array in the graph. `liveness.py` fills in the fields after `is_result`.

    Attributes:
        num_bytes: Size of the array, or 0 for an argument or constant.
        defined_at: Index of the producing operation, or -1 for an argument or constant.
        readers: Indices of the consuming operations.
        is_behind_barrier: Whether it passes a barrier, across which no GPU fuses.
        is_result: Whether the jaxpr returns the array.
        ancestors: Bitset of the producer and its transitive dependencies.
        stored_ancestors: Bitset of the ancestors reached through a materialized array.
            They must finish before a fused reader can compute this array.
        is_fused: Whether the array is never materialized.
        is_recomputed: Whether readers recompute the array, even if it is materialized.
    """

    num_bytes: int = 0
    defined_at: int = -1
    readers: list[int] = field(default_factory=list)
    is_behind_barrier: bool = False
    is_result: bool = False
    ancestors: int = 0
    stored_ancestors: int = 0
    is_fused: bool = False
    is_recomputed: bool = False

    @property
    def is_argument(self) -> bool:
        """Whether the array is an argument or constant, and so has no producer."""
        return self.defined_at < 0


@dataclass(eq=False, slots=True)
class OpNode:
    """One jaxpr equation, or several merged all-reduces.

    Attributes:
        name: Name of the primitive.
        params: Static parameters of the primitive, such as a loop's body.
        operands: All operands in order, with None for a literal.
        outputs: The arrays that the operation produces.
        shapes: The shapes and types of the operands, for a single equation.
        is_member_loop: Whether it is a loop over the replicas of a folded mesh.
        runs_during: Bitset of the operations during which the inputs are read:
            this one if its output is materialized, and any that it is fused into.
        is_repeated: Its entry in `Repeats.equations`, or that of the call around it.
    """

    name: str
    params: dict[str, Any]
    operands: list[ArrayNode | None]
    outputs: list[ArrayNode]
    shapes: tuple[Any, ...] = ()
    is_member_loop: bool = False
    runs_during: int = 0
    is_repeated: IsRepeated = None

    @property
    def inputs(self) -> list[ArrayNode]:
        """The operands that are not literals."""
        return [operand for operand in self.operands if operand is not None]


class Graph(NamedTuple):
    """The dataflow graph of a jaxpr.

    Attributes:
        ops: The operations in execution order.
        env: The node of each top-level jaxpr variable.
        direct_results: Results that are returned without passing through a reshape.
    """

    ops: list[OpNode]
    env: dict[core.Var, ArrayNode]
    direct_results: set[ArrayNode]


def build_graph(
    jaxpr: core.Jaxpr, count_bytes: SizeFn, repeats: Repeats = NO_REPEATS
) -> Graph:
    """Builds the graph of a jaxpr, with array sizes given by `count_bytes`."""
    env: dict[Any, ArrayNode] = {var: ArrayNode() for var in jaxpr.invars}
    reshaped_vars: set[Any] = set()
    flat: list[OpNode] = []
    _flatten_jaxpr(jaxpr, env, reshaped_vars, count_bytes, repeats, flat)
    ops = _merge_all_reduces(flat)
    for index, op in enumerate(ops):
        for array in op.inputs:
            array.readers.append(index)
        for array in op.outputs:
            array.defined_at = index
    results = [var for var in jaxpr.outvars if is_var(var)]
    for var in results:
        env[var].is_result = True
    return Graph(ops, env, {env[var] for var in results if var not in reshaped_vars})


def _flatten_jaxpr(
    jaxpr: Any,
    env: dict[Any, ArrayNode],
    reshaped_vars: set[Any],
    count_bytes: SizeFn,
    repeats: Repeats,
    ops: list[OpNode],
    is_repeated: IsRepeated = None,
) -> None:
    """Appends to `ops` with calls inlined, and updates `env` and `reshaped_vars`."""
    env.update((var, ArrayNode()) for var in jaxpr.constvars)
    for eqn in jaxpr.eqns:
        name, params = eqn.primitive.name, eqn.params
        owner = repeats.equations.get(eqn) if is_repeated is None else is_repeated
        inputs = [_get_node(atom, env) for atom in eqn.invars]
        if name == "optimization_barrier" or _is_recomputation(params):
            for array in inputs:
                array.is_behind_barrier = True
        bodies = [params[key] for key in _BODY_PARAMS if key in params]
        # The body of a Pallas kernel works on tiles, in the device's on-chip memory.
        if bodies and name not in ("scan", "while", "cond", "pallas_call"):
            # XLA inlines before it fuses, so a call boundary materializes nothing.
            body = bodies[0]
            body_env = dict(zip(body.invars, inputs, strict=True))
            _flatten_jaxpr(
                body, body_env, reshaped_vars, count_bytes, repeats, ops, owner
            )
            results = dict(zip(eqn.outvars, body.outvars, strict=True))
            env.update({var: _get_node(x, body_env) for var, x in results.items()})
            reshaped_vars.update(
                [var for var, x in results.items() if is_var(x) and x in reshaped_vars]
            )
        elif _is_alias(name, inputs):
            env.update(zip(eqn.outvars, inputs, strict=False))
            if name in _RESHAPES:
                reshaped_vars.update(eqn.outvars)
        else:
            outputs = [ArrayNode(count_bytes(var)) for var in eqn.outvars]
            is_member_loop = name == "scan" and _has_scope(eqn, MEMBER_LOOP)
            if is_member_loop:
                # The new state stays in the memory of the old, which the step donates.
                carried = inputs[count_scan_operands(params)[0] :]
                for new, old in zip(outputs, carried, strict=False):
                    new.num_bytes *= not old.is_argument
            env.update(zip(eqn.outvars, outputs, strict=True))
            operands = [env[atom] if is_var(atom) else None for atom in eqn.invars]
            shapes = tuple(atom.aval for atom in eqn.invars)
            op = OpNode(name, params, operands, outputs, shapes, is_member_loop)
            op.is_repeated = owner
            ops.append(op)


def _has_scope(equation: core.JaxprEqn, scope: str) -> bool:
    return scope in str(equation.source_info.name_stack)


def _is_recomputation(params: dict[str, Any]) -> bool:
    """Whether an operation is a `checkpoint` that JAX lowers behind a barrier."""
    return bool(params.get("differentiated") and params.get("prevent_cse"))


def _is_alias(name: str, inputs: list[ArrayNode]) -> bool:
    """Whether an operation's outputs share the memory of its leading operands."""
    # `remat` rounds what it saves to its own precision, which copies no argument.
    if name == "reduce_precision":
        return not inputs[0].num_bytes
    return name in ALIASING or name == "rejoin"


def _get_node(atom: Any, env: dict[Any, ArrayNode]) -> ArrayNode:
    """Returns the node of a variable, or a new constant node for a literal."""
    return env[atom] if is_var(atom) else ArrayNode()


def _merge_all_reduces(ops: Iterable[OpNode]) -> list[OpNode]:
    """Combines adjacent, independent all-reduces into single operations."""
    merged: list[OpNode] = []
    for op in ops:
        is_psum = op.name in ("psum", "psum_invariant")
        follows_psum = is_psum and merged and merged[-1].name == op.name
        # An all-reduce cannot be merged with one whose output it reads.
        if follows_psum and set(op.inputs).isdisjoint(merged[-1].outputs):
            is_large = any(x.size > 1 for x in op.shapes)
            if is_large and op.is_repeated != merged[-1].is_repeated:
                raise IrregularError("an all-reduce joins several blocks")
            merged[-1].operands += op.operands
            merged[-1].outputs += op.outputs
        else:
            merged.append(op)
    return merged
