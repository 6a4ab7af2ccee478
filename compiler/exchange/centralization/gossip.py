"""Gossip: each replica averages its parameters with its neighbours only.

Each of the N replicas holds its own parameters x_i. Instead of joining a global
all-reduce, it takes a weighted average over a few neighbours in each round:

    x_i <- sum_j w_ij x_j

The `topology` determines the mixing matrix W of these weights. Neighbours are fixed in
a `ring`, a `chain` and a `complete` graph. They change with the round r for
`exponential` (replica i - 2^r), `hypercube` (replica i XOR 2^r) and `pairs` (a
round-robin tournament). A plugin can give [any other
matrix](../reference/own_code.md#topologies). The consistency rule says [what is
averaged, and when](mixing.md).

If messages pass through a lossy codec C, a replica subtracts exactly what its
neighbours receive, so rounding never changes the mean, as in [CHOCO-SGD](choco.md):

    x_i <- x_i + sum_{j != i} w_ij C(x_j) - (1 - w_ii) C(x_i)

A codec with `feedback`, such as `topk`, also uses that method's estimates of the
neighbours.

In a `chain`, the weights that a replica receives do not sum to 1, which would bias the
result. `push_sum` removes that bias by mixing a scalar weight o, initially 1, along
with numerators y:

    y_i <- y_i + (x_i - y_i / o_i)      add the local updates since the last round
    y, o <- W y, W o                    mix both
    x_i <- y_i / o_i

Under `local` with an `outer` optimizer, each replica has its own momentum, and its own
anchor a_i, which is its parameters after the last round. It takes the outer step first:

    x_i <- outer(a_i, a_i - x_i)        then mix as above, and a_i <- x_i

Except in a chain, the replicas' mean thus takes DiLoCo's outer step, and `complete`
equals an all-reduce.

Cost: each hop sends the parameters to one neighbour. A round takes one hop
(exponential, hypercube, pairs) or two (ring, chain). Complete uses an all-reduce, or an
all-gather of encoded payloads. A plugin's graph takes as many hops as a replica has
neighbours at most. Push-sum stores one extra copy of the parameters and sends one extra
scalar per hop.

Special cases: complete with SGD at every step equals an all-reduce of the gradients. If
N is a power of two, exponential and hypercube reach the exact mean after log2 N rounds.
In general, the spectral gap of W determines the rate of consensus.

Pitfalls: in a ring or a chain, an outer optimizer whose lr / (1 - momentum) is above 4
can drive neighbours apart. The defaults of `nesterov` give 7.

References: X. Lian et al., Can Decentralized Algorithms Outperform Centralized
Algorithms?, arXiv 1705.09056, 2017 (D-PSGD; here the update comes before the mixing);
M. Assran et al., Stochastic Gradient Push, arXiv 1811.10792, 2019; J. Kolehmainen et
al., NoLoCo, arXiv 2506.10911, 2025 (outer momentum; there the mixing comes first, in
random pairs).
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp

from diamond.compiler.exchange.contract import (
    SINGLE_MEMBER_REASON,
    Codec,
    Leaves,
    Mixer,
    keep_state,
    map_leaves,
)
from diamond.compiler.exchange.payloads.bucket import (
    get_leaf_shapes,
    make_bucket,
    ravel,
)
from diamond.compiler.exchange.payloads.compressed_mean import (
    average_payloads,
    find_block_counts,
    increment_count,
    make_rounding_key,
    with_block_counts,
)
from diamond.compiler.exchange.payloads.per_tensor import average_in_one_message
from diamond.compiler.exchange.payloads.uncompressed import (
    merge_leaves,
    omit_leaves,
    select_leaves,
)
from diamond.compiler.exchange.topologies import (
    Mixing,
    compute_spectral_gap,
    make_mixings,
)
from diamond.compiler.exchange.wire import Wire
from diamond.dsl.diagnostics.wording import format_count
from diamond.dsl.syntax.printer import format_term
from diamond.dsl.vocabulary.centralization import Topology


class PushSum(NamedTuple):
    """Push-sum state, in which the parameters are `numerators / weight`.

    Attributes:
        numerators: y, shaped like the parameters.
        weight: The scalar o, in the parameters' dtype.
    """

    numerators: Leaves
    weight: jax.Array


class GossipState(NamedTuple):
    """Per-member gossip state.

    Attributes:
        num_rounds: `uint32[]`, seeds a stochastic codec. None for other codecs.
        push_sum: Push-sum state, or None if push-sum is disabled.
    """

    num_rounds: jax.Array | None
    push_sum: PushSum | None


def gossip(
    *,
    wire: Wire,
    codec: Codec,
    uncompressed: frozenset[int] = frozenset(),
    topology: Topology = "exponential",
    push_sum: bool = False,
) -> Mixer:
    """Returns a mixer that averages parameters with neighbours along a mesh axis.

    Args:
        wire: Collectives over the mesh axis.
        codec: Encoding of the messages. Error feedback is not applied.
        uncompressed: Indices of the leaves that bypass the codec.
        topology: Name of the neighbour graph, or a plugin's term.
        push_sum: Whether to correct for a mixing matrix that is not row-stochastic.

    Raises:
        ValueError: If the topology does not support the axis size, or needs `push_sum`.

    Example:
        >>> from diamond.compiler.exchange.compression.none import none
        >>> from diamond.compiler.exchange.wire import mesh_wire
        >>> gossip(wire=mesh_wire("host", 8), codec=none()).cycle
        (0, 1, 2)
    """
    if topology == "chain" and not push_sum:
        raise ValueError("`topology = chain` needs `push_sum = true`")
    mixings = make_mixings(topology, wire.size)
    name = topology if isinstance(topology, str) else format_term(topology)

    def init(params: Leaves) -> GossipState:
        """Allocates the state at the start of the run."""
        num_rounds = jnp.uint32(0) if codec.is_random else None
        return restart_push_sum(params, GossipState(num_rounds, push_sum=None))

    def restart_push_sum(params: Leaves, state: GossipState) -> GossipState:
        """Sets y = x and o = 1, as needed whenever a schedule switches to gossip."""
        if not push_sum:
            return state
        weight = jnp.ones((), jax.tree.leaves(params)[0].dtype)
        return state._replace(push_sum=PushSum(map_leaves(jnp.copy, params), weight))

    def reset_numerators(params: Leaves, state: GossipState) -> GossipState:
        """Restores x = y / o after an exchange over an outer axis has changed x."""
        assert state.push_sum is not None
        weight = state.push_sum.weight
        numerators = map_leaves(lambda x: x * weight, params)
        return state._replace(push_sum=PushSum(numerators, weight))

    def mix(values: Leaves, mixing: Mixing, num_rounds: jax.Array | None) -> Leaves:
        """Applies one mixing matrix, encoding all leaves except `uncompressed`."""
        if codec.is_exact:
            return _mix_uncompressed(values, mixing, wire)
        key = make_rounding_key(num_rounds, wire)
        return merge_leaves(
            _mix_encoded(omit_leaves(values, uncompressed), codec, key, mixing, wire),
            _mix_uncompressed(select_leaves(values, uncompressed), mixing, wire),
        )

    def mean(
        params: Leaves, state: GossipState, pattern: int
    ) -> tuple[Leaves, GossipState]:
        """Runs one round with the neighbours given by `mixings[pattern]`."""
        next_state = state._replace(num_rounds=increment_count(state.num_rounds))
        if wire.size == 1:
            return params, next_state
        mixing = mixings[pattern]
        if state.push_sum is None:
            return mix(params, mixing, state.num_rounds), next_state
        # x - y / o is the sum of the optimizer's updates since the last round.
        inverse_weight = 1 / state.push_sum.weight
        numerators = map_leaves(
            lambda y, x: y + (x - y * inverse_weight), state.push_sum.numerators, params
        )
        numerators = mix(numerators, mixing, state.num_rounds)
        # The weight is a single scalar and is never compressed.
        [weight] = _mix_uncompressed([state.push_sum.weight], mixing, wire)
        params = map_leaves(lambda y: y * (1 / weight), numerators)
        return params, next_state._replace(push_sum=PushSum(numerators, weight))

    # Every topology with several rounds has one hop in each.
    partners = tuple(x.hops[0].pairs for x in mixings) if len(mixings) > 1 else ()
    return Mixer(
        init=init,
        mean=mean,
        equations=_format_equations(wire.axis, codec, name, push_sum),
        route="neighbours",
        reason=_describe_convergence(topology, wire.size),
        # Each round has different neighbours and is compiled as a separate pattern.
        cycle=tuple(range(len(mixings))),
        begin=restart_push_sum,
        on_outer_move=reset_numerators if push_sum else keep_state,
        partners=partners,
    )


def _mix_uncompressed(values: Leaves, mixing: Mixing, wire: Wire) -> Leaves:
    """Returns sum_j w_ij x_j for the leaves x, sending one message per hop."""
    if not jax.tree.leaves(values):
        return values
    if mixing.is_mean:
        return average_in_one_message(values, wire)
    vector, unravel = ravel(values)
    total = vector * _get_local_weight(mixing.self_weights, vector.dtype, wire)
    for hop in mixing.hops:
        received = wire.permute(vector, hop.pairs)
        total = total + received * _get_local_weight(hop.weights, vector.dtype, wire)
    return unravel(total)


def _mix_encoded(
    values: Leaves, codec: Codec, key: jax.Array | None, mixing: Mixing, wire: Wire
) -> Leaves:
    """Returns x_i + sum_{j != i} w_ij C(x_j) - (1 - w_ii) C(x_i) for the leaves x."""
    if not jax.tree.leaves(values):
        return values
    vector, unravel = ravel(values, block=codec.block)
    bucket = make_bucket(get_leaf_shapes(values), block=codec.block)
    codec = with_block_counts(codec, find_block_counts(codec, bucket))
    dtype = vector.dtype
    payload = codec.encode(vector, key)
    decoded = codec.decode(payload, dtype)
    if mixing.is_mean:
        payloads = jax.tree.map(wire.all_gather, payload)
        mean = average_payloads(payloads, codec, dtype)
        return unravel(vector + mean - decoded)
    for hop in mixing.hops:
        received = jax.tree.map(lambda x, hop=hop: wire.permute(x, hop.pairs), payload)
        weight = _get_local_weight(hop.weights, dtype, wire)
        vector = vector + codec.decode(received, dtype) * weight
    # Subtract exactly what the neighbours added, which preserves the global mean.
    outgoing_weights = tuple(1 - weight for weight in mixing.self_weights)
    return unravel(vector - decoded * _get_local_weight(outgoing_weights, dtype, wire))


def _get_local_weight(
    weights: tuple[float, ...], dtype: jnp.dtype, wire: Wire
) -> jax.Array | float:
    """Returns this member's weight, as a constant if all members have the same one."""
    if len(set(weights)) == 1:
        return weights[0]
    return jnp.asarray(weights, dtype)[wire.rank()]


def _describe_convergence(topology: Topology, num_members: int) -> str:
    if num_members == 1:
        return SINGLE_MEMBER_REASON
    gap = compute_spectral_gap(topology, num_members)
    if gap == 1:
        cycle = format_count(len(make_mixings(topology, num_members)), "mixing")
        return f"spectral gap 1: the exact mean after {cycle}"
    left = f"{1 - gap:.3g}" if gap > 1e-3 else "nearly all"
    return f"spectral gap {gap:.3g}: a mixing leaves {left} of the disagreement"


def _format_equations(
    axis: str, codec: Codec, topology: str, push_sum: bool
) -> tuple[str, ...]:
    """Returns the update in symbols, for `diamondc explain`."""
    neighbours = f"j of {axis} by {topology}"
    v = "y" if push_sum else "{x}"
    mixed = f"sum_j w_ij {v}_j, {neighbours}"
    lines = []
    if not codec.is_exact:
        lines.append(codec.equation)
        mixed = f"{v} + sum_(j != i) w_ij C({v}_j) - (1 - w_ii) C({v}), {neighbours}"
    if not push_sum:
        return (*lines, f"{{y}} = {mixed}")
    lines += ["y <- y + ({x} - y/o)", f"y <- {mixed}", "o <- sum_j w_ij o_j"]
    return (*lines, "{y} = y/o")
