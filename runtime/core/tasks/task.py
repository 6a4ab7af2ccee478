"""The entry point that turns a scheme into a `Task`.

A scheme is the user's training configuration. A task is its model, loss and optimizer
as pure functions that are independent of devices, ready for the compiler to distribute.
There are three cases: a built-in model, a user-defined model, and a user-defined model
whose trace must be cut into pipeline stages.
"""

from dataclasses import replace
from typing import NamedTuple

import optax
from flax import nnx

from diamond.compiler.backend.collector import pause_collector
from diamond.compiler.parallelism.model_axes import UNSHARDED, find_model_axes
from diamond.compiler.parallelism.stages.block_paths import find_layer_dims
from diamond.compiler.parallelism.stages.stacked_blocks import (
    order_saved_blocks,
    order_stacked_blocks,
)
from diamond.compiler.passes.begin_plan import make_mesh_axes
from diamond.compiler.passes.trace_task import assign_dim_names, list_tensors
from diamond.compiler.step.batch_tree import Template
from diamond.compiler.step.offload.sections import NoSectionsError
from diamond.compiler.step.task import BatchShapes, Task, trace_init
from diamond.dsl.legality.finding import LegalityError, raise_findings
from diamond.dsl.legality.parallelism.pipeline_module import (
    check_own_depth,
    report_uncut,
)
from diamond.dsl.vocabulary.compression import NoCompression
from diamond.dsl.vocabulary.parallelism import Pipeline, Rows, Zero
from diamond.dsl.vocabulary.queries.roles import iter_active_strategies
from diamond.dsl.vocabulary.queries.stages import count_chunk_blocks, count_stage_blocks
from diamond.dsl.vocabulary.scheme import Axis, Scheme
from diamond.runtime.core.data import Dataset
from diamond.runtime.core.data.rules import NEW_RUN, KeptRoles
from diamond.runtime.core.data.sites.dataset import SiteDataset
from diamond.runtime.core.models import FunctionalModule, ModuleFactory, functionalize
from diamond.runtime.core.models.adapters import adapt_model, make_adapter_key
from diamond.runtime.core.models.eight_bit_layers import use_products
from diamond.runtime.core.models.frozen_base import narrow_base
from diamond.runtime.core.models.functional import select_submodule
from diamond.runtime.core.models.stacked import with_stacked_blocks
from diamond.runtime.core.models.traced_adapters import adapt_matrices
from diamond.runtime.core.models.traced_blocks import TracedBlocks
from diamond.runtime.core.tasks.block_search import (
    exclude_tables,
    find_blocks,
    is_deep,
    list_unlike_blocks,
)
from diamond.runtime.core.tasks.build_task import build_task, make_training_loss
from diamond.runtime.core.tasks.built_in import make_built_in_task
from diamond.runtime.core.tasks.losses import LossFn
from diamond.runtime.core.tasks.objective import Objective, make_objective
from diamond.runtime.core.tasks.planned_dims import name_planned_dims
from diamond.runtime.core.tasks.roles import check_state, find_roles
from diamond.runtime.core.tasks.targets import balance_classes
from diamond.runtime.core.tasks.task_optimizer import expose_optimizer
from diamond.runtime.core.tasks.tracing import inspect_module
from diamond.runtime.core.tasks.user_code.section_parts import make_section_parts


class _OwnParts(NamedTuple):
    """A user's model with its roles, and the other arguments of `make_task`."""

    model: FunctionalModule
    is_torch: bool
    objective: Objective
    optimizer: optax.GradientTransformation | None
    shapes: BatchShapes | None
    inputs: Template


@pause_collector()
def make_task(
    scheme: Scheme,
    data: Dataset | None = None,
    *,
    model: nnx.Module | ModuleFactory | None = None,
    loss: LossFn | None = None,
    optimizer: optax.GradientTransformation | None = None,
    shapes: BatchShapes | None = None,
    inputs: Template = "x",
    cuts_blocks: bool = False,
    kept: KeptRoles = NEW_RUN,
) -> Task:
    """Builds the task of a scheme, with optional overrides from Python.

    Args:
        scheme: Model, training and parallelism settings.
        data: The opened dataset. Optional if `model` is given or the scheme's data is
            `digits` or `text`.
        model: Overrides the scheme's model. Either an NNX module, whose current
            parameters become the initial ones, or a function `rngs -> module`. A
            built-in loss calls the module with `inputs`.
        loss: Overrides the scheme's loss with a function `(model, batch) -> scalar`
            that averages over the examples.
        optimizer: Overrides the scheme's optimizer with an optax transformation.
        shapes: Batch shapes, to find what `model` does. Defaults to the data's shapes.
        inputs: The arrays of a batch that a built-in loss passes to `model`.
        cuts_blocks: Whether the model will be cut between its blocks, for stages that
            have hosts of their own.
        kept: The roles with which a stored run of `model` began.

    Raises:
        ValueError: If the model, data and loss are incompatible.

    Example:
        >>> import jax
        >>> from diamond.dsl.vocabulary import Digits, Mlp
        >>> task = make_task(Scheme("tiny", Mlp(width=8, layers=1), Digits(batch=4)))
        >>> sorted(task.init(jax.random.key(0)))
        ['head', 'hidden']
    """
    if loss is None:
        scheme = replace(scheme, train=balance_classes(scheme.train, data))
    if shapes is None and data is not None:
        shapes = data.example_shapes()
    if model is None:
        task = make_built_in_task(
            scheme, data, loss, optimizer, cuts_blocks=cuts_blocks
        )
    else:
        is_torch = _is_torch(model)
        objective = make_objective(
            scheme.train, loss, inputs, rounds_inputs=not is_torch
        )
        model, full = _functionalize_own(
            scheme, model, objective, shapes, kept, is_torch
        )
        objective = objective.keep_exact(full.roles)
        own = _OwnParts(full, is_torch, objective, optimizer, shapes, inputs)
        if pipeline := next(iter_active_strategies(scheme, Pipeline), None):
            task = _make_pipeline_task(scheme, pipeline, own)
        else:
            task = _make_whole_task(scheme, own, cuts_blocks)
        task = assign_dim_names(scheme, name_planned_dims(scheme, model, task))
    task = expose_optimizer(task, scheme, cuts_blocks=cuts_blocks)
    # Federated averaging can weight each site (data owner) by its number of examples.
    sites = data.counts if isinstance(data, SiteDataset) else ()
    return task._replace(site_examples=tuple(site.num_train for site in sites))


def _is_torch(model: nnx.Module | ModuleFactory) -> bool:
    """Returns whether a model is PyTorch's, whose graph says where its blocks are."""
    return inspect_module(model, lambda module: hasattr(module, "graph_model"))


def _gathers_parameters(scheme: Scheme) -> bool:
    return any(zero.stage == 3 for _, zero in iter_active_strategies(scheme, Zero))


def _functionalize_own(
    scheme: Scheme,
    model: nnx.Module | ModuleFactory,
    objective: Objective,
    shapes: BatchShapes | None,
    kept: KeptRoles,
    is_torch: bool,
) -> tuple[nnx.Module | ModuleFactory, FunctionalModule]:
    """Returns a user's model with its adapters, also as functions with its roles."""
    train = scheme.train
    adapted = adapt_model(model, train)
    if train.adapt and train.adapt.base:
        axes = find_model_axes(make_mesh_axes(scheme))
        adapted = select_submodule(adapted, lambda x: narrow_base(x, train, axes))
    if train.products != "none" and is_torch:
        adapted = use_products(adapted, train.products)
    full = functionalize(adapted)
    # PyTorch's layers declare their roles, which spares building them once more.
    plain = functionalize(model) if train.adapt and not is_torch else full
    roles, uses = find_roles(plain, objective, shapes, train, kept)
    check_state(scheme, roles)
    full = full._replace(roles={**full.roles, **roles})
    if train.adapt and uses:
        full = adapt_matrices(
            full, trace_init(plain.init), uses, train.adapt, make_adapter_key(train)
        )
    return adapted, full


def _make_whole_task(scheme: Scheme, own: _OwnParts, cuts_blocks: bool) -> Task:
    """Builds the task of a user-defined model that no pipeline of the mesh divides."""
    full = _find_used_blocks(scheme, own, cuts_blocks)
    if cuts_blocks and full.router:
        full = list_unlike_blocks(full)
    task = build_task(
        scheme.train,
        full,
        own.objective,
        own.optimizer,
        inputs=own.inputs,
        shapes=own.shapes,
        cuts_blocks=cuts_blocks,
    )
    if _gathers_parameters(scheme):
        return task._replace(layer_dims=find_layer_dims(full.block_use.path))
    return task


def _find_used_blocks(
    scheme: Scheme, own: _OwnParts, cuts_blocks: bool
) -> FunctionalModule:
    """Returns a model with its blocks, if the scheme has use for them."""
    full, objective, shapes, train = own.model, own.objective, own.shapes, scheme.train
    moves_blocks = train.offload == "parameters" or cuts_blocks
    has_rows = any(iter_active_strategies(scheme, Rows))
    if train.products != "none" and not own.is_torch:
        if shapes is None:
            raise ValueError("`products` needs the `shapes` of a batch for your model")
        if has_rows:
            raise ValueError(
                "`products` cannot be combined with `rows`: remove it, or give the "
                "axis of `rows` to `zero`"
            )
        # Only the trace shows the products, even of blocks that are a plain list.
        return find_blocks(
            full, objective, shapes, train.remat, moves_blocks, train.products
        )
    needs_blocks = moves_blocks or train.remat != "none"
    if full.num_blocks or shapes is None or own.is_torch:
        return full
    if not (needs_blocks or _gathers_parameters(scheme) or is_deep(full)):
        return full
    try:
        found = find_blocks(full, objective, shapes, train.remat, moves_blocks)
    except Exception:
        # Such a run works without blocks, and later checks explain the user's mistakes.
        if needs_blocks:
            raise
        return full
    return exclude_tables(found) if has_rows else found


def _make_pipeline_task(
    scheme: Scheme, pipeline: tuple[Axis, Pipeline], own: _OwnParts
) -> Task:
    """Builds the task of a user-defined model that is split into pipeline stages."""
    if own.shapes is None:
        raise ValueError("pipelining a user-defined model needs the batch's `shapes`")
    try:
        return _cut_trace(scheme, pipeline, own, own.shapes)
    except NoSectionsError as error:
        raise LegalityError((report_uncut(pipeline[0], error.reason),)) from None


def _cut_trace(
    scheme: Scheme, pipeline: tuple[Axis, Pipeline], own: _OwnParts, shapes: BatchShapes
) -> Task:
    """Builds a pipeline's task from the loss's trace, or raises `NoSectionsError`."""
    train, (axis, strategy) = scheme.train, pipeline
    full, name = own.model, "the model"
    objective, optimizer, inputs = own.objective, own.optimizer, own.inputs
    # The stages recompute their own blocks.
    plain = replace(train, remat="none")
    if is_traced := not (full.num_blocks or own.is_torch):
        full = find_blocks(full, objective, shapes, "none", products=train.products)
    whole = build_task(
        plain, full, objective, optimizer, 0, inputs, shapes, cuts_blocks=True
    )
    stateless = make_training_loss(full, objective, UNSHARDED)
    # A codec encodes a message by tokens, which several arrays in one would not have.
    may_pack = is_traced and isinstance(strategy.compression, NoCompression)
    make_parts = make_section_parts(
        whole, stateless, full.num_blocks, train.remat, shapes, may_pack
    )
    findings = check_own_depth(scheme, axis, strategy, full.num_blocks, name)
    raise_findings(
        replace(x, message=x.message + _locate_blocks(full)) for x in findings
    )
    stacked, chunk_blocks = _stack_blocks(scheme, strategy, full, name)
    task = build_task(train, stacked, objective, optimizer, full.num_blocks, inputs)
    if is_traced and any(iter_active_strategies(scheme, Zero)):
        # The optimizer is mapped over the rows, so all stacks must keep as many.
        stacks = (x.path for x in list_tensors(task) if x.is_stacked)
        task = task._replace(layer_dims=dict.fromkeys(stacks, 0))
    return task._replace(pipeline_parts=make_parts, stage_blocks=chunk_blocks)


def _locate_blocks(model: FunctionalModule) -> str:
    """Says which layers are the blocks, since a first or last one may be none."""
    blocks = model.router
    if not isinstance(blocks, TracedBlocks) or blocks.is_scanned:
        return ""
    first, *_, last = map("/".join, next(iter(blocks.parameters.values())).places)
    return f" (the layers that compute one function go from `{first}` to `{last}`)"


def _stack_blocks(
    scheme: Scheme, strategy: Pipeline, model: FunctionalModule, name: str
) -> tuple[FunctionalModule, tuple[int, ...]]:
    """Returns a model with stacked blocks, and the number of blocks of each chunk."""
    # The blocks' parameters are stacked in stage order, so that sharding the leading
    # dim gives each stage its blocks.
    own = replace(scheme, model=None)
    chunk_blocks = count_chunk_blocks(own, count_stage_blocks(own, model.num_blocks))
    order = order_stacked_blocks(chunk_blocks, strategy.chunks)
    if order != order_saved_blocks(scheme, len(order)):
        raise ValueError(
            f"{name} replaces the scheme's `transformer`, by whose unequal stages a "
            "checkpoint would be read: remove `model` from the scheme"
        )
    return with_stacked_blocks(model, order), chunk_blocks
