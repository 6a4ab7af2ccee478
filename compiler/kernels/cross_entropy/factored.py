"""Logits as the two operands of the head's product, which the loss multiplies.

Einsum letters are t: tokens, e: width and v: vocabulary.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp

from diamond.compiler.kernels.attention.online_softmax import (
    apply_cap,
    einsum,
)
from diamond.compiler.kernels.cross_entropy.blockwise import (
    Factors,
    HeadBlocks,
    reduce_blocks,
)
from diamond.compiler.kernels.cross_entropy.sums import LogitSums
from diamond.compiler.kernels.token_blocks import (
    choose_block_size,
    pad_to_blocks,
)

# `FrozenLogits` compiles at most this many products, which differ by at least so much.
_MAX_SIZES = 8
_MIN_ROWS = 64


class TokenLogits(NamedTuple):
    """The logits of the trained tokens, which replace those of the head.

    Attributes:
        columns: Each token's index among this device's logits, or else their number.
        values: `[examples, tokens, len(columns)]`.
    """

    columns: jax.Array
    values: jax.Array


@dataclass(frozen=True, eq=False)
class FactoredLogits:
    """Stands for the product of `features` and `kernel`, `[examples, tokens, vocab]`.

    Attributes:
        features: Inputs of the head, `[examples, tokens, width]`.
        kernel: `[width, vocab]`, or a tied embedding `[vocab, width]`.
        vocab_dim: The dim of `kernel` that is the vocabulary.
        trained: Logits that replace some of the product's, if any do.
        added: Further products, as of an adapter, with kernels in the same layout.
        cap: If set, each logit z becomes `cap * tanh(z / cap)`.
        is_class: If set, the result of `mark_classes`. The other logits do not count.

    Example:
        >>> logits = FactoredLogits(jnp.ones((1, 2, 3)), jnp.ones((3, 5)), vocab_dim=1)
        >>> logits.shape, logits.reduce(jnp.array([[4, 5]])).target.tolist()
        ((1, 2, 5), [[3.0, 0.0]])
    """

    features: jax.Array
    kernel: jax.Array
    vocab_dim: int
    trained: TokenLogits | None = None
    added: Sequence[Factors] = field(default=(), kw_only=True)
    cap: float | None = field(default=None, kw_only=True)
    is_class: jax.Array | None = field(default=None, kw_only=True)
    ndim = 3

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of the product."""
        return (*self.features.shape[:2], self.kernel.shape[self.vocab_dim])

    def cut_into_blocks(self) -> tuple[HeadBlocks, list[Factors]]:
        """Returns the head's blocks, and all products with their features padded."""
        size = choose_block_size(self.features.shape[1])
        products = [
            Factors(pad_to_blocks(x, size, 1), kernel)
            for x, kernel in [(self.features, self.kernel), *self.added]
        ]
        return HeadBlocks(size, "ev" if self.vocab_dim else "ve", self.cap), products

    def reduce(self, targets: jax.Array) -> LogitSums:
        """Reduces each token's logits, given its class in `[examples, tokens]`."""
        num_tokens, (head, products) = targets.shape[1], self.cut_into_blocks()
        classes = pad_to_blocks(targets, head.size, 1)
        num_classes = self.kernel.shape[self.vocab_dim]
        is_kept = None if self.is_class is None else self.is_class[None, None]
        if self.trained is not None:
            if is_kept is None:
                is_kept = jnp.ones((1, 1, num_classes), bool)
            is_kept = is_kept.at[..., self.trained.columns].set(False, mode="drop")
        sums = reduce_blocks(head, products, classes, is_kept)
        sums = LogitSums(*(a[:, :num_tokens] for a in sums))
        if self.trained is None:
            return sums
        columns = self.trained.columns[None, None]
        is_local = columns < num_classes
        logits = jnp.where(is_local, apply_cap(self.trained.values, self.cap), 0)
        terms = sums.lse[..., None], jnp.where(is_local, logits, -jnp.inf)
        target_logits = jnp.where(columns == targets[..., None], logits, 0)
        return LogitSums(
            lse=jax.nn.logsumexp(jnp.concatenate(terms, -1), axis=-1),
            target=sums.target + target_logits.sum(-1),
            total=sums.total + logits.sum(-1),
        )


class FrozenLogits(FactoredLogits):
    """Stands for the logits of a head that has all classes, and gets no gradient.

    In chats, about half of the tokens are questions or padding, whose targets are
    negative. Their logits are not computed, and their results mean nothing.
    """

    def reduce(self, targets: jax.Array) -> LogitSums:
        """Reduces the logits of each token that has a class in `[examples, tokens]`."""
        assert self.cap is None and not self.added
        x = self.features.reshape(targets.size, -1)
        inputs, kernel = jax.lax.stop_gradient((x, self.kernel))
        subscripts = "ev" if self.vocab_dim else "ve"
        is_counted = targets.ravel() >= 0
        order = jnp.argsort(~is_counted)

        def normalize(count: int) -> tuple[jax.Array, jax.Array]:
            """Returns the log-sum-exp of the first tokens in order, and its slope."""
            rows = order[:count]
            logits = einsum(f"te,{subscripts}->tv", inputs[rows], kernel)
            largest = logits.max(-1, keepdims=True)
            weights = jnp.exp(logits - largest)
            total = weights.sum(-1, keepdims=True)
            slope = einsum(f"tv,{subscripts}->te", weights, kernel) / total
            lse = (largest + jnp.log(total))[:, 0]
            zeros = jnp.zeros_like(inputs)
            return zeros[:, 0].at[rows].set(lse), zeros.at[rows].set(slope)

        # Shapes are static, so a batch takes the least of a few sizes that suffices. A
        # loop over blocks would read the whole kernel once for each.
        unit = max(_MIN_ROWS, -(-len(x) // _MAX_SIZES))
        branches = [partial(normalize, n + unit) for n in range(0, len(x), unit)]
        lse, slope = jax.lax.switch((is_counted.sum() - 1) // unit, branches)
        # This adds zero, but gives `lse` its gradient without keeping any logits.
        lse += ((x - inputs) * slope).sum(-1)
        vectors = jnp.take(kernel, targets.ravel(), self.vocab_dim, mode="clip")
        target = (x * jnp.moveaxis(vectors, self.vocab_dim, 0)).sum(-1)
        sums = lse, target, x @ kernel.sum(self.vocab_dim)
        return LogitSums(*(a.reshape(targets.shape) for a in sums))
