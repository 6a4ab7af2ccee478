"""Entry point of planning: traces a task and runs the compiler passes.

`plan_scheme` combines a *scheme* (the user's declaration of mesh, parallelism and
synchronization) with a *task* (model, loss and optimizer as pure functions) to produce
a *plan*, the compiler's intermediate representation. All tracing is abstract, so a plan
for hundreds of devices can be built without them.

A device *owns* the parameter shard that it updates, but may *store* more between steps.
For example, ZeRO stage 1 stores full parameters and owns only a slice.
"""

import functools
import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import jax

from diamond.compiler.backend.collector import pause_collector
from diamond.compiler.exchange.contract import ExchangeContext
from diamond.compiler.exchange.own_codec import make_codec_error, make_own_codec
from diamond.compiler.exchange.redundancy.coded import repeat_shapes
from diamond.compiler.exchange.registry import make_mixer
from diamond.compiler.exchange.wire import MessageRecorder
from diamond.compiler.parallelism import rows
from diamond.compiler.parallelism.features import INPUTS_KEY, shard_columns
from diamond.compiler.parallelism.optimizer_state import map_param_trees
from diamond.compiler.parallelism.pipeline import count_microbatches
from diamond.compiler.parallelism.sequence import count_token_chunks
from diamond.compiler.parallelism.sharding import shard_tensors
from diamond.compiler.parallelism.stages.block_paths import (
    find_layer_dims,
    unstack_name,
)
from diamond.compiler.parallelism.stages.optimizer_by_blocks import (
    drop_padding,
    unstack_blocks,
)
from diamond.compiler.parallelism.stages.stacked_blocks import BLOCKS
from diamond.compiler.parallelism.zero_gather import are_blocks_alike
from diamond.compiler.passes.begin_plan import begin_plan
from diamond.compiler.passes.check_elementwise import check_elementwise, is_elementwise
from diamond.compiler.passes.check_rules import check_rules
from diamond.compiler.passes.count_collectives import count_collectives
from diamond.compiler.passes.count_memory import count_bytes, list_stored_tensors
from diamond.compiler.passes.find_frozen import mark_frozen
from diamond.compiler.passes.place_tables import check_row_updates, place_tables
from diamond.compiler.passes.run_passes import WholeModel, run_passes
from diamond.compiler.plan import LAYERS, MeshAxis, Plan, TensorSpec
from diamond.compiler.plan.agreements import merge_schedules
from diamond.compiler.plan.periods import follow_rate
from diamond.compiler.step.clipping import with_clipping
from diamond.compiler.step.ensembles import check_consolidation
from diamond.compiler.step.model_variables import get_variables_init
from diamond.compiler.step.partitioned_optimizer import partition_optimizer
from diamond.compiler.step.privacy.private import check_private_task, make_secret_shapes
from diamond.compiler.step.task import BatchShapes, Task, resize_batch, trace_init
from diamond.dsl import vocabulary
from diamond.dsl.legality.exchanges.robust import check_pooled_values
from diamond.dsl.legality.finding import Finding, format_near_multiples, raise_findings
from diamond.dsl.legality.parallelism.dims import (
    NamedParameter,
    check_block_names,
    check_parameters,
    name_annotated_dims,
    resolve_dim_names,
)
from diamond.dsl.legality.timeline import iter_own_codecs, iter_phases
from diamond.dsl.legality.training import count_batch_parts
from diamond.dsl.vocabulary import AllReduce, Scheme, Tensor
from diamond.dsl.vocabulary.plugins import get_setting
from diamond.dsl.vocabulary.queries.roles import (
    iter_active_strategies,
    updates_by_parts,
)
from diamond.dsl.vocabulary.queries.traits import optimizes_at_server
from diamond.dsl.vocabulary.registry import term_name

# NumPy is slow to name a type, and a deep model asks that thousands of times.
_name_dtype = functools.cache(str)


def assign_dim_names(scheme: Scheme, task: Task) -> Task:
    """Resolves the logical dim names of a user-defined model for its strategies.

    The scheme's `shard` rules take precedence over the module's annotations. Both refer
    to separate blocks, even if a pipeline has stacked them.

    Returns:
        `task` with updated `dims`, or unchanged if no axis shards its layers.

    Raises:
        LegalityError: If the names do not match the parameters, or a sharded dim is not
            divisible by the axis size.
    """
    kinds = Tensor, vocabulary.Sequence, vocabulary.Expert
    if task.has_sharded_layers or not any(iter_active_strategies(scheme, *kinds)):
        return task
    tensors, params, paths = list_tensors(task), [], {}
    layer_dims = find_layer_dims(task.block_use.path) if task.stage_blocks else {}
    for tensor in tensors:
        path, first = tensor.path, int(tensor.is_stacked)
        paths[path] = list_block_paths(task, path) if tensor.is_stacked else [path]
        shape, dims = tensor.shape[first:], tensor.dims[first:]
        # Rules and annotations are written for the stacks that the model has itself.
        if (at := layer_dims.get(paths[path][0])) is not None:
            shape = (*shape[:at], sum(task.stage_blocks), *shape[at:])
            dims = dims and (*dims[:at], "none", *dims[at:])
        params += [
            NamedParameter(each, shape, dims, task.annotations.get(each, ()))
            for each in paths[path]
        ]
    params = name_annotated_dims(scheme, params)
    raise_findings(check_parameters(scheme, params))
    resolved = {param.path: resolve_dim_names(scheme, param) for param in params}
    names = []
    for tensor in tensors:
        by_block = {path: resolved[path] for path in paths[tensor.path]}
        raise_findings(check_block_names(scheme, by_block))
        own = resolved[name := paths[tensor.path][0]]
        own = tuple(x for at, x in enumerate(own) if at != layer_dims.get(name))
        names.append((LAYERS,) * tensor.is_stacked + own)
    treedef = jax.tree.structure(
        task.dims, is_leaf=lambda node: isinstance(node, tuple)
    )
    return task._replace(dims=jax.tree.unflatten(treedef, names))


def list_block_paths(task: Task, path: str) -> list[str]:
    """Returns the paths of the blocks' parameters that are stacked at `path`."""
    blocks = range(sum(task.stage_blocks))
    names = (unstack_name(task.block_use.path, path, index) for index in blocks)
    return [*dict.fromkeys(names)]  # A model that scans its blocks has one for all.


@pause_collector()
def plan_scheme(
    scheme: Scheme,
    task: Task,
    batch_shapes: BatchShapes,
    *,
    part_of: WholeModel | None = None,
) -> Plan:
    """Builds the plan for training `task` under `scheme`, without using any device.

    Args:
        scheme: A scheme that has passed `check_legality`.
        task: Model, loss and optimizer to trace.
        batch_shapes: Shape and dtype of each array of a global batch, by name. The
            leading dim is the batch size.
        part_of: The whole model, if `task` has only the parameters of one
            pipeline stage. Such a task has no loss of its own to trace, so its plan
            lists no `traffic` within a replica.

    Raises:
        LegalityError: If the scheme does not match the model.
        ValueError: If the batch cannot be split evenly, or the task does not support
            the requested parallelism.
    """
    check_random_codecs(scheme)
    batch_size = next(iter(batch_shapes.values())).shape[0]
    plan = begin_plan(scheme, batch_size, task.site_examples)
    if task.is_unpadded:
        axes = (replace(axis, is_unpadded=True) for axis in plan.axes)
        plan = replace(plan, axes=tuple(axes))
    plan = follow_rate(plan, task.optimizer_traits.learning_rate)
    batch_shard = _shard_examples(plan, batch_shapes)
    check_consolidation(plan.axes, task, batch_shapes)
    if scheme.train.privacy is not None:
        check_private_task(task, batch_shapes)
    _check_clients(plan, task)
    for _, all_reduce in iter_phases(scheme, AllReduce):
        if all_reduce.weights == "examples" and not task.site_examples:
            raise ValueError(
                "`weights = examples` needs the number of examples of each site, which "
                "only `data` with a `partition` provides: add one, or remove `weights`"
            )
    # Gradient coding enlarges each shard, since replicas process redundant examples.
    batch_shard = repeat_shapes(plan.axes, batch_shard)
    plan = _trace_shapes(scheme, plan, task, batch_shard, is_stage=part_of is not None)
    _check_coded(plan)
    check_rules(plan, blocks_path=task.block_use.path, is_stage=part_of is not None)
    pooled = {a: t.name.rpartition(".")[2] for t in plan.traffic for a in t.axes}
    raise_findings(check_pooled_values(scheme, pooled))
    return run_passes(scheme, plan, part_of)


def _check_clients(plan: Plan, task: Task) -> None:
    """Rejects clients without data of their own, or with a state that none can keep."""
    if (axis := plan.client_axis) is None:
        return
    if len(axis.examples) != axis.clients:
        raise ValueError(
            f"`replicas over {axis.name}` needs data that is divided among its "
            f"{axis.clients:,} clients: add a `partition` to `data`, or pass "
            f"`diamond.dataset(..., partition=..., sites={axis.size}, "
            f"clients={axis.clients})` to `diamond.run`. For `diamond.compile`, "
            "give the scheme your arrays through a `@diamond.data` function"
        )
    rules = (x.consistency for x in plan.agreements if x.axis == axis.name)
    is_kept = any(get_setting(rule, "state", "keep") == "keep" for rule in rules)
    if is_kept and axis.clients > axis.size and task.optimizer_traits.has_eval_params:
        raise ValueError(
            "a schedule-free optimizer keeps weights in its state, which would take a "
            "client back to its last round: add `state = average` to `local`, or "
            "choose another optimizer"
        )


def check_random_codecs(scheme: Scheme) -> None:
    """Rejects a plugin's codec that would draw the same numbers for every layer."""
    if scheme.train.offload != "parameters":
        return
    for _, term in iter_own_codecs(scheme):
        if make_own_codec(term).is_random:
            raise make_codec_error(
                term,
                "`encode` uses its key, which `offload = parameters` would repeat for "
                "each layer: use `offload = optimizer`",
            )


def _check_coded(plan: Plan) -> None:
    """Rejects gradient coding if the model or loss communicates over the coded axis.

    Coding recovers a straggler's gradient, but not its part of e.g. batch statistics.
    """
    for axis in plan.axes:
        scopes = [traffic.name for traffic in plan.traffic if axis.name in traffic.axes]
        if axis.repeats > 1 and scopes:
            finding = Finding(
                "D175",
                f"`coded` skips the late members of `{axis.name}`, but this model or "
                f"loss needs the {scopes[0].rpartition('.')[2]} of all members",
                ("replicas", axis.name, "redundancy"),
                help="use a model without batch normalization and a loss that is a "
                "plain mean over examples, or remove `redundancy`",
                is_unbuilt=True,
            )
            raise_findings([finding])


def round_batch_up(scheme: Scheme, batch_shapes: BatchShapes) -> BatchShapes:
    """Returns the shapes of the next batch size that a scheme splits evenly."""
    size = next(iter(batch_shapes.values())).shape[0]
    missing = -size % count_batch_parts(scheme)
    return resize_batch(batch_shapes, size, size + missing) if missing else batch_shapes


def _shard_examples(plan: Plan, batch_shapes: BatchShapes) -> BatchShapes:
    """Divides dim 0 among the devices, or raises a `ValueError` if that is uneven."""
    batch_size, num_shards = plan.batch, plan.num_batch_shards
    # The batch is split across devices, then accumulation steps, then pipeline
    # microbatches.
    num_microbatches = plan.accumulate * count_microbatches(plan.axes)
    divisor = num_shards * num_microbatches
    if batch_size % divisor:
        suffix = f" x {num_microbatches} microbatches" if num_microbatches > 1 else ""
        raise ValueError(
            f"a batch of {batch_size} is not divisible by the {num_shards} members of "
            f"the mesh{suffix}: use {format_near_multiples(batch_size, divisor)}"
        )
    return resize_batch(batch_shapes, num_shards, 1)


def _shard_tokens(
    axes: Sequence[MeshAxis], task: Task, batch_shard: BatchShapes
) -> BatchShapes:
    """Divides dim 1 of `[examples, tokens, ...]` shapes for sequence parallelism.

    Raises:
        ValueError: If an array has no token dim, or the dim cannot be split evenly.
    """
    shapes = dict(batch_shard)
    for axis in axes:
        if not isinstance(axis.strategy, vocabulary.Sequence) or axis.size == 1:
            continue
        num_chunks = count_token_chunks(axis.size, axis.strategy.method)
        strategy = f"`sequence(method = {axis.strategy.method}) over {axis.name}`"
        split = shapes
        if not task.has_sharded_layers:
            # XLA splits whichever arrays it can, so the input is only checked.
            num_chunks, strategy = axis.size, f"`sequence over {axis.name}`"
            longest = max(shapes, key=lambda x: (x == INPUTS_KEY, shapes[x].shape[1:2]))
            split = {longest: shapes[longest]}
        for name, spec in split.items():
            if len(spec.shape) < 2:
                raise ValueError(
                    f"{strategy} splits token sequences, but `{name}` has a single "
                    "value per example"
                )
            num_examples, num_tokens, *trailing_dims = spec.shape
            if num_tokens % num_chunks:
                raise ValueError(
                    f"{strategy} cannot split {num_tokens} tokens into {num_chunks} "
                    f"equal chunks: use "
                    f"{format_near_multiples(num_tokens, num_chunks)} tokens per "
                    f"example"
                )
            local_shape = (num_examples, num_tokens // axis.size, *trailing_dims)
            split[name] = jax.ShapeDtypeStruct(local_shape, spec.dtype)
    return shapes


def _trace_shapes(
    scheme: Scheme, plan: Plan, task: Task, batch_shard: BatchShapes, *, is_stage: bool
) -> Plan:
    """Adds a task's per-device parameters, optimizer state and collectives to `plan`.

    `batch_shard` is already split by examples, but not yet by tokens or columns.
    """
    params = trace_init(task.init)
    tensors = list_tensors(task)
    is_stacked = bool(task.stage_blocks)
    path = task.block_use.path
    # A user's optimizer is written for the model's blocks, and knows of no padding.
    unpadded = (
        drop_padding(params, sum(task.stage_blocks), path) if is_stacked else params
    )
    if len(set(task.stage_blocks)) > 1:
        plan = replace(plan, stage_blocks=task.stage_blocks)
    traits = task.optimizer_traits
    if traits.opaque is not None:
        plan = replace(plan, optimizer=None)
    if (paths := task.exchanged) is not None:
        tensors = tuple(replace(t, needs_gradient=t.path in paths) for t in tensors)
    elif traits.mask_trained is not None:
        pairs = zip(tensors, jax.tree.leaves(traits.mask_trained(params)), strict=True)
        tensors = tuple(replace(t, needs_gradient=m, is_updated=m) for t, m in pairs)
    if traits.opaque is not None and paths is None:
        # With adapters, the base weights are constants of the loss and do not
        # contribute to the clipping norm.
        clip = None if scheme.train.adapt else scheme.train.clip
        separate = unstack_blocks(unpadded, path=path) if is_stacked else params
        mask = traits.mask_trained
        needed = jax.tree.leaves(mask(separate)) if mask else None
        optimizer = with_clipping(traits.opaque, clip, (), needed)
        tensors = mark_frozen(
            tensors, optimizer, unpadded, is_stacked=is_stacked, blocks_path=path
        )
    # This must follow `mark_frozen`, because frozen parameters may shard differently.
    plan = replace(plan, tensors=shard_tensors(tensors, plan.axes, task.whole_dims))
    device_batch = shard_columns(plan.axes, _shard_tokens(plan.axes, task, batch_shard))
    plan = place_tables(scheme, plan, task, device_batch)
    device_batch |= rows.make_routes_shape(plan, {})
    device_batch |= make_secret_shapes(plan, batch_shard)

    owned_shapes = _find_owned_shapes(scheme, plan, params)
    strategy = "`pipeline`" if is_stage else _describe_update_by_parts(scheme)
    if traits.opaque and strategy:
        check_elementwise(
            traits.opaque,
            unpadded,
            owned_shapes,
            strategy,
            is_stacked=is_stacked,
            blocks_path=path,
        )
    elif any(tensor.cuts for tensor in plan.tensors) and (
        traits.needs_whole
        or (traits.opaque and not is_elementwise(traits.opaque, params, owned_shapes))
    ):
        cutting = {name for tensor in plan.tensors for name in tensor.axes}
        plan = replace(
            plan, update_axes=tuple(x for x in plan.axis_sizes if x in cutting)
        )
    check_row_updates(plan, task)
    optimizer_state = _trace_optimizer_state(scheme, plan, task, owned_shapes)
    owned = owned_shapes, optimizer_state
    _, updated = rows.shorten_tables(
        owned, rows.find_row_arrays(plan.tables, *owned), 1
    )
    variables = trace_init(get_variables_init(task))
    stored_shapes = _replace_shapes(params, list_stored_tensors(plan))
    if not is_stage:
        traffic = count_collectives(plan, task, stored_shapes, variables, device_batch)
        plan = replace(plan, traffic=traffic)
    return replace(
        plan,
        optimizer_tensors=_flatten_to_specs(optimizer_state),
        optimizer_bytes=count_bytes(updated),
        batch_bytes=count_bytes(device_batch),
        variables=_flatten_to_specs(variables),
    )


def _trace_optimizer_state(scheme: Scheme, plan: Plan, task: Task, params: Any) -> Any:
    """Returns the shapes of the optimizer's state, from one block if all are alike."""
    if plan.update_axes:
        return jax.eval_shape(partition_optimizer(plan, task).init, params)
    has_list = isinstance(params, dict) and task.block_use.path == BLOCKS
    blocks = params.get(BLOCKS, {}) if has_list and not task.stage_blocks else {}
    # Groups, and a user's own code, may give each block another optimizer.
    is_uniform = task.optimizer_traits.is_elementwise and not scheme.train.groups
    is_deep = task.block_use.is_deep and len(blocks) > 1
    if not (is_uniform and is_deep and are_blocks_alike(plan.tensors)):
        return jax.eval_shape(task.optimizer.init, params)
    first = min(blocks)
    shallow = params | {BLOCKS: {first: blocks[first]}}

    def repeat(tree: Any) -> Any:
        return tree | {BLOCKS: dict.fromkeys(blocks, tree[BLOCKS][first])}

    state = jax.eval_shape(task.optimizer.init, shallow)
    return map_param_trees(repeat, state, shallow)


def _find_owned_shapes(scheme: Scheme, plan: Plan, params: Any) -> Any:
    """Returns the shapes that one device passes to the optimizer.

    They form a pytree like `params`, or with a parameter server, a list holding one
    flat shard.
    """
    shards = _replace_shapes(params, plan.local_tensors)
    for block in scheme.replicas:
        if optimizes_at_server(block):
            wire = MessageRecorder().wire(block.axis, plan.axis_sizes[block.axis])
            # The shard layout is fixed for the run and must suit every scheduled codec.
            phases = merge_schedules(block)
            codecs = tuple(phase.compression for phase in phases)
            context = ExchangeContext(wire, plan.local_tensors, all_compressions=codecs)
            server = make_mixer(phases[0].centralization, codecs[0], context).server
            assert server is not None
            return [jax.eval_shape(server.local_shard, jax.tree.leaves(shards))]
    return shards


def _describe_update_by_parts(scheme: Scheme) -> str | None:
    """Names a setting under which an optimizer cannot see whole parameters, if any.

    One check covers them all. Its error names a server, which flattens parameters,
    before a pipeline, which stacks them.
    """
    for block in scheme.replicas:
        if optimizes_at_server(block):
            return f"`parameter_server` over `{block.axis}`"
    clauses = [x for x in scheme.parallelism if updates_by_parts(scheme, x.strategy)]
    pipelines = [x for x in clauses if isinstance(x.strategy, vocabulary.Pipeline)]
    for clause in pipelines or clauses:
        beside = "" if scheme.train.offload == "none" else " with `offload`"
        return f"`{term_name(clause.strategy)} over {clause.axis}`{beside}"
    return None


def _replace_shapes(params: Any, tensors: Sequence[TensorSpec]) -> Any:
    """Returns a pytree like `params` whose leaves have the shapes of `tensors`."""
    leaves, treedef = jax.tree.flatten(params)
    pairs = zip(tensors, leaves, strict=True)
    shapes = [jax.ShapeDtypeStruct(tensor.shape, leaf.dtype) for tensor, leaf in pairs]
    return jax.tree.unflatten(treedef, shapes)


def list_tensors(task: Task) -> tuple[TensorSpec, ...]:
    """Returns unsharded specs of the model's parameters, in pytree leaf order."""
    tensors = list(_flatten_to_specs(trace_init(task.init), task.dims))
    for index, tensor in enumerate(tensors):
        # All blocks of a stack are packed like the first.
        path = tensor.path
        first = unstack_name(task.block_use.path, path) if tensor.is_stacked else path
        if role := task.roles.get(path):
            tensor = tensors[index] = replace(tensor, role=role)
        packing = task.packings.get(first)
        if packing and tensor.dtype == "uint8":
            ratio = math.prod(packing.unpack_shape(tensor.shape)) / tensor.elements
            tensors[index] = replace(tensor, values_per_byte=ratio)
    return tuple(tensors)


def _flatten_to_specs(tree: Any, dims: Any = None) -> tuple[TensorSpec, ...]:
    """Flattens a pytree to specs. `dims` is an optional matching tree of dim names."""
    leaves = jax.tree.leaves_with_path(tree)
    dims_by_leaf = jax.tree.leaves(dims, is_leaf=lambda node: isinstance(node, tuple))
    dims_by_leaf = dims_by_leaf if dims else [()] * len(leaves)
    return tuple(
        TensorSpec(
            jax.tree_util.keystr(path, simple=True, separator="/"),
            leaf.shape,
            _name_dtype(leaf.dtype),
            tuple(map(str, names)),
        )
        for (path, leaf), names in zip(leaves, dims_by_leaf, strict=True)
    )
