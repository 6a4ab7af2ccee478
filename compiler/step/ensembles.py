"""Initialization and evaluation of ensembles.

An `ensemble` mesh axis trains independent models, its *members*, whose parameters are
stacked along a leading dim. Members never communicate. They start from different random
weights, and evaluation combines their predictions by averaging or by majority vote.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp

from diamond.compiler.parallelism.ensemble import (
    average_predictions,
    count_votes,
    find_ensemble_axis,
    find_member_axis,
)
from diamond.compiler.plan import MeshAxis
from diamond.compiler.step.task import PREDICTED, Batch, Params, Task
from diamond.dsl import vocabulary

InitFn = Callable[[jax.Array], Params]
MeasureFn = Callable[[Params, Batch], dict[str, jax.Array]]


def init_per_member(init: InitFn, num_members: int) -> InitFn:
    """Vectorizes an initializer so that each member gets a different key."""

    def init_all(key: jax.Array) -> Params:
        keys = jax.vmap(lambda i: jax.random.fold_in(key, i))(jnp.arange(num_members))
        return jax.vmap(init)(keys)

    return init_all


def make_measure(
    axes: Sequence[MeshAxis],
    task: Task,
    *,
    is_by_device: bool = False,
    adapt: Callable[[Any], Any] = lambda function: function,
) -> MeasureFn:
    """Returns the evaluation function, `(params, batch) -> per-example metrics`.

    With a single model this is `task.measure`. For an ensemble, the function takes
    stacked parameters and scores the combined prediction. It also reports the mean of
    each metric over the individual members as `member_<name>`. For a population, it
    returns the metrics of all members, `[examples, members]`.

    Args:
        axes: Mesh axes, of which at most one is an ensemble.
        task: Model and metrics, already validated by `check_consolidation`.
        is_by_device: Whether the function runs inside `shard_map`, where it takes the
            parameters of one member, and gathers the results of the others.
        adapt: Wraps each function of one member's `(params, batch)`, for a caller that
            passes something else in place of the parameters.
    """
    axis = find_member_axis(axes)
    if axis is None:
        return task.measure

    def map_members(function: Callable[..., Any], dim: int = 0) -> Callable[..., Any]:
        function = adapt(function)
        if not is_by_device:
            mapped: Callable[..., Any] = jax.vmap(function, (0, None), dim)
            return mapped
        return lambda *args: jax.lax.all_gather(function(*args), axis.name, axis=dim)

    if not isinstance(axis.strategy, vocabulary.Ensemble):
        return map_members(task.measure, 1)
    assert task.predictions is not None
    predictions = task.predictions
    predict = predictions.condense or predictions.predict
    consolidation = axis.strategy.consolidation

    def measure(params: Params, batch: Batch) -> dict[str, jax.Array]:
        # All members see the same batch. `outputs` is [members, examples, ...].
        outputs = map_members(predict)(params, batch)
        member_metrics = jax.vmap(predictions.output_metrics, (0, None))(outputs, batch)
        member_metrics |= map_members(predictions.model_metrics)(params, batch)
        if hasattr(outputs, "average_members"):
            mean_outputs = outputs.average_members()
        else:
            mean_outputs = average_predictions(outputs, predictions.are_logits)
        metrics = predictions.output_metrics(mean_outputs, batch)
        if consolidation == "vote":
            # Vote counts are not probabilities, so they determine only the accuracy.
            vote_metrics = predictions.output_metrics(count_votes(outputs), batch)
            metrics["accuracy"] = vote_metrics["accuracy"]
        means = {
            f"member_{name}": jnp.mean(value, 0)
            for name, value in member_metrics.items()
            if name != PREDICTED
        }
        return metrics | means

    return measure


def check_consolidation(
    axes: Sequence[MeshAxis], task: Task, batch: Mapping[str, jax.ShapeDtypeStruct]
) -> None:
    """Checks that an ensemble, if there is one, can combine the task's predictions.

    Raises:
        ValueError: If a user-defined loss hides the predictions, or if voting is
            requested for a task that is not classification.
    """
    axis = find_ensemble_axis(axes)
    if axis is None:
        return
    assert isinstance(axis.strategy, vocabulary.Ensemble)
    clause = f"`ensemble over {axis.name}`"
    if task.predictions is None:
        raise ValueError(
            f"{clause} combines its members' predictions, which this user-defined "
            "loss does not expose: call the model exactly once, and read nothing else "
            "of it, or use a built-in loss such as `cross_entropy`"
        )
    if axis.strategy.consolidation == "vote":
        params = task.abstract_params()
        metrics = jax.eval_shape(task.measure, params, dict(batch))
        # Only classification tasks report an accuracy.
        if "accuracy" not in metrics or not task.predictions.may_vote:
            raise ValueError(
                f"{clause} votes on classes, but the model does not predict any: use "
                "`consolidation = average`"
            )
