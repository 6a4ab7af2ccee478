"""The time that a device computes in a step, without exchanges and collectives."""

import functools
import math

from diamond.compiler.cost.machine import Machine
from diamond.compiler.parallelism.stages.schedules import make_table
from diamond.compiler.plan import Plan, find_strategy_axis
from diamond.dsl.vocabulary import Pipeline


def estimate_compute_seconds(plan: Plan, machine: Machine) -> float:
    """Returns the time of the gradient and the update, with a pipeline's idle ticks.

    Raises:
        ValueError: If the plan has not been through `add_flops`.
    """
    work = plan.work
    if work is None:
        raise ValueError("the plan has no count of its work: pass it to `add_flops`")
    num_bytes = work.product_bytes + work.other_bytes
    if machine.platform != "cpu":
        num_bytes -= work.tile_bytes
    busy = (
        work.product_flops / machine.product_flops
        + num_bytes / machine.bandwidth
        + work.elements / machine.element_rate
        + work.kernels * machine.kernel_seconds
    )
    if axis := find_strategy_axis(plan.axes, Pipeline):
        busy /= 1 - _find_bubble(axis.strategy, axis.size)
    seconds = (busy + machine.step_seconds) * find_slowdown(plan, machine)
    return seconds + estimate_update_seconds(plan, machine)


def estimate_update_seconds(plan: Plan, machine: Machine) -> float:
    """Returns the time to read the gradients, and to rewrite parameters and state."""
    num_values = sum(t.elements for t in plan.local_tensors if t.is_updated)
    # A moving average reads the parameters once more, and rewrites itself.
    num_passes = 3 if plan.average_decay is None else 6
    num_bytes = num_passes * num_values * count_value_bytes(plan)
    num_bytes += 2 * plan.optimizer_bytes
    return num_bytes / machine.bandwidth * find_slowdown(plan, machine)


def count_value_bytes(plan: Plan) -> int:
    """Returns the size of a parameter or a gradient, which `bf16` does not change."""
    return 8 if plan.precision == "fp64" else 4


def find_slowdown(plan: Plan, machine: Machine) -> float:
    """Returns the factor by which devices that share a CPU's cores slow each other.

    A link separates hosts, so the devices along all other axes are taken to share one.
    """
    if machine.platform != "cpu":
        return 1.0
    num_devices = math.prod(axis.size for axis in plan.axes if not axis.bandwidth)
    return max(1.0, num_devices * machine.num_hosts * machine.core_share)


@functools.cache
def _find_bubble(strategy: Pipeline, num_stages: int) -> float:
    return make_table(strategy, num_stages).bubble
