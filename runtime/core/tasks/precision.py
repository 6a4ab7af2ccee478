"""Applies the `precision` setting to a task's model and loss functions.

* `fp32` needs no casts.
* `bf16` is mixed precision. Parameters are stored in float32 and rounded to bfloat16,
  along with the inputs, for each forward pass. The loss is returned in float32. A
  PyTorch model gets its inputs and buffers in float32, and rounds values only where
  they enter a product, as it would under `autocast`. Frozen parameters are rounded
  once, and stored in bfloat16.
* `fp64` promotes parameters and batches, and requires `jax_enable_x64`.
"""

import functools
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from flax import nnx

from diamond.compiler.kernels.precision import (
    cast_floats,
    round_to_bf16,
    widen_to_fp32,
)
from diamond.compiler.optimizers.muon.matrices import format_path
from diamond.compiler.step.mean import Mean
from diamond.compiler.step.task import Batch, Params, Task, declare_shapes, split_aux
from diamond.dsl.vocabulary.queries.groups import find_adapted_layer
from diamond.runtime.core.models import FunctionalModule, ModuleFactory
from diamond.runtime.core.tasks.tracing import inspect_module

# Parameter dtypes that a model may be constructed with, the preferred one first.
PARAMETER_DTYPES = {
    "bf16": ("float32",),
    "fp32": ("float32",),
    "fp64": ("float64", "float32"),
}


class PrecisionCasts(NamedTuple):
    """The dtype conversions around a forward pass.

    Attributes:
        params: Converts stored parameters to the compute dtype.
        inputs: Converts the arrays that a built-in loss passes to the model.
        batch: Converts a batch before it is passed to the loss.
        loss: Converts the loss value to the reported dtype.
    """

    params: Callable[[Params], Params]
    inputs: Callable[[Any], Any]
    batch: Callable[[Batch], Batch]
    loss: Callable[[jax.Array], jax.Array]


def make_precision_casts(
    precision: str, model: nnx.Module | ModuleFactory | None = None
) -> PrecisionCasts:
    """Returns the casts that a precision requires. A batch is never rounded.

    `model` is the user's model, or None for a built-in one.
    """

    def identity(value: Any) -> Any:
        return value

    if precision != "bf16":
        widen = widen_to_fp64 if precision == "fp64" else identity
        return PrecisionCasts(widen, widen, widen, identity)
    buffers = None if model is None else inspect_module(model, _list_torch_buffers)
    if buffers is None:
        return PrecisionCasts(round_to_bf16, round_to_bf16, identity, widen_to_fp32)

    # An evaluation passes the buffers in one tree with the parameters. A buffer may
    # hold the mean of a column of years, which must stay as exact as the years
    # themselves.
    def round_param(path: tuple[Any, ...], x: jax.Array) -> Any:
        names = _drop_indices(key.key for key in path)
        return x if names in buffers else round_to_bf16(x)

    round_params = functools.partial(jax.tree.map_with_path, round_param)
    return PrecisionCasts(round_params, identity, identity, widen_to_fp32)


def _list_torch_buffers(module: nnx.Module) -> set[tuple[str, ...]] | None:
    """Returns the paths of a PyTorch model's buffers, and None for any other model."""
    if not hasattr(module, "graph_model"):
        return None
    nodes = nnx.iter_graph(module)
    return {_drop_indices(path) for path, x in nodes if isinstance(x, nnx.BatchStat)}


def _drop_indices(path: Iterable[Any]) -> tuple[str, ...]:
    """Removes the numbers from a path, since a pipeline stacks its numbered blocks."""
    return tuple(name for name in map(str, path) if not name.isdigit())


def check_dtypes(model: FunctionalModule, precision: str) -> None:
    """Raises `ValueError` if a parameter's dtype is not allowed under `precision`."""
    allowed = PARAMETER_DTYPES[precision]
    for name, dtype in model.dtypes.items():
        if dtype not in allowed:
            raise ValueError(
                f"parameter `{name}` of the model has type {dtype}, but `precision = "
                f"{precision}` requires {allowed[0]}; mixed parameter dtypes are not "
                "supported"
            )


@functools.lru_cache(maxsize=32)  # so that tasks of one model share a compilation
def widen_init(
    base_init: Callable[[jax.Array], Params],
) -> Callable[[jax.Array], Params]:
    """Wraps an initializer to cast its result to float64."""

    def init(key: jax.Array) -> Params:
        if not jax.config.read("jax_enable_x64"):
            raise ValueError(
                "`precision = fp64` requires JAX's 64-bit mode: call "
                '`jax.config.update("jax_enable_x64", True)` first'
            )
        return widen_to_fp64(base_init(key))

    return init


def round_frozen(task: Task) -> Task:
    """Makes a task in mixed precision hold its frozen parameters in bf16."""
    mask_trained = task.optimizer_traits.mask_trained
    if mask_trained is None:
        return task

    def hold_all(params: Params, narrow: Callable[[Any], Any]) -> Params:
        def hold(keys: tuple[Any, ...], x: Any, is_trained: bool) -> Any:
            # A frozen adapter is only there to make its block like the others.
            is_adapter = find_adapted_layer(format_path(keys)) is not None
            return x if is_trained or is_adapter else narrow(x)

        return jax.tree.map_with_path(hold, params, mask_trained(params))

    def init(key: jax.Array) -> Params:
        return hold_all(task.init(key), round_to_bf16)

    # Equal blocks share these traces, and the model need not be built for its shapes.
    narrow_shape = functools.cache(functools.partial(jax.eval_shape, round_to_bf16))
    shapes = hold_all(task.abstract_params(), narrow_shape)
    return task._replace(init=declare_shapes(init, shapes))


def loss_in_bf16(
    fp32_loss: Callable[[Params, Batch], Any], casts: PrecisionCasts
) -> Callable[..., Any]:
    """Wraps a user-defined loss to round parameters and batches as `casts` say."""

    def loss(params: Params, batch: Batch) -> Any:
        output = fp32_loss(casts.params(params), casts.batch(batch))
        value, aux = split_aux(output)
        if isinstance(value, Mean):
            # The weight may be a large count, which bf16 cannot hold exactly.
            fp32_value, _ = split_aux(fp32_loss(params, batch))
            value = Mean(widen_to_fp32(value.sum), fp32_value.weight)
        else:
            value = widen_to_fp32(value)
        return (value, aux) if aux else value

    return loss


def widen_to_fp64(tree: Any) -> Any:
    """Casts the floating-point leaves to fp64."""
    return cast_floats(tree, jnp.float64)
