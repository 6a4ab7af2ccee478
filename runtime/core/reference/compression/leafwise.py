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

from numpy.typing import DTypeLike

from diamond.compiler.step.task import ArrayRole
from diamond.dsl.vocabulary import Term
from diamond.runtime.core.reference import noise
from diamond.runtime.core.reference.compression.leaf_selection import (
    find_compressed_leaves,
)
from diamond.runtime.core.reference.context import ExchangeContext
from diamond.runtime.core.reference.noise import Stream
from diamond.runtime.core.reference.vectors import Array, Leaves, average

LeafState = Any  # Defined by each codec.
MemberState = tuple[LeafState, ...]  # One entry per leaf.
LeafResult = tuple[Array, list[LeafState]]  # The mean, and each member's new state.


@dataclass(frozen=True, slots=True)
class LeafContext:
    """Identifies one leaf in one exchange.

    Attributes:
        exchange: The axis, group and counter of the exchange.
        leaf_index: Position among the sent leaves, which seeds the noise. It counts
            dense leaves but no frozen ones, so it is no index into the paths.
        dims: The names of the leaf's dims, where they are known.
        role: The leaf's, if a trace or a group has found it.
    """

    exchange: ExchangeContext
    leaf_index: int
    dims: tuple[str, ...] = ()
    role: ArrayRole | None = None

    def derive_seed(self, stream: Stream) -> int:
        """Returns a seed specific to this leaf and this group of members."""
        return noise.fold_in(self.exchange.derive_seed(stream), self.leaf_index)

    def sample_initial(self, stream: Stream, size: int, dtype: DTypeLike) -> Array:
        """Samples `size` values in [-1, 1) for this leaf, the same in all groups."""
        seed = noise.derive_seed(stream, self.exchange.axis_name, self.exchange.seed)
        seed = noise.fold_in(seed, self.leaf_index)
        samples = noise.sample_uniform(seed, counter=0, rank=0, size=size)
        return 2 * samples.astype(dtype) - 1


def _make_leaf_context(exchange: ExchangeContext, index: int) -> LeafContext:
    path = exchange.paths[index]
    dims, role = exchange.dims.get(path, ()), exchange.roles.get(path)
    return LeafContext(exchange, exchange.count_sent(index), dims, role)


class LeafCodec(NamedTuple):
    """A codec defined by its action on a single leaf.

    Every `config` argument holds the codec's settings, e.g. `TopK(density=0.01)`.

    Attributes:
        init_leaf: Maps `(config, leaf, context)` to the initial state of a compressed
            leaf. Only the shape and dtype of `leaf` may be used.
        average_leaf: Maps `(config, values, states, context)` to the mean and the new
            states. `values` and `states` have one entry per member.
        init_dense: Maps `(config, leaf)` to the initial state of a dense leaf.
        update_dense: Maps `(config, mean, states)` to the adjusted mean of a dense
            leaf and the new states. Defaults to a no-op.
    """

    init_leaf: Callable[[Any, Array, LeafContext], LeafState]
    average_leaf: Callable[[Any, list[Array], list[LeafState], LeafContext], LeafResult]
    init_dense: Callable[[Any, Array], LeafState] = lambda config, leaf: None
    update_dense: Callable[[Any, Array, list[LeafState]], LeafResult] = (
        lambda config, mean, states: (mean, states)
    )

    def init(
        self, config: Term, leaves: Leaves, num_members: int, context: ExchangeContext
    ) -> MemberState:
        """Returns the initial state of a member that sends `leaves`."""
        compressed_indices = find_compressed_leaves(
            config, leaves, context.paths, context.roles
        )
        return tuple(
            self.init_leaf(config, leaf, _make_leaf_context(context, index))
            if index in compressed_indices
            else self.init_dense(config, leaf)
            for index, leaf in enumerate(leaves)
        )

    def all_reduce(
        self,
        config: Term,
        values: list[Leaves],
        states: list[MemberState],
        context: ExchangeContext,
    ) -> tuple[Leaves, list[MemberState]]:
        """Averages every leaf over the members.

        Args:
            config: Codec settings.
            values: Arrays to average, indexed `[member][leaf]`.
            states: Codec states, indexed `[member][leaf]`.
            context: Leaf paths and the inputs to the random seeds.

        Returns:
            The mean of each leaf, which all members share, and the new states.
        """
        compressed_indices = find_compressed_leaves(
            config, values[0], context.paths, context.roles
        )
        means, states_by_leaf = [], []
        for index in range(len(values[0])):
            arrays = [leaves[index] for leaves in values]
            leaf_states = [state[index] for state in states]
            if index in compressed_indices:
                leaf = _make_leaf_context(context, index)
                mean, leaf_states = self.average_leaf(config, arrays, leaf_states, leaf)
            else:
                mean, leaf_states = self.update_dense(
                    config, average(arrays), leaf_states
                )
            means.append(mean)
            states_by_leaf.append(leaf_states)
        # Transpose [leaf][member] back to [member][leaf].
        return means, list(zip(*states_by_leaf, strict=True))
