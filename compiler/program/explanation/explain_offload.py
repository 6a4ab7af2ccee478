"""Reports on state that is offloaded to host memory, for `diamondc explain`.

The sections show how many bytes a step copies between host and device, and how long the
device waits for those copies.
"""

from diamond.compiler.cost.host_copies import (
    count_transfers,
    estimate_waits,
    find_host_bandwidth,
)
from diamond.compiler.cost.machine import Machine
from diamond.compiler.plan import Plan
from diamond.dsl.diagnostics.wording import format_bytes, format_seconds, format_table


def describe_transfers(plan: Plan) -> list[str]:
    """Returns the table of the bytes that cross the link to the host."""
    transfers = count_transfers(plan)
    rows = [[phase, *map(format_bytes, sizes)] for phase, sizes in transfers.items()]
    return format_table([["", "to the device", "to the host"], *rows]) if rows else []


def describe_waits(plan: Plan, machine: Machine) -> list[str]:
    """Says for each phase whether its copies hide behind the compute."""
    speed = f"{find_host_bandwidth(machine) / 1e9:.3g} GB/s"
    return [
        f"{phase}: at {speed}, the copies "
        + (f"add {format_seconds(seconds)}" if seconds else "hide behind the compute")
        for phase, seconds in estimate_waits(plan, machine).items()
    ]
