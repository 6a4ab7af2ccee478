"""Mixed precision: the element type of each value in a bf16 step.

    parameters, gradients, optimizer, exchanges    fp32 (the master weights)
    the loss's forward and backward                bf16: x <- round(x) where it begins,
                                                   so that gradients come out in fp32

Exceptions that need more than 8 bits of precision are fp32: sums over examples, tokens
and devices, the statistics of norms, the softmax of attention, rotations, logits and
the loss. Matrix products of bf16 arrays accumulate in fp32.

Collectives that only move values send bf16 as bit patterns, `u16`: XLA's CPU backend
widens bf16 to fp32 before a collective (seen with jax 0.10.2 and 0.12.0), which would
double the bytes. Collectives that add use fp32.

References: Micikevicius et al., "Mixed precision training", arXiv 1710.03740, 2018;
Kalamkar et al., "A study of BFLOAT16 for deep learning training", arXiv 1905.12322,
2019. bf16 has the range of fp32, so losses need no scaling.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax.custom_derivatives import custom_vjp


def round_to_bf16(tree: Any) -> Any:
    """Rounds the floating-point leaves of a tree to bf16.

    Example:
        >>> x = {"w": jnp.float32(1.001), "n": jnp.int32(3)}
        >>> {name: str(leaf.dtype) for name, leaf in round_to_bf16(x).items()}
        {'n': 'int32', 'w': 'bfloat16'}
    """

    def cast(leaf: Any) -> Any:
        floating = jnp.issubdtype(leaf.dtype, jnp.floating)
        return leaf.astype(jnp.bfloat16) if floating else leaf

    return jax.tree.map(cast, tree)


def widen_to_fp32(x: jax.Array) -> jax.Array:
    """Converts an array to at least fp32."""
    return x.astype(jnp.promote_types(x.dtype, jnp.float32))


def fp32_einsum(subscripts: str, a: jax.Array, b: jax.Array) -> jax.Array:
    """Returns an einsum of two arrays of one type, in at least fp32.

    Gradients are rounded to the type of the arrays first, so that their products are
    of that type, too.

    Example:
        >>> x = jnp.ones((2, 3), jnp.bfloat16)
        >>> fp32_einsum("ij,kj->ik", x, x).dtype
        dtype('float32')
    """
    wide = jnp.promote_types(a.dtype, jnp.float32)
    if a.dtype == wide:
        return jnp.einsum(subscripts, a, b)

    def forward(a: jax.Array, b: jax.Array) -> jax.Array:
        return jnp.einsum(subscripts, a, b, preferred_element_type=wide)

    def backward(residuals: Any, cotangent: jax.Array) -> Any:
        a, b = residuals
        _, pull = jax.vjp(lambda a, b: jnp.einsum(subscripts, a, b), a, b)
        return pull(cotangent.astype(a.dtype))

    wide_product = custom_vjp(forward)
    wide_product.defvjp(lambda a, b: (forward(a, b), (a, b)), backward)
    result: jax.Array = wide_product(a, b)
    return result


def move_as_bits(move: Callable[[jax.Array], jax.Array], x: jax.Array) -> jax.Array:
    """Applies a function that only moves values to the bit patterns of an array.

    Args:
        move: A collective without arithmetic.
        x: Any array; only bf16 is converted to bits.
    """
    if x.dtype != jnp.bfloat16:
        return move(x)
    bits = move(jax.lax.bitcast_convert_type(x, jnp.uint16))
    result: jax.Array = jax.lax.bitcast_convert_type(bits, jnp.bfloat16)
    return result
