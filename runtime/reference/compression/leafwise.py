"""Driver for the reference codecs that compress each parameter array separately.

Sparsifiers and low-rank methods, such as `topk` and `powersgd`, define how one array
(leaf) is averaged over the members, i.e. the model replicas along a mesh axis.
`LeafCodec` lifts that definition to all leaves of a model. It keeps one state per
member and leaf, seeds every leaf separately, and takes the plain mean of the leaves
that the codec does not compress (dense leaves).
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

from diamond.dsl.vocabulary import Term
from diamond.runtime.reference import noise
from diamond.runtime.reference.compression.leaf_selection import find_compressed_leaves
from diamond.runtime.reference.context import ExchangeContext
from diamond.runtime.reference.noise import Stream
from diamond.runtime.reference.vectors import Array, Leaves, average

LeafState = Any  # Defined by each codec.
MemberState = tuple[LeafState, ...]  # One entry per leaf.
LeafResult = tuple[Array, list[LeafState]]  # The mean, and each member's new state.


@dataclass(frozen=True, slots=True)
class LeafContext:
    """Identifies one leaf in one exchange, for seeding.

    Attributes:
        exchange: The axis, group and counter of the exchange.
        leaf_index: Position among all exchanged leaves, including dense ones.
    """

    exchange: ExchangeContext
    leaf_index: int

    def derive_seed(self, stream: Stream) -> int:
        """Returns a seed specific to this leaf and this group of members."""
        return noise.fold_in(self.exchange.derive_seed(stream), self.leaf_index)

    def derive_init_seed(self, stream: Stream) -> int:
        """Returns a seed for this leaf's initial state, which all groups share."""
        seed = noise.derive_seed(stream, self.exchange.axis_name, self.exchange.seed)
        return noise.fold_in(seed, self.leaf_index)


class LeafCodec(NamedTuple):
    """A codec defined by its action on a single leaf.

    Every `term` argument holds the codec's settings, e.g. `TopK(density=0.01)`.

    Attributes:
        init_leaf: Maps `(term, leaf, context)` to the initial state of a compressed
            leaf. Only the shape and dtype of `leaf` may be used.
        average_leaf: Maps `(term, values, states, context)` to the mean and the new
            states. `values` and `states` have one entry per member.
        init_dense: Maps `(term, leaf)` to the initial state of a dense leaf.
        update_dense: Maps `(term, mean, states)` to the post-processed mean of a dense
            leaf and the new states. Defaults to a no-op.
    """

    init_leaf: Callable[[Any, Array, LeafContext], LeafState]
    average_leaf: Callable[[Any, list[Array], list[LeafState], LeafContext], LeafResult]
    init_dense: Callable[[Any, Array], LeafState] = lambda term, leaf: None
    update_dense: Callable[[Any, Array, list[LeafState]], LeafResult] = (
        lambda term, mean, states: (mean, states)
    )

    def init(
        self, term: Term, leaves: Leaves, num_members: int, context: ExchangeContext
    ) -> list[MemberState]:
        """Returns identical initial states for members that send `leaves`."""
        compressed_indices = find_compressed_leaves(term, leaves, context.paths)
        state = []
        for index, leaf in enumerate(leaves):
            if index in compressed_indices:
                state.append(self.init_leaf(term, leaf, LeafContext(context, index)))
            else:
                state.append(self.init_dense(term, leaf))
        # States are never mutated, so the members can share one object.
        return [tuple(state)] * num_members

    def all_reduce(
        self,
        term: Term,
        values: list[Leaves],
        states: list[MemberState],
        context: ExchangeContext,
    ) -> tuple[Leaves, list[MemberState]]:
        """Averages every leaf over the members.

        Args:
            term: Codec settings.
            values: Arrays to average, indexed `[member][leaf]`.
            states: Codec states, indexed `[member][leaf]`.
            context: Leaf paths and the inputs to the random seeds.

        Returns:
            The mean of each leaf, which all members share, and the new states.
        """
        compressed_indices = find_compressed_leaves(term, values[0], context.paths)
        means, states_by_leaf = [], []
        for index in range(len(values[0])):
            arrays = [leaves[index] for leaves in values]
            leaf_states = [state[index] for state in states]
            if index in compressed_indices:
                mean, leaf_states = self.average_leaf(
                    term, arrays, leaf_states, LeafContext(context, index)
                )
            else:
                mean, leaf_states = self.update_dense(
                    term, average(arrays), leaf_states
                )
            means.append(mean)
            states_by_leaf.append(leaf_states)
        # Transpose [leaf][member] back to [member][leaf].
        return means, list(zip(*states_by_leaf, strict=True))
