"""Makes a scheme's task: its model, loss and optimizer as pure functions."""

from collections.abc import Mapping
from dataclasses import replace

import jax
import optax
from flax import nnx

from diamond.compiler.parallelism.model_axes import ModelAxes
from diamond.compiler.parallelism.stages.stacked_blocks import (
    PipelineParts,
    order_stacked_blocks,
)
from diamond.compiler.passes.trace_task import assign_dim_names
from diamond.compiler.step.task import Task
from diamond.dsl.legality.finding import LegalityError
from diamond.dsl.legality.parallelism.pipeline import check_module_parts
from diamond.dsl.legality.timeline import active_strategies
from diamond.dsl.vocabulary.parallelism import Pipeline
from diamond.dsl.vocabulary.scheme import Axis, Scheme
from diamond.runtime.data import Dataset
from diamond.runtime.data.sites import SiteDataset
from diamond.runtime.models import ModuleFactory, functionalize
from diamond.runtime.models.stacked import with_stacked_blocks
from diamond.runtime.tasks.build_task import UserLoss, build_task
from diamond.runtime.tasks.built_in import find_experts, make_built_in_task
from diamond.runtime.tasks.losses import make_model_loss
from diamond.runtime.tasks.model_variables import add_model_variables
from diamond.runtime.tasks.pipeline_checks import find_unsupported_variable
from diamond.runtime.tasks.precision import make_rounding
from diamond.runtime.tasks.targets import balance_classes
from diamond.runtime.tasks.user_pipeline import (
    check_stages,
    describe_module,
    make_stage_parts,
    split_module,
)


def make_task(
    scheme: Scheme,
    data: Dataset | None = None,
    *,
    model: nnx.Module | ModuleFactory | None = None,
    loss: UserLoss | None = None,
    optimizer: optax.GradientTransformation | None = None,
    shapes: Mapping[str, jax.ShapeDtypeStruct] | None = None,
) -> Task:
    """Makes the task of a scheme, of its own model or of the caller's.

    Args:
        scheme: The scheme.
        data: The opened data. May be left out where the scheme's data is `digits` or
            `text`, or where `model` is given.
        model: The caller's own model, in place of the scheme's: an nnx module, whose
            present parameters are then the initial ones, or a function `rngs ->
            module`. With a loss of the language it is called with a batch's `x`.
        loss: The caller's own loss, in place of the scheme's: `(model, batch) ->
            scalar`, the mean over the batch's examples.
        optimizer: An optax transformation, in place of the scheme's.
        shapes: Shapes of a batch, which `model` needs in a pipeline; those of `data` by
            default.

    Raises:
        ValueError: If model, data and loss do not fit together.

    Example:
        >>> from diamond.dsl.vocabulary import Digits
        >>> from diamond.dsl.vocabulary import Mlp
        >>> task = make_task(Scheme("tiny", Mlp(width=8, layers=1), Digits(batch=4)))
        >>> sorted(task.init(jax.random.key(0)))
        ['head', 'hidden']
    """
    if loss is None:
        scheme = replace(scheme, train=balance_classes(scheme.train, data))
    task = _make_task(scheme, data, model, loss, optimizer, shapes)
    sites = data.counts if isinstance(data, SiteDataset) else ()
    return task._replace(site_examples=tuple(site.train for site in sites))


def _make_task(
    scheme: Scheme,
    data: Dataset | None,
    model: nnx.Module | ModuleFactory | None,
    loss: UserLoss | None,
    optimizer: optax.GradientTransformation | None,
    shapes: Mapping[str, jax.ShapeDtypeStruct] | None,
) -> Task:
    train = scheme.train
    is_own = model is not None or loss is not None
    if is_own and find_experts(scheme) is not None:
        raise ValueError(
            "`expert` makes mixtures of the feed-forward layers of a built-in model, "
            "and has a loss of its own: leave the model and the loss to the scheme"
        )
    if model is None:
        return make_built_in_task(scheme, data, loss, optimizer)
    if train.adapt is not None:
        raise ValueError(
            "`adapt` is for the models of the language: in a model of your own, put "
            "`nnx.LoRA` beside its layers, and freeze the others with an optimizer "
            "made by `optax.partition`"
        )
    if train.remat != "none":
        raise ValueError(
            f"`remat = {train.remat}` is for the models of the language: in a model of "
            "your own, put `nnx.remat` around its blocks"
        )
    pipeline = next(active_strategies(scheme, Pipeline), None)
    if pipeline is None:
        whole = functionalize(model)
        task = build_task(train, whole, loss, optimizer)
        user_loss = make_model_loss(train) if loss is None else loss
        task = add_model_variables(
            task,
            train,
            whole,
            lambda axes: (whole, user_loss),
            is_user_loss=loss is not None,
        )
        return assign_dim_names(scheme, task)
    if shapes is None and data is not None:
        shapes = data.example_shapes()
    if shapes is None:
        raise ValueError("a model of your own in a pipeline needs the batch's `shapes`")
    return _make_pipeline_task(scheme, pipeline, model, loss, optimizer, shapes)


def _make_pipeline_task(
    scheme: Scheme,
    pipeline: tuple[Axis, Pipeline],
    model: nnx.Module | ModuleFactory,
    loss: UserLoss | None,
    optimizer: optax.GradientTransformation | None,
    shapes: Mapping[str, jax.ShapeDtypeStruct],
) -> Task:
    """Makes the task of a caller's own model whose blocks are cut into stages."""
    findings = tuple(check_module_parts(scheme, describe_module(model)))
    if findings:
        raise LegalityError(findings)
    train, module, (axis, term) = scheme.train, split_module(model), pipeline
    unfit = find_unsupported_variable(model)
    if unfit is not None:
        raise ValueError(
            f"`pipeline over {axis.name}` takes dropout and batch statistics within "
            "the parts of your own model, and no other variables beside parameters: "
            f"{unfit} in `{module.name}`; use `zero over {axis.name}`"
        )
    order = order_stacked_blocks(module.num_blocks, axis.size, term.chunks)
    stacked = with_stacked_blocks(module.whole, order)
    task = build_task(train, stacked, loss, optimizer, module.num_blocks)
    rounding = make_rounding(train.precision, is_user_loss=loss is not None)
    user_loss = make_model_loss(train) if loss is None else loss

    def pipeline_parts(
        axes: ModelAxes, statistics_axes: tuple[str, ...] = ()
    ) -> PipelineParts:
        return make_stage_parts(module, user_loss, rounding, statistics_axes)

    task = task._replace(pipeline_parts=pipeline_parts)
    check_stages(module, task, user_loss, shapes, axis)
    return add_model_variables(
        task,
        train,
        stacked,
        lambda axes: (stacked, user_loss),
        is_user_loss=loss is not None,
    )
