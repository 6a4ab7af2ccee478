"""Majority vote: each value moves by the sign that most members have.

    y = 1 where sum_i sgn(v_i) >= 0, else -1        sgn(0) = 1

Member j counts the votes on chunk j and sends the result to all. Votes and results are
sent as bits.

Cost, for n values: 2 (n/8)(N-1)/N bytes, 1/32 of an fp32 all-reduce.
Special cases: N = 1 is the sign of the gradient. Only the learning rate sets the size
of a step: use that of Adam, and let it decay to zero.
Pitfalls: a tie, which an even N may have, counts as 1. NaN votes -1, so an overflow
only shows in the loss. There is no feedback: training may stall where signs are mostly
noise.

References: J. Bernstein et al., signSGD: Compressed Optimisation for Non-Convex
Problems, arXiv 1802.04434, 2018; signSGD with Majority Vote is Communication Efficient
and Fault Tolerant, arXiv 1810.05291, 2018.
"""

import jax
import jax.numpy as jnp

from diamond.compiler.exchange.contract import Leaves, Mixer
from diamond.compiler.exchange.payloads import integers
from diamond.compiler.exchange.payloads.bucket import (
    leaf_shapes,
    make_bucket,
    pack,
    unpack,
)
from diamond.compiler.exchange.payloads.uncompressed import (
    merge_leaves,
    select_leaves,
    uncompressed_mean,
)
from diamond.compiler.exchange.wire import Wire


def majority(*, wire: Wire, uncompressed: frozenset[int] = frozenset()) -> Mixer:
    """Returns the mixer that forms the majority's signs instead of a mean.

    Args:
        wire: The axis.
        uncompressed: Indices of the leaves that are averaged instead.

    Example:
        >>> from diamond.compiler.exchange.wire import mesh_wire
        >>> majority(wire=mesh_wire("host", 4)).route
        'two_phase'
    """

    def mean(
        values: Leaves, state: tuple[()], pattern: int
    ) -> tuple[Leaves, tuple[()]]:
        del pattern
        voting = frozenset(range(len(values))) - uncompressed
        means = uncompressed_mean(select_leaves(values, uncompressed), wire)
        signs = _majority_signs(select_leaves(values, voting), wire)
        return merge_leaves(signs, means), state

    note = (
        (f"{len(uncompressed)} tensors are sent uncompressed",) if uncompressed else ()
    )
    return Mixer(
        init=lambda values: (),
        mean=mean,
        equations=(f"{{y}} = sgn(sum of sgn({{x}}) over {wire.axis})", *note),
        route="two_phase",
        reason="each member counts the votes on one chunk; all messages are bits",
    )


def _majority_signs(values: Leaves, wire: Wire) -> Leaves:
    if not jax.tree.leaves(values):
        return values
    # Each member counts the votes on one chunk, of whole bytes.
    bucket = make_bucket(leaf_shapes(values), block=1, chunks=8 * wire.size)
    vector = pack(values, bucket)
    votes = (vector >= 0).astype(jnp.uint8).reshape(wire.size, -1)
    chunk = votes.shape[1]
    received = integers.unpack(wire.all_to_all(integers.pack(votes, 1)), 1, chunk)
    num_positive = jnp.sum(received, axis=0, dtype=jnp.int32)
    outcome = (2 * num_positive >= wire.size).astype(jnp.uint8)
    outcomes = wire.all_gather(integers.pack(outcome[None], 1)[0])
    signs = 2 * integers.unpack(outcomes, 1, chunk).reshape(-1).astype(vector.dtype) - 1
    leaves: Leaves = unpack(signs, bucket, values)
    return leaves
