"""The logits of long sequences, as a product that is never formed in full.

A cross-entropy needs only three numbers of each token's logits. They are computed for
one block of tokens at a time, and the backward pass computes each block's logits again.
Neither loop communicates: with a sharded vocabulary, the loss combines the devices'
numbers afterwards.

Einsum letters are b: examples, t: tokens, e: width and v: vocabulary.
"""

import math
import operator
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial, reduce
from typing import Any, NamedTuple, Protocol, runtime_checkable

import jax
import jax.numpy as jnp
from jax.ad_checkpoint import checkpoint_name
from jax.custom_derivatives import SymbolicZero, custom_vjp

from diamond.compiler.parallelism.layers.group import DeviceGroup
from diamond.compiler.parallelism.layers.online_softmax import (
    apply_cap,
    apply_cap_vjp,
    einsum,
)
from diamond.compiler.parallelism.layers.remat import COLLECTIVE_OUTPUT
from diamond.compiler.parallelism.layers.token_blocks import (
    choose_block_size,
    make_zero_after,
    pad_to_blocks,
    read_block,
    write_block,
)
from diamond.compiler.parallelism.sequence import SequenceGroup
from diamond.runtime.core.models.token_rows import TokenLogits

# `FrozenLogits` compiles at most this many products, which differ by at least so much.
_MAX_SIZES = 8
_MIN_ROWS = 64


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

    def reduce(self, targets: jax.Array) -> LogitSums:
        """Reduces each token's logits, given its class in `[examples, tokens]`."""
        num_tokens = targets.shape[1]
        size = choose_block_size(num_tokens)
        classes = pad_to_blocks(targets, size, 1)
        products = [
            Factors(pad_to_blocks(x, size, 1), kernel)
            for x, kernel in [(self.features, self.kernel), *self.added]
        ]
        subscripts = "ev" if self.vocab_dim else "ve"
        num_classes = self.kernel.shape[self.vocab_dim]
        is_kept = None if self.is_class is None else self.is_class[None, None]
        if self.trained is not None:
            if is_kept is None:
                is_kept = jnp.ones((1, 1, num_classes), bool)
            is_kept = is_kept.at[..., self.trained.columns].set(False, mode="drop")
        sums = _reduce_blocks(size, subscripts, self.cap, products, classes, is_kept)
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


@partial(custom_vjp, nondiff_argnums=(0, 1, 2))
def _reduce_blocks(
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


_reduce_blocks.defvjp(_begin_gradient, _backward, symbolic_zeros=True)


def _mark_targets(logits: jax.Array, classes: jax.Array) -> jax.Array:
    return jnp.arange(logits.shape[-1], dtype=classes.dtype) == classes[..., None]
