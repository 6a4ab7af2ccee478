"""Reports on state that is offloaded to host memory, for `diamondc explain`.

The sections show how much memory the host needs, how many bytes a step copies between
host and device, and how long the device waits for those copies.
"""

import math

from diamond.compiler.cost.machine import Machine
from diamond.compiler.cost.transfers import (
    count_transfers,
    estimate_waits,
    find_host_bandwidth,
)
from diamond.compiler.plan import IN_HOST_MEMORY, Plan
from diamond.dsl.diagnostics.wording import format_bytes, format_seconds, format_table

DEFAULT_PINNED_GIB = 64  # By default, XLA pins at most this much host memory for a GPU.
# The margin allows for the two layers whose old and new state coexist, and for the
# allocator's gaps.
_MARGIN = 1.25


def describe_host_memory(plan: Plan) -> dict[str, list[str]]:
    """Returns the section, if any, of what is offloaded and how to make room for it."""
    if plan.offload == "none" and not plan.has_host_tables:
        return {}
    sizes = {item.name: item.bytes for item in plan.memory if item.is_on_host}
    sizes["together"] = total = sum(sizes.values())
    lines = format_table(
        [[n.removesuffix(IN_HOST_MEMORY), format_bytes(x)] for n, x in sizes.items()]
    )
    if plan.has_host_tables:  # Embedding tables on the host are not pinned.
        return {"host memory per device": lines}
    limit = math.ceil(_MARGIN * total / 2**30)
    if limit > DEFAULT_PINNED_GIB:
        lines.append(
            f"XLA pins at most {DEFAULT_PINNED_GIB} GiB for a GPU; for a quarter to "
            f"spare, set XLA_PJRT_GPU_HOST_MEMORY_LIMIT_GB={limit}"
        )
    return {"pinned host memory per device": lines}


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
