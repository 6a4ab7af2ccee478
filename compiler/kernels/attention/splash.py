"""Runs Pallas's splash attention on a TPU."""

from functools import partial

import jax
import jax.numpy as jnp

from diamond.compiler.backend.compat import make_splash_kernel
from diamond.compiler.kernels.attention.online_softmax import scale_by_head_dim
from diamond.compiler.kernels.remat_names import ATTENTION_OUTPUT
from diamond.compiler.kernels.token_blocks import choose_block_size, pad_to_blocks


@partial(jax.jit, static_argnames=("window", "interpret"))
def splash_attention(
    q: jax.Array,
    k: jax.Array,
    v: jax.Array,
    document_ids: jax.Array | None,
    window: int | None,
    *,
    interpret: bool = False,
) -> jax.Array:
    """Like `blockwise_attention`, on a TPU. `interpret` emulates one anywhere."""
    num_tokens, size = q.shape[1], choose_block_size(q.shape[1])
    # Causality hides the padding from all real queries.
    q, k, v = (
        pad_to_blocks(x, size, 1).swapaxes(1, 2) for x in (scale_by_head_dim(q), k, v)
    )
    if document_ids is not None:
        document_ids = pad_to_blocks(document_ids.astype(jnp.int32), size, 1)
    kernel = make_splash_kernel(
        q.shape[1], q.shape[2], size, window, interpret, ATTENTION_OUTPUT
    )
    out: jax.Array = jax.vmap(kernel)(q, k, v, document_ids)
    return out.swapaxes(1, 2)[:, :num_tokens]
