"""Reduces the logits of long sequences, without ever forming them in full.

A cross-entropy needs only three numbers of each token's logits. They are computed for
one block of tokens at a time, and the backward pass computes each block's logits again.
Neither loop communicates: with a sharded vocabulary, the loss combines the devices'
numbers afterwards.

Einsum letters are b: examples, t: tokens, e: width and v: vocabulary.
"""

import operator
from functools import partial, reduce
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.ad_checkpoint import checkpoint_name
from jax.custom_derivatives import SymbolicZero, custom_vjp

from diamond.compiler.kernels.attention.online_softmax import (
    apply_cap,
    apply_cap_vjp,
    einsum,
)
from diamond.compiler.kernels.remat_names import COLLECTIVE_OUTPUT
from diamond.compiler.kernels.token_blocks import (
    make_zero_after,
    read_block,
    write_block,
)


class Factors(NamedTuple):
    """The two operands of one product that is added to the logits."""

    features: jax.Array
    kernel: jax.Array


class LogitSums(NamedTuple):
    """Reductions over the vocabulary, `[examples, tokens]` in at least fp32.

    Attributes:
        lse: Log-sum-exp of the logits.
        target: The logit of the target, or 0 if the target is out of range.
        total: Sum of the logits.
    """

    lse: jax.Array
    target: jax.Array
    total: jax.Array


@partial(custom_vjp, nondiff_argnums=(0, 1, 2))
def reduce_blocks(
    size: int,
    subscripts: str,
    cap: float | None,
    products: list[Factors],
    targets: jax.Array,
    is_kept: jax.Array | None,
) -> LogitSums:
    """Reduces whole blocks of `size` tokens. `subscripts` names the kernel's dims.

    With `is_kept`, of shape `[1, 1, vocab]`, only the classes that it marks count.
    """
    return _forward(size, subscripts, cap, products, targets, is_kept)[0]


def _compute_block(
    size: int, subscripts: str, products: list[Factors], index: jax.Array
) -> jax.Array:
    """Returns the sum of the products for one block of tokens."""
    terms = (
        einsum(f"bte,{subscripts}->btv", read_block(x, index, size, 1), kernel)
        for x, kernel in products
    )
    return reduce(operator.add, terms)


def _forward(
    size: int,
    subscripts: str,
    cap: float | None,
    products: list[Factors],
    targets: jax.Array,
    is_kept: jax.Array | None,
) -> tuple[LogitSums, tuple[Any, ...]]:
    def reduce_block(index: jax.Array) -> LogitSums:
        classes = read_block(targets, index, size, 1)
        logits = apply_cap(_compute_block(size, subscripts, products, index), cap)
        if is_kept is not None:
            logits = jnp.where(is_kept, logits, 0)
        target_logits = jnp.where(_mark_targets(logits, classes), logits, 0)
        lse = jax.nn.logsumexp(logits, axis=-1, where=is_kept)
        return LogitSums(lse, target_logits.sum(-1), logits.sum(-1))

    stacks = jax.lax.map(reduce_block, jnp.arange(targets.shape[1] // size))
    sums = LogitSums(*(a.swapaxes(0, 1).reshape(targets.shape) for a in stacks))
    # ZeRO-3 rematerializes the whole loss. The name lets its policy save the results
    # instead of running the loop again.
    sums = checkpoint_name(sums, COLLECTIVE_OUTPUT)
    return sums, (products, targets, is_kept, sums.lse)


def _begin_gradient(
    size: int, subscripts: str, cap: float | None, *operands: Any
) -> Any:
    """Like `_forward`, and tells `_backward` which kernels are frozen."""
    sums, residuals = _forward(
        size, subscripts, cap, *jax.tree.map(lambda each: each.value, operands)
    )
    # Residuals are traced, so only their structure can carry a static fact.
    trained = [() if kernel.perturbed else None for _, kernel in operands[0]]
    return sums, (*residuals, trained)


def _backward(
    size: int,
    subscripts: str,
    cap: float | None,
    residuals: tuple[Any, ...],
    d_sums: LogitSums,
) -> tuple[list[Factors], None, None]:
    products, targets, is_kept, lse, trained = residuals
    d_sums = LogitSums(
        *(jnp.zeros_like(lse) if isinstance(d, SymbolicZero) else d for d in d_sums)
    )
    zero, d_sums = make_zero_after(d_sums)

    def add_block(grads: list[Factors], index: jax.Array) -> Any:
        classes = read_block(targets, index, size, 1)
        block_lse, d_lse, d_target, d_total = (
            read_block(a, index, size, 1)[..., None] for a in (lse, *d_sums)
        )
        logits = apply_cap(_compute_block(size, subscripts, products, index), cap)
        d_logits = d_lse * jnp.exp(logits - block_lse) + d_total
        d_logits += jnp.where(_mark_targets(logits, classes), d_target, 0)
        if is_kept is not None:
            d_logits = jnp.where(is_kept, d_logits, 0)
        # As in `fp32_einsum`, the products run in the precision of their operands.
        narrow = apply_cap_vjp(logits, cap, d_logits).astype(products[0].features.dtype)
        sums = []
        for (x, kernel), (dx, d_kernel) in zip(products, grads, strict=True):
            block = read_block(x, index, size, 1)
            d_block = jnp.einsum(f"btv,{subscripts}->bte", narrow, kernel)
            term = einsum(f"bte,btv->{subscripts}", block, narrow)
            sums.append(Factors(write_block(dx, d_block, index, 1), d_kernel + term))
        return sums, None

    # A kernel's gradient is a sum over tokens, which needs fp32.
    zeros = [
        Factors(
            jnp.full(x.shape, zero, x.dtype), jnp.full(kernel.shape, zero, lse.dtype)
        )
        for x, kernel in products
    ]
    grads, _ = jax.lax.scan(add_block, zeros, jnp.arange(targets.shape[1] // size))
    rounded = []
    for (dx, wide), (_, kernel), mark in zip(grads, products, trained, strict=True):
        # A frozen kernel's gradient is dead code, unless it passes through the barrier.
        d_kernel: Any = None if mark is None else wide.astype(kernel.dtype)
        rounded.append(Factors(dx, d_kernel))
    # XLA would otherwise keep the wide sums until the whole backward pass has ended.
    return jax.lax.optimization_barrier(rounded), None, None


reduce_blocks.defvjp(_begin_gradient, _backward, symbolic_zeros=True)


def _mark_targets(logits: jax.Array, classes: jax.Array) -> jax.Array:
    return jnp.arange(logits.shape[-1], dtype=classes.dtype) == classes[..., None]
