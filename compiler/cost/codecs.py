"""The time that a device computes for an exchange: its codec and its rule."""

from diamond.compiler.cost.compute import find_slowdown
from diamond.compiler.cost.machine import Machine
from diamond.compiler.plan import Exchange, Plan

_COSTS = {"NoCompression": 0.2, "Cast": 0.6, "TopK": 15, "Dgc": 12, "TileTopK": 8}


def estimate_coding_seconds(plan: Plan, exchange: Exchange, machine: Machine) -> float:
    """Returns the time of one round, without that on the link."""
    tensors = plan.local_tensors
    num_values = sum(tensors[index].elements for index in exchange.leaves)
    cost = _COSTS.get(type(exchange.agreement.compression).__name__, 1.5)
    return cost * num_values / machine.coding_rate * find_slowdown(plan, machine)
