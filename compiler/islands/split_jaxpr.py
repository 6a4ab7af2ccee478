"""Splits a jaxpr at its collectives over one mesh axis.

    f(x) = segment 0 -> collectives -> segment 1 -> collectives -> ... -> segment K

Each segment is compiled separately, and a Python callback performs the collectives in
between. A training step written for a single mesh can therefore run with each member
(index along the axis) in a separate process, without a second implementation of any
algorithm. Collectives over the other axes stay inside the segments.

An equation goes to segment k if the longest chain of collectives it depends on has
length k. The collectives between two segments are thus independent of each other and
need only one round trip.

Values in the jaxpr are per-device. Between segments, a value is a global array with one
leading *device dim* for each mesh axis along which it varies. It is replicated along
the remaining axes, and so is sent only once for all of their devices.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn, Var
from jax.sharding import Mesh, PartitionSpec

from diamond.compiler.compat import get_compiler_options, iter_inner_jaxprs, run_jaxpr
from diamond.compiler.exchange.contract import Tree
from diamond.compiler.islands.collectives import Array, Contribution
from diamond.compiler.plan import CollectiveKind
from diamond.compiler.step.state import add_dims, drop_dims

# Sends one member's contributions to a batch of collectives and blocks until it has the
# result of each. The flag is true for the last batch of a step.
CommunicateFn = Callable[[bool, Sequence[Contribution]], Sequence[Array]]

_COLLECTIVE_KINDS: dict[str, CollectiveKind] = {
    "psum": "all-reduce",
    "pmax": "all-reduce",
    "all_gather": "all-gather",
    "all_to_all": "all-to-all",
    "reduce_scatter": "reduce-scatter",
    "ppermute": "collective-permute",
}
# Primitives whose result is replicated along the axes they communicate over.
_REPLICATING_PRIMITIVES = {"psum", "pmax", "all_gather"}


class Segment(NamedTuple):
    """A compiled part of the jaxpr, and the collectives that follow it.

    Attributes:
        run: Maps the values of `inputs` to the values of `live_outputs + operands`.
        inputs: Variables that the segment reads but does not define.
        live_outputs: Variables defined here and needed by later segments.
        operands: The single input of each of `collectives`.
        collectives: Collective equations to perform after the segment.
    """

    run: Callable[..., Sequence[jax.Array]]
    inputs: Sequence[Var]
    live_outputs: Sequence[Var]
    operands: Sequence[Var]
    collectives: Sequence[JaxprEqn]


class _EquationGroups(NamedTuple):
    """The equations of a jaxpr, keyed by the index of their segment."""

    local_equations: dict[int, list[JaxprEqn]]
    collectives: dict[int, list[JaxprEqn]]
    rank_vars: list[Var]  # outputs of `axis_index` along the split axis


class SplitJaxpr:
    """A per-device jaxpr that runs as a sequence of lazily compiled segments.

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
    ) -> None:
        split_axis, *inner_axes = mesh.axis_names
        self._body, self._mesh = body, mesh
        self._in_specs = dict(zip(body.invars, in_specs, strict=True))
        self._constants = dict(zip(body.constvars, constants, strict=True))
        self._varying_axes = _find_varying_axes(body, in_specs, inner_axes)
        local_equations, collectives, self._rank_vars = _group_by_depth(
            body, split_axis
        )

        final_equations = local_equations[len(collectives)]
        inputs = _find_free_vars(final_equations, body.outvars)
        donate_argnums: tuple[int, ...] = ()
        if not collectives:
            # Donation is positional, so the jaxpr's inputs must come first, in order.
            inputs = [*body.invars, *(v for v in inputs if v not in self._in_specs)]
            donate_argnums = tuple(range(num_donated))
        flat_specs, self._out_treedef = jax.tree.flatten(out_specs)
        self._final_inputs, self._out_specs = inputs, flat_specs
        self._run_final = self._compile(
            final_equations, inputs, body.outvars, flat_specs, donate_argnums
        )

        # Build backwards, so that each segment returns only values that are read later.
        self._segments: list[Segment] = []
        live_vars = set(inputs)
        for depth in reversed(range(len(collectives))):
            equations = local_equations[depth]
            outputs = [v for v in _list_defined_vars(equations) if v in live_vars]
            operands = _filter_vars([eqn.invars[0] for eqn in collectives[depth]])
            inputs = _find_free_vars(equations, operands)
            run = self._compile(equations, inputs, [*outputs, *operands])
            segment = Segment(run, inputs, outputs, operands, collectives[depth])
            self._segments.insert(0, segment)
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
        env = self._constants | dict.fromkeys(self._rank_vars, np.int32(rank))
        env.update(zip(self._in_specs, jax.tree.leaves(args), strict=True))
        if communicate is not None and not self._segments:
            # A group of one may have no collectives, but the coordinator still expects
            # a message from it.
            communicate(True, [])
        if is_abstract(args):
            return self._trace(communicate)
        for segment in self._segments:
            assert communicate is not None
            outputs = segment.run(*(env[var] for var in segment.inputs))
            num_live = len(segment.live_outputs)
            env.update(zip(segment.live_outputs, outputs[:num_live], strict=True))
            # Operands stay out of `env`: an input of the jaxpr can be an operand too,
            # and later segments expect inputs without device dims.
            operands = map(np.asarray, outputs[num_live:])
            num_dims = [self._num_device_dims(var) for var in segment.operands]
            collectives = segment.collectives
            contributions = list(map(_to_contribution, collectives, operands, num_dims))
            results = communicate(segment is self._segments[-1], contributions)
            arrays = map(_from_result, collectives, results, num_dims)
            env.update(zip(_list_defined_vars(collectives), arrays, strict=True))
        outputs = self._run_final(*(env[var] for var in self._final_inputs))
        return jax.tree.unflatten(self._out_treedef, outputs)

    def _trace(self, communicate: CommunicateFn | None) -> Tree:
        sizes = self._mesh.shape
        for segment in self._segments:
            assert communicate is not None
            contributions = []
            for equation, var in zip(
                segment.collectives, segment.operands, strict=True
            ):
                aval: Any = var.aval
                dims = [sizes[name] for name in self._varying_axes[var]]
                zeros = np.broadcast_to(np.zeros((), aval.dtype), (*dims, *aval.shape))
                contributions.append(_to_contribution(equation, zeros, len(dims)))
            communicate(segment is self._segments[-1], contributions)

        def to_global(aval: Any, spec: PartitionSpec) -> jax.ShapeDtypeStruct:
            shape = list(aval.shape)
            for dim, axes in enumerate(spec):
                shape[dim] *= math.prod(sizes[a] for a in _flatten_axis_names(axes))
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
        outputs: Sequence[Any],
        out_specs: Sequence[PartitionSpec] | None = None,
        donate_argnums: tuple[int, ...] = (),
    ) -> Callable[..., Sequence[Any]]:
        """Wraps `equations` in `shard_map` and `jit`.

        Intermediate values enter and leave with device dims. `out_specs` is given only
        for the final segment, whose outputs already have their final layout.
        """
        jaxpr = self._body.replace(
            constvars=[], invars=inputs, outvars=outputs, eqns=equations
        )

        def run(*arrays: jax.Array) -> tuple[jax.Array, ...]:
            values = list(arrays)
            for i, var in enumerate(inputs):
                if var not in self._in_specs:
                    values[i] = drop_dims(values[i], self._num_device_dims(var))
            results = list(run_jaxpr(jaxpr, values))
            if out_specs is None:
                for i, var in enumerate(outputs):
                    results[i] = add_dims(results[i], self._num_device_dims(var))
            return tuple(results)

        def device_spec(var: Var) -> PartitionSpec:
            return PartitionSpec(*self._varying_axes[var])

        result_specs = map(device_spec, outputs) if out_specs is None else out_specs
        mapped = jax.shard_map(
            run,
            mesh=self._mesh,
            in_specs=tuple(self._in_specs.get(var, device_spec(var)) for var in inputs),
            out_specs=tuple(result_specs),
            check_vma=False,
        )
        options = get_compiler_options(self._mesh)
        return jax.jit(mapped, donate_argnums=donate_argnums, compiler_options=options)


def is_abstract(args: Tree) -> bool:
    """Returns whether a step half's arguments are shapes instead of arrays."""
    return isinstance(jax.tree.leaves(args)[0], jax.ShapeDtypeStruct)


def inline_calls(traced: Any, axis_env: Sequence[tuple[str, int]]) -> Any:
    """Replaces each `jit` call that uses a mesh axis with the equations inside it.

    `SplitJaxpr` can only cut between top-level equations, and it depends on JAX's
    version whether `jit(inline=True)` leaves a call in a jaxpr.

    Args:
        traced: A result of `jax.make_jaxpr`.
        axis_env: The names and sizes of the axes that it was traced with.
    """

    # Inner axes count too: all outputs of a call would seem to vary along them.
    def should_inline(equation: JaxprEqn) -> bool:
        return equation.primitive.name == "jit" and bool(_find_axis_names(equation))

    def run(*arguments: jax.Array) -> Sequence[jax.Array]:
        return run_jaxpr(traced.jaxpr, [*traced.consts, *arguments], should_inline)

    if not any(map(should_inline, traced.jaxpr.eqns)):
        return traced
    return jax.make_jaxpr(run, axis_env=axis_env)(*traced.in_avals)


def _group_by_depth(body: Jaxpr, split_axis: str) -> _EquationGroups:
    """Assigns each equation to the first segment in which its inputs are known."""
    groups = _EquationGroups(defaultdict(list), defaultdict(list), [])
    depths: dict[Var, int] = defaultdict(int)
    for equation in body.eqns:
        name = equation.primitive.name
        depth = max((depths[v] for v in _filter_vars(equation.invars)), default=0)
        if split_axis not in _find_axis_names(equation):
            groups.local_equations[depth].append(equation)
        elif name == "axis_index":
            # The axis has size 1 on the member's mesh, so the compiled index would
            # always be 0. `SplitJaxpr` passes the real rank as an input instead.
            groups.rank_vars.extend(equation.outvars)
        elif name in _COLLECTIVE_KINDS:
            groups.collectives[depth].append(equation)
            depth += 1
        else:
            raise ValueError(
                f"collectives over `{split_axis}` are unsupported inside `{name}`"
            )
        depths |= dict.fromkeys(equation.outvars, depth)
    return groups


def _find_varying_axes(
    body: Jaxpr, in_specs: Sequence[PartitionSpec], inner_axes: Sequence[str]
) -> dict[Var, tuple[str, ...]]:
    """Returns, for each variable, the inner mesh axes along which it may vary."""
    varying: dict[Var, set[str]] = {var: set() for var in body.constvars}
    for var, spec in zip(body.invars, in_specs, strict=True):
        varying[var] = _flatten_axis_names(*spec)
    for equation in body.eqns:
        axes = {name for var in _filter_vars(equation.invars) for name in varying[var]}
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
        _COLLECTIVE_KINDS[name], operand, is_max=name == "pmax", pairs=pairs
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


def _list_defined_vars(equations: Sequence[JaxprEqn]) -> list[Var]:
    return [var for equation in equations for var in equation.outvars]


def _find_free_vars(equations: Sequence[JaxprEqn], results: Sequence[Any]) -> list[Var]:
    """Returns the variables read by `equations` or `results` but defined elsewhere."""
    defined = set(_list_defined_vars(equations))
    atoms = [v for equation in equations for v in equation.invars] + list(results)
    return [v for v in dict.fromkeys(_filter_vars(atoms)) if v not in defined]


def _filter_vars(atoms: Sequence[Any]) -> list[Var]:
    """Returns the variables among `atoms`, skipping literals."""
    return [atom for atom in atoms if isinstance(atom, Var)]


def _find_axis_names(equation: JaxprEqn) -> set[str]:
    """Returns the mesh axes used by an equation, including its nested jaxprs."""
    params = equation.params
    names = _flatten_axis_names(params.get("axes"), params.get("axis_name"))
    for jaxpr in iter_inner_jaxprs(equation):
        for inner_equation in jaxpr.eqns:
            names |= _find_axis_names(inner_equation)
    return names


def _flatten_axis_names(*axes: object) -> set[str]:
    """Collects names from arguments that are None, an axis or a sequence of axes."""
    # Reductions such as `reduce_sum` also have an `axes` parameter, holding integers.
    return {name for name in jax.tree.leaves(axes) if isinstance(name, str)}
