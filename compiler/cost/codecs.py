"""The time that a device computes for an exchange: its codec and its rule.

A codec's cost is stated for one value, in units of the exchange of one value in `int8`
that `Machine.coding_rate` times. `benchmarks/planning/prediction/codecs.py` measured
the ratios on a CPU. They are assumed to hold on accelerators too.
"""

from typing import NamedTuple

from diamond.compiler.cost.compute import count_value_bytes, find_slowdown
from diamond.compiler.cost.machine import Machine
from diamond.compiler.plan import Exchange, MeshAxis, Plan, find_zero_codec_axis
from diamond.dsl import vocabulary
from diamond.dsl.vocabulary.scheme import Compression


class _Cost(NamedTuple):
    """The cost of a codec for each value that is exchanged, kept or received.

    Attributes:
        base: For each value of the tensors.
        kept: For each value that a sparse codec selects.
        received: For each such value of each member.
    """

    base: float
    kept: float = 0.0
    received: float = 0.0


_COSTS: dict[type, _Cost] = {
    vocabulary.NoCompression: _Cost(0.0),
    vocabulary.Cast: _Cost(0.26),
    vocabulary.Int8: _Cost(0.55),
    vocabulary.Int4: _Cost(0.8),
    vocabulary.Qsgd: _Cost(1.0),
    vocabulary.Sign: _Cost(0.65),
    vocabulary.Ternary: _Cost(0.9),
    vocabulary.OneBit: _Cost(0.85),
    vocabulary.TopK: _Cost(1.25, kept=58, received=0.3),
    vocabulary.Dgc: _Cost(1.35, kept=58, received=0.3),
    vocabulary.RandomK: _Cost(0.5),
    vocabulary.PowerSgd: _Cost(0.36),
    vocabulary.Gradiveq: _Cost(0.7),
    vocabulary.TileTopK: _Cost(1.65, kept=17, received=3.0),
}
# A codec without a row is taken to cost as much as the dearest quantizer.
_UNKNOWN = _Cost(1.0)
_PER_RANK, _DCT = 0.12, 3.2
# The second of two phases encodes a chunk again.
_TWO_PHASE_RATIO = 1.25
# A robust mean compares each pair of members. `clipped` then shortens each member.
_PER_PAIR, _PER_CLIPPED = 0.045, 0.7
# Passes over the values. A mean scales them, and its collective copies and adds them.
# `local` also forms a displacement, takes its outer step, and stores a new anchor.
_MEAN_PASSES, _LOCAL_PASSES = 6, 10


def find_codec_cost(codec: Compression, num_members: int) -> float:
    """Returns the cost of exchanging one value.

    Example:
        >>> round(find_codec_cost(vocabulary.TopK(density=0.05), num_members=2), 2)
        4.18
    """
    if isinstance(codec, vocabulary.OneBit) and codec.start:
        return 0.0  # Its warm-up is dense.
    row = _COSTS.get(type(codec), _UNKNOWN)
    density: float = getattr(codec, "density", 0.0) if row.kept else 0.0
    cost = row.base + density * (row.kept + num_members * row.received)
    if isinstance(codec, vocabulary.PowerSgd):
        cost += _PER_RANK * codec.rank
    if isinstance(codec, vocabulary.TileTopK) and codec.transform == "dct":
        cost += _DCT
    return cost


def _find_robust_cost(term: object, num_members: int) -> float:
    """Returns the cost of a robust mean for one value, or 0 for any other term."""
    if not (isinstance(term, vocabulary.AllReduce) and term.is_robust):
        return 0.0
    per_member = _PER_CLIPPED if term.reduce == "clipped" else 0.0
    return num_members * (_PER_PAIR * num_members + per_member)


def estimate_coding_seconds(plan: Plan, exchange: Exchange, machine: Machine) -> float:
    """Returns the time of one round, without that on the link."""
    agreement = exchange.agreement
    num_members = plan.axis(agreement.axis).size
    cost = find_codec_cost(agreement.compression, num_members)
    if exchange.route in ("two_phase", "server"):
        cost *= _TWO_PHASE_RATIO
    cost += _find_robust_cost(agreement.centralization, num_members)
    num_passes = _MEAN_PASSES if num_members > 1 else 0
    pass_seconds = count_value_bytes(plan) / machine.bandwidth
    num_sent = sum(array.elements for array in plan.list_sent(exchange))
    seconds = num_sent * (cost / machine.coding_rate + num_passes * pass_seconds)
    if exchange.subject == "parameters":
        tensors = plan.local_tensors
        num_values = sum(tensors[index].elements for index in exchange.leaves)
        seconds += num_values * _LOCAL_PASSES * pass_seconds
    return seconds * find_slowdown(plan, machine)


def estimate_zero_coding_seconds(plan: Plan, axis: MeshAxis, machine: Machine) -> float:
    """Returns the time a step of the codec that `zero` has over an axis, if any."""
    if axis.zero is None or axis != find_zero_codec_axis(plan.axes):
        return 0.0
    cost = find_codec_cost(axis.zero.compression, axis.size)
    # A device encodes the gradients of all shards, and not only of its own.
    shards = sum(
        tensor.elements for tensor in plan.local_tensors if tensor.needs_gradient
    )
    seconds = cost * shards * axis.size / machine.coding_rate
    return seconds * find_slowdown(plan, machine)
