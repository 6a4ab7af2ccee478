"""Stand-ins for logits in an evaluation, and for the classes of a sharded head.

`compiler/kernels/cross_entropy/` has those of a training step.
"""

import math
from dataclasses import dataclass, field
from functools import partial
from typing import Protocol, runtime_checkable

import jax
import jax.numpy as jnp

from diamond.compiler.kernels.cross_entropy.factored import FactoredLogits
from diamond.compiler.kernels.cross_entropy.sums import LogitSums
from diamond.compiler.parallelism.layers.group import DeviceGroup
from diamond.compiler.parallelism.sequence import SequenceGroup


@dataclass(frozen=True, eq=False)
class WholeLogits(FactoredLogits):
    """Stands for the logits of all tokens and classes, in an evaluation.

    The device has the features of its own tokens, and the kernel of its own classes.
    `reduce` takes the targets of whole examples, and returns results for them.

    Attributes:
        vocab_group: The devices that split the vocabulary, or None.
        sequence_group: The devices that split the tokens, or None.
        num_classes: The size of the whole vocabulary, without padding.
    """

    vocab_group: DeviceGroup | None = None
    sequence_group: SequenceGroup | None = None
    num_classes: int = field(kw_only=True)

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of the product over all devices."""
        num_examples, num_tokens, _ = super().shape
        num_shares = self.sequence_group.size if self.sequence_group else 1
        return num_examples, num_tokens * num_shares, self.num_classes

    def reduce(self, targets: jax.Array) -> LogitSums:
        """Reduces each token's logits, given its class in `[examples, tokens]`."""
        tokens, classes = self.sequence_group, self.vocab_group
        if tokens is not None:
            targets = tokens.select_tokens(targets)
        if classes is None:
            sums = super().reduce(targets)
        else:
            first = classes.rank * self.kernel.shape[self.vocab_dim]
            lse, *terms = super().reduce(targets - first)
            lse = jax.nn.logsumexp(jax.lax.all_gather(lse, classes.axis), axis=0)
            sums = LogitSums(lse, *classes.sum(terms))
        return sums if tokens is None else LogitSums(*map(tokens.gather_tokens, sums))


@partial(
    jax.tree_util.register_dataclass,
    data_fields=["log_probs"],
    meta_fields=["num_classes"],
)
@dataclass(frozen=True, eq=False)
class TargetLogits:
    """Stands for logits of which only the probability of each target is kept.

    That is enough for a cross-entropy without smoothing, also of an ensemble's mean.

    Attributes:
        log_probs: The logarithms of those probabilities, `[examples, tokens]`.
        num_classes: The size of the vocabulary.
    """

    log_probs: jax.Array
    num_classes: int
    ndim = 3

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of the logits."""
        return (*self.log_probs.shape, self.num_classes)

    def reduce(self, targets: jax.Array) -> LogitSums:
        """Like `FactoredLogits.reduce` for the same targets, without the total."""
        zeros = jnp.zeros_like(self.log_probs)
        return LogitSums(zeros, self.log_probs, zeros)

    def average_members(self) -> TargetLogits:
        """Averages the probabilities over a leading dim of an ensemble's members."""
        log_sum = jax.nn.logsumexp(self.log_probs, axis=0)
        return TargetLogits(log_sum - math.log(len(self.log_probs)), self.num_classes)


Logits = jax.Array | FactoredLogits


@runtime_checkable
class FactoringModel(Protocol):
    """A model that is not built in, and can leave its head's product to the loss."""

    def compute_factored_logits(self, tokens: jax.Array) -> Logits:
        """Like a call of the model, but may return `FactoredLogits`."""


def mark_classes(
    num_local: int, num_classes: int, group: DeviceGroup | None
) -> jax.Array | None:
    """Returns which of a device's logits are no padding, or None if none has any."""
    if group is None or num_local * group.size == num_classes:
        return None
    return group.rank * num_local + jnp.arange(num_local) < num_classes
