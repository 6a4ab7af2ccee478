"""All-reduce: every copy gets the mean over all copies of an axis of N members.

    y = (1/N) sum_i v_i
    y = sum_i (n_i/n) v_i           with `weights = examples`, n_i of n at member i

formed by a compressor, which decides what is sent; with weights, each member gives it
(N n_i/n) v_i. The algorithm decides how sums are formed: `auto` leaves it to XLA;
`ring` and `tree` pass partial sums from member to member; `two_phase` makes each member
add up one chunk. Ring and tree only work with compressors that use nothing but sums.

Cost, for b bytes: auto, ring and two phases 2b(N-1)/N; tree b log2 N. Two members
always gather each other's payloads: this sends as many bytes and rounds once less.
Special cases: N = 1 is the identity, up to the code's rounding; the algorithms differ
in rounding only. With weights, `local` and its outer step `average` are federated
averaging.

References: P. Patarasuk, X. Yuan, Bandwidth Optimal All-reduce Algorithms for Clusters
of Workstations, JPDC 2009 (ring); R. Thakur, R. Rabenseifner, W. Gropp, Optimization of
Collective Communication Operations in MPICH, IJHPCA 2005 (tree, two phases); H. B.
McMahan et al., Communication-Efficient Learning of Deep Networks from Decentralized
Data, arXiv 1602.05629, 2017 (weights).
"""

from collections.abc import Callable
from typing import Any, Literal, NamedTuple

import jax

from diamond.compiler.exchange.centralization.ring import ring_sum
from diamond.compiler.exchange.centralization.tree import tree_sum
from diamond.compiler.exchange.centralization.two_phase import two_phase_sum
from diamond.compiler.exchange.contract import Compressor, Leaves, Mixer, State, Tree
from diamond.compiler.exchange.payloads.bucket import (
    leaf_shapes,
    make_bucket,
    pack,
    unpack,
)
from diamond.compiler.exchange.topologies import doubling_pairs
from diamond.compiler.exchange.wire import Wire
from diamond.compiler.plan import Route

Algorithm = Literal["auto", "ring", "tree", "two_phase"]


class _SumAlgorithm(NamedTuple):
    """A sum of vectors over a wire, and whether it needs N chunks of equal length."""

    sum: Callable[[jax.Array, Wire], jax.Array]
    has_chunks: bool
    route: Route


_SUM_ALGORITHMS = {
    "ring": _SumAlgorithm(ring_sum, has_chunks=True, route="ring"),
    "tree": _SumAlgorithm(tree_sum, has_chunks=False, route="tree"),
    "two_phase": _SumAlgorithm(two_phase_sum, has_chunks=True, route="two_phase"),
}


def allreduce(
    *, wire: Wire, compressor: Compressor, algorithm: Algorithm = "auto"
) -> Mixer:
    """Returns the mean over a mesh axis, for use inside `shard_map`.

    Args:
        wire: The axis.
        compressor: What forms the mean.
        algorithm: How the compressor's sums are formed.

    Raises:
        ValueError: If `tree` does not support this number of members.

    Example:
        >>> from diamond.compiler.exchange.payloads.compressed_mean import (
        ...     compressed_mean,
        ... )
        >>> from diamond.compiler.exchange.compression.none import none
        >>> from diamond.compiler.exchange.wire import mesh_wire
        >>> wire = mesh_wire("host", 4)
        >>> allreduce(
        ...     wire=wire, compressor=compressed_mean(none(), 4), algorithm="ring"
        ... ).route
        'ring'
    """
    route, reason = compressor.route, compressor.reason
    sum_wire = wire
    if algorithm != "auto" and wire.size > 1:
        if algorithm == "tree":
            list(doubling_pairs(wire.size, "algorithm = tree"))  # for its error
        # Compressors add with `wire.sum`, so replacing that function is enough.
        sum_wire = wire._replace(
            sum=lambda tree: _sum_tree(tree, _SUM_ALGORITHMS[algorithm], wire)
        )
        if route == "sum":
            route, reason = _SUM_ALGORITHMS[algorithm].route, "chosen by the scheme"

    def mean(values: Leaves, state: State, pattern: int) -> tuple[Leaves, State]:
        return compressor.mean(wire.weigh(values), state, sum_wire, pattern)

    weighted = ", weighted by examples," if wire.weights else ""
    mean_over = f"mean over {wire.axis}{weighted} of"
    return Mixer(
        init=compressor.init,
        mean=mean,
        equations=tuple(
            line.replace("mean of", mean_over) for line in compressor.equations
        ),
        route=route,
        reason=reason,
        cycle=compressor.cycle,
        fix_optimizer_state=compressor.fix_optimizer_state,
    )


def _sum_tree(tree: Tree, algorithm: _SumAlgorithm, wire: Wire) -> Tree:
    """Adds up a tree's leaves over the members, as one vector per element type."""
    leaves, structure = jax.tree.flatten(tree)
    sums: list[Any] = list(leaves)
    for dtype in dict.fromkeys(leaf.dtype for leaf in leaves):
        indices = [i for i, leaf in enumerate(leaves) if leaf.dtype == dtype]
        group = [leaves[i] for i in indices]
        chunks = wire.size if algorithm.has_chunks else 1
        bucket = make_bucket(leaf_shapes(group), block=1, chunks=chunks)
        if bucket.elements:
            total = algorithm.sum(pack(group, bucket), wire)
            group = unpack(total, bucket, group)
        for i, leaf in zip(indices, group, strict=True):
            sums[i] = leaf
    return jax.tree.unflatten(structure, sums)
