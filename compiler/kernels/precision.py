"""Casts and matrix products for mixed-precision training (`precision = bf16`).

Master weights, gradients, optimizer state and replica averaging stay in fp32. The loss
function rounds the parameters to bf16 on entry, so the forward and backward passes run
in bf16 and the transposed cast returns fp32 gradients.

Operations that need more than bf16's 8 significant bits use fp32: sums over examples,
tokens and devices, normalization statistics, the attention softmax, rotary embeddings,
logits and the loss. Matrix products of bf16 arrays accumulate in fp32.

References: Micikevicius et al., "Mixed precision training", arXiv 1710.03740, 2018;
Kalamkar et al., "A study of BFLOAT16 for deep learning training", arXiv 1905.12322,
2019. bf16 has the range of fp32, so losses need no scaling.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
from jax.custom_derivatives import custom_vjp

from diamond.compiler.backend.compat.meshes import is_traced_for_cpu

# On a CPU, a larger operand than this is not widened for the other one's gradient.
MAX_WIDENED_VALUES = 2**27


def round_to_bf16(tree: Any) -> Any:
    """Rounds the floating-point leaves of a tree to bf16.

    Example:
        >>> x = {"w": jnp.float32(1.001), "n": jnp.int32(3)}
        >>> {name: str(leaf.dtype) for name, leaf in round_to_bf16(x).items()}
        {'n': 'int32', 'w': 'bfloat16'}
    """
    return cast_floats(tree, jnp.bfloat16)


def cast_floats(tree: Any, dtype: jax.typing.DTypeLike) -> Any:
    """Casts the floating-point leaves of a tree, and leaves the others alone."""
    # A model that is cut at its blocks has the same arrays in the place of each block.
    leaves = {id(x): x for x in jax.tree.leaves(tree)}
    floats = (at for at, x in leaves.items() if jnp.issubdtype(x.dtype, jnp.floating))
    cast = {at: leaves[at].astype(dtype) for at in floats}
    return jax.tree.map(lambda x: cast.get(id(x), x), tree)


def widen_to_fp32(x: jax.Array) -> jax.Array:
    """Promotes an array to at least fp32. An fp64 array is unchanged."""
    return x.astype(jnp.promote_types(x.dtype, jnp.float32))


def is_eight_bit(x: Any) -> bool:
    """Returns whether an array has a type of `train.products` (`eight_bits.py`)."""
    return getattr(x, "dtype", None) in (jnp.int8, jnp.float8_e4m3fn)


def fp32_einsum(subscripts: str, a: jax.Array, b: jax.Array) -> jax.Array:
    """Computes an einsum with an output of at least fp32.

    Args:
        subscripts: Einsum specification for two operands.
        a: First operand.
        b: Second operand, with the same dtype as `a`, unless one of them has fp32.

    Example:
        >>> x = jnp.ones((2, 3), jnp.bfloat16)
        >>> fp32_einsum("ij,kj->ik", x, x).dtype
        dtype('float32')
    """
    out_dtype = jnp.promote_types(a.dtype, jnp.float32)
    if out_dtype in (a.dtype, b.dtype):
        return jnp.einsum(subscripts, a, b)

    def forward(a: jax.Array, b: jax.Array) -> jax.Array:
        return jnp.einsum(subscripts, a, b, preferred_element_type=out_dtype)

    def backward(residuals: tuple[jax.Array, jax.Array], cotangent: jax.Array) -> Any:
        a, b = residuals
        _, vjp_fn = jax.vjp(partial(jnp.einsum, subscripts), a, b)
        # Round the fp32 cotangent first, so that the backward products also run in the
        # operands' lower precision.
        cotangent = cotangent.astype(a.dtype)
        da, db = vjp_fn(cotangent)
        if b.size > MAX_WIDENED_VALUES and is_traced_for_cpu():
            # XLA's CPU backend reads bf16 in place only for a result in fp32. Otherwise
            # it widens the operands, which takes 2 GiB for the head of an 8B model.
            left, right, out = subscripts.replace("->", ",").split(",")
            da = fp32_einsum(f"{out},{right}->{left}", cotangent, b).astype(a.dtype)
        return da, db

    einsum = custom_vjp(forward)
    einsum.defvjp(lambda a, b: (forward(a, b), (a, b)), backward)
    return einsum(a, b)


def move_as_bits(
    collective: Callable[[jax.Array], jax.Array], x: jax.Array
) -> jax.Array:
    """Runs a data-movement collective, sending bf16 as `uint16` bit patterns.

    XLA's CPU backend upcasts bf16 to fp32 before a collective (seen with jax 0.10.2 and
    0.12.0), which would double the traffic. No gradient flows through the bitcast.

    Args:
        collective: A function without arithmetic, such as an all-gather or a permute.
        x: Array to send. Dtypes other than bf16 are passed to `collective` directly.
    """
    if x.dtype != jnp.bfloat16:
        return collective(x)
    bits = collective(jax.lax.bitcast_convert_type(x, jnp.uint16))
    return jax.lax.bitcast_convert_type(bits, jnp.bfloat16)
