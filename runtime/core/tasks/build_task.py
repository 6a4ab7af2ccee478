"""Assembles a `Task` from a model, a loss and an optimizer.

A `Task` is the bundle of pure functions that the compiler distributes over devices:
`init`, the scalar training `loss`, `measure` (per-example evaluation metrics) and
`report` (post-processing of their means). Built-in and user-defined models both pass
through `build_task`.

A task's `measure` and `module` evaluate the model, and so does its `loss` within
`evaluating` (`models/modes.py`). Models with non-parameter variables (batch statistics,
RNG state) need a second, stateful loss for training. It rebuilds the NNX module in the
mode that its author configured, applies the same loss, and returns the updated
variables along with the value.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import optax

from diamond.compiler.kernels.cross_entropy.factored import FactoredLogits
from diamond.compiler.parallelism.model_axes import UNSHARDED, ModelAxes
from diamond.compiler.plan.roles import format_path
from diamond.compiler.step.batch_tree import Template, unflatten_batch
from diamond.compiler.step.lookups import make_task_finder
from diamond.compiler.step.mean import Mean
from diamond.compiler.step.task import (
    EXAMPLE_INDICES,
    PREDICTED,
    Batch,
    BatchShapes,
    ModelVariables,
    Params,
    Predictions,
    Task,
    get_measured_axes,
    split_aux,
)
from diamond.compiler.step.weighted_loss import WEIGHT, with_weighted_loss
from diamond.dsl.vocabulary.losses import CrossEntropy, drop_z_loss
from diamond.dsl.vocabulary.metrics import Perplexity
from diamond.dsl.vocabulary.training import Train
from diamond.runtime.core.models import FunctionalModule
from diamond.runtime.core.models.factored_logits import TargetLogits
from diamond.runtime.core.models.mixture import apply_with_metrics, prepare_evaluation
from diamond.runtime.core.models.modes import evaluating, returning
from diamond.runtime.core.tasks.block_use import route_blocks
from diamond.runtime.core.tasks.losses import apply_example_weights, make_example_losses
from diamond.runtime.core.tasks.metrics import (
    check_metrics,
    compute_metrics,
    format_metric_name,
    measure_accuracy,
    measure_log_loss,
    report_means,
)
from diamond.runtime.core.tasks.objective import Objective
from diamond.runtime.core.tasks.precision import (
    PrecisionCasts,
    loss_in_bf16,
    make_stored_init,
    widen_init,
    widen_to_fp64,
)
from diamond.runtime.core.tasks.targets import to_classes
from diamond.runtime.core.tasks.task_optimizer import make_optimizer
from diamond.runtime.core.tasks.user_code.user_measure import (
    measure_values,
    report_values,
)


def build_task(
    train: Train,
    model: FunctionalModule,
    objective: Objective,
    optimizer: optax.GradientTransformation | None = None,
    num_stacked: int = 0,
    inputs: Template = "x",
    shapes: BatchShapes | None = None,
    *,
    cuts_blocks: bool = False,
) -> Task:
    """Builds the task that trains a model.

    Args:
        train: Training settings: loss, optimizer, precision, metrics and step count.
        model: The unsharded model as pure functions.
        objective: The scheme's loss or the user's.
        optimizer: An optax transformation that overrides `train.optimizer`.
        num_stacked: Number of blocks whose parameters are stacked along a leading dim
            for pipelining, or 0 if they are not stacked.
        inputs: The arrays of a batch that the scheme's loss passes to the model.
        shapes: Those of a batch, to trace what is done with the model's blocks.
        cuts_blocks: Whether the model will be cut between its blocks, for a pipeline.

    Raises:
        ValueError: If the optimizer or precision is incompatible with the parameters.
    """
    if not (model.dtypes or model.packings):
        raise ValueError(
            "the model has no parameters, so it would learn nothing: wrap each array "
            "of a module that is to be trained, as in `nnx.Param(array)`, or pass a "
            "dict of floating-point arrays"
        )
    tx, traits = make_optimizer(train, model, optimizer, num_stacked)
    objective = objective.keep_exact(model.roles)
    # Users get the module as they wrote it.
    merge = returning()(functools.partial(_merge_measured, model))
    model = route_blocks(model, objective, train, shapes, cuts_blocks=cuts_blocks)
    make_loss = functools.partial(make_training_loss, model, objective)
    task = Task(
        init=make_stored_init(model, train.precision),
        loss=make_loss(UNSHARDED),
        measure=lambda params, batch: {},
        report=report_values,
        optimizer=tx,
        dims=model.dims,
        roles={path: x for path, x in model.roles.items() if x.source == "found"},
        module=merge,
        export=model.export,
        sharded_loss=make_loss if model.shard else None,
        routed_loss=make_loss(UNSHARDED) if model.has_experts else None,
        variables=_describe_variables(train, model, objective),
        block_use=model.block_use,
        tables=model.tables,
        row_finder=make_task_finder,
        optimizer_traits=traits,
        packings=model.packings,
        annotations=model.annotations,
        route=model.route if model.router else None,
    )
    if not objective.accepts_shards:
        return _add_user_loss(task, train, model, objective)
    if train.precision == "bf16":
        task = task._replace(module=lambda tree: merge(objective.casts.params(tree)))
    return _add_scheme_loss(task, train, model, inputs, objective.casts)


def _select_shard(model: FunctionalModule, axes: ModelAxes) -> FunctionalModule:
    return model.shard(axes) if model.shard and axes != UNSHARDED else model


def _merge_measured(model: FunctionalModule, params: Params) -> Any:
    """Rebuilds the module, or under `measure_shards` one device's part of it."""
    return _select_shard(model, get_measured_axes()).merge(params)


def make_training_loss(
    model: FunctionalModule, objective: Objective, axes: ModelAxes
) -> Callable[[Params, Batch], Any]:
    """Returns one device's loss as a function of its parameter shards."""
    shard, casts = _select_shard(model, axes), objective.casts

    def compute(model: FunctionalModule, params: Params, batch: Batch) -> Any:
        return objective.compute(model.merge(params), casts.batch(batch), axes)

    def loss(params: Params, batch: Batch) -> Any:
        value = shard.route(compute, casts.params(params), batch)
        return jax.tree.map(casts.loss, value)

    return loss


def _add_scheme_loss(
    task: Task,
    train: Train,
    model: FunctionalModule,
    inputs: Template,
    casts: PrecisionCasts,
) -> Task:
    check_metrics(train)
    example_losses = make_example_losses(drop_z_loss(train.loss))
    loss = task.loss
    are_logits = isinstance(train.loss, CrossEntropy)
    # `report_means` derives the perplexity, whereas other metrics need all outputs.
    may_factor = are_logits and all(isinstance(m, Perplexity) for m in train.metrics)

    @evaluating()
    def apply(
        params: Params, batch: Batch, may_factor: bool = False
    ) -> tuple[Any, dict[str, jax.Array]]:
        def compute(model: FunctionalModule, params: Params, x: Any) -> Any:
            return apply_with_metrics(_merge_measured(model, params), x, may_factor)

        params, x = casts.params(params), casts.inputs(unflatten_batch(inputs, batch))
        outputs, metrics = model.route(compute, params, x)
        return outputs, metrics

    def predict(params: Params, batch: Batch) -> Any:
        return apply(params, batch)[0]

    def condense(params: Params, batch: Batch) -> Any:
        """Like `predict`, but keeps of a long sequence only what its loss needs."""
        assert isinstance(train.loss, CrossEntropy)
        logits = apply(params, batch, may_factor=not train.loss.smoothing)[0]
        if not isinstance(logits, FactoredLogits):
            return logits
        classes = to_classes(batch["y"], logits.shape, train.loss.ignore)
        sums = logits.reduce(classes.astype("int32"))
        return TargetLogits(sums.target - sums.lse, logits.shape[-1])

    def model_metrics(params: Params, batch: Batch) -> dict[str, jax.Array]:
        """Returns the statistics that the model itself reports."""
        return apply(params, batch, may_factor)[1]

    def output_metrics(outputs: Any, batch: Batch) -> dict[str, jax.Array]:
        """Returns each example's loss, accuracy and, for `score`, its outputs."""
        batch = casts.batch(batch)
        per_example = apply_example_weights(example_losses(outputs, batch["y"]), batch)
        if isinstance(per_example, Mean):
            metrics = {"loss": per_example.sum, WEIGHT: per_example.weight}
        else:
            metrics = {"loss": per_example}
        if train.metrics and not (may_factor and outputs.ndim > 2):
            metrics[PREDICTED] = outputs
        extras = measure_accuracy(train.loss, outputs, batch["y"])
        extras |= measure_log_loss(train.loss, outputs, batch)
        dtype = metrics["loss"].dtype
        return metrics | {name: value.astype(dtype) for name, value in extras.items()}

    def measure(params: Params, batch: Batch) -> dict[str, jax.Array]:
        outputs, metrics = apply(params, batch, may_factor)
        return output_metrics(outputs, batch) | metrics

    def score(outputs: Any, batch: Any, mean_loss: float) -> dict[str, float]:
        if outputs is None:  # Only the perplexity of tokens was asked for.
            return {}
        return compute_metrics(
            train.metrics, train.loss, outputs, batch["y"], mean_loss
        )

    task = task._replace(
        loss=lambda params, batch: split_aux(loss(params, batch))[0],
        measure=measure,
        report=functools.partial(report_means, train.loss),
        predictions=Predictions(
            predict,
            output_metrics,
            model_metrics,
            are_logits,
            may_vote=True,
            condense=condense if may_factor else None,
        ),
        score=score if train.metrics else None,
        scored_names=tuple(map(format_metric_name, train.metrics)),
    )
    # A user-defined loss gets this wrapper later, once its return type is known.
    if isinstance(train.loss, CrossEntropy) and train.loss.is_weighted:
        return with_weighted_loss(task)
    return task


def _add_user_loss(
    task: Task, train: Train, model: FunctionalModule, objective: Objective
) -> Task:
    user_loss, casts = objective.loss(UNSHARDED), objective.casts

    def compute(model: FunctionalModule, params: Params, batch: Batch) -> Any:
        return user_loss(prepare_evaluation(_merge_measured(model, params)), batch)

    def loss(params: Params, batch: Batch) -> Any:
        batch = widen_to_fp64(batch) if train.precision == "fp64" else batch
        return model.route(compute, params, batch)

    training_loss = loss_in_bf16(loss, casts) if train.precision == "bf16" else loss

    @evaluating()
    def measure(params: Params, batch: Batch) -> dict[str, jax.Array]:
        # `add_evaluation` replaces this once it is known what the loss returns.
        bound_loss = functools.partial(training_loss, params)
        return measure_values(bound_loss, dict(batch), ["loss"])

    return task._replace(loss=training_loss, measure=measure)


def _describe_variables(
    train: Train, model: FunctionalModule, objective: Objective
) -> ModelVariables | None:
    """Returns `Task.variables`, if the model has variables other than parameters."""
    full_fns, casts = model.variables, objective.casts
    if full_fns is None:
        return None

    def make_loss(
        statistics_axes: tuple[str, ...], axes: ModelAxes = UNSHARDED
    ) -> Callable[[Params, Params, Batch], Any]:
        """Builds the stateful loss. It pools statistics over `statistics_axes`."""

        def compute(
            shard: FunctionalModule, params: Params, variables: Params, batch: Batch
        ) -> Any:
            assert shard.variables is not None
            examples, fns = dict(batch), shard.variables
            # Dropout is keyed by each example's index in the global batch, so that
            # masks do not depend on how the batch is sharded.
            example_indices = examples.pop(EXAMPLE_INDICES)
            module = fns.merge(params, variables, example_indices, statistics_axes)
            value = objective.compute(module, casts.batch(examples), axes)
            # The value may be a pytree: a `Mean`, or a pair (loss, aux).
            return jax.tree.map(casts.loss, value), fns.read(module, variables)

        shard = _select_shard(model, axes)

        def training_loss(params: Params, variables: Params, batch: Batch) -> Any:
            """Returns the loss in training mode and the updated variables."""
            return shard.route(compute, casts.params(params), variables, batch)

        return training_loss

    paths = jax.tree.leaves_with_path(full_fns.are_statistics)
    roles = (model.roles.get(format_path(keys)) for keys, _ in paths)
    is_fp64 = train.precision == "fp64"
    return ModelVariables(
        widen_init(full_fns.init, "float64") if is_fp64 else full_fns.init,
        make_loss,
        full_fns.start_next_step,
        full_fns.are_statistics,
        has_local_statistics=train.statistics == "own",
        combinations=tuple(role.combination if role else "mean" for role in roles),
    )
