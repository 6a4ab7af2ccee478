"""Traces a task for what the passes need to know: tensors, collectives, FLOPs."""

import math
from collections.abc import Sequence
from typing import Any

import jax

from diamond.compiler.exchange.contract import ExchangeContext
from diamond.compiler.exchange.redundancy.coded import repeat_shapes
from diamond.compiler.exchange.tables import make_mixer
from diamond.compiler.exchange.wire import MessageRecorder
from diamond.compiler.parallelism.features import shard_columns
from diamond.compiler.parallelism.sequence import count_token_chunks
from diamond.compiler.parallelism.sharding import drop_gathered_axes, shard_tensors
from diamond.compiler.parallelism.stages.schedules import count_microbatches
from diamond.compiler.passes.begin_plan import TaskShapes, make_mesh_axes
from diamond.compiler.passes.check_elementwise import check_elementwise
from diamond.compiler.passes.count_collectives import count_collectives
from diamond.compiler.passes.count_memory import count_bytes
from diamond.compiler.passes.find_frozen import mark_frozen
from diamond.compiler.passes.run_passes import run_passes
from diamond.compiler.plan import MeshAxis, Plan, TensorSpec, local_tensor
from diamond.compiler.plan.agreements import merge_schedules
from diamond.compiler.step.clip_and_accumulate import with_clipping
from diamond.compiler.step.ensembles import check_consolidation
from diamond.compiler.step.model_variables import init_variables
from diamond.compiler.step.task import BatchShapes, Task
from diamond.dsl import vocabulary
from diamond.dsl.legality.finding import Finding, LegalityError, format_near_multiples
from diamond.dsl.legality.parallelism.dims import (
    NamedParameter,
    check_parameters,
    resolve_dim_names,
)
from diamond.dsl.legality.timeline import active_strategies, iter_phases
from diamond.dsl.vocabulary import AllReduce, ParameterServer, Scheme, Tensor
from diamond.dsl.vocabulary.tables import term_name


def find_owned_shapes(
    scheme: Scheme, tensors: tuple[TensorSpec, ...], params: Any
) -> Any:
    """Returns the shapes of what a member's optimizer updates.

    Args:
        scheme: The scheme.
        tensors: The parameters, in the tree's order.
        params: Their shapes, as a tree.

    Returns:
        `params`; or one shard of them, where there is a parameter server.
    """
    for block in scheme.replicas:
        if isinstance(block.centralization, ParameterServer):
            size = next(a.size for a in scheme.mesh if a.name == block.axis)
            wire = MessageRecorder().wire(block.axis, size)
            codecs = tuple(each.compression for each in merge_schedules(block))
            context = ExchangeContext(wire, tensors, all_compressions=codecs)
            server = make_mixer(block.centralization, codecs[0], context).server
            assert server is not None
            return [jax.eval_shape(server.local_shard, jax.tree.leaves(params))]
    return params


def assign_dim_names(scheme: Scheme, task: Task) -> Task:
    """Returns a task whose dims are named by rules of the scheme, or by its module.

    Args:
        scheme: The scheme.
        task: What is trained: a model of the caller's own.

    Raises:
        SchemeError: If names and parameters do not fit, or the axis.
    """
    if not any(True for _ in active_strategies(scheme, Tensor)):
        return task
    params = [
        NamedParameter(tensor.path, tensor.shape, tensor.dims)
        for tensor in list_tensors(task)
    ]
    findings = tuple(check_parameters(scheme, params))
    if findings:
        raise LegalityError(findings)
    tree = jax.tree.structure(task.dims, is_leaf=lambda node: isinstance(node, tuple))
    names = [resolve_dim_names(scheme, tensor) for tensor in params]
    return task._replace(dims=jax.tree.unflatten(tree, names))


def plan_scheme(scheme: Scheme, task: Task, batch_shapes: BatchShapes) -> Plan:
    """Makes the plan of a scheme, without any device.

    Raises:
        SchemeError: If the scheme speaks of tensors that the model does not have.
        ValueError: If the batch does not divide among the members.
    """
    axes = make_mesh_axes(scheme)
    members = math.prod(axis.size for axis in axes if axis.splits_batch)
    batch = next(iter(batch_shapes.values())).shape[0]
    parts = members * scheme.train.accumulate * count_microbatches(axes)
    if batch % parts:
        times = f" x {parts // members} microbatches" if parts > members else ""
        raise ValueError(
            f"a batch of {batch} does not divide by the {members} members of the "
            f"mesh{times}: take {batch - batch % parts or parts} or "
            f"{batch + parts - batch % parts}"
        )
    check_consolidation(axes, task, batch_shapes)
    _check_weights(scheme, task)
    share = {
        name: jax.ShapeDtypeStruct((batch // members, *shape.shape[1:]), shape.dtype)
        for name, shape in batch_shapes.items()
    }
    shapes = _trace_shapes(scheme, axes, task, repeat_shapes(axes, share), batch)
    _check_coded(axes, shapes)
    return run_passes(scheme, shapes)


def _check_coded(axes: Sequence[MeshAxis], shapes: TaskShapes) -> None:
    """Checks that only gradients cross an axis whose members may be late."""
    for axis in axes:
        needed = [each.name for each in shapes.traffic if axis.name in each.axes]
        if axis.repeats > 1 and needed:
            finding = Finding(
                "D175",
                f"`coded` does without the late members of `{axis.name}`, but this "
                f"model or loss needs the {needed[0].rpartition('.')[2]} of all",
                ("replicas", axis.name, "redundancy"),
                help="take a model without batch normalization and a loss that is a "
                "plain mean over examples, or leave `redundancy` out",
            )
            raise LegalityError((finding,))


def _check_weights(scheme: Scheme, task: Task) -> None:
    """Checks that the numbers of examples are known where they are weights."""
    for _, term in iter_phases(scheme, AllReduce):
        if term.weights == "examples" and not task.site_examples:
            raise ValueError(
                "`weights = examples` needs the number of examples of each site, which "
                "only `data` with a `partition` gives: leave `weights` out"
            )


def _shard_tokens(axes: Sequence[MeshAxis], share: BatchShapes) -> BatchShapes:
    """Returns the shapes of a share whose tokens are cut over the devices of an axis.

    Raises:
        ValueError: If an example has no row of tokens, or one that does not divide.
    """
    shapes = dict(share)
    for axis in axes:
        if not isinstance(axis.strategy, vocabulary.Sequence) or axis.size == 1:
            continue
        chunks = count_token_chunks(axis.size, axis.strategy.method)
        over = f"`sequence(method = {axis.strategy.method}) over {axis.name}`"
        for name, shape in shapes.items():
            if len(shape.shape) < 2:
                raise ValueError(
                    f"{over} cuts rows of tokens, and an example's `{name}` is a "
                    "single value"
                )
            examples, tokens, *others = shape.shape
            if tokens % chunks:
                raise ValueError(
                    f"{over} cuts {tokens} tokens into {chunks} equal chunks: take "
                    f"{format_near_multiples(tokens, chunks)} tokens an example"
                )
            local = (examples, tokens // axis.size, *others)
            shapes[name] = jax.ShapeDtypeStruct(local, shape.dtype)
    return shapes


def _trace_shapes(
    scheme: Scheme,
    axes: tuple[MeshAxis, ...],
    task: Task,
    share: BatchShapes,
    batch: int,
) -> TaskShapes:
    """Traces a task, given the shapes of one member's share of a batch."""
    params = _param_shapes(task)
    tensors = _list_arrays(params, task.dims)
    if task.user_optimizer is not None:  # those of the language freeze nothing
        # What an adapter stands beside is constant for the loss, and adds no norm.
        clip = None if scheme.train.adapt else scheme.train.clip
        optimizer = with_clipping(task.user_optimizer, clip, ())
        is_stacked = task.pipeline_parts is not None
        tensors = mark_frozen(tensors, optimizer, params, is_stacked=is_stacked)
    tensors = shard_tensors(tensors, axes)
    sizes = {axis.name: axis.size for axis in axes}
    local_tensors = tuple(local_tensor(tensor, sizes) for tensor in tensors)
    kept_tensors = [
        local_tensor(drop_gathered_axes(tensor, axes), sizes) for tensor in tensors
    ]
    tokens = _shard_tokens(axes, share)
    batch_share = shard_columns(axes, tokens)
    owned = find_owned_shapes(
        scheme, local_tensors, _with_shapes(params, local_tensors)
    )
    _check_optimizer(scheme, task, params, owned)
    optimizer = jax.eval_shape(task.optimizer.init, owned)
    key = jax.eval_shape(lambda: jax.random.key(0))
    variables = jax.eval_shape(init_variables(task), key)
    return TaskShapes(
        tensors=tensors,
        traffic=count_collectives(
            axes,
            tensors,
            task,
            _with_shapes(params, kept_tensors),
            variables,
            batch_share,
            scheme.train,
        ),
        has_own_optimizer=not (task.user_optimizer is None or task.is_optimizer_named),
        optimizer_tensors=_list_arrays(optimizer, {}),
        optimizer_bytes=count_bytes(optimizer),
        batch=batch,
        batch_bytes=count_bytes(batch_share),
        variables=_list_arrays(variables, {}),
        site_examples=task.site_examples,
    )


def _check_optimizer(scheme: Scheme, task: Task, params: Any, owned: Any) -> None:
    """Checks that a caller's own optimizer may update shards of the parameters.

    Args:
        scheme: The scheme.
        task: What is trained.
        params: The shapes of its parameters.
        owned: The shapes of what a device updates.
    """
    if task.user_optimizer is None:
        return
    causes = [
        f"`parameter_server` over `{block.axis}`"
        for block in scheme.replicas
        if isinstance(block.centralization, ParameterServer)
    ]
    strategies = [
        f"`{term_name(block.strategy)} over {block.axis}`"
        for block in scheme.parallelism
        if not isinstance(block.strategy, vocabulary.Ensemble)
    ]
    # One check covers all that shard the parameters. The message names the one that
    # asks most of the optimizer: a server flattens parameters, and a pipeline stacks
    # them.
    causes += sorted(strategies, key=lambda text: "`pipeline" not in text)
    if causes:
        is_stacked = task.pipeline_parts is not None
        check_elementwise(
            task.user_optimizer, params, owned, causes[0], is_stacked=is_stacked
        )


def _with_shapes(params: Any, tensors: Sequence[TensorSpec]) -> Any:
    """Returns the parameters' tree, with the shapes of some tensors."""
    leaves, tree = jax.tree.flatten(params)
    return jax.tree.unflatten(
        tree,
        [
            jax.ShapeDtypeStruct(tensor.shape, leaf.dtype)
            for leaf, tensor in zip(leaves, tensors, strict=True)
        ],
    )


def list_tensors(task: Task) -> tuple[TensorSpec, ...]:
    """Returns the parameters of a task's model, in the tree's order."""
    return _list_arrays(_param_shapes(task), task.dims)


def _param_shapes(task: Task) -> Any:
    key = jax.eval_shape(lambda: jax.random.key(0))
    return jax.eval_shape(task.init, key)


def _list_arrays(params: Any, dims: Any) -> tuple[TensorSpec, ...]:
    named = jax.tree_util.tree_flatten_with_path(params)[0]
    dims_by_leaf = jax.tree.leaves(dims, is_leaf=lambda node: isinstance(node, tuple))
    dims_by_leaf = dims_by_leaf if dims else [()] * len(named)
    return tuple(
        TensorSpec(
            jax.tree_util.keystr(path, simple=True, separator="/"),
            leaf.shape,
            str(leaf.dtype),
            tuple(map(str, dim)),
        )
        for (path, leaf), dim in zip(named, dims_by_leaf, strict=True)
    )
