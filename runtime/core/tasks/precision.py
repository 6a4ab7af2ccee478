"""Applies the `precision` setting to a task's model and loss functions.

* `fp32` needs no casts.
* `bf16` is mixed precision. Parameters are stored in float32 and rounded to bfloat16,
  along with the inputs, for each forward pass, unless their role keeps them exact. The
  loss is returned in float32. A PyTorch model gets its inputs in float32, and rounds
  values only where they enter a product, as it would under `autocast`. Frozen
  parameters are rounded once, and stored in bfloat16.
* `fp64` promotes parameters and batches, and requires `jax_enable_x64`.
"""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from diamond.compiler.kernels.precision import (
    cast_floats,
    round_to_bf16,
    widen_to_fp32,
)
from diamond.compiler.plan.roles import Roles, format_path
from diamond.compiler.step.mean import Mean
from diamond.compiler.step.task import Batch, Params, Task, declare_shapes, split_aux
from diamond.dsl.vocabulary.queries.groups import find_adapted_layer
from diamond.runtime.core.models import FunctionalModule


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

    def keep_exact(self, roles: Roles) -> PrecisionCasts:
        """Returns casts that leave the arrays alone whose roles say so."""
        exact = {path for path, role in roles.items() if role.is_exact}

        def cast(tree: Params) -> Params:
            def choose(keys: tuple[Any, ...], x: Any, rounded: Any) -> Any:
                return x if format_path(keys) in exact else rounded

            return jax.tree.map_with_path(choose, tree, round_to_bf16(tree))

        return self._replace(params=cast) if exact else self


def make_precision_casts(
    precision: str, *, rounds_inputs: bool = True
) -> PrecisionCasts:
    """Returns the casts that a precision requires. A batch is never rounded."""

    def identity(value: Any) -> Any:
        return value

    if precision != "bf16":
        widen = widen_to_fp64 if precision == "fp64" else identity
        return PrecisionCasts(widen, widen, widen, identity)
    inputs = round_to_bf16 if rounds_inputs else identity
    return PrecisionCasts(round_to_bf16, inputs, identity, widen_to_fp32)


def make_stored_init(
    model: FunctionalModule, precision: str
) -> Callable[[jax.Array], Params]:
    """Returns a model's initializer, with parameters in the type of the state's.

    Widening those that are narrower, such as weights in bf16, loses nothing.

    Raises:
        ValueError: If a parameter is wider.
    """
    if precision == "fp64":
        return widen_init(model.init, "float64")
    for name, dtype in model.dtypes.items():
        if dtype.itemsize > 4:
            raise ValueError(
                f"parameter `{name}` of the model has type {dtype}, but `precision = "
                f"{precision}` trains in float32: write `precision = fp64`, or make it "
                "in float32"
            )
    is_wide = all(dtype == "float32" for dtype in model.dtypes.values())
    return model.init if is_wide else widen_init(model.init, "float32")


@functools.lru_cache(maxsize=32)  # so that tasks of one model share a compilation
def widen_init(
    base_init: Callable[[jax.Array], Params], dtype: str
) -> Callable[[jax.Array], Params]:
    """Wraps an initializer to cast the floats of its result."""

    def init(key: jax.Array) -> Params:
        if dtype == "float64" and not jax.config.read("jax_enable_x64"):
            raise ValueError(
                "`precision = fp64` requires JAX's 64-bit mode: call "
                '`jax.config.update("jax_enable_x64", True)` first'
            )
        return cast_floats(base_init(key), dtype)

    return init


def round_frozen(task: Task) -> Task:
    """Makes a task in mixed precision hold its frozen parameters in bf16."""
    mask_trained = task.optimizer_traits.mask_trained
    if mask_trained is None:
        return task

    def hold_all(params: Params, narrow: Callable[[Any], Any]) -> Params:
        def hold(keys: tuple[Any, ...], x: Any, is_trained: bool) -> Any:
            # A frozen adapter is only there to make its block like the others.
            is_adapter = find_adapted_layer(path := format_path(keys)) is not None
            is_exact = path in task.roles and task.roles[path].is_exact
            return x if is_trained or is_adapter or is_exact else narrow(x)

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
