"""Tensors that a compressor skips, which are averaged in their own type.

A pattern of the scheme may exclude tensors. Most compressors skip vectors too: biases
and norms have few values, but are sensitive to errors.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from diamond.compiler.exchange.contract import Codec, Compressor, Leaves
from diamond.compiler.exchange.wire import Wire
from diamond.compiler.plan import TensorSpec


class DenseMomentum(NamedTuple):
    """State of a compressor with a momentum for uncompressed leaves.

    Checkpoints name arrays by these fields, so they keep their names.

    Attributes:
        dense: The momentum of the uncompressed leaves; equal along the axis.
        coded: The compressor's own state, for the other leaves.
    """

    dense: Leaves
    coded: Any


def uncompressed_mean(values: Leaves, wire: Wire) -> Leaves:
    """Returns the mean of values in their own type.

    They are divided before they are added, so that the sum does not overflow.
    """
    shares = jax.tree.map(lambda leaf: leaf * (1 / wire.size), values)
    return wire.sum(shares)  # type: ignore[no-any-return]


def find_uncompressed(
    tensors: Sequence[TensorSpec],
    compressor: Compressor | Codec,
    exclude: tuple[str, ...],
) -> dict[int, str]:
    """Returns why tensors are not compressed, by the index of each such tensor.

    Example:
        >>> from diamond.compiler.exchange.payloads.compressed_mean import (
        ...     compressed_mean,
        ... )
        >>> from diamond.compiler.exchange.compression.cast import cast
        >>> tensors = [TensorSpec("norm/scale", (3,), "float32")]
        >>> find_uncompressed(tensors, compressed_mean(cast(), 2), ("norm*",))
        {0: 'excluded'}
    """
    reasons = {}
    for index, tensor in enumerate(tensors):
        is_excluded = any(fnmatchcase(tensor.path, pattern) for pattern in exclude)
        reason = "excluded" if is_excluded else compressor.skip_reason(tensor.shape)
        if reason:
            reasons[index] = reason
    return reasons


def leave_uncompressed(
    compressor: Compressor, reasons: Mapping[int, str], num: int
) -> Compressor:
    """Returns a compressor that does not compress some of `num` leaves.

    Args:
        compressor: Forms the mean of the other leaves.
        reasons: As from `find_uncompressed`.
        num: How many leaves there are.
    """
    if not reasons or compressor.is_exact:
        return compressor
    uncompressed = frozenset(reasons)
    compressed = frozenset(range(num)) - uncompressed
    decay = compressor.dense_momentum

    def init(values: Leaves) -> Any:
        state = compressor.init(select_leaves(values, compressed)) if compressed else ()
        if not decay:
            return state
        zeros = jax.tree.map(jnp.zeros_like, select_leaves(values, uncompressed))
        return DenseMomentum(zeros, state)

    def mean(
        values: Leaves, state: Any, wire: Wire, pattern: int
    ) -> tuple[Leaves, Any]:
        inner = state.coded if decay else state
        plain = uncompressed_mean(select_leaves(values, uncompressed), wire)
        others = [None] * num
        if compressed:
            others, inner = compressor.mean(
                select_leaves(values, compressed), inner, wire, pattern
            )
        if not decay:
            return merge_leaves(others, plain), inner
        momentum = jax.tree.map(lambda u, y: decay * u + y, state.dense, plain)
        return merge_leaves(others, momentum), DenseMomentum(momentum, inner)

    notes = [describe_uncompressed(reasons, num)]
    if decay:
        notes.append(f"there {{y}} <- u <- {decay:g} u + {{y}}")
    mixed = compressor._replace(
        init=init, mean=mean, equations=(*compressor.equations, *notes)
    )
    if compressed:
        return mixed
    return mixed._replace(
        equations=("{y} = mean of {x}", *notes),
        route="sum",
        reason="nothing is compressed, so an all-reduce can sum the values",
    )


def describe_uncompressed(reasons: Mapping[int, str], num: int) -> str:
    """Says how many of `num` tensors are sent uncompressed, and why.

    Example:
        >>> describe_uncompressed({0: "vectors", 3: "vectors"}, 8)
        '2 of 8 tensors are sent uncompressed: 2 vectors'
    """
    counts = Counter(reasons.values())
    kinds = ", ".join(f"{count} {reason}" for reason, count in counts.items())
    return f"{len(reasons)} of {num} tensors are sent uncompressed: {kinds}"


def select_leaves(values: Leaves, indices: frozenset[int]) -> Leaves:
    """Returns the leaves at some indices, None elsewhere."""
    return [leaf if index in indices else None for index, leaf in enumerate(values)]


def merge_leaves(some: Leaves, others: Leaves) -> Leaves:
    """Merges two lists of leaves, in which exactly one has a leaf at each index.

    Example:
        >>> merge_leaves([1, None], [None, 2])
        [1, 2]
    """
    return [a if a is not None else b for a, b in zip(some, others, strict=True)]
