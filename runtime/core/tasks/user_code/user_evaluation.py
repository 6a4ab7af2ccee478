"""Decides how each number of a user-defined loss is computed on the held-out data.

    a mean over examples, or a `Mean`    example by example
    a loss that couples examples         batch by batch, and so is what it logs
    any other logged value               by the loss itself, from the outputs of all
                                         examples, if these can be collected

The user is warned of each logged value that is an average over batches or their parts.
"""

import functools
import math
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

import jax

from diamond.compiler.step.batch_tree import Template, unflatten_batch
from diamond.compiler.step.task import (
    PREDICTED,
    Batch,
    BatchShapes,
    Params,
    Predictions,
    Task,
)
from diamond.dsl.diagnostics.wording import join_words
from diamond.dsl.vocabulary import Ensemble, Scheme
from diamond.dsl.vocabulary.queries.roles import has_private_files
from diamond.runtime.base.console.user_warnings import warn_user
from diamond.runtime.core.data.dataset import make_batch_shapes
from diamond.runtime.core.models.modes import Mode, evaluating
from diamond.runtime.core.tasks.loss_probe import (
    compute_loss_from_outputs,
    find_model_call,
)
from diamond.runtime.core.tasks.losses import LossFn
from diamond.runtime.core.tasks.metrics import format_metric_name
from diamond.runtime.core.tasks.precision import widen_to_fp64
from diamond.runtime.core.tasks.tracing import trace_model_state
from diamond.runtime.core.tasks.user_code import user_metrics
from diamond.runtime.core.tasks.user_code.user_loss import count_batch_parts
from diamond.runtime.core.tasks.user_code.user_measure import (
    measure_values,
    report_values,
)
from diamond.runtime.core.tasks.user_code.user_metrics import (
    CALLED,
    FORWARDED,
    PLAIN,
    Forward,
)

# Outputs that are collected unasked, for a logged value, may take this much memory.
MAX_OUTPUT_BYTES = 2**30


class LossEvaluation(NamedTuple):
    """What is known about a user-defined loss when its evaluation is set up.

    Attributes:
        loss: `(model, flat batch) -> loss` or `-> (loss, aux)`.
        names: "loss", and the keys of `aux`.
        coupled: Those of them that are not means over examples.
        shapes: Shapes and dtypes of a batch.
        template: The user's tree for a batch.
        num_held_out: Number of examples to evaluate on, or 0 if it is unknown.
        metrics: The user's own metrics by name.
        forward: The user's function `(model, batch) -> outputs`, or None.
        mode: That of the model when the loss calls it.
    """

    loss: LossFn
    names: Collection[str]
    coupled: Collection[str]
    shapes: BatchShapes
    template: Template
    num_held_out: int
    metrics: Mapping[str, user_metrics.UserMetric]
    forward: Forward | None
    mode: Mode


def add_evaluation(task: Task, scheme: Scheme, job: LossEvaluation) -> Task:
    """Sets `measure`, `report`, `score` and, for an ensemble, `predictions`.

    Raises:
        ValueError: If a metric needs outputs that cannot be found, or has a name that
            is taken.
    """
    precision, scheme_metrics = scheme.train.precision, scheme.train.metrics
    is_joint = "loss" in job.coupled
    logged = sorted(set(job.coupled) - {"loss"})
    is_ensemble = any(isinstance(p.strategy, Ensemble) for p in scheme.parallelism)
    output_bytes = _count_output_bytes(task, job) if logged or is_ensemble else None
    are_exact = (
        not is_joint
        and not has_private_files(scheme)
        and output_bytes is not None
        and output_bytes * job.num_held_out <= MAX_OUTPUT_BYTES
    )
    _warn_of_averages(logged, count_batch_parts(scheme, task), are_exact)
    by_batch = set(job.names) if is_joint else set() if are_exact else set(logged)
    by_example = set(job.names) - by_batch - set(logged)
    loss_and_aux = task.loss_and_aux or task.weighted_loss or task.loss

    @evaluating(job.mode)
    def measure(params: Params, batch: Batch) -> dict[str, jax.Array]:
        loss = functools.partial(loss_and_aux, params)
        return measure_values(loss, dict(batch), by_example, by_batch)

    task = task._replace(
        measure=measure,
        report=report_values,
        is_joint=is_joint,
        measured_batch=next(iter(job.shapes.values())).shape[0] if by_batch else 0,
    )
    kinds = {CALLED} if is_ensemble and output_bytes is not None else set()
    if logged and are_exact:
        kinds.add(CALLED)
        score = user_metrics.score_logged(job.loss, logged, precision)
        task = user_metrics.append_score(task, score, logged)
    if scheme_metrics:
        kinds.add(kind := _choose_outputs(job, is_for_scheme=True))
        outputs = _trace_outputs(task, job, kind)
        user_metrics.check_scheme_metrics(scheme_metrics, outputs, job.shapes)
        score = user_metrics.score_scheme_metrics(scheme_metrics, kind)
        names = [format_metric_name(metric) for metric in scheme_metrics]
        task = user_metrics.append_score(task, score, names)
    if job.metrics:
        kinds.add(kind := _choose_outputs(job, is_for_scheme=False))
        _trace_outputs(task, job, kind)
        score = user_metrics.score_user_metrics(job.metrics, job.template, kind)
        task = user_metrics.add_score(task, score, job.metrics, job.shapes)
    forwards = {kind: _make_forward(job, kind) for kind in kinds}
    predict = user_metrics.make_predict(task, forwards, precision, job.mode)
    if kinds:
        is_called = job.forward is None and _trace_arguments(job) is not None
        task = task._replace(measures_like_loss=is_called, measures_unrounded=True)
    if task.score is not None:
        task = user_metrics.with_outputs(task, predict)
    if not is_ensemble or output_bytes is None:
        return task
    has_score = task.score is not None

    def output_metrics(outputs: Any, batch: Batch) -> dict[str, Any]:
        batch = widen_to_fp64(batch) if precision == "fp64" else batch
        metrics = measure_values(
            lambda pair: compute_loss_from_outputs(job.loss, *pair),
            (outputs[CALLED], dict(batch)),
            by_example,
            by_batch,
        )
        return metrics | ({PREDICTED: outputs} if has_score else {})

    predictions = Predictions(predict, output_metrics, lambda *_: {}, are_logits=False)
    return task._replace(predictions=predictions)


def _make_forward(job: LossEvaluation, kind: str) -> Forward:
    if kind == CALLED:
        return functools.partial(user_metrics.call_like_loss, job.loss)
    if kind == PLAIN:
        return lambda model, batch: model(batch["x"])
    forward = job.forward
    assert forward is not None
    return lambda model, batch: forward(model, unflatten_batch(job.template, batch))


def _trace_arguments(job: LossEvaluation) -> list[Any] | None:
    """Returns the shapes of the model's arguments that have a row for each example.

    The result is None if the loss does not begin by calling the model itself.
    """

    def list_arrays(batch: Batch) -> list[Any]:
        rows = next(iter(batch.values())).shape[:1]
        leaves = jax.tree.leaves(find_model_call(job.loss, batch).positional)
        return [x for x in leaves if getattr(x, "shape", ())[:1] == rows]

    try:
        return list(jax.eval_shape(list_arrays, dict(job.shapes)))
    except Exception:  # The probe is no module, which a loss may notice in any way.
        return None


def _choose_outputs(job: LossEvaluation, *, is_for_scheme: bool) -> str:
    """Returns the kind of outputs that the scheme's metrics or the user's get."""
    if job.forward is not None:
        return FORWARDED
    arguments = _trace_arguments(job)
    # The scheme's metrics are defined on `model(x)`, unless it takes more arrays.
    if is_for_scheme and "x" in job.shapes and len(arguments or ()) < 2:
        return PLAIN
    if arguments is None:
        raise ValueError(
            "`metrics` need the model's outputs, but the loss does not begin by "
            f"calling the model itself: {user_metrics.FORWARD_ADVICE}"
        )
    return CALLED


def _trace_outputs(task: Task, job: LossEvaluation, kind: str) -> Any:
    """Returns the shapes of the outputs, which must have a row per example."""
    predict = user_metrics.make_predict(
        task, {kind: _make_forward(job, kind)}, "fp32", job.mode
    )
    outputs = jax.eval_shape(predict, trace_model_state(task), dict(job.shapes))[kind]
    user_metrics.check_output_rows(outputs, next(iter(job.shapes.values())).shape[0])
    return outputs


def _count_output_bytes(task: Task, job: LossEvaluation) -> int | None:
    """Returns an example's output size, or None if the loss needs the model too."""
    # With another batch size, this also fails for a loss that hard-codes it.
    size = 2 * next(iter(job.shapes.values())).shape[0]
    shapes = make_batch_shapes(job.shapes, size)
    try:
        outputs = _trace_outputs(task, job._replace(shapes=shapes), CALLED)
        replay = functools.partial(compute_loss_from_outputs, job.loss)
        jax.eval_shape(replay, outputs, shapes)
    except Exception:  # The probe is no module, which a loss may notice in any way.
        return None
    leaves = jax.tree.leaves(outputs)
    return int(sum(math.prod(x.shape[1:]) * x.dtype.itemsize for x in leaves))


def _warn_of_averages(names: list[str], num_parts: int, are_exact: bool) -> None:
    if not names or (are_exact and num_parts == 1):
        return
    consequences = []
    if num_parts > 1:
        consequences.append(
            f"training logs an average over {num_parts} parts of a batch"
        )
    consequences.append(
        "evaluations use all held-out examples at once"
        if are_exact
        else "evaluations report an average over batches"
    )
    listed = join_words(names, "and")
    warn_user(
        f"{listed} beside the loss {'are not means' if names[1:] else 'is not a mean'} "
        f"over examples: {', and '.join(consequences)}. Log a ratio as "
        "`diamond.Mean(sum, weight)`, and pass anything else in `metrics`"
    )
