"""Cuts a traced step at its collectives over one mesh axis.

    step(x) = piece 0 -> collectives -> piece 1 -> collectives -> ... -> piece K

Piece 0 needs no result of a collective, piece 1 that of one, and so on. Collectives
between two pieces do not depend on each other, so they cross together. A step that was
written for a mesh so runs where its members have no mesh in common, and no exchange is
written a second time.

A value inside a step belongs to one device. Between two pieces it is an array with a
leading dim for each mesh axis along which it varies. Along the others it is equal, so
it crosses once for all their devices.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn, Var
from jax.sharding import Mesh, PartitionSpec

from diamond.compiler.compat import compiler_options, inner_jaxprs, run_jaxpr
from diamond.compiler.islands.collectives import Array, Contribution
from diamond.compiler.plan import CollectiveKind
from diamond.compiler.step.state import add_dims, drop_dims

# (whether these are a step's last collectives, a member's parts) -> what it gets.
CommunicateFn = Callable[[bool, Sequence[Contribution]], Sequence[Array]]

_KINDS: dict[str, CollectiveKind] = {
    "psum": "all-reduce",
    "pmax": "all-reduce",
    "all_gather": "all-gather",
    "all_to_all": "all-to-all",
    "reduce_scatter": "reduce-scatter",
    "ppermute": "collective-permute",
}
# Their results are equal on all devices of their axes.
_POOLING = {"psum", "pmax", "all_gather"}


class Segment(NamedTuple):
    """What a member computes between two meetings.

    Attributes:
        run: Values of `inputs` -> values of `kept`, then of `sent`.
        inputs: What it reads.
        kept: What later pieces read of it.
        sent: What crosses after it.
        collectives: How that crosses.
    """

    run: Callable[..., Sequence[Any]]
    inputs: Sequence[Var]
    kept: Sequence[Var] = ()
    sent: Sequence[Var] = ()
    collectives: Sequence[JaxprEqn] = ()


class SplitJaxpr:
    """A step in pieces, each of which is compiled on first use.

    Args:
        body: What one device does, traced.
        constants: The values of its constants.
        in_specs: The specs of its arguments.
        out_specs: The specs of its results.
        axis: The axis at whose collectives it is cut.
        mesh: The devices of one member, where that axis has the size 1.
        num_donated: How many arguments, from the first, are donated if nothing crosses.

    Raises:
        ValueError: If a collective over the axis stands within a loop or a branch.
    """

    def __init__(
        self,
        body: Jaxpr,
        constants: Sequence[Any],
        in_specs: Sequence[PartitionSpec],
        out_specs: Sequence[PartitionSpec],
        axis: str,
        mesh: Mesh,
        num_donated: int = 0,
    ) -> None:
        self._body, self._axis, self._mesh = body, axis, mesh
        self._arguments = dict(zip(body.invars, in_specs, strict=True))
        self._constants = dict(zip(body.constvars, constants, strict=True))
        self._ranks: list[Var] = []
        self._varying = self._find_varying_axes()
        computed, crossing = self._sort_equations()
        self._pieces = [
            self._make_piece(computed, crossing, level)
            for level in range(len(crossing))
        ]
        equations = computed[len(crossing)]
        inputs = _find_inputs(equations, body.outvars)
        donated: tuple[int, ...] = ()
        if not crossing:
            inputs = [*body.invars, *(v for v in inputs if v not in self._arguments)]
            donated = tuple(range(num_donated))
        run = self._compile(equations, inputs, body.outvars, out_specs, donated)
        self._pieces.append(Segment(run, inputs))

    def __call__(
        self, arguments: Sequence[Any], rank: int, exchange: CommunicateFn | None
    ) -> Sequence[Any]:
        """Takes the step.

        Where something crosses, the arguments are not donated: if an exchange fails,
        the step can be taken again.

        Args:
            arguments: Global arrays on the member's devices.
            rank: The member's rank along the axis.
            exchange: What this member puts into collectives -> what it gets; None in a
                step without a meeting.
        """
        values = self._constants | dict.fromkeys(self._ranks, np.int32(rank))
        values |= zip(self._arguments, arguments, strict=True)
        *before, last = self._pieces
        if exchange is not None and not before:
            # A member that is alone may have nothing to send, and still has to come.
            exchange(True, [])
        for piece in before:
            assert exchange is not None
            results = piece.run(*(values[var] for var in piece.inputs))
            values |= zip(piece.kept, results, strict=False)
            sent = dict(zip(piece.sent, results[len(piece.kept) :], strict=True))
            is_last = piece is before[-1]
            values |= self._meet(piece.collectives, sent, partial(exchange, is_last))
        return last.run(*(values[var] for var in last.inputs))

    def _meet(
        self,
        collectives: Sequence[JaxprEqn],
        sent: dict[Var, Any],
        exchange: Callable[[Sequence[Contribution]], Sequence[Array]],
    ) -> dict[Var, Array]:
        parts = [
            (equation, operand, result)
            for equation in collectives
            for operand, result in zip(
                _variables(equation.invars), equation.outvars, strict=True
            )
        ]
        received = exchange(
            [
                make_crossing(equation, np.asarray(sent[var]), self._num_dims(var))
                for equation, var, _ in parts
            ]
        )
        return {
            result: read_answer(equation, array, self._num_dims(var))
            for (equation, var, result), array in zip(parts, received, strict=True)
        }

    def _num_dims(self, var: Var) -> int:
        return len(self._varying[var])

    def _sort_equations(
        self,
    ) -> tuple[dict[int, list[JaxprEqn]], dict[int, list[JaxprEqn]]]:
        """Returns what each piece computes, and what crosses after it."""
        computed, crossing = defaultdict(list), defaultdict(list)
        levels: dict[Any, int] = defaultdict(int)
        for equation in self._body.eqns:
            name = equation.primitive.name
            level = max((levels[v] for v in _variables(equation.invars)), default=0)
            if self._axis not in _find_axis_names(equation):
                computed[level].append(equation)
            elif name == "axis_index":
                self._ranks += equation.outvars
            elif name in _KINDS:
                crossing[level].append(equation)
                level += 1
            else:
                raise ValueError(
                    f"members of `{self._axis}` would have to meet within a `{name}`"
                )
            levels |= dict.fromkeys(equation.outvars, level)
        return computed, crossing

    def _make_piece(
        self,
        computed: dict[int, list[JaxprEqn]],
        crossing: dict[int, list[JaxprEqn]],
        level: int,
    ) -> Segment:
        """Returns the piece that computes what has a level, before a meeting."""
        equations, collectives = computed[level], crossing[level]
        later = [e for n in computed if n > level for e in computed[n]]
        later += [e for n in crossing if n > level for e in crossing[n]]
        read_later = set(_find_inputs(later, self._body.outvars))
        kept = [v for e in equations for v in e.outvars if v in read_later]
        sent = list(dict.fromkeys(v for e in collectives for v in _variables(e.invars)))
        inputs = _find_inputs(equations, sent)
        run = self._compile(equations, inputs, [*kept, *sent])
        return Segment(run, inputs, kept, sent, collectives)

    def _compile(
        self,
        equations: Sequence[JaxprEqn],
        inputs: Sequence[Var],
        outputs: Sequence[Any],
        out_specs: Sequence[PartitionSpec] | None = None,
        donated: tuple[int, ...] = (),
    ) -> Callable[..., Sequence[Any]]:
        """Returns a function of global arrays that runs equations on each device."""
        part = self._body.replace(
            constvars=[], invars=inputs, outvars=outputs, eqns=equations
        )

        def run(*arrays: Any) -> Sequence[Any]:
            values = [
                array
                if var in self._arguments
                else drop_dims(array, self._num_dims(var))
                for var, array in zip(inputs, arrays, strict=True)
            ]
            results = run_jaxpr(part, values)
            if out_specs is not None:
                return tuple(results)
            return tuple(
                add_dims(result, self._num_dims(var))
                for var, result in zip(outputs, results, strict=True)
            )

        def spec(var: Var) -> PartitionSpec:
            return PartitionSpec(*self._varying[var])

        mapped = jax.shard_map(
            run,
            mesh=self._mesh,
            in_specs=tuple(self._arguments.get(v) or spec(v) for v in inputs),
            out_specs=tuple(out_specs or map(spec, outputs)),
            check_vma=False,
        )
        options = compiler_options()
        return jax.jit(mapped, donate_argnums=donated, compiler_options=options)

    def _find_varying_axes(self) -> dict[Var, tuple[str, ...]]:
        """Returns the axes of one member's mesh along which each value varies."""
        inner = [name for name in self._mesh.axis_names if name != self._axis]
        varying: dict[Any, set[str]] = {var: set() for var in self._constants}
        varying |= {
            var: {name for part in spec for name in _as_names(part)}
            for var, spec in self._arguments.items()
        }
        for equation in self._body.eqns:
            named = _find_axis_names(equation)
            axes = set().union(*(varying[v] for v in _variables(equation.invars)))
            is_pooled = equation.primitive.name in _POOLING
            axes = axes - named if is_pooled else axes | named
            varying |= dict.fromkeys(equation.outvars, axes)
        return {
            var: tuple(name for name in inner if name in axes)
            for var, axes in varying.items()
        }


def make_crossing(equation: JaxprEqn, operand: Array, num_dims: int) -> Contribution:
    """Returns one member's part in a traced collective.

    Args:
        equation: The collective.
        operand: The value, with leading dims for devices.
        num_dims: How many of these there are.
    """
    name, params = equation.primitive.name, equation.params
    if name in ("all_to_all", "reduce_scatter"):
        dim = params["split_axis" if name == "all_to_all" else "scatter_dimension"]
        dim += num_dims
        if params["tiled"]:
            size = params["axis_size"]
            shape = operand.shape
            operand = operand.reshape(*shape[:dim], size, -1, *shape[dim + 1 :])
        operand = np.moveaxis(operand, dim, 0)
    return Contribution(
        _KINDS[name],
        operand,
        is_max=name == "pmax",
        pairs=tuple(params.get("perm", ())),
    )


def read_answer(equation: JaxprEqn, array: Array, num_dims: int) -> Array:
    """Returns the result of a traced collective, from what a member got.

    Args:
        equation: The collective.
        array: What the member got.
        num_dims: As for `make_crossing`.
    """
    name, params = equation.primitive.name, equation.params
    if name not in ("all_gather", "all_to_all"):
        return array
    dim = params["concat_axis" if name == "all_to_all" else "all_gather_dimension"]
    dim += num_dims
    array = np.moveaxis(array, 0, dim)
    if params["tiled"]:
        shape = array.shape
        array = array.reshape(*shape[:dim], -1, *shape[dim + 2 :])
    return array


def _find_inputs(equations: Sequence[JaxprEqn], results: Sequence[Any]) -> list[Var]:
    """Returns what equations read and do not compute, and results likewise."""
    computed = {var for equation in equations for var in equation.outvars}
    read = [v for equation in equations for v in equation.invars] + list(results)
    return [v for v in dict.fromkeys(_variables(read)) if v not in computed]


def _variables(atoms: Sequence[Any]) -> Iterator[Var]:
    return (atom for atom in atoms if isinstance(atom, Var))


def _find_axis_names(equation: JaxprEqn) -> set[str]:
    """Returns the mesh axes that an equation names, or one within it."""
    params = equation.params
    names = {*_as_names(params.get("axes")), *_as_names(params.get("axis_name"))}
    for jaxpr in inner_jaxprs(equation):
        names = names.union(*map(_find_axis_names, jaxpr.eqns))
    return names


def _as_names(part: Any) -> tuple[str, ...]:
    """Returns the names of axes among the forms that jax has for them."""
    parts = part if isinstance(part, tuple | list) else (part,)
    return tuple(name for name in parts if isinstance(name, str))
