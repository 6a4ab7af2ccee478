"""Draws the Gaussian noise of differential privacy from a secret 256-bit key.

`jax.random` does not suit this purpose: its keys have only 64 bits, and its normal
samples in fp32 never exceed 5.3 standard deviations, whereas the privacy guarantee
assumes unbounded noise. Here the cipher ChaCha20 expands the key into a stream of
random bits. A sample takes 64 of them: one for its sign, and 63 for a tail probability,
which the normal quantile function turns into its magnitude.

References: Y. Nir and A. Langley, ChaCha20 and Poly1305 for IETF Protocols, RFC 8439.
"""

import jax
import jax.numpy as jnp
import numpy as np
from jax.scipy.special import ndtri

KEY_WORDS = 8
_CONSTANTS = np.frombuffer(b"expand 32-byte k", "<u4")
_SAMPLES_PER_BLOCK = 8
Rows = tuple[jax.Array, ...]  # the four rows of the cipher's state, each `[4, blocks]`


def _mix_columns(a: jax.Array, b: jax.Array, c: jax.Array, d: jax.Array) -> Rows:
    """Applies ChaCha's quarter round to the four columns of the state at once."""
    for first, second in ((16, 12), (8, 7)):
        a += b
        d = (d ^ a) << first | (d ^ a) >> (32 - first)
        c += d
        b = (b ^ c) << second | (b ^ c) >> (32 - second)
    return a, b, c, d


def _run_double_round(_: jax.Array, rows: Rows) -> Rows:
    # A double round mixes the columns and then the diagonals. Shifting row i by i
    # places turns the diagonals into columns, so one function does both.
    diagonals = (jnp.roll(x, -i, 0) for i, x in enumerate(_mix_columns(*rows)))
    return tuple(jnp.roll(x, i, 0) for i, x in enumerate(_mix_columns(*diagonals)))


def expand_key(key: jax.Array, num_blocks: int) -> jax.Array:
    """Returns the key stream for a nonce of zeros, as `uint32[16, num_blocks]`.

    Example:
        >>> hex(expand_key(jnp.zeros(8, jnp.uint32), 1)[0, 0])
        '0xade0b876'
    """
    words = jnp.concatenate([_CONSTANTS, key, jnp.zeros(4, jnp.uint32)])
    # The initial state is built as four broadcast rows, so that it is never stored in
    # full.
    shape = 4, num_blocks
    a, b, c, d = (jnp.broadcast_to(x[:, None], shape) for x in jnp.split(words, 4))
    counters = (jnp.arange(4) == 0)[:, None] * jnp.arange(num_blocks, dtype=jnp.uint32)
    start = a, b, c, d + counters
    rows = jax.lax.fori_loop(0, 10, _run_double_round, start)
    return jnp.concatenate([x + y for x, y in zip(rows, start, strict=True)])


def sample_normal(key: jax.Array, size: int, dtype: jax.typing.DTypeLike) -> jax.Array:
    """Returns `size` standard normal samples, with magnitudes up to 9.2."""
    high, low = jnp.split(expand_key(key, -(-size // _SAMPLES_PER_BLOCK)), 2)
    # The bits are turned into a probability below 1/2, and the sign is drawn apart.
    # Floats are dense near 0 but not near 1, so only the lower tail can resolve the
    # tiny probabilities that give the largest samples.
    tail = ((high >> 1).astype(dtype) + (low.astype(dtype) + 0.5) * 2.0**-32) * 2.0**-32
    samples = jnp.where(high & 1, -1, 1) * ndtri(tail)
    return samples.reshape(-1)[:size]
