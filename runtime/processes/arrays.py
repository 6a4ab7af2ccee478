"""Host-side inspection of arrays that may be sharded across processes.

In a multi-process run, `np.asarray` fails on an array with shards on other hosts.
`gather_to_host` fetches such arrays with a collective. `average_local_shards` and
`FiniteCheck` read local shards only, so the training loop can call them while other
collectives are in flight.
"""

import functools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec
from numpy.typing import NDArray

# Bit flags that describe the non-finite values of an array.
_HAS_NAN = np.int32(1)
_HAS_INF = np.int32(2)


def gather_to_host(tree: Any) -> Any:
    """Like `jax.device_get`, but also gathers shards held by other processes.

    If any leaf spans processes, all processes must call this together, and all such
    leaves must be on the same mesh.

    Example:
        >>> gather_to_host({"x": jax.numpy.arange(2)})["x"].tolist()
        [0, 1]
    """
    leaves, structure = jax.tree.flatten(tree)
    indices = [i for i, leaf in enumerate(leaves) if _is_distributed(leaf)]
    if indices:
        arrays = [leaves[i] for i in indices]
        (mesh,) = {array.sharding.mesh for array in arrays}
        replicated = NamedSharding(mesh, PartitionSpec())
        # An identity function with replicated outputs compiles to an all-gather.
        gathered = jax.jit(_identity, out_shardings=replicated)(arrays)
        for i, array in zip(indices, gathered, strict=True):
            leaves[i] = array
    return jax.device_get(jax.tree.unflatten(structure, leaves))


def _identity(arrays: list[jax.Array]) -> list[jax.Array]:
    # Not a lambda, because `jax.jit` caches compilations by function identity.
    return arrays


def average_local_shards(array: Any) -> float:
    """Returns the mean of this process's shards of `array`, accumulated in float64.

    Example:
        >>> average_local_shards(jax.numpy.array([1.0, 2.0]))
        1.5
    """
    if _is_distributed(array):
        shards = [np.asarray(shard.data).ravel() for shard in array.addressable_shards]
        array = np.concatenate(shards)
    return float(np.mean(np.asarray(array), dtype=np.float64))


def _is_distributed(leaf: Any) -> bool:
    """Returns whether reading all of `leaf` requires data from another process."""
    return isinstance(leaf, jax.Array) and not (
        leaf.is_fully_addressable or leaf.is_fully_replicated
    )


class FiniteCheck:
    """Detects NaNs and infinities that appear in a state during training.

    Some optimizers are initialized with infinities, e.g. for the best loss so far. A
    leaf may therefore contain infinities, or NaNs, if it did so initially.

    Args:
        initial: The initial state. Later states must have the same tree structure.

    Example:
        >>> check = FiniteCheck({"best": np.array(np.inf), "nu": np.zeros(2)})
        >>> check.find_non_finite(
        ...     {"best": np.array(np.inf), "nu": np.array([1.0, np.inf])}
        ... )
        'nu'
        >>> check.find_non_finite({"best": np.array(np.nan), "nu": np.ones(2)})
        'best'
    """

    def __init__(self, initial: Any) -> None:
        self._allowed_flags = _compute_flags(jax.tree.leaves(initial))

    def find_non_finite(self, state: Any) -> str | None:
        """Returns the path of the first leaf with an offending local shard, or None."""
        leaves, _ = jax.tree_util.tree_flatten_with_path(state)
        flags = _compute_flags([leaf for _, leaf in leaves])
        offenders = np.flatnonzero(flags & ~self._allowed_flags)
        if not offenders.size:
            return None
        path, _ = leaves[offenders[0]]
        return jax.tree_util.keystr(path, simple=True, separator="/")


def _compute_flags(leaves: list[Any]) -> NDArray[np.int32]:
    """Returns `_flag_non_finite` of each leaf's local shards, shape `[len(leaves)]`."""
    flags = np.zeros(len(leaves), np.int32)
    indices_by_mesh: dict[Mesh, list[int]] = {}
    for i, leaf in enumerate(leaves):
        if not jnp.issubdtype(getattr(leaf, "dtype", type(leaf)), jnp.inexact):
            continue
        if isinstance(getattr(leaf, "sharding", None), NamedSharding):
            indices_by_mesh.setdefault(leaf.sharding.mesh, []).append(i)
        else:
            flags[i] = _flag_non_finite(np.asarray(leaf))
    # Run one collective-free program per mesh and combine its shards on the host.
    # Devices may still be running overlapped collectives and must not synchronize here.
    for mesh, indices in indices_by_mesh.items():
        arrays = [leaves[i] for i in indices]
        flags_fn = _build_flags_fn(mesh, tuple(array.sharding.spec for array in arrays))
        for shard in flags_fn(arrays).addressable_shards:
            flags[indices] |= np.asarray(shard.data).reshape(-1)
    return flags


@functools.cache
def _build_flags_fn(mesh: Mesh, specs: tuple[PartitionSpec, ...]) -> Any:
    """Returns a jitted map from arrays to per-device flags, `[*mesh_shape, arrays]`."""
    row_shape = (1,) * mesh.devices.ndim

    def flags_fn(shards: list[jax.Array]) -> jax.Array:
        flags = jnp.stack([_flag_non_finite(shard) for shard in shards])
        return flags.reshape(*row_shape, -1)

    mapped = jax.shard_map(
        flags_fn,
        mesh=mesh,
        in_specs=(list(specs),),
        out_specs=PartitionSpec(*mesh.axis_names),
        check_vma=False,
    )
    return jax.jit(mapped)


def _flag_non_finite(array: Any) -> Any:
    """Returns the bitwise or of `_HAS_NAN` and `_HAS_INF` over an array's values."""
    if isinstance(array, np.ndarray):
        nan_flag = _HAS_NAN if np.isnan(array).any() else 0
        inf_flag = _HAS_INF if np.isinf(array).any() else 0
        return nan_flag | inf_flag
    # A bitwise-or reduction computes both bits in one pass over the array.
    flags = jnp.where(jnp.isnan(array), _HAS_NAN, 0)
    flags |= jnp.where(jnp.isinf(array), _HAS_INF, 0)
    return jax.lax.reduce(flags, np.int32(0), jax.lax.bitwise_or, range(array.ndim))
