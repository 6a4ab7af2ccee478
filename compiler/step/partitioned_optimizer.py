"""Runs an optimizer that needs whole parameters, although each device holds shards.

An elementwise optimizer, such as Adam, updates each shard by itself. Any other, such as
LAMB, Adafactor or clipping by the global norm, is called as on one device, with the
parameters' true shapes. XLA's partitioner divides that work, and chooses its messages.

An array of the state that has its parameter's shape is cut like that parameter. Any
other, such as Adafactor's means of rows, is whole on each device.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from diamond.compiler.parallelism.optimizer_state import label_param_shaped
from diamond.compiler.parallelism.padding import find_padded_shape, resize_array
from diamond.compiler.plan import Plan, TensorSpec, to_local_tensor
from diamond.compiler.plan.scopes import name_update_scope
from diamond.compiler.step.barriers import add_barrier
from diamond.compiler.step.global_calls import GlobalFunction, call_globally
from diamond.compiler.step.state import add_dims, drop_dims, make_tensor_spec
from diamond.compiler.step.task import Params, Task
from diamond.compiler.step.xla_partition import XlaPartition

Tree = Any


def partition_optimizer(plan: Plan, task: Task) -> optax.GradientTransformation:
    """Returns the task's optimizer for one device's shards, in `map_around_calls`."""
    optimizer, params = task.optimizer, task.abstract_params()
    of_params = jax.tree.unflatten(jax.tree.structure(params), plan.tensors)
    state = jax.eval_shape(optimizer.init, params)
    whole = jax.tree.map(lambda x: TensorSpec("", x.shape, str(x.dtype)), state)
    of_state = label_param_shaped(state, params, of_params, whole)
    init = _partition(plan, optimizer.init, (of_params,), of_state, state)
    operands = of_params, of_state, of_params
    updated = jax.eval_shape(optimizer.update, params, state, params)
    update = _partition(plan, optimizer.update, operands, operands[:2], updated)

    # XLA merges independent collectives, and the certificate could then not tell the
    # optimizer's from their neighbours. The barriers make them wait for each other.
    def update_shards(gradients: Params, state: Tree, params: Params = None) -> Tree:
        are_read = [tensor.needs_gradient for tensor in plan.tensors]
        gradients, (state, params) = add_barrier(gradients, are_read, (state, params))
        updates, state = update(gradients, state, params)
        return add_barrier(updates, [x.is_updated for x in plan.tensors], state)

    return optax.GradientTransformation(init, update_shards)


def _partition(
    plan: Plan,
    function: Callable[..., Tree],
    operands: Tree,
    results: Tree,
    shapes: Tree,
) -> Callable[..., Tree]:
    """Turns a function of whole arrays into one of a device's shards.

    Args:
        plan: Has the mesh, and the axes that XLA partitions.
        function: Knows of neither shards nor their padding.
        operands: A `TensorSpec` for each array of its arguments.
        results: One for each array that it returns.
        shapes: Those arrays' shapes and dtypes.
    """
    sizes, loose = plan.axis_sizes, plan.loose_axes

    def pad(x: jax.Array, tensor: TensorSpec) -> Any:
        return resize_array(jnp.asarray(x), find_padded_shape(tensor, sizes))

    def run_whole(*arrays: Tree) -> Tree:
        arrays = drop_dims(arrays, len(loose))
        arrays = jax.tree.map(lambda x, t: resize_array(x, t.shape), arrays, operands)
        return add_dims(jax.tree.map(pad, function(*arrays), results), len(loose))

    def describe_shard(x: Any, tensor: TensorSpec) -> jax.ShapeDtypeStruct:
        shape = (1,) * len(loose) + to_local_tensor(tensor, sizes).shape
        return jax.ShapeDtypeStruct(shape, x.dtype)

    callee = GlobalFunction(
        run_whole,
        XlaPartition(tuple(map(plan.axis, plan.update_axes))),
        name_update_scope(plan),
        jax.tree.map(lambda tensor: make_tensor_spec(loose, tensor), operands),
        jax.tree.map(lambda tensor: make_tensor_spec(loose, tensor), results),
        jax.tree.map(describe_shard, shapes, results),
    )

    def run(*shards: Tree) -> Tree:
        arrays = call_globally(callee, *add_dims(shards, len(loose)))
        return drop_dims(arrays, len(loose))

    return run
