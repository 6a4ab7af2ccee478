"""The copies between host and device (`offload`, `rows`), and the waits for them."""

from typing import NamedTuple

from diamond.compiler.cost.compute import (
    count_value_bytes,
    estimate_compute_seconds,
    estimate_update_seconds,
)
from diamond.compiler.cost.machine import Machine
from diamond.compiler.plan import ON_HOST, Plan
from diamond.dsl.vocabulary.hardware import ACCELERATORS


class Transfers(NamedTuple):
    """The bytes that a device fetches from the host, and stores there, in one phase."""

    fetched: int
    stored: int


def count_transfers(plan: Plan) -> dict[str, Transfers]:
    """Returns the copies in each phase of a step, on average over a period."""
    size, state = count_value_bytes(plan), plan.optimizer_bytes
    if plan.has_host_tables:
        rows = size * sum(t.updated * plan.count_row_values(t) for t in plan.tables)
        return {"rows": Transfers(rows, rows)}
    if plan.offload != "parameters":
        return {"update": Transfers(state, state)} if plan.offload != "none" else {}
    params = sum(t.nbytes for t in plan.local_tensors)
    trained = size * sum(t.elements for t in plan.local_tensors if t.is_updated)
    # Known once activations have been estimated, under `remat = offload`.
    inputs = sum(item.bytes for item in plan.memory if item.name == ON_HOST)
    kept = {"gradients": 0, "parameters": 0}
    for exchange in plan.exchanges:
        own = [x.bytes for x in plan.memory if x.name.startswith(f"{exchange.name}:")]
        every = 1 if exchange.corrects_drift else exchange.every
        kept[exchange.subject] += sum(own) // every
    average = 0 if plan.average_decay is None else trained
    residuals, state = kept["gradients"], state + kept["parameters"] + average
    return {
        "forward": Transfers(params, inputs),
        "backward": Transfers(params + inputs + residuals, trained + residuals),
        "update": Transfers(2 * trained + average + state, trained + state),
    }


def find_host_bandwidth(machine: Machine) -> float:
    """Returns the bytes a second of a copy, which a CPU reads and writes itself."""
    if machine.name in ACCELERATORS:
        return ACCELERATORS[machine.name].host_bandwidth
    return machine.bandwidth / 2 if machine.platform == "cpu" else 25e9


def estimate_waits(plan: Plan, machine: Machine) -> dict[str, float]:
    """Returns the seconds of each phase in which the device only waits for copies."""
    update = estimate_update_seconds(plan, machine)
    gradient = estimate_compute_seconds(plan, machine) - update
    # The backward pass computes each block again, and twice as much for the gradients.
    compute = {"forward": gradient / 4, "backward": gradient * 3 / 4, "update": update}
    # The next rows come during this step, but the step's own return only after it.
    compute["rows"] = 0.0
    waits = {}
    for phase, (fetched, stored) in count_transfers(plan).items():
        serial = (fetched + stored) / find_host_bandwidth(machine)
        # Two turns are under way at a time, each as a fetch, a program and a store.
        cycle = max(
            (serial + compute[phase]) / 2, fetched / find_host_bandwidth(machine)
        )
        is_shared = machine.platform == "cpu"  # Its copies take the cores.
        waits[phase] = serial if is_shared else max(0.0, cycle - compute[phase])
    return waits
