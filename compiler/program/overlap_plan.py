"""Finds exchanges that can overlap with compute, and estimates the time saved.

An exchange whose mean is applied later can run during the next steps, on a second set
of devices, the twins (`wire_lane.py`).
"""

from collections.abc import Sequence

import jax

from diamond.compiler.passes.count_memory import name_mixer_state
from diamond.compiler.plan import ITEM_BYTES, Exchange, MemoryItem, Plan
from diamond.compiler.program.wire_lane import find_lane_exchanges
from diamond.compiler.step.bound_exchanges import (
    BoundExchange,
    bind_exchanges,
    clause_key,
)
from diamond.dsl.vocabulary import Local, Pipelined, Scheme, phases_of


def has_delayed_means(scheme: Scheme) -> bool:
    """Whether a rule of a scheme applies means with a delay.

    Example:
        >>> from diamond.dsl.vocabulary import Axis
        >>> from diamond.dsl.vocabulary import Replicas
        >>> replicas = (Replicas("host", consistency=Pipelined()),)
        >>> has_delayed_means(Scheme("two", mesh=(Axis("host", 2),), replicas=replicas))
        True
    """
    rules = [
        phase.value
        for replicas in scheme.replicas
        for phase in phases_of(replicas.consistency)
    ]
    return any(
        isinstance(rule, Pipelined) or (isinstance(rule, Local) and rule.delay > 0)
        for rule in rules
    )


def can_overlap(plan: Plan) -> bool:
    """Whether an exchange of a plan can run while the next steps are computed."""
    if any(traffic.by_partitioner for traffic in plan.traffic):
        return False
    return bool(find_lane_exchanges(bind_exchanges(plan)))


def split_devices(
    devices: Sequence[jax.Device],
) -> tuple[list[jax.Device], list[jax.Device]]:
    """Returns the devices that compute, and their twins in the same processes."""
    processes = {device.process_index: None for device in devices}
    compute_devices: list[jax.Device] = []
    twin_devices: list[jax.Device] = []
    for process in processes:
        local_devices = [
            device for device in devices if device.process_index == process
        ]
        compute_devices += local_devices[: len(local_devices) // 2]
        twin_devices += local_devices[len(local_devices) // 2 :]
    return compute_devices, twin_devices


def find_overlapping(plan: Plan) -> dict[str, BoundExchange]:
    """Returns the exchanges that can overlap with the next steps, by name."""
    return find_lane_exchanges(bind_exchanges(plan)) if can_overlap(plan) else {}


def describe_hidden_time(plan: Plan, exchange: Exchange) -> str:
    """Describes how much time an exchange saves by overlap."""
    seconds = plan.exchange_seconds(exchange)
    text = "with overlap, can run during the next steps"
    if seconds is None:
        return text
    axis = exchange.agreement.axis
    return f"{text}: hides up to {seconds * 1e3:.3g} ms per step on the link of {axis}"


def list_twin_memory(plan: Plan) -> list[MemoryItem]:
    """Returns what a device's twin holds with overlap.

    These are the states of the mixers, which are stored there and not on the device,
    and during an exchange its values and their mean. Exchanges of one clause alternate,
    so the largest counts; under `pipelined` several of its means may be in transit.
    """
    overlapping = find_overlapping(plan)
    if not overlapping:
        return []
    mixer_keys = {bound.mixer_key for bound in overlapping.values()}
    names = {
        name_mixer_state(bound)
        for bound in bind_exchanges(plan)
        if bound.mixer_key in mixer_keys
    }
    states = [item for item in plan.memory if item.name in names]
    largest: dict[str, int] = {}
    for bound in overlapping.values():
        agreement = bound.exchange.agreement
        rule, clause = agreement.consistency, clause_key(agreement)
        values = sum(plan.local_tensors[i].elements for i in bound.exchange.leaves)
        values *= rule.delay if isinstance(rule, Pipelined) else 1
        largest[clause] = max(values, largest.get(clause, 0))
    value_bytes = ITEM_BYTES["f64" if plan.precision == "fp64" else "f32"]
    in_transit = 2 * sum(largest.values()) * value_bytes
    return [*states, MemoryItem("values being exchanged, and their mean", in_transit)]
