"""Divides the heads of attention among any number of devices.

Each device gets an equal run of query heads, and the run of key heads that those
attend with. Unless the devices divide the key heads, neighbours need the same key head,
and each gets a copy. With 6 query heads and 3 key heads on 2 devices:

                             device 0    device 1
    query heads              0  1  2     3  4  5
    their key heads          0  0  1     1  2  2
    computed or received     0  1        1  2

Attention needs equally many query heads for each key head, so in this example a device
then repeats its two key heads as in the second row. The gradient of a key head is the
sum over all its copies.
"""

import math
from dataclasses import dataclass

import jax
import jax.numpy as jnp
import numpy as np
from numpy.typing import NDArray

from diamond.compiler.kernels.precision import widen_to_fp32
from diamond.compiler.parallelism.layers.group import DeviceGroup


@dataclass(frozen=True)
class HeadShares:
    """The heads of each device of a group. Methods must run inside `shard_map`.

    All arrays end in the dims `[heads, head_dim]`. What is said of keys holds for
    values too.

    Attributes:
        group: The devices.
        num_heads: The query heads of all devices together.
        num_kv_heads: The key heads, whose number divides `num_heads`.

    Example:
        >>> HeadShares(DeviceGroup("chip", 4, ""), 8, 2).kv_heads.tolist()
        [[0], [0], [1], [1]]
    """

    group: DeviceGroup
    num_heads: int
    num_kv_heads: int

    @property
    def kv_heads(self) -> NDArray[np.int32]:
        """The run of key heads that each device gets, `[devices, local_kv_heads]`."""
        needed = self._kv_head_by_query
        # All devices run one program, so a shorter run is extended to the longest.
        count = np.ptp(needed, axis=1).max() + 1
        first = np.minimum(needed[:, :1], self.num_kv_heads - count)
        return np.asarray(first + np.arange(count), np.int32)

    @property
    def _kv_head_by_query(self) -> NDArray[np.int32]:
        """The key head of each query head, `[devices, local_heads]`."""
        queries = np.arange(self.num_heads + -self.num_heads % self.group.size)
        queries = np.minimum(queries, self.num_heads - 1)  # Any key head suits padding.
        kv_heads = queries // (self.num_heads // self.num_kv_heads)
        return kv_heads.reshape(self.group.size, -1).astype(np.int32)

    def select_keys(self, x: jax.Array) -> jax.Array:
        """Slices this device's run out of an array that has all key heads."""
        first = jnp.asarray(self.kv_heads[:, 0])[self.group.rank]
        count = self.kv_heads.shape[1]
        return jax.lax.dynamic_slice_in_dim(x, first, count, axis=x.ndim - 2)

    def pad_queries(self, q: jax.Array) -> jax.Array:
        """Appends heads of zeros until the devices divide the query heads."""
        padding = -self.num_heads % self.group.size
        widths = [(0, 0)] * (q.ndim - 2) + [(0, padding), (0, 0)]
        return jnp.pad(q, widths) if padding else q

    def repeat_for_devices(self, k: jax.Array) -> jax.Array:
        """Maps all key heads to the runs of all devices, one after another."""
        heads = self.kv_heads.ravel()
        is_unchanged = np.array_equal(heads, np.arange(self.num_kv_heads))
        return k if is_unchanged else _take_heads(k, jnp.asarray(heads))

    def repeat_for_queries(self, k: jax.Array) -> jax.Array:
        """Repeats this device's key heads until each serves equally many queries."""
        indices = self._kv_head_by_query - self.kv_heads[:, :1]
        # On every device, the key head changes only at multiples of `step`.
        changes = np.flatnonzero(np.diff(indices).any(axis=0)) + 1
        step = math.gcd(indices.shape[1], *changes.tolist())
        indices = indices[:, ::step]
        if all(np.array_equal(row, np.arange(k.shape[-2])) for row in indices):
            return k
        return _take_heads(k, jnp.asarray(indices)[self.group.rank])


def _take_heads(x: jax.Array, indices: jax.Array) -> jax.Array:
    # The gradient adds up the copies of a head, which would be inaccurate in bf16.
    return jnp.take(widen_to_fp32(x), indices, axis=-2, mode="clip").astype(x.dtype)
