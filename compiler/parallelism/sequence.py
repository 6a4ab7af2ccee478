"""Sequence parallelism: the tokens of each example are spread over devices.

All N devices along the axis see the same examples, and each holds 1/N of their tokens.
Only attention and position embeddings depend on other tokens, so activation memory
drops to 1/N. Each device scales the mean loss of its tokens by 1/N, and gradients are
summed over the axis. There are two methods for attention:

    ring         Device k holds chunks k and 2N-1-k of 2N chunks, which balances the
                 causal workload. Keys and values circulate around the ring.
    all_to_all   Device k holds chunk k of N. All-to-alls reshard q, k and v from tokens
                 to heads, and another reshards the output back to tokens.

Both take any number of heads. `all_to_all` pads the query heads to a multiple of N,
and sends each device the key heads that its queries need. If N does not divide the key
heads, some of them therefore go to several devices. Only `all_to_all` works with a
`window` or inside a `pipeline`.

Cost: let P = `examples * tokens/N * width * itemsize` be the bytes of q per device. Per
block, `ring` sends 2 (N-1) P forward and 4 (N-1) P backward (k, v, and their gradients
in at least fp32), and `all_to_all` sends 4 (N-1)/N P in each pass. Grouped-query
attention scales key and value traffic by `kv_heads / heads`, where padding and copies
count as heads. The gradient all-reduce adds 2 V (N-1)/N per step, for V bytes of
parameters updated per device. A `separator` adds one all-gather of a byte per token.

Special cases: the result equals single-device training.

References: Li et al., "Sequence parallelism: long sequence training from system
perspective", arXiv 2105.13120, 2021; Jacobs et al., "DeepSpeed Ulysses: system
optimizations for enabling training of extreme long sequence transformer models", arXiv
2309.14509, 2023.

Implementation: For the backward pass, `ring` saves q, k, v, the output and one
log-sum-exp per token and head, and materializes attention weights for only a few chunk
pairs at a time. `all_to_all` saves the weights of its 1/N of the heads. `remat = block`
saves the communicated results, whereas `remat = full` repeats the forward
communication.

Striped attention (Brandon et al.) distributes single tokens round-robin. We distribute
chunks in a zigzag, so that only a device's local chunks need a mask. See also
`layers/ring_attention.py`.
"""

from collections.abc import Callable
from dataclasses import dataclass

import jax
import jax.numpy as jnp
import numpy as np
from numpy.typing import NDArray

from diamond.compiler.kernels.attention.case import make_case
from diamond.compiler.kernels.attention.table import ATTENTION
from diamond.compiler.kernels.choice import Choice, record_choice
from diamond.compiler.kernels.operation import Implementation
from diamond.compiler.parallelism.layers.group import DeviceGroup
from diamond.compiler.parallelism.layers.head_shares import HeadShares
from diamond.compiler.parallelism.layers.ring_attention import ring_attention

_RING = Implementation(
    name="ring",
    description="in blocks around a ring",
    function=ring_attention,
    is_slow=True,
)
_RING_ADVICE = "a ring has no fused kernel: set `method = all_to_all` to get one"
AttentionFn = Callable[[jax.Array, jax.Array, jax.Array, jax.Array | None], jax.Array]


@dataclass(frozen=True)
class SequenceGroup(DeviceGroup):
    """The devices that split each sequence. Methods must run inside `shard_map`.

    Attributes:
        method: Attention algorithm, `ring` or `all_to_all`.
    """

    method: str

    def select_local(self, rows: jax.Array) -> jax.Array:
        """Slices `[tokens, ...]` down to this device's `[tokens / N, ...]`."""
        if self.method == "all_to_all":
            return super().select_local(rows)
        rank = self.rank
        num_chunks = count_token_chunks(self.size, self.method)
        chunk_size = len(rows) // num_chunks

        def take_chunk(index: jax.Array) -> jax.Array:
            return jax.lax.dynamic_slice_in_dim(rows, index * chunk_size, chunk_size)

        # This must match `make_zigzag_order`, which arranges the batch on the host.
        return jnp.concatenate([take_chunk(rank), take_chunk(num_chunks - 1 - rank)])

    def select_tokens(self, x: jax.Array) -> jax.Array:
        """Inverts `gather_tokens`, for what a user's loss passes to the model."""
        if x.shape[1] % (count := count_token_chunks(self.size, self.method)):
            raise ValueError(
                f"`sequence over {self.axis}` cannot split the {x.shape[1]} tokens "
                f"that the loss passes to the model into {count} chunks: pass all "
                "tokens, and cut the outputs instead"
            )
        return self.select_local(x.T).T

    def gather_tokens(self, x: jax.Array) -> jax.Array:
        """Gathers `[examples, tokens / N]` to `[examples, tokens]`, in text order."""
        with jax.named_scope(self.scope):
            x = jax.lax.all_gather(x, self.axis, axis=1, tiled=True)
        if self.method == "all_to_all":
            return x
        return x[:, np.argsort(make_zigzag_order(x.shape[1], self.size))]

    def attend(
        self,
        q: jax.Array,
        k: jax.Array,
        v: jax.Array,
        attend_locally: AttentionFn,
        document_ids: jax.Array | None = None,
    ) -> jax.Array:
        """Computes causal attention of the local queries over the full sequence.

        Args:
            q: Queries, `[examples, local_tokens, heads, head_dim]`.
            k: Keys, `[examples, local_tokens, kv_heads, head_dim]`.
            v: Values, with the same shape as `k`.
            attend_locally: Single-device attention, used by `all_to_all` only.
            document_ids: Optional ids of the whole sequence, `[examples, tokens]`.

        Returns:
            The attention output, with the same shape as `q`.
        """
        if self.method == "ring":
            case = make_case(q, k, v, document_ids, None)
            with record_choice(Choice(ATTENTION, _RING, case, _RING_ADVICE)):
                return ring_attention(q, k, v, self, document_ids)
        heads = HeadShares(self, q.shape[2], k.shape[2])
        q = heads.pad_queries(q)
        k, v = heads.repeat_for_devices(k), heads.repeat_for_devices(v)
        # [examples, tokens / N, heads, d] -> [examples, tokens, heads / N, d] and back.
        q, k, v = (self.all_to_all(x, split_dim=2, concat_dim=1) for x in (q, k, v))
        k, v = heads.repeat_for_queries(k), heads.repeat_for_queries(v)
        out = attend_locally(q, k, v, document_ids)
        out = self.all_to_all(out, split_dim=1, concat_dim=2)
        return out[:, :, : heads.num_heads]


def make_zigzag_order(num_tokens: int, num_devices: int) -> NDArray[np.int64]:
    """Returns the token permutation for a ring of N = `num_devices` devices.

    Splitting the permuted sequence evenly gives device k the chunks k and 2N-1-k.

    Example:
        >>> make_zigzag_order(8, 2).tolist()
        [0, 1, 6, 7, 2, 3, 4, 5]
    """
    chunks = np.arange(num_tokens).reshape(2 * num_devices, -1)
    early, late = np.split(chunks, 2)
    return np.concatenate([early, late[::-1]], axis=1).ravel()


def count_token_chunks(num_devices: int, method: str) -> int:
    """Returns how many equal chunks a sequence is split into.

    Example:
        >>> count_token_chunks(4, "ring"), count_token_chunks(4, "all_to_all")
        (8, 4)
    """
    return 2 * num_devices if method == "ring" else num_devices
