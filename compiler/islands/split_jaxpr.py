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

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn, Var
from jax.sharding import Mesh, PartitionSpec

from diamond.compiler.compat import get_compiler_options, iter_inner_jaxprs, run_jaxpr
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
            The final segment returns the jaxpr's outputs instead.
        inputs: Variables that the segment reads but does not define.
        live_outputs: Variables defined here and needed by later segments.
        operands: Distinct inputs of `collectives`.
        collectives: Collective equations to perform after the segment.
    """

    run: Callable[..., Sequence[jax.Array]]
    inputs: Sequence[Var]
    live_outputs: Sequence[Var] = ()
    operands: Sequence[Var] = ()
    collectives: Sequence[JaxprEqn] = ()


class SplitJaxpr:
    """A per-device jaxpr that runs as a sequence of lazily compiled segments.

    Args:
        body: The per-device computation, as it would appear inside `shard_map`.
        constants: Values of `body.constvars`.
        in_specs: One partition spec per input of `body`.
        out_specs: One partition spec per output of `body`.
        axis: Name of the mesh axis whose collectives are moved to the host.
        mesh: Device mesh of one member, in which `axis` has size 1.
        num_donated: Number of leading inputs to donate. Ignored if `body` has
            collectives over `axis`, so that a failed communication can be retried.

    Raises:
        ValueError: If a collective over `axis` is nested in a loop or a branch.
    """

    def __init__(
        self,
        body: Jaxpr,
        constants: Sequence[Any],
        *,
        in_specs: Sequence[PartitionSpec],
        out_specs: Sequence[PartitionSpec],
        axis: str,
        mesh: Mesh,
        num_donated: int,
    ) -> None:
        self._body, self._axis, self._mesh = body, axis, mesh
        self._in_specs = dict(zip(body.invars, in_specs, strict=True))
        self._constants = dict(zip(body.constvars, constants, strict=True))
        self._rank_vars: list[Var] = []  # outputs of `axis_index(axis)`
        self._varying_axes = self._find_varying_axes()
        local, collectives = self._group_by_depth()

        final_equations = local[len(collectives)]
        inputs = _find_free_vars(final_equations, body.outvars)
        donated: tuple[int, ...] = ()
        if not collectives:
            # Donation is positional, so the jaxpr's inputs must come first, in order.
            inputs = [*body.invars, *(v for v in inputs if v not in self._in_specs)]
            donated = tuple(range(num_donated))
        run = self._compile(final_equations, inputs, body.outvars, out_specs, donated)
        self._segments = [Segment(run, inputs)]

        # Build backwards, so that each segment returns only values that are read later.
        live = set(inputs)
        for depth in reversed(range(len(collectives))):
            outputs = [v for eqn in local[depth] for v in eqn.outvars if v in live]
            operands = _find_free_vars(collectives[depth], ())
            inputs = _find_free_vars(local[depth], operands)
            run = self._compile(local[depth], inputs, [*outputs, *operands])
            segment = Segment(run, inputs, outputs, operands, collectives[depth])
            self._segments.insert(0, segment)
            live.update(inputs)

    def __call__(
        self, arguments: Sequence[Any], rank: int, communicate: CommunicateFn | None
    ) -> Sequence[jax.Array]:
        """Runs the jaxpr and returns its outputs as global arrays.

        Args:
            arguments: One global array on the member's mesh per input of the jaxpr.
            rank: The value of `axis_index` along the split axis.
            communicate: Performs the collectives. May be None if there are none.
        """
        env = self._constants | dict.fromkeys(self._rank_vars, np.int32(rank))
        env.update(zip(self._in_specs, arguments, strict=True))
        *segments, final = self._segments
        if communicate is not None and not segments:
            # A group of one may have no collectives, but the coordinator still expects
            # a message from it.
            communicate(True, [])
        for segment in segments:
            assert communicate is not None
            outputs = segment.run(*(env[var] for var in segment.inputs))
            num_live = len(segment.live_outputs)
            env.update(zip(segment.live_outputs, outputs[:num_live], strict=True))
            # Operands stay out of `env`: an input of the jaxpr can be an operand too,
            # and later segments expect inputs without device dims.
            operands = dict(zip(segment.operands, outputs[num_live:], strict=True))
            transfers = [
                (eqn, invar, outvar)
                for eqn in segment.collectives
                for invar, outvar in zip(
                    _filter_vars(eqn.invars), eqn.outvars, strict=True
                )
            ]
            contributions = [
                _to_contribution(eqn, np.asarray(operands[v]), self._num_device_dims(v))
                for eqn, v, _ in transfers
            ]
            results = communicate(segment is segments[-1], contributions)
            for (eqn, invar, outvar), result in zip(transfers, results, strict=True):
                env[outvar] = _from_result(eqn, result, self._num_device_dims(invar))
        return final.run(*(env[var] for var in final.inputs))

    def _num_device_dims(self, var: Var) -> int:
        return len(self._varying_axes[var])

    def _group_by_depth(
        self,
    ) -> tuple[dict[int, list[JaxprEqn]], dict[int, list[JaxprEqn]]]:
        """Returns the local equations and the collectives, both keyed by segment."""
        local, collectives = defaultdict(list), defaultdict(list)
        depths: dict[Any, int] = defaultdict(int)
        for equation in self._body.eqns:
            name = equation.primitive.name
            depth = max((depths[v] for v in _filter_vars(equation.invars)), default=0)
            if self._axis not in _find_axis_names(equation):
                local[depth].append(equation)
            elif name == "axis_index":
                # The axis has size 1 on the member's mesh, so the compiled index would
                # always be 0. `__call__` passes the real rank as an input instead.
                self._rank_vars += equation.outvars
            elif name in _COLLECTIVE_KINDS:
                collectives[depth].append(equation)
                depth += 1
            else:
                raise ValueError(
                    f"collectives over `{self._axis}` are unsupported inside `{name}`"
                )
            depths |= dict.fromkeys(equation.outvars, depth)
        return local, collectives

    def _compile(
        self,
        equations: Sequence[JaxprEqn],
        inputs: Sequence[Var],
        outputs: Sequence[Any],
        out_specs: Sequence[PartitionSpec] | None = None,
        donated: tuple[int, ...] = (),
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
        options = get_compiler_options()
        return jax.jit(mapped, donate_argnums=donated, compiler_options=options)

    def _find_varying_axes(self) -> dict[Var, tuple[str, ...]]:
        """Returns, for each variable, the inner mesh axes along which it may vary."""
        inner_axes = [name for name in self._mesh.axis_names if name != self._axis]
        varying: dict[Any, set[str]] = {var: set() for var in self._constants}
        for var, spec in self._in_specs.items():
            varying[var] = {name for entry in spec for name in _as_names(entry)}
        for equation in self._body.eqns:
            used_axes = _find_axis_names(equation)
            axes = {
                name for var in _filter_vars(equation.invars) for name in varying[var]
            }
            if equation.primitive.name in _REPLICATING_PRIMITIVES:
                axes -= used_axes
            else:
                # Any other use of an axis, e.g. `axis_index` or a loop that contains a
                # collective, is conservatively assumed to make the result vary.
                axes |= used_axes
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
    is_max = name == "pmax"
    return Contribution(_COLLECTIVE_KINDS[name], operand, is_max, pairs)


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


def _find_free_vars(equations: Sequence[JaxprEqn], results: Sequence[Any]) -> list[Var]:
    """Returns the variables read by `equations` or `results` but defined elsewhere."""
    defined = {var for equation in equations for var in equation.outvars}
    atoms = [v for equation in equations for v in equation.invars] + list(results)
    return [v for v in dict.fromkeys(_filter_vars(atoms)) if v not in defined]


def _filter_vars(atoms: Sequence[Any]) -> Iterator[Var]:
    """Yields the variables among `atoms`, skipping literals."""
    return (atom for atom in atoms if isinstance(atom, Var))


def _find_axis_names(equation: JaxprEqn) -> set[str]:
    """Returns the mesh axes used by an equation, including its nested jaxprs."""
    params = equation.params
    names = {*_as_names(params.get("axes")), *_as_names(params.get("axis_name"))}
    for jaxpr in iter_inner_jaxprs(equation):
        for inner_equation in jaxpr.eqns:
            names |= _find_axis_names(inner_equation)
    return names


def _as_names(axes: Any) -> tuple[str, ...]:
    """Normalizes None, an axis or a sequence of axes to a tuple of axis names."""
    entries = axes if isinstance(axes, tuple | list) else (axes,)
    # Reductions such as `reduce_sum` also have an `axes` parameter, holding integers.
    return tuple(name for name in entries if isinstance(name, str))
