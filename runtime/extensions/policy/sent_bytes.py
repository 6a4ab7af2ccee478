"""Computes the bytes that a site sends for evaluations, besides those of its steps.

Each *site*, or holder of data, trains its own replica of the model, and the replicas
drift apart between two exchanges. An evaluation at such a step first averages them
without compression. Those bytes count against the site's quota.
"""

import math

import jax.numpy as jnp

from diamond.compiler.plan import Plan
from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.queries.roles import replicas_agree_after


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
