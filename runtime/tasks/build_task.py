"""Assembles a `Task` from a model, a loss and an optimizer.

A `Task` is the bundle of pure functions that the compiler distributes over devices:
`init`, the scalar training `loss`, `measure` (per-example evaluation metrics) and
`report` (post-processing of their means). Built-in and user-defined models both pass
through `build_task`.

A task's `loss` and `measure` functions run the model in evaluation mode. Models with
non-parameter variables (batch statistics, RNG state) need a second, stateful loss for
training. It rebuilds the NNX module in the mode that its author configured, applies the
same loss, and returns the updated variables along with the value.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import optax

from diamond.compiler.parallelism.model_axes import UNSHARDED, ModelAxes
from diamond.compiler.step.batch_tree import Template, unflatten_batch
from diamond.compiler.step.lookups import make_task_finder
from diamond.compiler.step.mean import Mean
from diamond.compiler.step.task import (
    EXAMPLE_INDICES,
    PREDICTED,
    Batch,
    ModelVariables,
    Params,
    Predictions,
    Task,
    TokenGroups,
)
from diamond.compiler.step.weighted_loss import WEIGHT, with_weighted_loss
from diamond.dsl.vocabulary.losses import CrossEntropy
from diamond.dsl.vocabulary.metrics import Perplexity
from diamond.dsl.vocabulary.training import Train
from diamond.runtime.models import FunctionalModule
from diamond.runtime.models.factored_logits import FactoredLogits
from diamond.runtime.models.functional import with_precision
from diamond.runtime.models.mixture import apply_with_metrics, apply_with_penalty
from diamond.runtime.tasks.losses import (
    ExampleLosses,
    LossFn,
    apply_example_weights,
    make_example_losses,
    make_model_loss,
    reduce_losses,
)
from diamond.runtime.tasks.metrics import (
    check_metrics,
    compute_metrics,
    format_metric_name,
    measure_accuracy,
    measure_log_loss,
    report_means,
)
from diamond.runtime.tasks.precision import (
    check_dtypes,
    loss_in_bf16,
    make_precision_casts,
    widen_init,
    widen_to_fp64,
)
from diamond.runtime.tasks.task_optimizer import make_optimizer
from diamond.runtime.tasks.user_measure import measure_values, report_values

# Returns one device's shard of a model that is split over mesh axes, and its loss.
ShardFactory = Callable[[ModelAxes], tuple[FunctionalModule, LossFn]]


def build_task(
    train: Train,
    model: FunctionalModule,
    loss: LossFn | None = None,
    optimizer: optax.GradientTransformation | None = None,
    num_stacked: int = 0,
    make_shard: ShardFactory | None = None,
    inputs: Template = "x",
) -> Task:
    """Builds the task that trains a model.

    Args:
        train: Training settings: loss, optimizer, precision, metrics and step count.
        model: The unsharded model as pure functions.
        loss: A function `(model, batch) -> loss` that overrides `train.loss`.
        optimizer: An optax transformation that overrides `train.optimizer`.
        num_stacked: Number of blocks whose parameters are stacked along a leading dim
            for pipelining, or 0 if they are not stacked.
        make_shard: Builds one device's shard of the model, for `add_model_variables`.
            None if every device runs the full model.
        inputs: The arrays of a batch that the scheme's loss passes to the model.

    Raises:
        ValueError: If the optimizer or precision is incompatible with the parameters.
    """
    tx, traits = make_optimizer(train, model, optimizer, num_stacked)
    check_dtypes(model, train.precision)
    if loss is None:
        task = _build_with_scheme_loss(train, model, tx, inputs)
    else:
        task = _build_with_user_loss(train, model, loss, tx)
    if train.precision == "fp64":
        task = task._replace(init=widen_init(task.init))
    task = add_model_variables(task, train, model, loss, make_shard, inputs)
    return task._replace(
        tables=model.tables, row_finder=make_task_finder, optimizer_traits=traits
    )


def make_mean_loss(
    model: FunctionalModule,
    example_losses: ExampleLosses,
    train: Train,
    inputs: Template = "x",
) -> Callable[..., Any]:
    """Returns the training loss `(params, batch, groups=None) -> scalar or Mean`.

    The result includes any auxiliary loss of the model, such as the load-balancing
    penalty of a mixture of experts. `groups` lists token positions that are routed to
    experts together.
    """
    model = with_precision(model, train.precision)
    casts = make_precision_casts(train.precision, is_user_loss=False)
    may_factor = isinstance(train.loss, CrossEntropy)

    def loss(
        params: Params, batch: Batch, groups: TokenGroups | None = None
    ) -> jax.Array | Mean:
        batch = casts.batch(batch)
        x = unflatten_batch(inputs, batch)
        outputs, penalty = apply_with_penalty(
            model, params, x, groups, may_factor=may_factor
        )
        losses = example_losses(outputs, batch["y"])
        mean = reduce_losses(apply_example_weights(losses, batch))
        if penalty is None:
            return mean
        assert not isinstance(mean, Mean), "experts take no weighted loss"
        return mean + penalty.astype(mean.dtype)

    return loss


def _build_with_scheme_loss(
    train: Train,
    model: FunctionalModule,
    optimizer: optax.GradientTransformation,
    inputs: Template,
) -> Task:
    check_metrics(train)
    example_losses = make_example_losses(train.loss)
    loss = make_mean_loss(model, example_losses, train, inputs)
    model = with_precision(model, train.precision)
    casts = make_precision_casts(train.precision, is_user_loss=False)
    are_logits = isinstance(train.loss, CrossEntropy)
    # `report_means` derives the perplexity, whereas other metrics need all outputs.
    may_factor = are_logits and all(isinstance(m, Perplexity) for m in train.metrics)

    def apply(
        params: Params, batch: Batch, may_factor: bool = False
    ) -> tuple[Any, dict[str, jax.Array]]:
        x = unflatten_batch(inputs, casts.batch(batch))
        return apply_with_metrics(model, params, x, may_factor=may_factor)

    def predict(params: Params, batch: Batch) -> Any:
        return apply(params, batch)[0]

    def model_metrics(params: Params, batch: Batch) -> dict[str, jax.Array]:
        """Returns the statistics that the model itself reports."""
        return apply(params, batch)[1]

    def output_metrics(outputs: Any, batch: Batch) -> dict[str, jax.Array]:
        """Returns each example's loss, accuracy and, for `score`, its outputs."""
        batch = casts.batch(batch)
        per_example = apply_example_weights(example_losses(outputs, batch["y"]), batch)
        if isinstance(per_example, Mean):
            metrics = {"loss": per_example.sum, WEIGHT: per_example.weight}
        else:
            metrics = {"loss": per_example}
        if train.metrics and not isinstance(outputs, FactoredLogits):
            metrics[PREDICTED] = outputs
        extras = measure_accuracy(train.loss, outputs, batch["y"])
        extras |= measure_log_loss(train.loss, outputs, batch)
        dtype = metrics["loss"].dtype
        return metrics | {name: value.astype(dtype) for name, value in extras.items()}

    def measure(params: Params, batch: Batch) -> dict[str, jax.Array]:
        outputs, metrics = apply(params, batch, may_factor)
        return output_metrics(outputs, batch) | metrics

    def score(outputs: Any, batch: Any, mean_loss: float) -> dict[str, float]:
        if outputs is None:  # The logits were factored.
            return {}
        return compute_metrics(
            train.metrics, train.loss, outputs, batch["y"], mean_loss
        )

    task = Task(
        init=model.init,
        loss=loss,
        measure=measure,
        report=functools.partial(report_means, train.loss),
        optimizer=optimizer,
        dims=model.dims,
        module=model.merge,
        export=model.export,
        predictions=Predictions(predict, output_metrics, model_metrics, are_logits),
        routed_loss=loss,
        score=score if train.metrics else None,
        scored_names=tuple(map(format_metric_name, train.metrics)),
    )
    # A user-defined loss gets this wrapper later, once its return type is known.
    if isinstance(train.loss, CrossEntropy) and train.loss.is_weighted:
        return with_weighted_loss(task)
    return task


def _build_with_user_loss(
    train: Train,
    model: FunctionalModule,
    user_loss: LossFn,
    optimizer: optax.GradientTransformation,
) -> Task:
    def loss(params: Params, batch: Batch) -> Any:
        batch = widen_to_fp64(batch) if train.precision == "fp64" else batch
        return user_loss(model.merge(params), batch)

    training_loss = loss_in_bf16(loss) if train.precision == "bf16" else loss

    def measure(params: Params, batch: Batch) -> dict[str, jax.Array]:
        # `add_evaluation` replaces this once it is known what the loss returns.
        bound_loss = functools.partial(training_loss, params)
        return measure_values(bound_loss, dict(batch), ["loss"])

    return Task(
        init=model.init,
        loss=training_loss,
        measure=measure,
        report=report_values,
        optimizer=optimizer,
        dims=model.dims,
        module=model.merge,
        export=model.export,
    )


def add_model_variables(
    task: Task,
    train: Train,
    model: FunctionalModule,
    user_loss: LossFn | None,
    make_shard: ShardFactory | None,
    inputs: Template,
) -> Task:
    """Sets `task.variables`, if the model has variables other than parameters.

    Args:
        task: The stateless functions of the model.
        train: Training settings, including the precision and whether batch statistics
            are synchronized between replicas.
        model: The unsharded model as pure functions.
        user_loss: Override of `train.loss`, or None.
        make_shard: Builds one device's shard of the model and its loss. If None, every
            device runs `model`.
        inputs: The arrays of a batch that the scheme's loss passes to the model.
    """
    full_fns = model.variables
    if full_fns is None:
        return task
    casts = make_precision_casts(train.precision, is_user_loss=user_loss is not None)
    full_loss = (
        make_model_loss(train, inputs=inputs) if user_loss is None else user_loss
    )

    def make_loss(
        statistics_axes: tuple[str, ...], axes: ModelAxes = UNSHARDED
    ) -> Callable[[Params, Params, Batch], Any]:
        """Builds the stateful loss. It pools statistics over `statistics_axes`."""
        shard, loss = make_shard(axes) if make_shard else (model, full_loss)
        shard_fns = shard.variables
        assert shard_fns is not None

        def training_loss(params: Params, variables: Params, batch: Batch) -> Any:
            """Returns the loss in training mode and the updated variables."""
            examples = dict(batch)
            # Dropout is keyed by each example's index in the global batch, so that
            # masks do not depend on how the batch is sharded.
            example_indices = examples.pop(EXAMPLE_INDICES)
            module = shard_fns.merge(
                casts.params(params), variables, example_indices, statistics_axes
            )
            value = loss(module, casts.batch(examples))
            # The value may be a pytree: a `Mean`, or a pair (loss, aux).
            return jax.tree.map(casts.loss, value), shard_fns.read(module, variables)

        return training_loss

    return task._replace(
        variables=ModelVariables(
            widen_init(full_fns.init) if train.precision == "fp64" else full_fns.init,
            make_loss,
            full_fns.start_next_step,
            full_fns.are_statistics,
            has_local_statistics=train.statistics == "own",
        )
    )
