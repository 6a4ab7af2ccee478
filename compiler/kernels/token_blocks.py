"""Decides which sequences are long, and cuts them into blocks of tokens.

Attention and the loss process a long sequence block by block, so that their memory is
linear in its length. A short sequence is faster as a whole.
"""

import math

import jax
import jax.numpy as jnp

MAX_SHORT_TOKENS = 1024
MAX_BLOCK_TOKENS = 512
TILE_TOKENS = 128  # Accelerators multiply matrices in tiles of this many rows.


def is_long(num_tokens: int) -> bool:
    """Whether a sequence is processed in blocks."""
    return num_tokens > MAX_SHORT_TOKENS


def choose_block_size(num_tokens: int) -> int:
    """Returns the size of the fewest equal blocks that cover a sequence.

    Example:
        >>> choose_block_size(8192), choose_block_size(1025)
        (512, 384)
    """
    num_blocks = math.ceil(num_tokens / MAX_BLOCK_TOKENS)
    num_tiles = math.ceil(num_tokens / num_blocks / TILE_TOKENS)
    return min(MAX_BLOCK_TOKENS, num_tiles * TILE_TOKENS)


def pad_to_blocks(x: jax.Array, block_size: int, dim: int) -> jax.Array:
    """Appends zeros along `dim` up to a multiple of `block_size`."""
    widths = [(0, 0)] * x.ndim
    widths[dim] = (0, -x.shape[dim] % block_size)
    return jnp.pad(x, widths) if widths[dim][1] else x


def read_block(x: jax.Array, index: jax.Array, block_size: int, dim: int) -> jax.Array:
    """Returns block number `index` along `dim`."""
    return jax.lax.dynamic_slice_in_dim(
        x, index * block_size, block_size, dim, allow_negative_indices=False
    )


def write_block(
    x: jax.Array, block: jax.Array, index: jax.Array, dim: int
) -> jax.Array:
    """Replaces block number `index` along `dim`. In a loop, XLA does so in place."""
    return jax.lax.dynamic_update_slice_in_dim(
        x, block, index * block.shape[dim], dim, allow_negative_indices=False
    )


def make_zero_after[T](inputs: T) -> tuple[jax.Array, T]:
    """Returns a zero of at least fp32 that waits for a loop's inputs, and the inputs.

    Accumulators filled with a constant depend on nothing, and XLA would allocate those
    of all layers at the start of the step.
    """
    zero = jnp.zeros((), jnp.result_type(jnp.float32, *jax.tree.leaves(inputs)))
    tied: tuple[jax.Array, T] = jax.lax.optimization_barrier((zero, inputs))
    return tied
