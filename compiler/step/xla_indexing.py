"""Keeps XLA's partitioner from aborting the process at a gather or a scatter.

The partitioner splits such an operation along one kind of dim at a time, such as the
examples of a lookup and then its vocabulary. Beside a manual mesh axis, it prices the
second split with the devices of the first, and fails an internal check (JAX 0.12.2).
So where two automatic axes meet a manual one, each gather and scatter is constrained
to be sharded along only one kind of dim.
"""

from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple, cast

import jax
from jax import lax
from jax.extend.core import JaxprEqn
from jax.sharding import PartitionSpec

from diamond.compiler.backend.compat import rewrite_equations, run_jaxpr


class _Dims(NamedTuple):
    """Some dims of each array of a gather or a scatter.

    Attributes:
        slices: Those of a gather's result, or of a scatter's updates.
    """

    operand: Collection[int] = ()
    indices: Collection[int] = ()
    slices: Collection[int] = ()


def constrain_indexing(function: Callable[..., Any]) -> Callable[..., Any]:
    """Returns `function`, with constraints around each gather and scatter at risk."""

    def run(*arguments: Any) -> Any:
        traced, shapes = jax.make_jaxpr(function, return_shape=True)(*arguments)
        jaxpr = rewrite_equations(traced.jaxpr, _constrain_equation)
        results = run_jaxpr(jaxpr, [*traced.consts, *jax.tree.leaves(arguments)])
        return jax.tree.unflatten(jax.tree.structure(shapes), results)

    return run


def _constrain_equation(equation: JaxprEqn) -> JaxprEqn:
    """Returns a gather or a scatter at risk as a call that constrains its arrays."""
    numbers = equation.params.get("dimension_numbers")
    is_gather = isinstance(numbers, lax.GatherDimensionNumbers)
    if not is_gather and not isinstance(numbers, lax.ScatterDimensionNumbers):
        return equation

    def index(operand: jax.Array, indices: jax.Array, *updates: jax.Array) -> Any:
        free = _choose_sharded_dims(equation)
        result = equation.primitive.bind(
            _replicate_except(operand, free.operand),
            _replicate_except(indices, free.indices),
            *(_replicate_except(x, free.slices) for x in updates),
            **equation.params,
        )
        return _replicate_except(result, free.slices if is_gather else free.operand)

    with equation.ctx.manager:
        if not _is_at_risk(jax.sharding.get_abstract_mesh()):
            return equation
        [call] = jax.make_jaxpr(jax.jit(index))(*(x.aval for x in equation.invars)).eqns
    return cast(
        JaxprEqn, equation.replace(primitive=call.primitive, params=call.params)
    )


def _is_at_risk(mesh: jax.sharding.AbstractMesh) -> bool:
    """Returns whether two automatic axes stand beside a manual one."""

    def count_split(names: Sequence[str]) -> int:
        return sum(mesh.shape[name] > 1 for name in names)

    return count_split(mesh.manual_axes) >= 1 and count_split(mesh.auto_axes) >= 2


def _choose_sharded_dims(equation: JaxprEqn) -> _Dims:
    """Returns the dims of one kind that may stay sharded, so that little is copied."""
    numbers = equation.params["dimension_numbers"]
    window_dims, collapsed_dims, indexed_dims, batch_dims, indices_batch_dims = numbers
    arrays: list[Any] = [x.aval for x in (*equation.invars, *equation.outvars)]
    operand, indices, slices = arrays[:3]
    # These correspond to the dims of the indices, whose last one holds the coordinates.
    positions = [dim for dim in range(slices.ndim) if dim not in window_dims]
    if batch_dims:  # Each example indexes its own part, as a label its logits.
        slice_dims = [positions[dim] for dim in indices_batch_dims]
        return _Dims(batch_dims, indices_batch_dims, slice_dims)
    kept_dims = [dim for dim in range(operand.ndim) if dim not in collapsed_dims]
    whole_dims = {
        dim: window_dim
        for dim, window_dim in zip(kept_dims, window_dims, strict=True)
        if dim not in indexed_dims and operand.shape[dim] == slices.shape[window_dim]
    }
    if 0 in whole_dims:  # All examples take the same positions, as in a permutation.
        return _Dims(operand=whole_dims.keys(), slices=whole_dims.values())
    if operand.size > slices.size:  # The rows of a large table stay where they are.
        return _Dims(operand=indexed_dims)
    return _Dims(indices=range(indices.ndim - 1), slices=positions)


def _replicate_except(x: jax.Array, dims: Collection[int]) -> Any:
    """Leaves the sharding of `dims` to XLA, and keeps all other dims whole."""
    spec = (PartitionSpec.UNCONSTRAINED if d in dims else None for d in range(x.ndim))
    return lax.with_sharding_constraint(x, PartitionSpec(*spec))
