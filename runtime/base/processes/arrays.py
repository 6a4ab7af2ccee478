"""Host-side inspection of arrays that may be sharded across processes.

In a multi-process run, `np.asarray` fails on an array with shards on other hosts.
`gather_to_host` fetches such arrays with a collective. `average_local_shards` needs
none, so the training loop can call it while other collectives are in flight.
"""

from typing import Any

import jax
import numpy as np
from jax.sharding import NamedSharding, PartitionSpec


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
    # Even within one process, reading the shards is three times as fast as having JAX
    # assemble the array, and this happens for every output of every step.
    if isinstance(array, jax.Array) and not array.is_fully_replicated:
        shards = [np.asarray(shard.data).ravel() for shard in array.addressable_shards]
        array = np.concatenate(shards)
    return float(np.mean(np.asarray(array), dtype=np.float64))


def _is_distributed(leaf: Any) -> bool:
    """Returns whether reading all of `leaf` requires data from another process."""
    return isinstance(leaf, jax.Array) and not (
        leaf.is_fully_addressable or leaf.is_fully_replicated
    )
