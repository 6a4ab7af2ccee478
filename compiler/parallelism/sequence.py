"""Sequence parallelism: the tokens of each example are spread over devices.

Each device of the axis has the same examples, but only 1/N of the tokens of each. Only
attention and positions depend on other tokens; everything else is local, so activations
take 1/N of the memory. The loss of a device is
the mean over its tokens, times 1/N, and gradients are summed over the axis.

    ring         of 2N chunks of tokens device k holds the chunks k and 2N-1-k, so that
                 all see equally much of the past; keys and values go round (see `ring`)
    all_to_all   device k holds the k-th of N chunks; an all-to-all of q, k and v gives
                 it all tokens of 1/N of the heads, and one of the mix gives back

For the gradient the ring keeps q, k, v, the output and one logarithm per token and
head; it only holds the attention weights of a few pairs of chunks at a time. All-to-all
keeps the weights of its heads, 1/N of all. With `remat = block` the output or the
received arrays are kept, so nothing is sent twice; with `full` the forward part is.

Cost: with P the bytes of q on a device, `examples * tokens/N * width * item`, a block
sends 2 (N-1) P forward and 4 (N-1) P backward in a ring (k, v, and then their
gradients, in at least fp32), or 4 (N-1)/N P each way in all-to-alls; with shared heads,
keys and values only send `kv_heads / heads` of that. Each step sums the gradient of
every parameter once, 2 V (N-1)/N for the V bytes that a device updates.

Special cases: the result equals that of training on one device.

References: Li, Xue, Baranwal, Li, You, "Sequence parallelism: long sequence training
from system perspective", arXiv 2105.13120, 2021; Jacobs et al., "DeepSpeed Ulysses:
system optimizations for enabling training of extreme long sequence transformer
models", arXiv 2309.14509, 2023; those of `ring`. Brandon et al. distribute single
tokens in turn; we distribute chunks in a zigzag, so that only a device's own chunks
need a mask.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from numpy.typing import NDArray

from diamond.compiler.parallelism.layers.group import DeviceGroup
from diamond.compiler.parallelism.layers.ring_attention import ring_attention

Attend = Callable[[jax.Array, jax.Array, jax.Array], jax.Array]


class SequenceGroup(NamedTuple):
    """The devices along an axis that share each row of tokens, inside `shard_map`.

    Attributes:
        axis: Name of the axis.
        size: Devices along it.
        method: `ring` or `all_to_all`.
        scope: Name that its collectives carry in compiled programs.
    """

    axis: str
    size: int
    method: str
    scope: str

    def select_local(self, rows: Any) -> jax.Array:
        """Selects this device's tokens from an array with one row per token."""
        rank = jax.lax.axis_index(self.axis)
        if self.method == "all_to_all":
            return _chunk(rows, rank, self.size)
        num = 2 * self.size
        pair = [_chunk(rows, rank, num), _chunk(rows, num - 1 - rank, num)]
        return jnp.concatenate(pair)

    def attend(
        self, q: jax.Array, k: jax.Array, v: jax.Array, attend_locally: Attend
    ) -> jax.Array:
        """Computes attention of this device's tokens to those of all devices.

        Args:
            q: Queries, `[examples, tokens, heads, head_dim]`.
            k: Keys, likewise, of as many heads or of one for each group of them.
            v: Values, like keys.
            attend_locally: Attention on one device that has all tokens of some heads.
        """
        if self.method == "ring":
            return ring_attention(q, k, v, self._group)
        q, k, v = (self._group.all_to_all(x, 2, 1) for x in (q, k, v))
        return self._group.all_to_all(attend_locally(q, k, v), 1, 2)

    def sum(self, tree: Any) -> Any:
        """Sums arrays over the devices."""
        with jax.named_scope(self.scope):
            # One by one, so that those are left out whose sums nobody reads.
            return jax.tree.map(lambda x: jax.lax.psum(x, self.axis), tree)

    @property
    def _group(self) -> DeviceGroup:
        return DeviceGroup(self.axis, self.size, self.scope)


def zigzag_order(tokens: int, size: int) -> NDArray[np.int64]:
    """Returns the order of tokens that is split into equal parts for a ring.

    Example:
        >>> zigzag_order(8, 2).tolist()
        [0, 1, 6, 7, 2, 3, 4, 5]
    """
    chunks = np.arange(tokens).reshape(2 * size, -1)
    return np.concatenate([chunks[[k, 2 * size - 1 - k]].ravel() for k in range(size)])


def count_token_chunks(size: int, method: str) -> int:
    """Returns the number that the number of tokens must be a multiple of.

    Example:
        >>> count_token_chunks(4, "ring"), count_token_chunks(4, "all_to_all")
        (8, 4)
    """
    return 2 * size if method == "ring" else size


def _chunk(rows: Any, number: jax.Array, of: int) -> jax.Array:
    size = len(rows) // of
    chunk: jax.Array = jax.lax.dynamic_slice_in_dim(
        jnp.asarray(rows), number * size, size
    )
    return chunk
