"""Adds to a task how its model trains that has batch statistics, dropout and the like.

`Task.loss` and `Task.measure` are those of the model in evaluation. Training takes the
module in the mode in which its author left it, calls the same loss with it, and reads
back what its layers have written.
"""

from collections.abc import Callable
from typing import Any

import jax

from diamond.compiler.parallelism.model_axes import UNSHARDED, ModelAxes
from diamond.compiler.step.task import EXAMPLE_INDICES, Batch, ModelVariables, Task
from diamond.dsl.vocabulary.training import Train
from diamond.runtime.models import FunctionalModule
from diamond.runtime.tasks.precision import make_rounding, widen_to_fp64

ModelLoss = Callable[[Any, Batch], Any]


def add_model_variables(
    task: Task,
    train: Train,
    model: FunctionalModule,
    make_part: Callable[[ModelAxes], tuple[FunctionalModule, ModelLoss]],
    *,
    is_user_loss: bool = False,
) -> Task:
    """Returns a task whose model's other variables change while it trains.

    Args:
        task: The task, for a model's parameters alone.
        train: The precision, and over which examples batch statistics are taken.
        model: The model. The task stays as it is if all its variables are parameters.
        make_part: The groups that cut layers up -> one device's part of the model, and
            its loss, `(module, batch) -> scalar` or a `Mean`.
        is_user_loss: Whether the loss is the caller's, and not the scheme's.
    """
    whole = model.variables
    if whole is None:
        return task
    rounding = make_rounding(train.precision, is_user_loss)

    def init(key: jax.Array) -> Any:
        variables = whole.init(key)
        return widen_to_fp64(variables) if train.precision == "fp64" else variables

    def make_loss(
        names: tuple[str, ...], axes: ModelAxes = UNSHARDED
    ) -> Callable[[Any, Any, Batch], Any]:
        part, loss = make_part(axes)
        trained = part.variables
        assert trained is not None

        def training_loss(params: Any, variables: Any, batch: Batch) -> Any:
            examples = dict(batch)
            places = examples.pop(EXAMPLE_INDICES)
            module = trained.merge(rounding.params(params), variables, places, names)
            value = loss(module, rounding.batch(examples))
            return jax.tree.map(rounding.loss, value), trained.read(module, variables)

        return training_loss

    return task._replace(
        variables=ModelVariables(
            init,
            make_loss,
            whole.start_next_step,
            whole.are_statistics,
            has_local_statistics=train.statistics == "own",
        )
    )
