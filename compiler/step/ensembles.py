"""Ensembles: how members begin, and the metrics of their joint predictions."""

from collections.abc import Callable, Mapping, Sequence

import jax
import jax.numpy as jnp

from diamond.compiler.parallelism.ensemble import (
    average_predictions,
    count_votes,
    find_ensemble_axis,
)
from diamond.compiler.plan import MeshAxis
from diamond.compiler.step.task import PREDICTED, Batch, Params, Predictions, Task
from diamond.dsl import vocabulary

Draw = Callable[[jax.Array], Params]
Measure = Callable[[Params, Batch], dict[str, jax.Array]]


def draw_members(draw: Draw, members: int) -> Draw:
    """Returns a function that draws all members' parameters, each with its own key."""

    def draw_all(key: jax.Array) -> Params:
        indices = jnp.arange(members)
        keys = jax.vmap(lambda index: jax.random.fold_in(key, index))(indices)
        return jax.vmap(draw)(keys)

    return draw_all


def make_measure(axes: Sequence[MeshAxis], task: Task) -> Measure:
    """Returns the function that computes metrics, for an ensemble those of all members.

    Args:
        axes: The mesh.
        task: What is trained.
    """
    axis = find_ensemble_axis(axes)
    if axis is None:
        return task.measure
    assert isinstance(axis.strategy, vocabulary.Ensemble)
    assert task.predictions is not None
    return measure_ensemble(task.predictions, axis.strategy.consolidation)


def measure_ensemble(predictions: Predictions, consolidation: str) -> Measure:
    """Returns metrics of the joint prediction, and the members' own on average.

    Args:
        predictions: How one member predicts, and how that is judged.
        consolidation: `average_predictions` or `vote`.

    Returns:
        A function of parameters with a leading dim of members, and a batch.
    """

    def measure(params: Params, batch: Batch) -> dict[str, jax.Array]:
        outputs = jax.vmap(predictions.predict, (0, None))(params, batch)
        member_metrics = jax.vmap(predictions.output_metrics, (0, None))(outputs, batch)
        member_metrics |= jax.vmap(predictions.model_metrics, (0, None))(params, batch)
        metrics = predictions.output_metrics(
            average_predictions(outputs, predictions.are_logits), batch
        )
        if consolidation == "vote":
            metrics["accuracy"] = predictions.output_metrics(
                count_votes(outputs), batch
            )["accuracy"]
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
    """Checks that the predictions of a task can become one.

    Raises:
        ValueError: If the loss is the caller's own, or there is nothing to vote on.
    """
    axis = find_ensemble_axis(axes)
    if axis is None:
        return
    assert isinstance(axis.strategy, vocabulary.Ensemble)
    over = f"`ensemble over {axis.name}`"
    if task.predictions is None:
        raise ValueError(
            f"{over} joins what its members predict, and a loss of your own does not "
            "say what that is: use `cross_entropy` or `mean_squared_error`"
        )
    if axis.strategy.consolidation == "vote":
        params = jax.eval_shape(task.init, jax.eval_shape(lambda: jax.random.key(0)))
        measured = jax.eval_shape(task.measure, params, dict(batch))
        if "accuracy" not in measured:
            raise ValueError(
                f"{over} votes on classes, and what is predicted here is none: use "
                "`consolidation = average`"
            )
