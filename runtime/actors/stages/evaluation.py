"""Evaluates the held-out examples, by passing them forward through the stages.

All stages read the same examples, and cut them into the microbatches of a training
step. If there are several replicas, the first evaluates their mean.
"""

from typing import Any

import jax
import numpy as np

from diamond.compiler.islands.stages.program import StageProgram
from diamond.compiler.program.batches import count_examples, pad_examples, put_batch
from diamond.compiler.program.evaluation import report_metrics
from diamond.compiler.step.state import State
from diamond.compiler.step.task import Params, resize_batch
from diamond.runtime.actors.protocol import Measured
from diamond.runtime.actors.stages.job import StageJob
from diamond.runtime.actors.stages.mailbox import Mailbox
from diamond.runtime.data import Batch
from diamond.runtime.training.evaluation.site_metrics import evaluate_by_site

HELD_OUT, RECEIPT, REPLICA = "held out", "receipt", "replica"


def evaluate_stage(
    job: StageJob,
    program: StageProgram,
    mailbox: Mailbox,
    state: State,
    held_out: Batch,
) -> Measured | None:
    """Does one host's share of an evaluation. One host gets the metrics."""
    data, task, step = job.session.data, job.session.task, int(state.step)
    examples = {name: np.asarray(rows) for name, rows in held_out.items()}
    is_reporter = mailbox.host == len(job.parts) - 1
    if not len(next(iter(examples.values()))):
        return Measured(step, {}) if is_reporter else None
    if (params := _average_replicas(job, program, mailbox, state)) is None:
        return None
    metrics = _measure(job, program, mailbox, (params, state.variables), examples)
    if not is_reporter:
        return None
    overall, sites = evaluate_by_site(
        lambda parts: report_metrics(task, metrics, examples, parts), data, task
    )
    return Measured(step, overall, list(sites) or None)


def count_under_way(num_microbatches: int, num_stages: int) -> int:
    """Returns how many held-out microbatches the first stage sends without a receipt.

    That is a step's worth. Without a limit, a slow link would have the activations of
    all examples fill the memory.
    """
    return max(num_microbatches, 2 * num_stages)


def _average_replicas(
    job: StageJob, program: StageProgram, mailbox: Mailbox, state: State
) -> Params | None:
    """Returns the stage's mean parameters in the first replica, and None in others."""
    executables, plan = program.island.program.executables, program.island.context.plan
    first, *others = range(
        mailbox.host % len(job.parts), job.hosted.num_hosts, len(job.parts)
    )
    params = executables.consolidate(state._replace(variables=None))
    # Before the first step, all replicas are equal, so none has to send its parameters.
    if not (others and plan.axes[0].is_loose and int(state.step) > 0):
        return params if mailbox.host == first else None
    trained, frozen = executables.frozen.split(params)
    leaves, treedef = jax.tree.flatten(trained)
    if mailbox.host != first:
        mailbox.post([first], REPLICA, leaves)
        return None
    replicas = [mailbox.take(host, REPLICA).arrays for host in others]
    means = [
        jax.device_put(np.mean([x, *copies], 0, np.float64).astype(x.dtype), x.sharding)
        for x, *copies in zip(leaves, *replicas, strict=True)
    ]
    return executables.frozen.join(jax.tree.unflatten(treedef, means), frozen)


def _measure(
    job: StageJob, program: StageProgram, mailbox: Mailbox, model: Any, examples: Any
) -> dict[str, Any]:
    """Returns each example's metrics at the last stage, and nothing at the others."""
    executables, part = program.island.program.executables, program.part
    num_microbatches, last = program.island.context.plan.accumulate, len(job.parts) - 1
    shapes = resize_batch(executables.batch_shapes, num_microbatches, 1)
    size, num_examples = count_examples(shapes), count_examples(examples)
    starts, results = range(0, num_examples, size), []
    window = count_under_way(num_microbatches, len(job.parts))
    for index, start in enumerate(starts):
        rows = {
            n: pad_examples(x[start : start + size], size) for n, x in examples.items()
        }
        batch = put_batch(rows, shapes, executables.eval_shardings)
        if part.is_first and index >= window:
            mailbox.take(last, RECEIPT)
        inputs = (
            [] if part.is_first else mailbox.take(mailbox.host - 1, HELD_OUT).arrays
        )
        result = program.measure(model, batch, list(inputs))
        if not part.is_last:
            mailbox.post([mailbox.host + 1], HELD_OUT, result)
            continue
        results.append(jax.tree.map(np.asarray, result))
        if index + window < len(starts):
            mailbox.post([0], RECEIPT)
    metrics: dict[str, Any] = jax.tree.map(
        lambda *values: np.concatenate(values)[:num_examples], *(results or [{}])
    )
    return metrics
