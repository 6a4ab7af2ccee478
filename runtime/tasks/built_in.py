"""Builds the task of a built-in model, and the shards of it that devices compute."""

import functools
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import jax
import optax

from diamond.compiler.parallelism.model_axes import UNSHARDED, ModelAxes
from diamond.compiler.parallelism.stages.stacked_blocks import (
    PipelineParts,
    order_stacked_blocks,
)
from diamond.compiler.step.task import Batch, Params, Task
from diamond.dsl.legality.timeline import active_strategies
from diamond.dsl.vocabulary.data import Digits, Text
from diamond.dsl.vocabulary.models import Lora, Model, Transformer
from diamond.dsl.vocabulary.parallelism import Expert, Pipeline
from diamond.dsl.vocabulary.plugins import PluginData
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.dsl.vocabulary.training import Train
from diamond.dsl.vocabulary.traits import has_numeric_targets
from diamond.runtime.data import Dataset
from diamond.runtime.data.open_sites import open_scheme_data
from diamond.runtime.data.text import TextDataset
from diamond.runtime.models import FunctionalModule, functionalize, make_module_factory
from diamond.runtime.models.functional import with_precision
from diamond.runtime.models.stacked import make_transformer_parts, with_stacked_blocks
from diamond.runtime.tasks.build_task import UserLoss, build_task, make_mean_loss
from diamond.runtime.tasks.losses import make_example_losses, make_model_loss
from diamond.runtime.tasks.model_variables import ModelLoss, add_model_variables
from diamond.runtime.tasks.precision import widen_to_fp64
from diamond.runtime.tasks.targets import are_tokens, count_outputs

# JAX finds what it has traced and compiled by the identity of functions. So schemes
# that train the same model get the same functions, as when several are compared.
CACHE_SIZE = 32


class _ModelSpec(NamedTuple):
    """All that a built-in model depends on; see `make_module_factory`."""

    term: Model
    inputs: tuple[int, ...]
    num_outputs: int
    has_tokens: bool
    remat: str
    experts: Expert | None
    separator: int | None
    adapt: Lora | None
    has_x64: bool  # decides the types of arrays that name none


def find_experts(scheme: Scheme) -> Expert | None:
    """Returns the scheme's `expert` strategy; None where its model has no experts."""
    strategies = (clause.strategy for clause in scheme.parallelism)
    return next((term for term in strategies if isinstance(term, Expert)), None)


def make_built_in_task(
    scheme: Scheme,
    data: Dataset | None,
    loss: UserLoss | None,
    optimizer: optax.GradientTransformation | None,
) -> Task:
    """Builds the task of the model that a scheme names.

    Args:
        scheme: The scheme.
        data: Its data; may be left out where it is `digits` or `text`.
        loss: The caller's own loss, in place of the scheme's.
        optimizer: The caller's own optimizer, in place of the scheme's.

    Raises:
        ValueError: If model, data and strategies do not fit together.
    """
    term, train, experts = scheme.model, scheme.train, find_experts(scheme)
    if term is None:
        raise ValueError(f"scheme `{scheme.name}` names no model, and none was given")
    if data is None:
        if not isinstance(scheme.data, Digits | Text | PluginData):
            raise ValueError(
                f"the model of scheme `{scheme.name}` needs the shapes of its data: "
                "pass the opened `data`"
            )
        data = open_scheme_data(scheme, Path())
    shapes = data.example_shapes()
    num_outputs = count_outputs(scheme, shapes, data.classes)
    # Numbers may be whole without being tokens.
    has_tokens = are_tokens(shapes) and not has_numeric_targets(train.loss)

    model = _ModelSpec(
        term,
        shapes["x"].shape[1:],
        num_outputs,
        has_tokens,
        train.remat,
        experts,
        data.separator if isinstance(data, TextDataset) else None,
        train.adapt,
        jax.config.read("jax_enable_x64"),
    )
    pipelines = active_strategies(scheme, Pipeline)
    stages = next(((axis.size, each.chunks) for axis, each in pipelines), None)
    # The caller's functions may read what changes, so they are traced anew.
    build = _build_once if loss is None and optimizer is None else _build_model_task
    return build(model, train, stages, loss, optimizer)


@functools.lru_cache(maxsize=CACHE_SIZE)
def _make_part(model: _ModelSpec, axes: ModelAxes) -> FunctionalModule:
    """Returns one device's part of a model."""
    factory = make_module_factory(
        model.term,
        model.inputs,
        model.num_outputs,
        tokens=model.has_tokens,
        axes=axes,
        remat=model.remat,
        experts=model.experts,
        separator=model.separator,
        adapt=model.adapt,
    )
    return functionalize(factory)


def _build_model_task(
    model: _ModelSpec,
    train: Train,
    stages: tuple[int, int] | None,
    loss: UserLoss | None,
    optimizer: optax.GradientTransformation | None,
) -> Task:
    term, num_outputs, experts = model.term, model.num_outputs, model.experts
    whole = _make_part(model, UNSHARDED)
    if loss is not None:  # the caller's loss calls the whole model, not a shard
        task = build_task(train, whole, loss, optimizer)
        return add_model_variables(
            task, train, whole, lambda axes: (whole, loss), is_user_loss=True
        )

    if stages is not None:
        num_stages, num_chunks = stages
        if not isinstance(term, Transformer):
            raise ValueError("`pipeline` needs the blocks of a `transformer`")
        if term.layers % (num_stages * num_chunks):
            raise ValueError(
                f"{term.layers} blocks cannot be cut into {num_stages} stages of "
                f"{num_chunks} equal chunks each"
            )
        order = order_stacked_blocks(term.layers, num_stages, num_chunks)

        def pipeline_parts(
            axes: ModelAxes, statistics_axes: tuple[str, ...] = ()
        ) -> PipelineParts:
            losses = make_example_losses(train.loss, num_outputs, axes.tensor)
            return make_transformer_parts(
                term, num_outputs, losses, train, axes, experts, statistics_axes
            )

        stacked = with_stacked_blocks(whole, order)
        task = build_task(train, stacked, None, optimizer, num_stacked=len(order))
        task = task._replace(pipeline_parts=pipeline_parts)
        loss_of_whole = make_model_loss(train)
        return add_model_variables(
            task, train, stacked, lambda axes: (stacked, loss_of_whole)
        )

    def sharded_loss(axes: ModelAxes) -> Callable[[Params, Batch], jax.Array]:
        part = with_precision(_make_part(model, axes), train.precision)
        losses = make_example_losses(train.loss, num_outputs, axes.tensor)
        loss = make_mean_loss(part, losses)
        if train.precision == "fp64":
            return lambda params, batch: loss(params, widen_to_fp64(batch))
        return loss

    task = build_task(train, whole, None, optimizer)._replace(sharded_loss=sharded_loss)

    def make_trained_part(axes: ModelAxes) -> tuple[FunctionalModule, ModelLoss]:
        part = _make_part(model, axes)
        return part, make_model_loss(train, num_outputs, axes.tensor)

    return add_model_variables(task, train, whole, make_trained_part)


_build_once = functools.lru_cache(maxsize=CACHE_SIZE)(_build_model_task)
