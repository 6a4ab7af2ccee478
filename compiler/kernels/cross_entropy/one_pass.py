"""Computes a loss and its gradients together, with three products in place of four.

`blockwise.py` computes each block's logits twice, since the gradient of the sums is
known only after the whole loss. But a cross-entropy is a sum over tokens, so up to one
common factor, a block's gradient follows from its own sums. The forward pass therefore
uses each block's logits for the gradients at once, and the backward pass only applies
that factor. A frozen head takes two products in place of three.

The gradient of the kernel stays in memory between the passes, in fp32.

Reference: Hsu et al., "Liger Kernel: efficient Triton kernels for LLM training", arXiv
2410.10989, 2024, whose fused linear cross-entropy does the same for one fixed loss.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.ad_checkpoint import checkpoint_name
from jax.custom_derivatives import custom_vjp

from diamond.compiler.backend.labels import label
from diamond.compiler.kernels.cross_entropy.blockwise import (
    Factors,
    HeadBlocks,
    join_blocks,
    make_zero_gradients,
    mark_trained,
    reduce_blocks,
    round_gradients,
)
from diamond.compiler.kernels.cross_entropy.factored import FactoredLogits
from diamond.compiler.kernels.cross_entropy.sums import (
    LogitSums,
    reduce_logits,
    reduce_logits_vjp,
)
from diamond.compiler.kernels.remat_names import COLLECTIVE_OUTPUT
from diamond.compiler.kernels.token_blocks import (
    make_zero_after,
    pad_to_blocks,
    write_block,
)

# `(logits, batch) -> loss` gives a number, or a tree of which only the first leaf
# depends on the logits. It must be a sum over the tokens, send no message, and read no
# traced array but its arguments.
Score = Callable[[Any, Any], Any]
# This is the same for padded sums, and returns only that number.
_ScoreSums = Callable[[LogitSums, Any], jax.Array]


class ReducedLogits(NamedTuple):
    """Stands for logits of a shape, whose sums a function gives for their classes."""

    shape: tuple[int, ...]
    reduce: Callable[[jax.Array], LogitSums]


def score_in_one_pass(logits: FactoredLogits, score: Score, batch: Any) -> Any:
    """Returns `score(logits, batch)`, for a head that has all classes."""
    shape, (head, products) = logits.shape, logits.cut_into_blocks()
    classes = []

    def note_classes(targets: jax.Array) -> LogitSums:
        classes.append(pad_to_blocks(targets, head.size, 1))
        return _make_zero_sums(targets, products)

    def score_sums(sums: LogitSums, batch: Any) -> jax.Array:
        real = LogitSums(*(a[:, : shape[1]] for a in sums))
        loss = score(ReducedLogits(shape, lambda _: real), batch)
        value: jax.Array = jax.tree.leaves(loss)[0]
        return value

    # This call finds the classes, and the parts of the loss that need no logits.
    leaves, tree = jax.tree.flatten(score(ReducedLogits(shape, note_classes), batch))
    [targets] = classes
    with label("does", "head"):
        value = _score_blocks(head, score_sums, products, targets, batch)
    return jax.tree.unflatten(tree, [value, *leaves[1:]])


def _make_zero_sums(targets: jax.Array, products: list[Factors]) -> LogitSums:
    dtype = jnp.promote_types(products[0].features.dtype, jnp.float32)
    return LogitSums(*[jnp.zeros_like(targets, dtype)] * 3)


@partial(custom_vjp, nondiff_argnums=(0, 1))
def _score_blocks(
    head: HeadBlocks,
    score: _ScoreSums,
    products: list[Factors],
    targets: jax.Array,
    batch: Any,
) -> jax.Array:
    return score(reduce_blocks(head, products, targets, None), batch)


def _forward(head: HeadBlocks, score: _ScoreSums, *operands: Any) -> tuple[Any, Any]:
    products, targets, batch = jax.tree.map(lambda each: each.value, operands)
    zero, features = make_zero_after([x for x, _ in products])
    products = [Factors(x, k) for x, (_, k) in zip(features, products, strict=True)]

    def add_block(grads: list[Factors], index: jax.Array) -> Any:
        classes = head.read(targets, index)
        logits = head.compute_logits(products, index)
        sums = reduce_logits(logits, classes)
        # The other tokens' sums do not matter here, and cost little beside the logits.
        placed = jax.tree.map(
            lambda zeros, block: write_block(zeros, block, index, 1),
            _make_zero_sums(targets, products),
            sums,
        )
        d_sums = head.read(jax.grad(score)(placed, batch), index)
        d_logits = reduce_logits_vjp(logits, classes, None, sums.lse, d_sums)
        return head.add_gradients(products, grads, index, logits, d_logits), sums

    zeros = make_zero_gradients(products, mark_trained(operands[0]), zero)
    indices = jnp.arange(targets.shape[1] // head.size)
    # The name lets the policy of ZeRO-3 save the results, as in `reduce_blocks`.
    grads, stacks = checkpoint_name(
        jax.lax.scan(add_block, zeros, indices), COLLECTIVE_OUTPUT
    )
    # Residuals must be arrays, so empty ones carry the types of the operands.
    types = jax.tree.map(lambda x: jnp.zeros(0, x.dtype), products)
    return score(join_blocks(stacks), batch), (grads, types)


def _backward(
    head: HeadBlocks, score: _ScoreSums, residuals: Any, factor: jax.Array
) -> tuple[list[Factors], None, None]:
    grads, types = residuals
    scaled = jax.tree.map(lambda x: factor * x, grads)
    return round_gradients(scaled, jax.tree.map(jnp.result_type, types)), None, None


_score_blocks.defvjp(_forward, _backward, symbolic_zeros=True)
