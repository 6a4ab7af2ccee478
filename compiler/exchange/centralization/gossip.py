"""Gossip: each replica averages its parameters with its neighbours only.

Member i of the N replicas along a mesh axis updates its parameters x_i as

    x_i <- w_ii x_i + sum_{j != i} w_ij x_j

where W is the mixing matrix of a topology. Some topologies cycle through several
matrices, one per round r:

    complete      weight 1/N for every member
    ring          weight 1/3 for itself and for each neighbour
    exponential   averages with member i - 2^r
    hypercube     averages with member i XOR 2^r
    pairs         averages with its opponent in a round-robin tournament
    chain         a line in which each member splits its value equally between itself
                  and its neighbours; needs push_sum, as the ends have one neighbour

With a lossy codec C, each member retains its rounding error, which preserves the mean
over replicas:

    x_i <- x_i + sum_{j != i} w_ij C(x_j) - (1 - w_ii) C(x_i)

Push-sum only requires the columns of W to sum to 1. It mixes a scalar weight o along
with the numerators y, and their ratio converges to the mean:

    y_i <- y_i + (x_i - y_i / o_i)     y, o <- W y, W o     x_i <- y_i / o_i

After an exchange over an outer mesh axis has changed x_i, y_i is reset to o_i x_i.

Cost: each hop sends the parameters to one neighbour. A round takes one hop
(exponential, hypercube, pairs) or two (ring, chain). Complete uses an all-reduce, or an
all-gather of encoded payloads. Push-sum stores one extra copy of the parameters and
sends one extra scalar per hop.

Special cases: complete with SGD at every step equals an all-reduce of the gradients. If
N is a power of two, exponential and hypercube reach the exact mean after log2 N rounds.
In general, the spectral gap of W determines the rate of consensus.

References: X. Lian et al., Can Decentralized Algorithms Outperform Centralized
Algorithms?, arXiv 1705.09056, 2017 (D-PSGD; here the update comes before the mixing);
M. Assran et al., Stochastic Gradient Push, arXiv 1811.10792, 2019; A. Koloskova, S.
Stich, M. Jaggi, Decentralized Stochastic Optimization and Gossip Algorithms with
Compressed Communication, arXiv 1902.00340, 2019 (compression that conserves the mean;
here without estimates of the neighbours).
"""

from collections.abc import Callable
from typing import Literal, NamedTuple

import jax
import jax.numpy as jnp

from diamond.compiler.exchange.contract import Codec, Leaves, Mixer, map_leaves
from diamond.compiler.exchange.payloads.bucket import ravel
from diamond.compiler.exchange.payloads.compressed_mean import (
    increment_count,
    rounding_key,
)
from diamond.compiler.exchange.payloads.uncompressed import merge_leaves, select_leaves
from diamond.compiler.exchange.topologies import (
    Mixing,
    apply_mixing,
    make_mixings,
    mix_compressed,
    spectral_gap,
)
from diamond.compiler.exchange.wire import Wire
from diamond.dsl.diagnostics.wording import format_count

Topology = Literal["ring", "exponential", "hypercube", "complete", "pairs", "chain"]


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
        wire: Collectives over the replica axis.
        codec: Encoding of the messages. Error feedback is not applied.
        uncompressed: Indices of the leaves that bypass the codec.
        topology: Name of the neighbour graph; see the module docstring.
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
    rounds = make_mixings(topology, wire.size)

    def init(values: Leaves) -> GossipState:
        num_rounds = jnp.uint32(0) if codec.is_random else None
        return begin(values, GossipState(num_rounds, None))

    def begin(values: Leaves, state: GossipState) -> GossipState:
        if not push_sum:
            return state
        dtype = jax.tree.leaves(values)[0].dtype
        push = PushSum(jax.tree.map(jnp.copy, values), jnp.ones((), dtype))
        return GossipState(state.num_rounds, push)

    def on_outer_move(values: Leaves, state: GossipState) -> GossipState:
        if state.push_sum is None:
            return state
        weight = state.push_sum.weight
        numerators = jax.tree.map(lambda x: x * weight, values)
        return GossipState(state.num_rounds, PushSum(numerators, weight))

    def mix(values: Leaves, num_rounds: jax.Array | None, mixing: Mixing) -> Leaves:
        def mix_plain(vector: jax.Array) -> jax.Array:
            return apply_mixing(vector, mixing, wire)

        def mix_encoded(vector: jax.Array) -> jax.Array:
            return mix_compressed(vector, codec, key, mixing, wire)

        if codec.is_exact:
            return _map_as_vector(mix_plain, values, block=1)
        key = rounding_key(num_rounds, wire)
        compressed = frozenset(range(len(values))) - uncompressed
        return merge_leaves(
            _map_as_vector(mix_encoded, select_leaves(values, compressed), codec.block),
            _map_as_vector(mix_plain, select_leaves(values, uncompressed), block=1),
        )

    def mean(
        values: Leaves, state: GossipState, pattern: int
    ) -> tuple[Leaves, GossipState]:
        num_rounds = increment_count(state.num_rounds)
        if wire.size == 1:
            return values, state._replace(num_rounds=num_rounds)
        if state.push_sum is None:
            return mix(values, state.num_rounds, rounds[pattern]), GossipState(
                num_rounds, None
            )
        # Fold the optimizer updates since the last round, x - y / o, into the
        # numerators.
        inverse = 1 / state.push_sum.weight
        numerators = jax.tree.map(
            lambda y, x: y + (x - y * inverse), state.push_sum.numerators, values
        )
        numerators = mix(numerators, state.num_rounds, rounds[pattern])
        # The weight is a single scalar and is never compressed.
        weight = apply_mixing(state.push_sum.weight, rounds[pattern], wire)
        params = map_leaves(lambda y: y * (1 / weight), numerators)
        return params, GossipState(num_rounds, PushSum(numerators, weight))

    return Mixer(
        init=init,
        mean=mean,
        equations=_equations(wire.axis, codec, topology, push_sum),
        route="neighbours",
        reason=_describe_convergence(topology, wire.size),
        # Each round has different partners and is compiled as a separate pattern.
        cycle=tuple(range(len(rounds))),
        begin=begin,
        on_outer_move=on_outer_move,
    )


def _map_as_vector(
    function: Callable[[jax.Array], jax.Array], values: Leaves, block: int
) -> Leaves:
    """Applies a function to all leaves as one vector, so that a hop is one message."""
    if not jax.tree.leaves(values):
        return values
    vector, unravel = ravel(values, block=block)
    return unravel(function(vector))


def _describe_convergence(topology: str, size: int) -> str:
    if size == 1:
        return "one member: nothing is sent"
    gap = spectral_gap(topology, size)
    if gap == 1:
        mixings = len(make_mixings(topology, size))
        return f"spectral gap 1: the exact mean after {format_count(mixings, 'mixing')}"
    return f"spectral gap {gap:.3g}: a mixing leaves {1 - gap:.3g} of the disagreement"


def _equations(
    axis: str, codec: Codec, topology: str, push_sum: bool
) -> tuple[str, ...]:
    neighbours = f"j of {axis} by {topology}"
    u = "y" if push_sum else "{x}"
    mixed = f"sum_j w_ij {u}_j, {neighbours}"
    lines = []
    if not codec.is_exact:
        lines.append(codec.equation)
        mixed = f"{u} + sum_(j != i) w_ij C({u}_j) - (1 - w_ii) C({u}), {neighbours}"
    if not push_sum:
        return (*lines, f"{{y}} = {mixed}")
    lines += ["y <- y + ({x} - y/o)", f"y <- {mixed}", "o <- sum_j w_ij o_j"]
    return (*lines, "{y} = y/o")
