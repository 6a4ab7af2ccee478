"""Builds the task for a built-in model, such as `mlp` or `transformer`.

A `Task` holds the model, loss and optimizer as pure functions. Input and output sizes
are inferred from the data. Built-in models can also be instantiated as one device's
shard, so their tasks carry an extra function for model parallelism: `sharded_loss`, or
`pipeline_parts` in a pipeline.
"""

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
from diamond.dsl.legality.timeline import iter_active_strategies
from diamond.dsl.vocabulary.data import Digits, Text
from diamond.dsl.vocabulary.losses import has_numeric_targets
from diamond.dsl.vocabulary.models import Lora, Model, Transformer
from diamond.dsl.vocabulary.parallelism import Expert, Pipeline
from diamond.dsl.vocabulary.plugins import PluginData
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.dsl.vocabulary.training import Train
from diamond.runtime.data import Dataset
from diamond.runtime.data.open_scheme import open_scheme_data
from diamond.runtime.data.text import TextDataset
from diamond.runtime.models import FunctionalModule, functionalize, make_module_factory
from diamond.runtime.models.functional import with_precision
from diamond.runtime.models.stacked import make_transformer_parts, with_stacked_blocks
from diamond.runtime.tasks.build_task import build_task, make_mean_loss
from diamond.runtime.tasks.losses import LossFn, make_example_losses, make_model_loss
from diamond.runtime.tasks.precision import widen_to_fp64
from diamond.runtime.tasks.targets import are_tokens, count_outputs

# JAX caches traces and executables by function identity. Caching models and tasks lets
# schemes that train the same model, e.g. in a comparison, share that work.
CACHE_SIZE = 32


class _ModelSpec(NamedTuple):
    """A hashable cache key with the arguments of `make_module_factory`."""

    term: Model
    inputs: tuple[int, ...]
    num_outputs: int
    has_tokens: bool
    remat: str
    experts: Expert | None
    separator: int | None
    adapt: Lora | None
    has_x64: bool  # part of the key, because it changes default dtypes


class _PipelineShape(NamedTuple):
    num_stages: int
    chunks_per_stage: int


def find_experts(scheme: Scheme) -> Expert | None:
    """Returns the scheme's mixture-of-experts settings, or None if it has none."""
    strategies = (clause.strategy for clause in scheme.parallelism)
    return next((term for term in strategies if isinstance(term, Expert)), None)


def make_built_in_task(
    scheme: Scheme,
    data: Dataset | None,
    loss: LossFn | None,
    optimizer: optax.GradientTransformation | None,
) -> Task:
    """Builds the task for `scheme.model`.

    Args:
        scheme: Model, training and parallelism settings.
        data: The opened dataset. If None, `digits`, `text` and plugin data are opened
            here, relative to the working directory.
        loss: Optional override of the scheme's loss, `(model, batch) -> loss`.
        optimizer: Optional override of the scheme's optimizer.

    Raises:
        ValueError: If the model, data and parallelism are incompatible.
    """
    term, train = scheme.model, scheme.train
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
    num_outputs = count_outputs(
        scheme, shapes, data.num_classes, is_user_loss=loss is not None
    )
    # Integer regression data can have the same shapes as tokens, so check the loss too.
    has_tokens = are_tokens(shapes) and not has_numeric_targets(train.loss)

    spec = _ModelSpec(
        term,
        inputs=shapes["x"].shape[1:],
        num_outputs=num_outputs,
        has_tokens=has_tokens,
        remat=train.remat,
        experts=find_experts(scheme),
        separator=data.separator if isinstance(data, TextDataset) else None,
        adapt=train.adapt,
        has_x64=jax.config.read("jax_enable_x64"),
    )
    stages = None
    if pipeline := next(iter_active_strategies(scheme, Pipeline), None):
        axis, strategy = pipeline
        stages = _PipelineShape(axis.size, strategy.chunks)
    # User-defined functions may close over mutable state, so they bypass the cache.
    build = _build_cached if loss is None and optimizer is None else _build_model_task
    return build(spec, train, stages, loss, optimizer)


@functools.lru_cache(maxsize=CACHE_SIZE)
def _build_shard(spec: _ModelSpec, axes: ModelAxes) -> FunctionalModule:
    """Builds the part of the model that one device computes when split over `axes`."""
    factory = make_module_factory(
        spec.term,
        spec.inputs,
        spec.num_outputs,
        has_tokens=spec.has_tokens,
        axes=axes,
        remat=spec.remat,
        experts=spec.experts,
        separator=spec.separator,
        adapt=spec.adapt,
    )
    return functionalize(factory)


def _build_model_task(
    spec: _ModelSpec,
    train: Train,
    stages: _PipelineShape | None,
    loss: LossFn | None,
    optimizer: optax.GradientTransformation | None,
) -> Task:
    """Builds the task. `stages` is None unless the model is pipelined."""
    term, num_outputs = spec.term, spec.num_outputs
    full_model = _build_shard(spec, UNSHARDED)
    if loss is not None:  # a user-defined loss always sees the unsharded model
        return build_task(train, full_model, loss, optimizer)

    if stages is not None:
        num_stages, num_chunks = stages
        if not isinstance(term, Transformer):
            raise ValueError("`pipeline` needs the blocks of a `transformer`")
        if term.layers % (num_stages * num_chunks):
            raise ValueError(
                f"{term.layers} blocks cannot be split into {num_stages} stages of "
                f"{num_chunks} equal chunks each"
            )
        order = order_stacked_blocks(term.layers, num_stages, num_chunks)

        def pipeline_parts(
            axes: ModelAxes, statistics_axes: tuple[str, ...] = ()
        ) -> PipelineParts:
            losses = make_example_losses(train.loss, num_outputs, axes.tensor)
            return make_transformer_parts(
                term, num_outputs, losses, train, axes, spec.experts, statistics_axes
            )

        stacked = with_stacked_blocks(full_model, order)
        task = build_task(train, stacked, None, optimizer, num_stacked=len(order))
        return task._replace(pipeline_parts=pipeline_parts)

    def sharded_loss(axes: ModelAxes) -> Callable[[Params, Batch], jax.Array]:
        """Returns one device's loss as a function of its parameter shards."""
        shard = with_precision(_build_shard(spec, axes), train.precision)
        losses = make_example_losses(train.loss, num_outputs, axes.tensor)
        loss = make_mean_loss(shard, losses)
        if train.precision == "fp64":
            return lambda params, batch: loss(params, widen_to_fp64(batch))
        return loss

    def make_shard(axes: ModelAxes) -> tuple[FunctionalModule, LossFn]:
        """Like `sharded_loss`, but for training with dropout or batch statistics."""
        shard = _build_shard(spec, axes)
        return shard, make_model_loss(train, num_outputs, axes.tensor)

    task = build_task(train, full_model, None, optimizer, make_shard=make_shard)
    return task._replace(sharded_loss=sharded_loss)


_build_cached = functools.lru_cache(maxsize=CACHE_SIZE)(_build_model_task)
