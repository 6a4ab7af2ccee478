"""The mean over members for codecs that treat each leaf separately.

Each compressed leaf has its own state at each member, and its own random numbers, which
depend on the index of the leaf among all leaves of the exchange.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

from diamond.runtime.reference import noise
from diamond.runtime.reference.compression import uncompressed
from diamond.runtime.reference.noise import Stream
from diamond.runtime.reference.vectors import Array, ExchangeContext, Leaves, average

Memory = Any
Memories = tuple[Memory, ...]  # one entry per leaf


@dataclass(frozen=True, slots=True)
class LeafContext:
    """The leaf and exchange that random numbers depend on.

    Attributes:
        context: The exchange.
        leaf: The index of the leaf among all leaves.
    """

    context: ExchangeContext
    leaf: int

    @property
    def count(self) -> int:
        """Number of earlier exchanges of this phase."""
        return self.context.count

    def derive_seed(self, use: Stream) -> int:
        """Returns the leaf's seed for a use of random numbers."""
        return noise.fold_in(self.context.derive_seed(use), self.leaf)

    def derive_init_seed(self, use: Stream) -> int:
        """Returns the same, for initial values that are equal in all groups."""
        seed = noise.derive_seed(use, self.context.axis, self.context.seed)
        return noise.fold_in(seed, self.leaf)


class LeafCodec(NamedTuple):
    """The functions of one codec for one leaf.

    Attributes:
        start: (term, a leaf of the same shape, context) -> the initial state.
        exchange: (term, each member's leaf, each member's state, context) -> the mean
            and the new states.
        init_dense: (term, leaf) -> the initial state of a dense leaf.
        update_dense: (term, mean, each member's state) -> the new value of a dense
            leaf's mean, and the new states.
    """

    init: Callable[[Any, Array, LeafContext], Memory]
    exchange: Callable[
        [Any, list[Array], list[Memory], LeafContext], tuple[Array, list[Memory]]
    ]
    init_dense: Callable[[Any, Array], Memory] = lambda term, leaf: None
    update_dense: Callable[[Any, Array, list[Memory]], tuple[Array, list[Memory]]] = (
        lambda term, mean, held: (mean, held)
    )


def init(
    codec: LeafCodec,
    term: Any,
    leaves: Leaves,
    size: int,
    context: ExchangeContext,
) -> list[Memories]:
    """Returns each member's initial state."""
    is_coded = uncompressed.are_compressed(term, leaves, context.paths)
    memories = tuple(
        codec.init(term, leaf, LeafContext(context, number))
        if is_coded[number]
        else codec.init_dense(term, leaf)
        for number, leaf in enumerate(leaves)
    )
    return [memories] * size


def mean(
    codec: LeafCodec,
    term: Any,
    values: list[Leaves],
    states: list[Memories],
    context: ExchangeContext,
) -> tuple[Leaves, list[Memories]]:
    """Returns the mean, and each member's new state."""
    is_coded = uncompressed.are_compressed(term, values[0], context.paths)
    means, columns = [], []
    for number in range(len(values[0])):
        leaf = [leaves[number] for leaves in values]
        leaf_memories = [memories[number] for memories in states]
        if is_coded[number]:
            leaf_context = LeafContext(context, number)
            result, leaf_memories = codec.exchange(
                term, leaf, leaf_memories, leaf_context
            )
        else:
            result, leaf_memories = codec.update_dense(
                term, average(leaf), leaf_memories
            )
        means.append(result)
        columns.append(leaf_memories)
    return means, list(zip(*columns, strict=True))
