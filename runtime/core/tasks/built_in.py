"""Builds the task for a built-in model, such as `mlp` or `transformer`.

A `Task` holds the model, loss and optimizer as pure functions. Input and output sizes
are inferred from the data. Built-in models can also be instantiated as one device's
shard, so their tasks carry an extra function for model parallelism: `sharded_loss`, or
`pipeline_parts` in a pipeline.
"""

import functools
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, NamedTuple

import jax
import optax

from diamond.compiler.parallelism.layers.block_loop import is_looped
from diamond.compiler.parallelism.model_axes import (
    UNSHARDED,
    ModelAxes,
    find_model_axes,
)
from diamond.compiler.parallelism.stages.stacked_blocks import (
    PipelineParts,
    order_stacked_blocks,
)
from diamond.compiler.passes.begin_plan import make_mesh_axes
from diamond.compiler.step.accumulation import MAX_TILED_WIDTH
from diamond.compiler.step.task import BatchShapes, BlockUse, Task
from diamond.dsl.legality.finding import raise_errors
from diamond.dsl.legality.parallelism.pipeline import (
    check_block_count,
    check_listed_blocks,
    check_narrow_cuts,
)
from diamond.dsl.legality.rules import advise
from diamond.dsl.vocabulary.data import Digits, Text
from diamond.dsl.vocabulary.losses import has_numeric_targets
from diamond.dsl.vocabulary.models import Clicks, Lora, Model, Transformer
from diamond.dsl.vocabulary.optax.signatures import OPTIMIZERS
from diamond.dsl.vocabulary.parallelism import Expert, Pipeline, Sequence
from diamond.dsl.vocabulary.plugins import PluginData
from diamond.dsl.vocabulary.queries.experts import find_experts, may_drop_tokens
from diamond.dsl.vocabulary.queries.roles import (
    has_private_files,
    iter_active_strategies,
    iter_strategies,
)
from diamond.dsl.vocabulary.queries.stages import count_chunk_blocks, count_stage_blocks
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.dsl.vocabulary.training import Train
from diamond.runtime.core.data import Dataset
from diamond.runtime.core.data.open import read_examples
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.data.python.user_datasets import flatten_dataset
from diamond.runtime.core.models import (
    FunctionalModule,
    ModuleFactory,
    functionalize,
    make_module_factory,
)
from diamond.runtime.core.models.boundaries import has_head_anchors
from diamond.runtime.core.models.deep_transformer import deepen, has_many_equal_blocks
from diamond.runtime.core.models.eight_bit_layers import use_products
from diamond.runtime.core.models.frozen_base import narrow_base
from diamond.runtime.core.models.stacked import with_stacked_blocks
from diamond.runtime.core.tasks.build_task import build_task
from diamond.runtime.core.tasks.losses import LossFn
from diamond.runtime.core.tasks.objective import make_objective
from diamond.runtime.core.tasks.roles import apply_groups
from diamond.runtime.core.tasks.stages import (
    make_bottlenecks,
    make_stage_parts,
    split_transformer,
)
from diamond.runtime.core.tasks.targets import are_tokens, count_outputs
from diamond.runtime.core.tasks.user_code.loss_of_outputs import check_loss_of_outputs

# JAX caches traces and executables by function identity. Caching models and tasks lets
# schemes that train the same model, e.g. in a comparison, share that work.
CACHE_SIZE = 32


class _ModelSpec(NamedTuple):
    """A hashable cache key with the arguments of `make_module_factory`."""

    model: Model
    input_shape: tuple[int, ...]
    num_outputs: int
    has_tokens: bool
    remat: str
    experts: Expert | None
    separator: int | None
    adapt: Lora | None
    num_categories: int
    has_x64: bool  # part of the key, because it changes default dtypes
    products: str
    # The settings for `narrow_base`, if the base is packed.
    base: Train | None = None
    # The scheme's groups, if `base` or `products` has to know how the layers are split.
    groups: ModelAxes = UNSHARDED


def count_categories(preprocessing: Mapping[str, Any]) -> int:
    """Returns the number of categorical columns, given a dataset's preprocessing."""
    told = int(preprocessing.get("hashed", 0))  # A coordinator has only the number.
    # A `ColumnLayout`, or the list that it is saved as.
    return len(preprocessing["layout"][2]) if "layout" in preprocessing else told


def make_built_in_task(
    scheme: Scheme,
    data: Dataset | None,
    loss: LossFn | None,
    optimizer: optax.GradientTransformation | None,
    *,
    cuts_blocks: bool,
) -> Task:
    """Builds the task for `scheme.model`.

    Args:
        scheme: Model, training and parallelism settings.
        data: The opened dataset. If None, `digits`, `text` and plugin data are opened
            here, relative to the working directory.
        loss: Optional override of the scheme's loss, `(model, batch) -> loss`.
        optimizer: Optional override of the scheme's optimizer.
        cuts_blocks: As for `make_task`.

    Raises:
        ValueError: If the model, data and parallelism are incompatible.
    """
    model, train = scheme.model, scheme.train
    if model is None:
        raise ValueError(f"scheme `{scheme.name}` names no model, and none was given")
    if data is None:
        is_simple = isinstance(scheme.data, Digits | Text | PluginData)
        if not is_simple or has_private_files(scheme):
            raise ValueError(
                f"the model of scheme `{scheme.name}` needs the shapes of its data: "
                "pass the opened `data`"
            )
        assert scheme.data is not None
        options = ReadOptions(
            seed=train.seed, steps=train.steps, model=model, loss=train.loss
        )
        data, _ = flatten_dataset(read_examples(scheme.data, options), train.precision)
    shapes = data.example_shapes()
    num_outputs = count_outputs(
        scheme, shapes, data.num_classes, is_user_loss=loss is not None
    )
    # Integer regression data can have the same shapes as tokens, so check the loss too.
    has_tokens = are_tokens(shapes) and not has_numeric_targets(train.loss)

    spec = _ModelSpec(
        model,
        input_shape=shapes["x"].shape[1:],
        num_outputs=num_outputs,
        has_tokens=has_tokens,
        remat=train.remat,
        experts=find_experts(scheme),
        separator=getattr(data, "separator", None),
        adapt=train.adapt,
        num_categories=count_categories(data.fingerprint.preprocessing)
        if isinstance(model, Clicks)
        else 0,
        has_x64=jax.config.read("jax_enable_x64"),
        products=train.products,
    )
    if train.adapt and train.adapt.base:
        spec = spec._replace(base=train)
    if spec.base or train.products != "none":
        spec = spec._replace(groups=find_model_axes(make_mesh_axes(scheme)))
    chunk_blocks, num_chunks = None, 1
    for _, pipeline in iter_active_strategies(scheme, Pipeline):
        if not isinstance(model, Transformer):
            raise ValueError("`pipeline` needs the blocks of a `transformer`")
        rules = check_listed_blocks, check_block_count, check_narrow_cuts
        raise_errors(advise(scheme, (x for rule in rules for x in rule(scheme))))
        chunk_blocks = count_chunk_blocks(
            scheme, count_stage_blocks(scheme, model.layers)
        )
        num_chunks = pipeline.chunks
    # User-defined functions may close over mutable state, so they bypass the cache.
    if loss is None:
        is_fixed = optimizer is None and not any(row.function for row in OPTIMIZERS)
        build = _build_cached if is_fixed else _build_model_task
        return build(spec, train, chunk_blocks, num_chunks, cuts_blocks, optimizer)
    splits: list[Any] = [*iter_active_strategies(scheme, Pipeline, Sequence)]
    splits += iter_strategies(scheme, Expert)
    for split in splits:
        read = check_loss_of_outputs(_build_shard(spec, UNSHARDED), loss, shapes, split)
    # A stand-in for the model also collects the balance term, even if nothing is split.
    if not splits and spec.experts is not None and spec.experts.balance > 0:
        check_loss_of_outputs(_build_shard(spec, UNSHARDED), loss, shapes, None)
    task = _build_model_task(
        spec, train, chunk_blocks, num_chunks, cuts_blocks, optimizer, loss, shapes
    )
    # Under `tensor` alone XLA shards the model, so that the loss may read all of it.
    return (
        task._replace(whole_arrays=read) if splits else task._replace(sharded_loss=None)
    )


def _make_factory(spec: _ModelSpec, axes: ModelAxes) -> ModuleFactory:
    options = spec._asdict()
    del options["has_x64"], options["base"], options["products"], options["groups"]
    plain = make_module_factory(options.pop("model"), axes=axes, **options)
    # The layers of a shard already have their local sizes.
    pending = UNSHARDED if axes.tensor or axes.features else spec.groups
    make: ModuleFactory = use_products(plain, spec.products, pending)
    if (train := spec.base) is None:
        return make
    return lambda rngs: narrow_base(make(rngs), train, pending)


@functools.lru_cache(maxsize=CACHE_SIZE)
def _build_shard(spec: _ModelSpec, axes: ModelAxes) -> FunctionalModule:
    """Builds the part of the model that one device computes when split over `axes`."""
    return functionalize(_make_factory(spec, axes))


@functools.lru_cache(maxsize=CACHE_SIZE)
def _describe_shard(spec: _ModelSpec, axes: ModelAxes) -> FunctionalModule:
    """Like `_build_shard`, but builds only one block until all are needed."""
    assert isinstance(spec.model, Transformer)
    single = _build_shard(spec._replace(model=replace(spec.model, layers=1)), axes)
    return deepen(single, spec.model.layers, lambda: _build_shard(spec, axes))


def _build_model_task(
    spec: _ModelSpec,
    train: Train,
    chunk_blocks: tuple[int, ...] | None,
    num_chunks: int,
    cuts_blocks: bool,
    optimizer: optax.GradientTransformation | None,
    loss: LossFn | None = None,
    shapes: BatchShapes | None = None,
) -> Task:
    """Builds the task. `chunk_blocks` is None unless the model is pipelined."""
    config, experts = spec.model, spec.experts
    objective = make_objective(train, loss, num_outputs=spec.num_outputs)
    # Without either of these, a token's result is its own, as in a dense model.
    is_routed = bool(experts and (experts.balance or may_drop_tokens(experts)))
    # A user's loss may read any block, even where the model is cut between them.
    is_lazy = cuts_blocks and loss is None and has_many_equal_blocks(config, train)
    build_shard = _describe_shard if is_lazy else _build_shard
    model = build_shard(spec, UNSHARDED)._replace(has_experts=is_routed)
    model = model._replace(roles=apply_groups(model, train))
    if chunk_blocks is None:
        model = model._replace(shard=functools.partial(build_shard, spec))
        if not isinstance(config, Transformer):
            model = model._replace(num_blocks=0)
        elif loss is None:  # What a trace would find is known.
            late = () if has_head_anchors(config, spec.num_outputs) else ("head",)
            use = BlockUse("", is_looped(config.layers, train.remat), late)
            model = model._replace(block_use=use)
        task = build_task(
            train, model, objective, optimizer, shapes=shapes, cuts_blocks=cuts_blocks
        )
        is_narrow = isinstance(config, Transformer) and config.width <= MAX_TILED_WIDTH
        # A user's loss, weights, experts and variables may all tie examples together.
        is_plain = not (loss or task.weighted_loss or experts or task.variables)
        return task._replace(prefers_tiles=is_narrow and is_plain)
    assert isinstance(config, Transformer)
    # The pipeline sums the blocks' terms, and the balance loss is a mean over layers.
    balance = experts.balance / config.layers if experts else None

    def pipeline_parts(axes: ModelAxes, pooled: tuple[str, ...] = ()) -> PipelineParts:
        # One block stands for all, but the number of boundaries follows the depth.
        shallow = config if config.boundary else replace(config, layers=1)
        factory = _make_factory(spec._replace(model=shallow), axes)
        stages = split_transformer(factory, objective, spec.separator, axes)
        stages = stages._replace(balance=balance)
        parts = make_stage_parts(stages, objective, train.remat, axes, pooled)
        bottlenecks = make_bottlenecks(
            config, spec.num_outputs, stages.ends, objective, axes
        )
        return parts._replace(bottlenecks=bottlenecks)

    block_order = order_stacked_blocks(chunk_blocks, num_chunks)
    stacked = with_stacked_blocks(model, block_order)._replace(
        shard=lambda axes: with_stacked_blocks(_build_shard(spec, axes), block_order)
    )
    objective = objective.keep_exact(stacked.roles)  # The stages need it too.
    task = build_task(train, stacked, objective, optimizer, config.layers)
    width = config.boundary.width if config.boundary else None
    return task._replace(
        pipeline_parts=pipeline_parts, bottleneck_width=width, stage_blocks=chunk_blocks
    )


_build_cached = functools.lru_cache(maxsize=CACHE_SIZE)(_build_model_task)
