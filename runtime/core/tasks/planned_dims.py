"""Applies the tensor-parallel sharding plan of a converted PyTorch model.

The plan marks one dim of some parameters (`external_models/graphs/tensor_plan.py`). A
parameter cannot carry that mark as the dim's name from the start, since Muon and LoRA
read its other name, and whether the dim can be sharded depends on the size of the axis.
"""

import math
from typing import Any

import jax
from flax import nnx

from diamond.compiler.passes.trace_task import list_block_paths
from diamond.compiler.plan import LAYERS
from diamond.compiler.plan.roles import format_path
from diamond.compiler.step.task import Task
from diamond.dsl.vocabulary.parallelism import Tensor
from diamond.dsl.vocabulary.queries.roles import iter_active_strategies
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.runtime.base.console.user_warnings import warn_user
from diamond.runtime.core.models import ModuleFactory
from diamond.runtime.core.tasks.tracing import inspect_module


def name_planned_dims(
    scheme: Scheme, model: nnx.Module | ModuleFactory, task: Task
) -> Task:
    """Gives each marked dim a name that `tensor` shards. `shard` rules override it."""
    tensor = next(iter_active_strategies(scheme, Tensor), None)
    if tensor is None:
        return task

    def find_marks(module: nnx.Module) -> dict[str, tuple[int, tuple[int, ...]]]:
        return {
            "/".join(map(str, path)): (dim, x.shape)
            for path, x in nnx.iter_graph(module)
            if isinstance(x, nnx.Param)
            and (dim := x.get_metadata().get("torch_sharded_dim")) is not None
        }

    axis, planned = tensor[0], inspect_module(model, find_marks)
    # A dim that the axis does not divide, such as an odd vocabulary, stays whole.
    marks = {
        k: dim for k, (dim, shape) in planned.items() if shape[dim] % axis.size == 0
    }
    if 2 * len(marks) < len(planned):
        common = math.gcd(*(shape[dim] for dim, shape in planned.values()))
        warn_user(
            f"`tensor over {axis.name}` leaves {len(planned) - len(marks)} of the "
            f"{len(planned)} tensors in the model's plan whole, since {axis.size} does "
            f"not divide their dims: a size that divides {common} would shard all"
        )

    def rename(keys: tuple[Any, ...], dims: tuple[str, ...]) -> tuple[str, ...]:
        path, is_stacked = format_path(keys), dims[:1] == (LAYERS,)
        # All blocks of a pipeline's stack are marked like the first.
        dim = marks.get(list_block_paths(task, path)[0] if is_stacked else path)
        if dim is None:
            return dims
        dim += is_stacked
        return (*dims[:dim], "mlp", *dims[dim + 1 :])

    dims = jax.tree.map_with_path(rename, task.dims, is_leaf=lambda x: type(x) is tuple)
    return task._replace(dims=dims)
