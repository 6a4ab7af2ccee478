"""The precision of a task: fp32, fp64, or bf16 with parameters kept in fp32."""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from diamond.compiler.parallelism.layers.precision import round_to_bf16, widen_to_fp32
from diamond.compiler.step.task import Batch, Mean, Params, Task, split_aux
from diamond.runtime.models import FunctionalModule
from diamond.runtime.tasks.user_pipeline import Rounding

# The dtypes that a model's own parameters may have; for fp64 fp32 is widened.
PARAMETER_DTYPES = {
    "bf16": ("float32",),
    "fp32": ("float32",),
    "fp64": ("float64", "float32"),
}


def make_rounding(precision: str, is_user_loss: bool) -> Rounding:
    """Returns the casts of `build_task` one by one, for the stages of a pipeline."""

    def keep(value: Any) -> Any:
        return value

    if precision == "bf16":
        # A loss of the language rounds what the model reads, and no targets.
        batch = (lambda b: round_to_bf16(dict(b))) if is_user_loss else keep
        return Rounding(round_to_bf16, batch, widen_to_fp32)
    widen = widen_to_fp64 if precision == "fp64" else keep
    return Rounding(widen, widen, keep)


def check_dtypes(model: FunctionalModule, precision: str) -> None:
    """Refuses a model whose parameters have a dtype that the precision excludes.

    Raises:
        ValueError: If one has.
    """
    allowed = PARAMETER_DTYPES[precision]
    for name, dtype in model.dtypes.items():
        if dtype not in allowed:
            raise ValueError(
                f"parameter `{name}` of the model has type {dtype}, and the scheme "
                f"asks for `precision = {precision}`: make it {allowed[0]}; parameters "
                "of mixed precision are not in this release"
            )


def compute_in_fp64(task: Task) -> Task:
    """Returns a task that widens its initial parameters and every batch to fp64."""

    def with_wide_batch(function: Callable[..., Any]) -> Callable[..., Any]:
        return lambda x, batch, *groups: function(x, widen_to_fp64(batch), *groups)

    predictions = task.predictions
    return task._replace(
        init=_widen_init(task.init),
        loss=with_wide_batch(task.loss),
        measure=with_wide_batch(task.measure),
        predictions=predictions
        and predictions._replace(
            predict=with_wide_batch(predictions.predict),
            output_metrics=with_wide_batch(predictions.output_metrics),
            model_metrics=with_wide_batch(predictions.model_metrics),
        ),
        routed_loss=task.routed_loss and with_wide_batch(task.routed_loss),
    )


@functools.lru_cache(maxsize=32)  # tasks of one model compile it once
def _widen_init(draw: Callable[[jax.Array], Params]) -> Callable[[jax.Array], Params]:
    def init(key: jax.Array) -> Params:
        if not jax.config.read("jax_enable_x64"):
            raise ValueError(
                "the scheme asks for `precision = fp64`, and JAX is without it: set "
                '`jax.config.update("jax_enable_x64", True)` first'
            )
        return widen_to_fp64(draw(key))

    return init


def compute_in_bf16(task: Task) -> Task:
    """Returns a task that rounds parameters and batches for the caller's own loss."""

    def measure(params: Params, batch: Batch) -> dict[str, jax.Array]:
        measured = task.measure(round_to_bf16(params), round_to_bf16(dict(batch)))
        return {name: widen_to_fp32(values) for name, values in measured.items()}

    def loss(params: Params, batch: Batch) -> Any:
        rounded = task.loss(round_to_bf16(params), round_to_bf16(dict(batch)))
        value, aux = split_aux(rounded)
        if isinstance(value, Mean):
            # The weight may be a large count, which bf16 cannot hold exactly.
            exact, _ = split_aux(task.loss(params, batch))
            value = Mean(widen_to_fp32(value.sum), exact.weight)
        else:
            value = widen_to_fp32(value)
        return (value, aux) if aux else value

    return task._replace(loss=loss, measure=measure)


def widen_to_fp64(tree: Any) -> Any:
    """Casts the floating-point leaves to fp64."""

    def cast(leaf: Any) -> Any:
        is_float = jnp.issubdtype(leaf.dtype, jnp.floating)
        return leaf.astype(jnp.float64) if is_float else leaf

    return jax.tree.map(cast, tree)
