"""Exempts selected tensors from compression and averages them at full precision.

A tensor is exempt if its path matches one of the user's `exclude` globs, or if the
compressor skips its shape. Most compressors skip biases and norm scales, which are
cheap to send and sensitive to error. `exempt_leaves` wraps a compressor much as
`optax.masked` wraps an optimizer: the compressor sees None for each exempt leaf.
"""

from collections import Counter
from collections.abc import Container, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import NamedTuple

import jax
import jax.numpy as jnp

from diamond.compiler.exchange.contract import (
    Codec,
    Compressor,
    Leaves,
    Shape,
    State,
    map_leaves,
)
from diamond.compiler.exchange.wire import Wire
from diamond.compiler.plan import TensorSpec


class DenseMomentum(NamedTuple):
    """State of a wrapped compressor that applies momentum itself, such as DGC.

    Attributes:
        momentum: Momentum of the uncompressed leaves, identical on all members.
        inner_state: State of the wrapped compressor.
    """

    momentum: Leaves
    inner_state: State


def average_uncompressed(values: Leaves, wire: Wire) -> Leaves:
    """Averages leaves over the wire's mesh axis, keeping their dtypes."""
    # Unlike `pmean`, divide first, so that the sum cannot overflow.
    return list(wire.sum(map_leaves(lambda leaf: leaf * (1 / wire.size), values)))


def skip_vectors(shape: Shape) -> str | None:
    """A `skip_reason` for biases and norm scales, which are small and sensitive."""
    return "vectors" if len(shape) < 2 else None


def find_uncompressed(
    tensors: Sequence[TensorSpec],
    compressor: Compressor | Codec,
    exclude: tuple[str, ...],
) -> dict[int, str]:
    """Finds the tensors that are exempt from compression.

    Args:
        tensors: Paths and shapes of the exchanged tensors.
        compressor: Provides `skip_reason`, which exempts tensors by shape.
        exclude: Glob patterns that exempt tensors by path.

    Returns:
        A map from the index of each exempt tensor to a human-readable reason.

    Example:
        >>> from diamond.compiler.exchange.compression.cast import cast
        >>> tensors = [TensorSpec("norm/scale", (3,), "float32")]
        >>> find_uncompressed(tensors, cast(), ("norm*",))
        {0: 'excluded'}
    """
    reasons = {}
    for index, tensor in enumerate(tensors):
        is_excluded = any(fnmatchcase(tensor.path, pattern) for pattern in exclude)
        shape, role = tensor.shape, tensor.role
        if role and isinstance(compressor, Compressor) and compressor.reads_roles:
            shape = role.fold_shape(shape)[1:] if role.has_matrices else shape[:1]
        reason = "excluded" if is_excluded else compressor.skip_reason(shape)
        if reason:
            reasons[index] = reason
    return reasons


def exempt_leaves(
    compressor: Compressor, reasons: Mapping[int, str], num_leaves: int
) -> Compressor:
    """Wraps a compressor so that exempt leaves are averaged exactly.

    Args:
        compressor: Averages the remaining leaves.
        reasons: The exempt leaves, from `find_uncompressed`.
        num_leaves: Total number of leaves.
    """
    if not reasons or compressor.is_exact:
        return compressor
    uncompressed = frozenset(reasons)
    if len(uncompressed) == num_leaves:
        # Every leaf is exempt, so report the exchange as a plain all-reduce.
        compressor = compressor._replace(
            equations=("{y} = mean of {x}",),
            route="sum",
            reason="nothing is compressed, so an all-reduce can sum the values",
        )

    def init(values: Leaves) -> State:
        lossy = omit_leaves(values, uncompressed)
        return compressor.init(lossy) if jax.tree.leaves(lossy) else ()

    def mean(
        values: Leaves, state: State, wire: Wire, pattern: int
    ) -> tuple[Leaves, State]:
        exact_means = average_uncompressed(select_leaves(values, uncompressed), wire)
        if jax.tree.leaves(lossy := omit_leaves(values, uncompressed)):
            lossy, state = compressor.mean(lossy, state, wire, pattern)
        return merge_leaves(lossy, exact_means), state

    masked = compressor._replace(
        init=init,
        mean=mean,
        equations=(*compressor.equations, describe_uncompressed(reasons, num_leaves)),
    )
    if compressor.dense_momentum:
        # The optimizer has no momentum in this case, so the exempt leaves would
        # otherwise take smaller steps than the compressed ones.
        return _add_dense_momentum(masked, uncompressed)
    return masked


def _add_dense_momentum(compressor: Compressor, indices: frozenset[int]) -> Compressor:
    """Wraps a compressor so that the means at `indices` pass through momentum."""
    decay = compressor.dense_momentum

    def init(values: Leaves) -> DenseMomentum:
        zeros = map_leaves(jnp.zeros_like, select_leaves(values, indices))
        return DenseMomentum(zeros, compressor.init(values))

    def mean(
        values: Leaves, state: DenseMomentum, wire: Wire, pattern: int
    ) -> tuple[Leaves, DenseMomentum]:
        means, inner_state = compressor.mean(values, state.inner_state, wire, pattern)
        momentum = map_leaves(
            lambda u, y: decay * u + y, state.momentum, select_leaves(means, indices)
        )
        return merge_leaves(momentum, means), DenseMomentum(momentum, inner_state)

    equations = (*compressor.equations, f"there {{y}} <- u <- {decay:g} u + {{y}}")
    return compressor._replace(init=init, mean=mean, equations=equations)


def describe_uncompressed(reasons: Mapping[int, str], num_leaves: int) -> str:
    """Summarizes the result of `find_uncompressed` in one line.

    Example:
        >>> describe_uncompressed({0: "vectors", 3: "vectors"}, 8)
        '2 of 8 tensors are sent uncompressed: 2 vectors'
    """
    counts = Counter(reasons.values())
    summary = ", ".join(
        "1 vector" if (count, reason) == (1, "vectors") else f"{count} {reason}"
        for reason, count in counts.items()
    )
    return f"{len(reasons)} of {num_leaves} tensors are sent uncompressed: {summary}"


def select_leaves(values: Leaves, indices: Container[int]) -> Leaves:
    """Keeps the leaves at `indices` and replaces all others with None."""
    return [leaf if index in indices else None for index, leaf in enumerate(values)]


def omit_leaves(values: Leaves, indices: Container[int]) -> Leaves:
    """Replaces the leaves at `indices` with None, the complement of `select_leaves`."""
    return [None if index in indices else leaf for index, leaf in enumerate(values)]


def merge_leaves(first: Leaves, second: Leaves) -> Leaves:
    """Fills the None entries of `first` with the corresponding leaves of `second`.

    Example:
        >>> merge_leaves([1, None], [None, 2])
        [1, 2]
    """
    return [a if a is not None else b for a, b in zip(first, second, strict=True)]
