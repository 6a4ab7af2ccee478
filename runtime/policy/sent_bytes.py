"""Computes a run's network traffic from its plan, without measuring anything.

The plan is the compiler's schedule of every message: the model-parallel `traffic` sent
on each step, and the "exchanges" that synchronize replicas on certain steps. The counts
feed the metrics log and enforce the policy with which a site, i.e. a participant in a
federated run, limits its outgoing bytes. An evaluation adds an uncompressed mean
wherever the sites differ.
"""

import functools
import itertools
import math
from collections.abc import Callable, Mapping

import jax.numpy as jnp

from diamond.compiler.plan import Plan, select_busiest_traffic
from diamond.compiler.plan.plan import DueExchanges, find_due_exchanges
from diamond.dsl.vocabulary import Population, Scheme
from diamond.dsl.vocabulary.roles import replicas_agree_after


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
        for axis in plan.axes:
            if isinstance(axis.strategy, Population):
                copies = plan.copies[: axis.strategy.count_copies(axis.size, step)]
                size = sum(message.wire_bytes(axis.size) for message in copies)
                return sent_bytes | {axis.name: round(size)}
        return sent_bytes

    return count_step


def averages_after(scheme: Scheme, num_steps: int) -> bool:
    """Returns whether an evaluation after so many steps averages the sites' models."""
    train = scheme.train
    is_due = num_steps == train.steps or (
        train.evaluate is not None and num_steps % train.evaluate == 0
    )
    return is_due and not replicas_agree_after(scheme, num_steps)


def count_averages(scheme: Scheme) -> int:
    """Returns the number of a run's evaluations that average the sites' models.

    Example:
        >>> from diamond.dsl.vocabulary import Axis, Local, Replicas, Train
        >>> replicas = (Replicas("site", consistency=Local(every=20)),)
        >>> train, mesh = Train(steps=45, evaluate=10), (Axis("site", 2),)
        >>> count_averages(Scheme("a", train=train, mesh=mesh, replicas=replicas))
        3
    """
    end, every = scheme.train.steps, scheme.train.evaluate or scheme.train.steps
    return sum(
        averages_after(scheme, step) for step in (*range(every, end, every), end)
    )


def count_average_bytes(plan: Plan, axis: str) -> int:
    """Returns the bytes that a member of `axis` sends to average the replicas."""
    trained = [tensor for tensor in plan.local_tensors if not tensor.is_frozen]
    num_bytes = sum(
        math.prod(tensor.shape) * jnp.dtype(tensor.dtype).itemsize
        for tensor in (*trained, *plan.variables)
    )
    # One ring all-reduce spans the replicas of all axes along which they may differ.
    num_replicas = math.prod(plan.axis(name).size for name in plan.loose_axes)
    num_devices = plan.num_devices // plan.axis(axis).size
    return round(2 * (num_replicas - 1) / num_replicas * num_bytes * num_devices)
