"""Reduces the logits of long sequences, without ever forming them in full.

A cross-entropy needs only three numbers of each token's logits. They are computed for
one block of tokens at a time, and the backward pass computes each block's logits again.
Neither loop communicates: with a sharded vocabulary, the loss combines the devices'
numbers afterwards.

Einsum letters are b: examples, t: tokens, e: width and v: vocabulary.
"""

import operator
from collections.abc import Sequence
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
from diamond.compiler.kernels.cross_entropy.sums import (
    LogitSums,
    reduce_logits,
    reduce_logits_vjp,
)
from diamond.compiler.kernels.remat_names import COLLECTIVE_OUTPUT
from diamond.compiler.kernels.token_blocks import (
    make_zero_after,
    read_block,
    write_block,
)


class Factors(NamedTuple):
    """The two operands of one product that is added to the logits.

    Their gradients have the same form, with None for that of a frozen kernel.
    """

    features: jax.Array
    kernel: Any


class HeadBlocks(NamedTuple):
    """The products of a head, for one block of tokens at a time.

    Attributes:
        size: The tokens of a block. The features must consist of whole blocks.
        subscripts: The einsum letters of each kernel.
        cap: If set, the logits pass through `apply_cap`.
    """

    size: int
    subscripts: str
    cap: float | None

    def read(self, arrays: Any, index: jax.Array) -> Any:
        """Returns one block of each array `[examples, tokens, ...]` in a tree."""
        return jax.tree.map(lambda x: read_block(x, index, self.size, 1), arrays)

    def compute_logits(self, products: list[Factors], index: jax.Array) -> jax.Array:
        """Returns the logits of one block."""
        terms = (
            einsum(f"bte,{self.subscripts}->btv", self.read(x, index), kernel)
            for x, kernel in products
        )
        return apply_cap(reduce(operator.add, terms), self.cap)

    def add_gradients(
        self,
        products: list[Factors],
        grads: list[Factors],
        index: jax.Array,
        logits: jax.Array,
        d_logits: jax.Array,
    ) -> list[Factors]:
        """Adds one block's part to the gradients of the products."""
        # As in `fp32_einsum`, the products run in the precision of their operands.
        dtype = products[0].features.dtype
        narrow = apply_cap_vjp(logits, self.cap, d_logits).astype(dtype)
        sums = []
        for (x, kernel), (dx, total) in zip(products, grads, strict=True):
            d_block = jnp.einsum(f"btv,{self.subscripts}->bte", narrow, kernel)
            d_kernel, block = None, self.read(x, index)
            if total is not None:
                d_kernel = total + einsum(f"bte,btv->{self.subscripts}", block, narrow)
            sums.append(Factors(write_block(dx, d_block, index, 1), d_kernel))
        return sums


def mark_trained(products: Sequence[Any]) -> list[tuple[()] | None]:
    """Gives None for each frozen kernel, in the forward rule of a custom derivative."""
    # Residuals are traced, so only their structure can carry a static fact.
    return [() if kernel.perturbed else None for _, kernel in products]


def make_zero_gradients(
    products: list[Factors], marks: Sequence[tuple[()] | None], zero: jax.Array
) -> list[Factors]:
    """Returns the gradients before the first block, given `make_zero_after`'s zero."""
    # A kernel's gradient is a sum over tokens, which needs the zero's fp32.
    return [
        Factors(
            jnp.full(x.shape, zero, x.dtype),
            None if mark is None else jnp.full(kernel.shape, zero),
        )
        for (x, kernel), mark in zip(products, marks, strict=True)
    ]


def round_gradients(grads: list[Factors], dtypes: Any) -> list[Factors]:
    """Gives the gradients the types of their operands, which are in a like tree."""
    rounded = jax.tree.map(
        lambda x, dtype: None if x is None else x.astype(dtype),
        grads,
        dtypes,
        is_leaf=lambda x: x is None,
    )
    # XLA would otherwise keep the wide sums until the whole backward pass has ended.
    ready: list[Factors] = jax.lax.optimization_barrier(rounded)
    return ready


def join_blocks(stacks: LogitSums) -> LogitSums:
    """Maps `[blocks, examples, size]` to `[examples, tokens]`."""
    return LogitSums(*(jax.lax.collapse(a.swapaxes(0, 1), 1) for a in stacks))


@partial(custom_vjp, nondiff_argnums=(0,))
def reduce_blocks(
    head: HeadBlocks,
    products: list[Factors],
    targets: jax.Array,
    is_kept: jax.Array | None,
) -> LogitSums:
    """Like `reduce_logits` of the sum of the products."""

    def reduce_block(index: jax.Array) -> LogitSums:
        classes = head.read(targets, index)
        return reduce_logits(head.compute_logits(products, index), classes, is_kept)

    stacks = jax.lax.map(reduce_block, jnp.arange(targets.shape[1] // head.size))
    # ZeRO-3 rematerializes the whole loss. The name lets its policy save the results
    # instead of running the loop again.
    sums: LogitSums = checkpoint_name(join_blocks(stacks), COLLECTIVE_OUTPUT)
    return sums


def _forward(head: HeadBlocks, *operands: Any) -> tuple[LogitSums, tuple[Any, ...]]:
    values = jax.tree.map(lambda each: each.value, operands)
    sums = reduce_blocks.fun(head, *values)
    return sums, (*values, sums.lse, mark_trained(operands[0]))


def _backward(
    head: HeadBlocks, residuals: tuple[Any, ...], d_sums: LogitSums
) -> tuple[list[Factors], None, None]:
    products, targets, is_kept, lse, marks = residuals
    d_sums = LogitSums(
        *(jnp.zeros_like(lse) if isinstance(d, SymbolicZero) else d for d in d_sums)
    )
    zero, d_sums = make_zero_after(d_sums)

    def add_block(grads: list[Factors], index: jax.Array) -> Any:
        classes, block_lse, d_block = head.read((targets, lse, d_sums), index)
        logits = head.compute_logits(products, index)
        d_logits = reduce_logits_vjp(logits, classes, is_kept, block_lse, d_block)
        return head.add_gradients(products, grads, index, logits, d_logits), None

    zeros = make_zero_gradients(products, marks, zero)
    grads, _ = jax.lax.scan(add_block, zeros, jnp.arange(targets.shape[1] // head.size))
    return round_gradients(grads, jax.tree.map(jnp.result_type, products)), None, None


reduce_blocks.defvjp(_forward, _backward, symbolic_zeros=True)
