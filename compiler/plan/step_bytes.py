"""Computes the bytes that each step sends from the plan, without measuring anything.

A plan has the model-parallel `traffic` that is sent on each step, and the exchanges
that synchronize replicas on certain steps. The counts go into the log of metrics, and
a site's policy holds them against its quotas.
"""

import functools
import itertools
from collections.abc import Callable, Mapping

from diamond.compiler.plan import Plan, select_busiest_traffic
from diamond.compiler.plan.axes import iter_strategy_axes
from diamond.compiler.plan.plan import DueExchanges, find_due_exchanges
from diamond.dsl.vocabulary import Population


def make_byte_counter(plan: Plan) -> Callable[[int], Mapping[str, int]]:
    """Returns a function that maps a zero-based step to the bytes sent per device.

    The counts are keyed by mesh axis, outermost first. Axes whose collectives are
    inserted by XLA's partitioner are omitted, since their volume is unknown.

    Example:
        >>> make_byte_counter(Plan("tiny", 10, 8, "fp32"))(0)
        {}
    """
    unknown_axes = plan.partitioned_axes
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

    def count_step(step: int) -> dict[str, int]:
        sent_bytes = count_bytes(find_due_exchanges(plan, step))
        for axis, population in iter_strategy_axes(plan.axes, Population):
            copies = plan.copies[: population.count_copies(axis.size, step)]
            size = sum(message.wire_bytes(axis.size) for message in copies)
            sent_bytes = sent_bytes | {axis.name: round(size)}
        return sent_bytes

    return count_step
