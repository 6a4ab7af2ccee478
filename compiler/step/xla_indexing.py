"""Keeps XLA's partitioner from aborting the process at a gather or a scatter.

The partitioner splits such an operation along one kind of dim at a time, such as the
examples of a lookup and then its vocabulary. Beside a manual mesh axis, it prices the
second split with the devices of the first, and fails an internal check (JAX 0.12.2).
So where two automatic axes meet a manual one, each gather and scatter is constrained
to be sharded along only one kind of dim. The logits of labels are too large to copy,
so a mask picks them instead.
"""

import functools
import math
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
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
    """Returns `function`, with each gather and scatter at risk made safe."""

    def run(*arguments: Any) -> Any:
        traced, shapes = jax.make_jaxpr(function, return_shape=True)(*arguments)
        jaxpr = rewrite_equations(traced.jaxpr, _replace_equation)
        results = run_jaxpr(jaxpr, [*traced.consts, *jax.tree.leaves(arguments)])
        return jax.tree.unflatten(jax.tree.structure(shapes), results)

    return run


def _replace_equation(equation: JaxprEqn) -> JaxprEqn:
    """Returns a gather or a scatter at risk as a call that XLA can partition."""
    numbers = equation.params.get("dimension_numbers")
    kinds = lax.GatherDimensionNumbers, lax.ScatterDimensionNumbers
    if not isinstance(numbers, kinds):
        return equation
    with equation.ctx.manager:
        if not _is_at_risk(jax.sharding.get_abstract_mesh()):
            return equation
        method = _index_by_mask if _has_one_index_per_row(equation) else _index_by_kind
        index = jax.jit(functools.partial(method, equation))
        [call] = jax.make_jaxpr(index)(*(x.aval for x in equation.invars)).eqns
    replaced: JaxprEqn = equation.replace(primitive=call.primitive, params=call.params)
    return replaced


def _is_at_risk(mesh: jax.sharding.AbstractMesh) -> bool:
    """Returns whether two automatic axes stand beside a manual one."""

    def count_split(names: Sequence[str]) -> int:
        return sum(mesh.shape[name] > 1 for name in names)

    return count_split(mesh.manual_axes) >= 1 and count_split(mesh.auto_axes) >= 2


def _list_shapes(equation: JaxprEqn) -> list[Any]:
    """Describes the operand, the indices, and the result or the updates."""
    return [x.aval for x in (*equation.invars, *equation.outvars)][:3]


def _has_one_index_per_row(equation: JaxprEqn) -> bool:
    """Returns whether each row reads or adds to one float, as a label of its logits."""
    numbers = equation.params["dimension_numbers"]
    _, _, indexed_dims, batch_dims, indices_batch_dims = numbers
    operand, indices, slices = _list_shapes(equation)
    num_rows = math.prod(operand.shape[dim] for dim in batch_dims)
    return (
        equation.primitive in (lax.gather_p, lax.scatter_add_p)
        and jnp.issubdtype(operand.dtype, jnp.floating)
        and operand.dtype.itemsize > 1  # Some narrower formats have no zero.
        and all(list(dims) == sorted(dims) for dims in (batch_dims, indices_batch_dims))
        and 0 < num_rows == indices.size == slices.size
        and operand.size == num_rows * operand.shape[indexed_dims[0]]
    )


def _index_by_mask(
    equation: JaxprEqn, operand: jax.Array, indices: jax.Array, *updates: jax.Array
) -> jax.Array:
    """Compares each row's index with all positions, which keeps every dim sharded."""
    _, _, [dim], _, _ = equation.params["dimension_numbers"]
    mode, modes = equation.params["mode"], lax.GatherScatterMode
    by_row = (*operand.shape[:dim], 1, *operand.shape[dim + 1 :])
    given = indices.reshape(by_row)
    last = min(operand.shape[dim] - 1, jnp.iinfo(given.dtype).max)
    clipped = jnp.clip(given, 0, last)
    is_hit = lax.broadcasted_iota(int, operand.shape, dim) == clipped.astype(int)
    if updates:
        is_hit &= (given == clipped) | (mode == modes.CLIP)
        return jnp.where(is_hit, operand + updates[0].reshape(by_row), operand)
    picked = jnp.where(is_hit, operand, 0).sum(dim, keepdims=True)
    if mode == modes.FILL_OR_DROP:
        fill_value = jnp.asarray(equation.params["fill_value"], operand.dtype)
        picked = jnp.where(given == clipped, picked, fill_value)
    _, _, slices = _list_shapes(equation)
    return picked.reshape(slices.shape)


def _index_by_kind(
    equation: JaxprEqn, operand: jax.Array, indices: jax.Array, *updates: jax.Array
) -> Any:
    """Runs the equation on arrays that are sharded along only one kind of dim."""
    free = _choose_sharded_dims(equation)
    result = equation.primitive.bind(
        _replicate_except(operand, free.operand),
        _replicate_except(indices, free.indices),
        *(_replicate_except(x, free.slices) for x in updates),
        **equation.params,
    )
    return _replicate_except(result, free.operand if updates else free.slices)


def _choose_sharded_dims(equation: JaxprEqn) -> _Dims:
    """Returns the dims of one kind that may stay sharded, so that little is copied."""
    numbers = equation.params["dimension_numbers"]
    window_dims, collapsed_dims, indexed_dims, batch_dims, indices_batch_dims = numbers
    operand, indices, slices = _list_shapes(equation)
    # These correspond to the dims of the indices, whose last one holds the coordinates.
    positions = [dim for dim in range(slices.ndim) if dim not in window_dims]
    if batch_dims:  # Each example indexes its own part, as when it routes its tokens.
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
