"""Metrics that need the model's outputs for all held-out examples at once.

These are the user's own functions, the scheme's metrics beside a user-defined loss, and
logged values such as an RMSE. `Task.measure` returns the outputs with its per-example
values, the engine collects them on the host, and `Task.score` computes the metrics.

Unless the user says otherwise, the outputs are those of the loss's first call of the
model, so that they have the same inputs, masks included.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import jax
import numpy as np

from diamond.compiler.parallelism.layers.block_loop import (
    get_loop_settings,
)
from diamond.compiler.step.batch_tree import Template, name_nodes, unflatten_batch
from diamond.compiler.step.mean import Mean, compute_quotient
from diamond.compiler.step.task import PREDICTED, Batch, BatchShapes, Params, Task
from diamond.dsl.vocabulary.metrics import Metric
from diamond.runtime.core.models.blocks import NoLoopError
from diamond.runtime.core.models.mixture import prepare_evaluation
from diamond.runtime.core.models.modes import Mode, evaluating
from diamond.runtime.core.tasks.loss_probe import (
    compute_loss_from_outputs,
    find_model_call,
)
from diamond.runtime.core.tasks.losses import LossFn
from diamond.runtime.core.tasks.metrics import (
    compute_metrics,
    format_metric_name,
    list_metrics,
)
from diamond.runtime.core.tasks.precision import widen_to_fp64
from diamond.runtime.core.tasks.user_code.user_measure import name_values

# `(outputs, batch) -> number`, on NumPy arrays with a row per held-out example.
UserMetric = Callable[[Any, Any], Any]
# `(model, batch) -> outputs`.
Forward = Callable[[Any, Any], Any]
Score = Callable[[Any, Mapping[str, Any], float], dict[str, float]]
# Keys in the outputs of a user-defined loss, which may need more than one kind.
CALLED, FORWARDED, PLAIN = "called", "forwarded", "plain"
FORWARD_ADVICE = "pass `forward=lambda model, batch: ...`, which returns the outputs"


def call_like_loss(loss: LossFn, model: Any, batch: Batch) -> Any:
    """Returns the outputs of a loss's first call of the model."""
    call = find_model_call(loss, batch)
    return model(*call.args, **call.kwargs)


def make_predict(
    task: Task, forwards: Mapping[str, Forward], precision: str, mode: Mode
) -> Callable[[Params, Batch], dict[str, Any]]:
    """Returns the function `(params, batch) -> outputs` for each kind of `forwards`.

    `mode` is that of the model if it is called as the loss calls it.
    """

    def apply(kind: str, params: Params, batch: Batch) -> Any:
        def forward(module: Any, batch: Batch) -> Any:
            # The user's `forward` may read anything of the module itself.
            model = module if kind == FORWARDED else prepare_evaluation(module)
            return forwards[kind](model, batch)

        def forward_traced(model: Any, params: Params, batch: Batch) -> Any:
            return forward(in_mode(model.merge)(params), batch)

        assert task.module is not None
        in_mode = evaluating(mode if kind == CALLED else Mode.EVALUATION)
        settings = get_loop_settings()
        if not (settings.replace_blocks or settings.make_feed or settings.marks_blocks):
            return forward(in_mode(task.module)(params), batch)
        try:  # Only the loss has been probed.
            if task.route is not None:
                return task.route(forward_traced, params, batch)
            return forward(in_mode(task.module)(params), batch)
        except NoLoopError as error:
            if settings.replace_blocks is None:
                raise
            raise ValueError(
                f"`forward` cannot call offloaded blocks, or those of stages on hosts "
                f"of their own, because {error}: use `offload = optimizer`, or the "
                "mesh engine"
            ) from None

    def predict(params: Params, batch: Batch) -> dict[str, Any]:
        # Like `predict` and `load_model`, this does not round to bf16.
        batch = widen_to_fp64(batch) if precision == "fp64" else batch
        return {kind: apply(kind, params, batch) for kind in forwards}

    return predict


def check_output_rows(outputs: Any, num_examples: int) -> None:
    """Raises `ValueError` unless every array of a tree has a row for each example."""
    for name, node in name_nodes(outputs, "outputs").items():
        if getattr(node, "shape", (num_examples,))[:1] != (num_examples,):
            raise ValueError(
                f"`{name}` of the model has shape {node.shape}, which has no row for "
                f"each of {num_examples} examples: return only such arrays from "
                "`forward=lambda model, batch: ...`, whose `batch` has the data's form"
            )


def score_logged(loss: LossFn, names: Collection[str], precision: str) -> Score:
    """Computes logged values by passing all examples to the loss as one batch."""

    @jax.jit
    def compute(outputs: Any, batch: Batch) -> dict[str, Any]:
        batch = widen_to_fp64(batch) if precision == "fp64" else batch
        values = name_values(compute_loss_from_outputs(loss, outputs, batch))
        return {
            name: compute_quotient(x) if isinstance(x, Mean) else x
            for name, x in values.items()
            if name in names
        }

    return lambda outputs, batch, _: {
        name: float(x) for name, x in compute(outputs[CALLED], dict(batch)).items()
    }


def score_scheme_metrics(metrics: Sequence[Metric], key: str) -> Score:
    """Computes the scheme's metrics for a user-defined loss, from `outputs[key]`."""
    return lambda outputs, batch, loss: compute_metrics(
        metrics, None, outputs[key], batch["y"], loss
    )


def check_scheme_metrics(
    metrics: Sequence[Metric], outputs: Any, shapes: BatchShapes
) -> None:
    """Raises `ValueError` unless there is one output to compare with one `y`."""
    if "y" in shapes and isinstance(outputs, jax.ShapeDtypeStruct):
        return
    problem = f"a batch has {sorted(shapes)}"
    if "y" in shapes:
        problem = f"the model returns a {type(outputs).__name__}"
    name = format_metric_name(metrics[0])
    raise ValueError(
        f"`metrics` compare the model's outputs for `x` with `y`, but {problem}: "
        f'choose both with `metrics={{"{name}": lambda outputs, batch: ...}}` '
        "as an argument of `diamond.run`"
    )


def score_user_metrics(
    metrics: Mapping[str, UserMetric], template: Template, key: str | None
) -> Score:
    """Calls the user's metrics with `outputs[key]`, or with all outputs for None."""

    def protect(array: Any) -> Any:
        # The next metric and the next evaluation read the same arrays.
        view = array.astype(np.float32) if array.dtype.kind == "V" else array.view()
        view.flags.writeable = False
        return view

    def score(outputs: Any, batch: Mapping[str, Any], _: float) -> dict[str, float]:
        outputs = jax.tree.map(protect, outputs if key is None else outputs[key])
        tree = unflatten_batch(template, {k: protect(x) for k, x in batch.items()})
        return {
            name: _call_metric(name, fn, outputs, tree) for name, fn in metrics.items()
        }

    return score


def _call_metric(name: str, metric: UserMetric, outputs: Any, batch: Any) -> float:
    try:
        value = metric(outputs, batch)
    except Exception as error:
        shapes = jax.tree.map(np.shape, outputs)
        error.add_note(
            f"in the metric `{name}`, whose outputs have the shapes {shapes}"
        )
        raise
    if isinstance(value, Mean):
        return float(value)
    if np.ndim(value) or np.asarray(value).dtype.kind not in "biuf":
        kind = f"shape {np.shape(value)}" if np.ndim(value) else type(value).__name__
        raise ValueError(
            f"the metric `{name}` must return one number, not {kind}: give each number "
            "its own entry in `metrics`"
        )
    return float(value)


def check_user_metrics(metrics: Any) -> None:
    """Raises `ValueError` unless `metrics` maps names to functions."""
    if not isinstance(metrics, Mapping) or not all(
        isinstance(name, str) and callable(fn) for name, fn in metrics.items()
    ):
        raise ValueError(
            '`metrics` must be a dict of functions, `{"name": lambda outputs, batch: '
            "...}`; metrics such as `diamond.F1()` belong in `diamond.Train`"
        )


def add_score(
    task: Task, score: Score, names: Collection[str], shapes: BatchShapes
) -> Task:
    """Adds metrics to `task.score`, unless the task reports one of them already."""
    if taken := set(names) & set(list_metrics(task, shapes)):
        raise ValueError(
            f"the run already reports a metric `{min(taken)}`: choose another name"
        )
    return append_score(task, score, names)


def append_score(task: Task, score: Score, names: Collection[str]) -> Task:
    """Adds metrics to `task.score`, replacing any earlier values of these names."""
    scores = (score,) if task.score is None else (task.score, score)

    def score_all(outputs: Any, batch: Any, loss: float) -> dict[str, float]:
        return {k: x for fn in scores for k, x in fn(outputs, batch, loss).items()}

    return task._replace(score=score_all, scored_names=(*task.scored_names, *names))


def keep_outputs(task: Task) -> Task:
    """Makes the evaluation of a built-in loss return the model's outputs too."""
    predictions = task.predictions
    assert predictions is not None

    def output_metrics(outputs: Any, batch: Batch) -> dict[str, Any]:
        return {**predictions.output_metrics(outputs, batch), PREDICTED: outputs}

    return with_outputs(task, predictions.predict)._replace(
        predictions=predictions._replace(output_metrics=output_metrics, condense=None)
    )


def with_outputs(task: Task, predict: Callable[[Params, Batch], Any]) -> Task:
    """Makes `task.measure` return the result of `predict` too."""

    def measure(params: Params, batch: Batch) -> dict[str, Any]:
        return {**task.measure(params, batch), PREDICTED: predict(params, batch)}

    return task._replace(measure=measure)
