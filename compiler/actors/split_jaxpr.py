"""Splits a jaxpr at its collectives over one mesh axis.

    f(x) = subprogram 0 -> collectives -> subprogram 1 -> ... -> subprogram K

Each subprogram is compiled separately, and a Python callback performs the collectives
in between. A training step written for a single mesh can therefore run with each member
(index along the axis) in a separate process, without a second implementation of any
algorithm. Collectives over the other axes stay inside the subprograms.

An equation goes to subprogram k if the longest chain of collectives it depends on has
length k. The collectives between two subprograms are thus independent of each other and
need only one round trip. The outputs that depend on no collective leave the first
subprogram, so a caller can go on with them while the collectives are under way.

Values in the jaxpr are per-device. Between subprograms, a value is a global array with
one leading *device dim* for each mesh axis along which it varies. It is replicated
along the remaining axes, and so is sent only once for all of their devices.
"""

import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn, Var
from jax.sharding import Mesh, PartitionSpec

from diamond.compiler.actors.axis_analysis import (
    COLLECTIVE_KINDS,
    filter_vars,
    find_free_vars,
    find_varying_axes,
    flatten_axis_names,
    group_by_depth,
    list_defined_vars,
)
from diamond.compiler.actors.collectives import Array, Contribution
from diamond.compiler.actors.subprogram_turns import SubprogramTurns
from diamond.compiler.backend.compat import run_jaxpr
from diamond.compiler.exchange.contract import Tree
from diamond.compiler.kernels.compiling import compile_on_call
from diamond.compiler.step.state import add_dims, drop_dims

# Sends one member's contributions to a batch of collectives and blocks until it has the
# result of each. The flag is true for the last batch of a step.
CommunicateFn = Callable[[bool, Sequence[Contribution]], Sequence[Array]]
UNKNOWN = object()  # stands for an output that depends on a collective


class Subprogram(NamedTuple):
    """A compiled part of the jaxpr, and the collectives that follow it.

    Attributes:
        run: Maps the values of `inputs` to the values of `live_outputs + operands`.
            The first subprogram appends the jaxpr's outputs that it can compute.
        inputs: Variables that the subprogram reads but does not define.
        live_outputs: Variables defined here and needed by later subprograms.
        operands: The single input of each of `collectives`.
        collectives: Collective equations to perform after the subprogram.
    """

    run: Callable[..., Sequence[jax.Array]]
    inputs: Sequence[Var]
    live_outputs: Sequence[Var]
    operands: Sequence[Var]
    collectives: Sequence[JaxprEqn]


class SubprogramTrace(NamedTuple):
    """What a subprogram computes, for estimates of its memory.

    Attributes:
        jaxpr: Its equations, from its inputs to all that it returns.
        kept: The outputs that take memory on the device.
        replies: The inputs that are results of collectives. They wait on the host, and
            are on the device only while the subprogram runs.
    """

    jaxpr: Jaxpr
    kept: Sequence[Any]
    replies: Sequence[Var]


class StartedCall(NamedTuple):
    """A call of a `SplitJaxpr` that has run up to its first collectives.

    Attributes:
        outputs: The call's outputs, with `UNKNOWN` for those that are yet to come.
        num_batches: Number of batches of collectives.
        finish: Runs the rest and returns all outputs. It can be called again if the
            communication raises, unless the jaxpr runs `in_place`.
    """

    outputs: Tree
    num_batches: int
    finish: Callable[[CommunicateFn | None], Tree]

    def map(self, function: Callable[..., Tree]) -> StartedCall:
        """Returns the call whose outputs are `function(*outputs)`."""
        finish = self.finish
        return self._replace(
            outputs=function(*self.outputs),
            finish=lambda communicate: function(*finish(communicate)),
        )


class SplitJaxpr:
    """A per-device jaxpr that runs as a sequence of lazily compiled subprograms.

    Args:
        body: The per-device computation, as it would appear inside `shard_map`.
        constants: Values of `body.constvars`.
        in_specs: One partition spec per input of `body`.
        out_specs: A pytree with one partition spec per output of `body`. A call returns
            the outputs in this structure.
        mesh: Device mesh of one member. Its outermost axis is the *split axis*, which
            has size 1 and whose collectives are moved to the host.
        num_donated: Number of leading inputs to donate. Ignored if `body` uses the
            host, so that a failed communication can be retried.
        in_place: Whether to donate those inputs nevertheless. Each must then have the
            shape of the output at its position, and there may be no `turns`.
        turns: Compiles the subprograms if some inputs are in host memory.

    Attributes:
        traces: The subprograms in their order, including the one after all collectives.

    Raises:
        ValueError: If a collective over the split axis is nested in a loop or a branch.
    """

    def __init__(
        self,
        body: Jaxpr,
        constants: Sequence[Any],
        *,
        in_specs: Sequence[PartitionSpec],
        out_specs: Tree,
        mesh: Mesh,
        num_donated: int,
        in_place: bool = False,
        turns: SubprogramTurns | None = None,
    ) -> None:
        split_axis, *inner_axes = mesh.axis_names
        self._body, self._mesh, self._turns = body, mesh, turns
        self.traces: list[SubprogramTrace] = []
        self._in_specs = dict(zip(body.invars, in_specs, strict=True))
        self._constants = dict(zip(body.constvars, constants, strict=True))
        self._varying_axes = find_varying_axes(body, in_specs, inner_axes)
        local_equations, collectives, self._rank_vars = group_by_depth(body, split_axis)
        self._replies = {v for x in collectives.values() for v in list_defined_vars(x)}

        self._out_specs, self._out_treedef = jax.tree.flatten(out_specs)
        late_vars = {
            var
            for depth, equations in collectives.items()
            for var in list_defined_vars([*equations, *local_equations[depth + 1]])
        }
        self._is_early = [
            bool(collectives) and late_vars.isdisjoint(filter_vars([atom]))
            for atom in body.outvars
        ]
        results = list(zip(body.outvars, self._out_specs, strict=True))
        early = [x for i, x in enumerate(results) if self._is_early[i]]
        late = [x for i, x in enumerate(results) if not self._is_early[i]]

        final_equations = local_equations[len(collectives)]
        inputs = find_free_vars(final_equations, [atom for atom, _ in late])
        # In place, an input is donated to the subprogram that computes its new value.
        given_up = body.invars[:num_donated] if in_place else []
        renewed_early = {var for i, var in enumerate(given_up) if self._is_early[i]}
        renewed_late = set(given_up) - renewed_early
        donate_argnums = _locate(inputs, renewed_late)
        if not collectives:
            # Donation is positional, so the jaxpr's inputs must come first, in order.
            inputs = [*body.invars, *(v for v in inputs if v not in self._in_specs)]
            donate_argnums = tuple(range(num_donated))
        self._final_inputs = inputs
        self._run_final = self._compile(
            final_equations, inputs, [], late, donate_argnums
        )

        # Build backwards, so that each subprogram returns only what is read later.
        self._subprograms: list[Subprogram] = []
        live_vars, self._spent = set(inputs), set[Var]()
        for depth in reversed(range(len(collectives))):
            equations = local_equations[depth]
            outputs = [v for v in list_defined_vars(equations) if v in live_vars]
            operands = filter_vars([eqn.invars[0] for eqn in collectives[depth]])
            finals = [] if depth else early
            inputs = find_free_vars(equations, [*operands, *(a for a, _ in finals)])
            donated = () if depth else _locate(inputs, renewed_early - live_vars)
            # No later subprogram reads these inputs, so none can reuse their memory.
            self._spent = renewed_late - live_vars
            values = [*outputs, *operands]
            run = self._compile(equations, inputs, values, finals, donated)
            subprogram = Subprogram(run, inputs, outputs, operands, collectives[depth])
            self._subprograms.insert(0, subprogram)
            live_vars.update(inputs)

    def __call__(
        self, args: Tree, rank: int, communicate: CommunicateFn | None
    ) -> Tree:
        """Runs the jaxpr and returns its outputs as global arrays.

        Args:
            args: A pytree with one global array on the member's mesh per input. With
                `ShapeDtypeStruct`s, nothing is compiled: operands are zeros that take
                no memory, and the outputs are `ShapeDtypeStruct`s.
            rank: The value of `axis_index` along the split axis.
            communicate: Performs the collectives. May be None if there are none.
        """
        return self.start(args, rank).finish(communicate)

    def start(self, args: Tree, rank: int) -> StartedCall:
        """Runs the part of a call that precedes its collectives, if it has any."""
        env: dict[Any, Any] = self._constants | dict.fromkeys(
            self._rank_vars, np.int32(rank)
        )
        env.update(zip(self._in_specs, jax.tree.leaves(args), strict=True))
        outputs = [UNKNOWN] * len(self._is_early)
        operands: Sequence[jax.Array] = ()
        if self._subprograms and not is_abstract(args):
            operands, early = _run_subprogram(self._subprograms[0], env)
            for var in self._spent:
                env[var].delete()
            remaining = iter(early)
            outputs = [next(remaining) if x else UNKNOWN for x in self._is_early]
        finish = partial(self._finish, env, operands, outputs)
        return StartedCall(
            jax.tree.unflatten(self._out_treedef, outputs),
            len(self._subprograms),
            self._trace if is_abstract(args) else finish,
        )

    def _finish(
        self,
        env: dict[Var, Any],
        operands: Sequence[jax.Array],
        outputs: Sequence[Any],
        communicate: CommunicateFn | None,
    ) -> Tree:
        self._report_no_collectives(communicate)
        for depth, subprogram in enumerate(self._subprograms):
            assert communicate is not None
            if depth:
                operands, _ = _run_subprogram(subprogram, env)
            num_dims = [self._num_device_dims(var) for var in subprogram.operands]
            collectives, on_host = subprogram.collectives, map(np.asarray, operands)
            contributions = list(map(_to_contribution, collectives, on_host, num_dims))
            results = communicate(subprogram is self._subprograms[-1], contributions)
            arrays = map(_from_result, collectives, results, num_dims)
            env.update(zip(list_defined_vars(collectives), arrays, strict=True))
        late = iter(self._run_final(*(env[var] for var in self._final_inputs)))
        outputs = [next(late) if output is UNKNOWN else output for output in outputs]
        return jax.tree.unflatten(self._out_treedef, outputs)

    def _report_no_collectives(self, communicate: CommunicateFn | None) -> None:
        # A group of one may have no collectives, but the coordinator still expects a
        # message from it.
        if communicate is not None and not self._subprograms:
            communicate(True, [])

    def _trace(self, communicate: CommunicateFn | None) -> Tree:
        self._report_no_collectives(communicate)
        sizes = self._mesh.shape
        for subprogram in self._subprograms:
            assert communicate is not None
            contributions = []
            for equation, var in zip(
                subprogram.collectives, subprogram.operands, strict=True
            ):
                aval: Any = var.aval
                dims = [sizes[name] for name in self._varying_axes[var]]
                zeros = np.broadcast_to(np.zeros((), aval.dtype), (*dims, *aval.shape))
                contributions.append(_to_contribution(equation, zeros, len(dims)))
            communicate(subprogram is self._subprograms[-1], contributions)

        def to_global(aval: Any, spec: PartitionSpec) -> jax.ShapeDtypeStruct:
            shape = list(aval.shape)
            for dim, axes in enumerate(spec):
                shape[dim] *= math.prod(sizes[a] for a in flatten_axis_names(axes))
            return jax.ShapeDtypeStruct(shape, aval.dtype)

        avals = [var.aval for var in self._body.outvars]
        outputs = map(to_global, avals, self._out_specs)
        return jax.tree.unflatten(self._out_treedef, outputs)

    def _num_device_dims(self, var: Var) -> int:
        return len(self._varying_axes[var])

    def _compile(
        self,
        equations: Sequence[JaxprEqn],
        inputs: Sequence[Var],
        intermediates: Sequence[Var],
        finals: Sequence[tuple[Any, PartitionSpec]],
        donate_argnums: tuple[int, ...] = (),
    ) -> Callable[..., Sequence[Any]]:
        """Wraps `equations` in `shard_map` and `jit`.

        Intermediate values enter and leave with device dims. They are followed by
        `finals`, outputs of the jaxpr with their specs, which have their final layout.
        """
        outputs = [*intermediates, *(atom for atom, _ in finals)]
        jaxpr = self._body.replace(
            constvars=[], invars=inputs, outvars=outputs, eqns=equations
        )
        kept = outputs
        if self._turns:
            on_host = self._turns.find_host_outputs(jaxpr, len(intermediates))
            kept = [atom for i, atom in enumerate(outputs) if not on_host[i]]
        replies = [var for var in inputs if var in self._replies]
        # The subprograms are built from the last to the first.
        self.traces.insert(0, SubprogramTrace(jaxpr, kept, replies))

        def run(*arrays: jax.Array, more: Any = ()) -> tuple[jax.Array, ...]:
            values = list(arrays)
            for i, var in enumerate(inputs):
                if var not in self._in_specs:
                    values[i] = drop_dims(values[i], self._num_device_dims(var))
            results = list(run_jaxpr(jaxpr.replace(outvars=[*outputs, *more]), values))
            for i, var in enumerate(intermediates):
                results[i] = add_dims(results[i], self._num_device_dims(var))
            return tuple(results)

        def device_spec(var: Var) -> PartitionSpec:
            return PartitionSpec(*self._varying_axes[var])

        ins = tuple(self._in_specs.get(var, device_spec(var)) for var in inputs)
        outs = (*map(device_spec, intermediates), *(spec for _, spec in finals))
        if self._turns:
            return self._turns.compile(
                run=run,
                jaxpr=jaxpr,
                specs=(ins, outs),
                num_waiting=len(intermediates),
                num_donated=len(donate_argnums),
            )
        mapped = jax.shard_map(
            run, mesh=self._mesh, in_specs=ins, out_specs=outs, check_vma=False
        )
        jitted = jax.jit(mapped, donate_argnums=donate_argnums)
        return compile_on_call(jitted, self._mesh)


def is_abstract(args: Tree) -> bool:
    """Returns whether a step half's arguments are shapes instead of arrays."""
    return isinstance(jax.tree.leaves(args)[0], jax.ShapeDtypeStruct)


def _locate(inputs: Sequence[Var], wanted: set[Var]) -> tuple[int, ...]:
    """Returns the positions of the `wanted` variables among `inputs`."""
    return tuple(i for i, var in enumerate(inputs) if var in wanted)


def _run_subprogram(
    subprogram: Subprogram, env: dict[Var, Any]
) -> tuple[Sequence[jax.Array], Sequence[jax.Array]]:
    """Adds a subprogram's live values to `env`, and returns operands and outputs."""
    values = subprogram.run(*(env[var] for var in subprogram.inputs))
    num_live = len(subprogram.live_outputs)
    env.update(zip(subprogram.live_outputs, values[:num_live], strict=True))
    # Operands stay out of `env`: an input of the jaxpr can be an operand too, and later
    # subprograms expect inputs without device dims.
    end = num_live + len(subprogram.operands)
    return values[num_live:end], values[end:]


def _to_contribution(
    equation: JaxprEqn, operand: Array, num_device_dims: int
) -> Contribution:
    """Converts the operand of a collective equation to the host layout.

    Args:
        equation: A collective over the split axis.
        operand: Input of shape `[*device_dims, *per_device_shape]`.
        num_device_dims: Number of leading device dims.
    """
    name, params = equation.primitive.name, equation.params
    if name in ("all_to_all", "reduce_scatter"):
        dim = params["split_axis" if name == "all_to_all" else "scatter_dimension"]
        dim += num_device_dims
        if params["tiled"]:
            before, after = operand.shape[:dim], operand.shape[dim + 1 :]
            operand = operand.reshape(*before, params["axis_size"], -1, *after)
        # The host expects one leading row per destination rank.
        operand = np.moveaxis(operand, dim, 0)
    pairs = tuple(params.get("perm", ()))
    return Contribution(
        COLLECTIVE_KINDS[name], operand, is_max=name == "pmax", pairs=pairs
    )


def _from_result(equation: JaxprEqn, array: Array, num_device_dims: int) -> Array:
    """Converts a result from the host layout to the layout that `equation` produces."""
    name, params = equation.primitive.name, equation.params
    if name not in ("all_gather", "all_to_all"):
        return array
    dim = params["concat_axis" if name == "all_to_all" else "all_gather_dimension"]
    dim += num_device_dims
    # The host returns one leading row per source rank.
    array = np.moveaxis(array, 0, dim)
    if params["tiled"]:
        array = array.reshape(*array.shape[:dim], -1, *array.shape[dim + 2 :])
    return array
