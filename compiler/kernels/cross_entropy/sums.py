"""What a cross-entropy needs of each token's logits, and the gradient of that."""

from typing import NamedTuple

import jax
import jax.numpy as jnp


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


def reduce_logits(
    logits: jax.Array, classes: jax.Array, is_kept: jax.Array | None = None
) -> LogitSums:
    """Reduces `[examples, tokens, vocab]`, given each token's class.

    With `is_kept`, of shape `[1, 1, vocab]`, only the classes that it marks count.
    """
    if is_kept is not None:
        logits = jnp.where(is_kept, logits, 0)
    target_logits = jnp.where(_mark_targets(logits, classes), logits, 0)
    lse = jax.nn.logsumexp(logits, axis=-1, where=is_kept)
    return LogitSums(lse, target_logits.sum(-1), logits.sum(-1))


def reduce_logits_vjp(
    logits: jax.Array,
    classes: jax.Array,
    is_kept: jax.Array | None,
    lse: jax.Array,
    d_sums: LogitSums,
) -> jax.Array:
    """Returns the gradient of the logits, given the `lse` of `reduce_logits`."""
    d_lse, d_target, d_total = (a[..., None] for a in d_sums)
    d_logits = d_lse * jnp.exp(logits - lse[..., None]) + d_total
    d_logits += jnp.where(_mark_targets(logits, classes), d_target, 0)
    return d_logits if is_kept is None else jnp.where(is_kept, d_logits, 0)


def _mark_targets(logits: jax.Array, classes: jax.Array) -> jax.Array:
    return jnp.arange(logits.shape[-1], dtype=classes.dtype) == classes[..., None]
