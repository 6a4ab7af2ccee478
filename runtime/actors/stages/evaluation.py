"""Evaluates the held-out examples, by passing them forward through the stages.

All stages read the same examples, and cut them into the microbatches of a training
step. If there are several replicas, the first evaluates their mean. Under a `quorum`,
any of them may be missing, so the one that is told to evaluates its own parameters.
"""

from collections.abc import Iterator
from functools import partial
from typing import Any

import jax
import numpy as np

from diamond.compiler.program.batches import count_examples, pad_examples, put_batch
from diamond.compiler.program.evaluation import report_metrics
from diamond.compiler.step.state import State
from diamond.compiler.step.task import Params, resize_batch
from diamond.runtime.actors.protocol import Measured
from diamond.runtime.actors.rounds.witnesses import take_means
from diamond.runtime.actors.stages.duties import StageDuties
from diamond.runtime.core.training.evaluation.site_metrics import evaluate_by_site

HELD_OUT = "held out"
RECEIPT = "receipt"
REPLICA = "replica"


def evaluate_stage(host: StageDuties, state: State) -> Iterator[Measured]:
    """Does one host's share of an evaluation. One host yields the metrics."""
    data = host.job.session.data
    task = host.job.session.task
    step = int(state.step)
    examples = {name: np.asarray(rows) for name, rows in host.read_held_out().items()}
    hosted = host.job.hosted
    replica = hosted.grid.locate(host.mailbox.host).replica
    is_in_charge = replica == 0 or hosted.quorum is not None
    is_reporter = is_in_charge and host.program.part.is_last
    if not len(next(iter(examples.values()))):
        if is_reporter:
            yield Measured(step, {})
    elif (params := _average_replicas(host, state)) is not None:
        metrics = _measure(host, (params, state.variables), examples)
        if is_reporter:
            report = partial(report_metrics, task, metrics, examples)
            overall, sites = evaluate_by_site(report, data, task)
            yield Measured(step, overall, list(sites) or None)


def count_under_way(num_microbatches: int, num_stages: int) -> int:
    """Returns how many held-out microbatches the first stage sends without a receipt.

    That is a step's worth. Without a limit, a slow link would have the activations of
    all examples fill the memory.
    """
    return max(num_microbatches, 2 * num_stages)


def _average_replicas(host: StageDuties, state: State) -> Params | None:
    """Returns the stage's mean parameters in the first replica, and None in others."""
    job = host.job
    program = host.program
    mailbox = host.mailbox
    executables = program.island.program.executables
    plan = program.island.context.plan
    first, *others = range(
        mailbox.host % len(job.parts), job.hosted.num_hosts, len(job.parts)
    )
    params = executables.consolidate(state._replace(variables=None), keeps_dims=True)
    if job.hosted.quorum:
        return params
    # Before the first step, all replicas are equal, so none has to send its parameters.
    if not (others and plan.axes[0].is_loose and int(state.step) > 0):
        return params if mailbox.host == first else None
    trained, frozen = executables.frozen.split(params)
    leaves, treedef = jax.tree.flatten(trained)
    if mailbox.host != first:
        mailbox.send([first], REPLICA, leaves)
        return None
    replicas = [leaves, *(mailbox.take(other, REPLICA).arrays for other in others)]
    means = take_means(replicas)
    shardings = [x.sharding for x in leaves]
    del params, trained, leaves, replicas  # The devices have room for only one copy.
    means = jax.device_put(means, shardings)
    return executables.frozen.join(jax.tree.unflatten(treedef, means), frozen)


def _measure(host: StageDuties, model: Any, examples: Any) -> dict[str, Any]:
    """Returns each example's metrics at the last stage, and nothing at the others."""
    job = host.job
    program = host.program
    mailbox = host.mailbox
    executables = program.island.program.executables
    part = program.part
    num_microbatches = program.island.context.plan.accumulate
    last = len(job.parts) - 1
    shapes = resize_batch(executables.batch_shapes, num_microbatches, 1)
    size = count_examples(shapes)
    num_examples = count_examples(examples)
    starts = range(0, num_examples, size)
    results = []
    window = count_under_way(num_microbatches, len(job.parts))
    for index, start in enumerate(starts):
        rows = {
            n: pad_examples(x[start : start + size], size) for n, x in examples.items()
        }
        batch = put_batch(rows, shapes, executables.eval_shardings)
        if part.is_first and index >= window:
            mailbox.take(mailbox.host + last, RECEIPT)
        inputs = (
            [] if part.is_first else mailbox.take(mailbox.host - 1, HELD_OUT).arrays
        )
        result = program.measure(model, batch, list(inputs))
        if not part.is_last:
            mailbox.send([mailbox.host + 1], HELD_OUT, result)
            continue
        results.append(jax.tree.map(np.asarray, result))
        if index + window < len(starts):
            mailbox.send([mailbox.host - last], RECEIPT)
    metrics: dict[str, Any] = jax.tree.map(
        lambda *values: np.concatenate(values)[:num_examples], *(results or [{}])
    )
    return metrics
