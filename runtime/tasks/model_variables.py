"""Training support for models with mutable state, such as BatchNorm or dropout.

A task's `loss` and `measure` functions run the model in evaluation mode. Models with
non-parameter variables (batch statistics, RNG state) need a second, stateful loss for
training. It rebuilds the NNX module in the mode that its author configured, applies the
same loss, and returns the updated variables along with the value.
"""

from collections.abc import Callable
from typing import Any

import jax

from diamond.compiler.parallelism.model_axes import UNSHARDED, ModelAxes
from diamond.compiler.step.batch_tree import Template
from diamond.compiler.step.task import (
    EXAMPLE_INDICES,
    Batch,
    ModelVariables,
    Params,
    Task,
)
from diamond.dsl.vocabulary.training import Train
from diamond.runtime.models import FunctionalModule
from diamond.runtime.tasks.losses import LossFn, make_model_loss
from diamond.runtime.tasks.precision import make_precision_casts, widen_init

# Returns one device's shard of a model that is split over mesh axes, and its loss.
ShardFactory = Callable[[ModelAxes], tuple[FunctionalModule, LossFn]]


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
