"""Counts the bytes that a run sends, and holds them against the policy of a site."""

import functools
from collections.abc import Callable, Mapping

from diamond.compiler.plan import Plan, select_busiest_traffic
from diamond.compiler.plan.plan import DueExchanges, due_exchanges
from diamond.compiler.program.explain import format_quantity
from diamond.dsl.legality.policy import find_inter_site_axis
from diamond.dsl.vocabulary import Policy, Scheme
from diamond.runtime.failures import InvalidSchemeError, SetupError


def make_byte_counter(plan: Plan) -> Callable[[int], Mapping[str, int]]:
    """Returns a function from a step to the bytes that a device sends in it.

    They are given by axis, outermost first. An axis whose messages XLA's partitioner
    chooses is left out.

    Example:
        >>> make_byte_counter(Plan("tiny", 10, 8, "fp32"))(0)
        {}
    """
    unknown = {
        axis for item in plan.traffic if item.by_partitioner for axis in item.axes
    }

    @functools.cache
    def count(due: DueExchanges) -> dict[str, int]:
        sent = {axis.name: 0.0 for axis in plan.axes}
        for traffic in select_busiest_traffic(plan.traffic):
            for name in traffic.axes:
                for message in traffic.messages:
                    sent[name] += message.wire_bytes(plan.axis(name).size)
        for exchange, messages in plan.messages_at(dict(due)):
            for message in messages:
                name = message.axis or exchange.agreement.axis
                sent[name] += message.wire_bytes(plan.axis(name).size)
        return {n: round(num) for n, num in sent.items() if n not in unknown}

    return lambda step: count(due_exchanges(plan, step))


def check_sent_bytes(
    scheme: Scheme, plan: Plan, policy: Policy, num_processes: int = 1
) -> None:
    """Checks that a whole run sends no more from a site than a policy allows.

    Args:
        scheme: The scheme.
        plan: Its plan.
        policy: The policy.
        num_processes: The number of processes that train together.

    Raises:
        SetupError: If processes share a member of the axis between sites: then
            the axes inside it cross processes, too, and are not counted.
        InvalidSchemeError: If the run sends more.
    """
    axis = find_inter_site_axis(scheme)
    if axis is None:
        return
    if num_processes > axis.size:
        raise SetupError(
            f"a policy needs a process for each site, but {num_processes} processes "
            f"share the {axis.size} members of `{axis.name}`"
        )
    # Every device of a site sends its own part over the axis of the sites.
    devices = plan.num_devices // axis.size
    sent = plan.wire_bytes()[axis.name] * devices * plan.steps
    if policy.bytes is not None and sent > policy.bytes:
        raise InvalidSchemeError(
            f"{format_quantity(sent, 'B')} would leave this site in {plan.steps:,} "
            f"steps, and its policy allows {format_quantity(policy.bytes, 'B')}: "
            "exchange less often, in a smaller codec, or for fewer steps"
        )
