"""Computes a run's network traffic from its plan, without measuring anything.

The plan is the compiler's schedule of every message: the model-parallel `traffic` sent
on each step, and the "exchanges" that synchronize replicas on certain steps. The counts
feed the metrics log and enforce the policy with which a site, i.e. a participant in a
federated run, limits its outgoing bytes.
"""

import functools
import itertools
from collections.abc import Callable, Mapping

from diamond.compiler.plan import Plan, select_busiest_traffic
from diamond.compiler.plan.plan import DueExchanges, find_due_exchanges
from diamond.dsl.diagnostics.wording import format_bytes
from diamond.dsl.legality.policy import find_inter_site_axis
from diamond.dsl.vocabulary import Policy, Scheme
from diamond.runtime.failures import InvalidSchemeError, SetupError


def make_byte_counter(plan: Plan) -> Callable[[int], Mapping[str, int]]:
    """Returns a function that maps a zero-based step to the bytes sent per device.

    The counts are keyed by mesh axis, outermost first. Axes whose collectives are
    inserted by XLA's partitioner are omitted, since their volume is unknown.

    Example:
        >>> make_byte_counter(Plan("tiny", 10, 8, "fp32"))(0)
        {}
    """
    unknown_axes = {axis for t in plan.traffic if t.by_partitioner for axis in t.axes}

    every_step_bytes = {axis.name: 0.0 for axis in plan.axes}
    # If devices send different amounts, as pipeline stages do, count the busiest.
    for traffic in select_busiest_traffic(plan.traffic):
        for name, message in itertools.product(traffic.axes, traffic.messages):
            every_step_bytes[name] += message.wire_bytes(plan.axis(name).size)

    # Many steps share the same set of due exchanges, so cache by that set.
    @functools.cache
    def count_bytes(due: DueExchanges) -> dict[str, int]:
        sent_bytes = dict(every_step_bytes)
        for exchange, messages in plan.messages_at(dict(due)):
            for message in messages:
                name = message.axis or exchange.agreement.axis
                sent_bytes[name] += message.wire_bytes(plan.axis(name).size)
        return {
            axis: round(sent_bytes[axis])
            for axis in sent_bytes
            if axis not in unknown_axes
        }

    return lambda step: count_bytes(find_due_exchanges(plan, step))


def check_sent_bytes(
    scheme: Scheme, plan: Plan, policy: Policy, num_processes: int = 1
) -> None:
    """Checks, before training, that a full run stays within a site's total quota.

    Args:
        scheme: The training configuration, which determines the inter-site mesh axis.
        plan: The message schedule compiled from `scheme`.
        policy: The site's restrictions. `policy.bytes` is the quota, or None.
        num_processes: Total number of processes in the run.

    Raises:
        SetupError: If there are more processes than sites. Inner mesh axes would then
            cross the network too, and their traffic is not counted.
        InvalidSchemeError: If the run would exceed the quota.
    """
    axis = find_inter_site_axis(scheme)
    if axis is None:
        return
    if num_processes > axis.size:
        raise SetupError(
            f"a policy needs a process for each site, but {num_processes} processes "
            f"share the {axis.size} members of `{axis.name}`"
        )
    # `wire_bytes` is per device and per average step, and every device of a site sends.
    devices_per_site = plan.num_devices // axis.size
    sent_bytes = plan.wire_bytes()[axis.name] * devices_per_site * plan.steps
    if policy.bytes is not None and sent_bytes > policy.bytes:
        raise InvalidSchemeError(
            f"{format_bytes(sent_bytes)} would leave this site in "
            f"{plan.steps:,} steps, and its policy allows "
            f"{format_bytes(policy.bytes)}: exchange less often, use a smaller "
            "codec, or train for fewer steps"
        )
