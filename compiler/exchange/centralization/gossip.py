"""Gossip: each copy mixes its parameters with its neighbours' only.

    x_i <- w_ii x_i + sum_{j != i} w_ij x_j

with the mixing matrix W of a topology. If a topology has several rounds, they
alternate:

    complete      everyone, 1/N each
    ring          itself and both neighbours, 1/3 each
    exponential   half itself, half i - 2^r, r = 0, 1, ... in turn
    hypercube     half itself, half i XOR 2^r, r = 0, 1, ... in turn
    pairs         half itself, half its partner in a round of a tournament
    chain         a line; each gives equal shares to itself and its neighbours; needs
                  push_sum, since the ends give larger shares than the others

With a codec, each member keeps its own rounding error, which conserves the copies'
mean:

    x_i <- x_i + sum_{j != i} w_ij C(x_j) - (1 - w_ii) C(x_i)

With push-sum only the columns of W must sum to 1, not its rows. Weights o are mixed in
the same way, and dividing by them makes the copies converge to their mean:

    y_i <- y_i + (x_i - y_i / o_i)     y, o <- W y, W o     x_i <- y_i / o_i

with y_i <- o_i x_i after an outer axis has moved the copies.

Cost: a hop sends the parameters to one neighbour: one hop per mixing (exponential,
hypercube, pairs) or two (ring, chain); complete is an all-reduce of them, or an
all-gather of payloads. Push-sum keeps y, another copy, and sends o, one number per hop.
Special cases: complete is an all-reduce of the parameters, which with SGD at every step
equals one of the gradients; exponential and hypercube have the exact mean after log2 N
mixings where N = 2^k. The spectral gap says how fast the copies agree.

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

from diamond.compiler.exchange.contract import Codec, Leaves, Mixer
from diamond.compiler.exchange.payloads.bucket import (
    leaf_shapes,
    make_bucket,
    pack,
    unpack,
)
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
    """`numerators` are like the parameters; `weight` is one number of their type."""

    numerators: Leaves
    weight: jax.Array


class GossipState(NamedTuple):
    """What a member keeps; None for what it does not need.

    Attributes:
        uses: `uint32[]`, mixings so far, for random codecs.
        push: Numerators and weight of push-sum.
    """

    uses: jax.Array | None
    push: PushSum | None


def gossip(
    *,
    wire: Wire,
    codec: Codec,
    uncompressed: frozenset[int] = frozenset(),
    topology: Topology = "exponential",
    push_sum: bool = False,
) -> Mixer:
    """Returns the mixer that averages parameters with neighbours over a mesh axis.

    Args:
        wire: The axis.
        codec: Form of the parameters on the wire; it has no feedback.
        uncompressed: Indices of the leaves that are sent uncompressed.
        topology: Who the neighbours are.
        push_sum: Mix weights too, for topologies where members have unequal shares.

    Raises:
        ValueError: If the topology does not support this number of members, or needs
            `push_sum`.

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
        uses = jnp.uint32(0) if codec.is_random else None
        return begin(values, GossipState(uses, None))

    def begin(values: Leaves, state: GossipState) -> GossipState:
        if not push_sum:
            return state
        dtype = jax.tree.leaves(values)[0].dtype
        push = PushSum(jax.tree.map(jnp.copy, values), jnp.ones((), dtype))
        return GossipState(state.uses, push)

    def on_outer_move(values: Leaves, state: GossipState) -> GossipState:
        if state.push is None:
            return state
        weight = state.push.weight
        numerators = jax.tree.map(lambda x: x * weight, values)
        return GossipState(state.uses, PushSum(numerators, weight))

    def mix(values: Leaves, uses: jax.Array | None, mixing: Mixing) -> Leaves:
        def mix_plain(vector: jax.Array) -> jax.Array:
            return apply_mixing(vector, mixing, wire)

        def mix_codes(vector: jax.Array) -> jax.Array:
            return mix_compressed(vector, codec, key, mixing, wire)

        if codec.is_exact:
            return _map_as_vector(mix_plain, values, block=1)
        key = rounding_key(uses, wire)
        compressed = frozenset(range(len(values))) - uncompressed
        return merge_leaves(
            _map_as_vector(mix_codes, select_leaves(values, compressed), codec.block),
            _map_as_vector(mix_plain, select_leaves(values, uncompressed), block=1),
        )

    def mean(
        values: Leaves, state: GossipState, pattern: int
    ) -> tuple[Leaves, GossipState]:
        uses = increment_count(state.uses)
        if wire.size == 1:
            return values, state._replace(uses=uses)
        if state.push is None:
            return mix(values, state.uses, rounds[pattern]), GossipState(uses, None)
        # The numerators first take the updates of x since the last mixing.
        inverse = 1 / state.push.weight
        numerators = jax.tree.map(
            lambda y, x: y + (x - y * inverse), state.push.numerators, values
        )
        numerators = mix(numerators, state.uses, rounds[pattern])
        weight = apply_mixing(state.push.weight, rounds[pattern], wire)
        x: Leaves = jax.tree.map(lambda y: y * (1 / weight), numerators)
        return x, GossipState(uses, PushSum(numerators, weight))

    return Mixer(
        init=init,
        mean=mean,
        equations=_equations(wire.axis, codec, topology, push_sum),
        route="neighbours",
        reason=_reason(topology, wire.size),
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
    bucket = make_bucket(leaf_shapes(values), block=block)
    leaves: Leaves = unpack(function(pack(values, bucket)), bucket, values)
    return leaves


def _reason(topology: str, size: int) -> str:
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
