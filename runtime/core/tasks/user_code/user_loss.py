"""Validates a user-defined loss, and adapts a task to what it returns.

The loss may return a scalar, a `diamond.Mean` or a sum of these, optionally paired with
a dict `aux` of such values to log.
"""

import contextlib
import math
from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp

from diamond.compiler.backend.compat import dce_jaxpr, iter_equations
from diamond.compiler.parallelism.pipeline import count_microbatches
from diamond.compiler.passes.begin_plan import make_mesh_axes
from diamond.compiler.plan import MeshAxis
from diamond.compiler.step.batch_tree import Template, unflatten_batch
from diamond.compiler.step.global_batch import trace_gather_usage
from diamond.compiler.step.mean import Mean, MeanSum, stack_terms
from diamond.compiler.step.task import (
    Batch,
    BatchShapes,
    Params,
    Task,
    override_gather,
    split_aux,
)
from diamond.compiler.step.weighted_loss import WEIGHT, with_weighted_loss
from diamond.compiler.step.xla_partition import find_partition
from diamond.dsl.vocabulary import Scheme
from diamond.runtime.base.console.hazards import note_hazard
from diamond.runtime.core.models.modes import Mode, evaluating, pass_mode
from diamond.runtime.core.tasks.losses import LossFn
from diamond.runtime.core.tasks.user_code.decomposition import (
    Coupled,
    ReadBatch,
    find_coupled,
)
from diamond.runtime.core.tasks.user_code.random_draws import (
    check_evaluation_draws,
    has_dropout,
)

# Keys that `metrics.jsonl` and evaluations already use, and that `aux` must avoid.
RESERVED_NAMES = (
    "evaluation",
    "examples_per_second",
    "loss",
    "seconds",
    "sent_bytes",
    "step",
    WEIGHT,
)


def adapt_loss(loss: LossFn, template: Template) -> LossFn:
    """Wraps a loss to take a flat batch, and to return each sum of means as one."""
    loss = pass_mode(loss)

    def adapted(model: Any, batch: Batch) -> Any:
        num_examples = len(batch[jax.tree.leaves(template)[0]])

        def stack(value: Any) -> Any:
            is_mean = isinstance(value, Mean | MeanSum)
            return stack_terms(value, num_examples) if is_mean else value

        output = loss(model, unflatten_batch(template, batch))
        if not _has_aux(output):
            return stack(output)
        return stack(output[0]), {name: stack(x) for name, x in output[1].items()}

    return adapted


def _has_aux(output: Any) -> bool:
    return type(output) is tuple and len(output) == 2 and isinstance(output[1], dict)


def check_user_loss(
    task: Task,
    exact_task: Task,
    scheme: Scheme,
    shapes: BatchShapes,
    read_batch: ReadBatch | None,
    mode: Mode,
) -> tuple[Task, list[str], set[str], Mode]:
    """Validates a user-defined loss and adapts the task to its return type.

    Notes a hazard if the loss is no mean over examples but batches will be split.

    Args:
        task: The model, with a loss from `adapt_loss`.
        exact_task: The same task without bf16 rounding, which would mask differences.
        scheme: Training configuration, which determines how batches are split.
        shapes: Shapes and dtypes of a batch.
        read_batch: Returns a real batch to test the loss on. None without data.
        mode: That in which the loss is evaluated, if it can be.

    Returns:
        A task whose `loss` returns a scalar, the names of the loss and of the values
        that it logs, those of them that are not means over examples, and the mode in
        which to evaluate it.

    Raises:
        ValueError: If the return type is unsupported, or the weight of a `Mean` depends
            on the parameters or on gathered examples.
    """
    params = task.abstract_params()
    trained = jax.jit(task.loss).trace(params, dict(shapes))
    wanted_mode = mode
    evaluated, mode = _trace_evaluation(task.loss, params, shapes, wanted_mode)
    output = jax.eval_shape(task.loss, params, dict(shapes))
    if len({jax.tree.structure(x) for x in (output, evaluated.out_info)}) > 1:
        raise ValueError(
            "the loss returns other values in an evaluation than in training: return "
            "the same kind of loss, and the same keys in `aux`, whatever `train` is"
        )
    if mode == wanted_mode:
        may_sample = mode == Mode.EVALUATION
        check_evaluation_draws(evaluated.jaxpr, shapes, may_sample=may_sample)
    else:
        note_hazard(
            "held_out_dropout",
            "the loss fails if the model is switched to evaluation, so held-out "
            "metrics use the model as in training and may be wrong: write "
            "`loss(model, batch, train=True)`, pass `train` to the model, and handle "
            "what it returns where `train` is false",
            is_sure=has_dropout(evaluated.jaxpr, shapes),
        )
    task = _adapt_to_output(task, output)
    _, aux = split_aux(output)
    names = ["loss", *aux]
    if task.weighted_loss is not None:
        _check_weights(task.weighted_loss, params, shapes)

    # A loss that calls `diamond.gather_batch` couples examples by design.
    gathered, is_nested = trace_gather_usage(task.loss, params, dict(shapes))
    if is_nested and scheme.train.accumulate > 1:
        raise ValueError(
            "the loss gathers an array that depends on another gathered one, which "
            f"`accumulate = {scheme.train.accumulate}` does not support; this "
            "is not built yet: pass only outputs of the model to "
            "`diamond.gather_batch`, or remove `accumulate`"
        )
    found = Coupled(set(), proven=set())
    if aux or not gathered:
        exact_loss = evaluating(mode)(exact_task.loss)
        found = find_coupled(exact_loss, names, params, shapes, read_batch)
    coupled = found.names | ({"loss"} if gathered else set())
    n = count_batch_parts(scheme, task)
    is_split, in_training = n > 1 and not gathered, found
    # Batch statistics would couple the examples, but Diamond pools those itself.
    if is_split and task.variables is None and _differ(trained.jaxpr, evaluated.jaxpr):
        in_training = find_coupled(exact_task.loss, names, params, shapes, read_batch)
    if is_split and "loss" in in_training.names:
        # Replicas with models of their own are meant to have batches of their own.
        axes = list_explicit_axes(scheme, task)
        num_models = math.prod(a.size for a in axes if a.splits_batch and a.is_loose)
        note_hazard(
            "split_loss",
            "the loss of a batch is not the mean of its examples' losses, and it is "
            f"computed separately for each of {n} parts of a batch: this trains "
            "differently than on one device. If the loss divides by a weight, return "
            "`diamond.Mean(sum, weight)`; if a term compares or pools examples, use "
            "`diamond.gather_batch`",
            is_sure=n > num_models and "loss" in in_training.proven,
        )
    return task._replace(differentiable_gathers=gathered), names, coupled, mode


def _trace_evaluation(
    loss: Callable[..., Any], params: Params, shapes: BatchShapes, mode: Mode
) -> tuple[Any, Mode]:
    """Returns the trace of a loss in an evaluation, and the mode that it allows.

    A loss without a switch may need what the model returns only in training, such as an
    auxiliary output. It then keeps the switches that it passes, or else all of them.
    """

    def trace(mode: Mode) -> tuple[Any, Mode]:
        return jax.jit(evaluating(mode)(loss)).trace(params, dict(shapes)), mode

    if mode != Mode.OVERRIDING:
        return trace(mode)
    for attempt in (Mode.OVERRIDING, Mode.EVALUATION):
        with contextlib.suppress(Exception):  # The user's code may fail in any way.
            return trace(attempt)
    return trace(Mode.TRAINING)


def _differ(*jaxprs: Any) -> bool:
    """Returns whether two traces have different operations."""
    one, other = (
        [equation.primitive for equation in iter_equations(jaxpr)] for jaxpr in jaxprs
    )
    return one != other


def list_explicit_axes(scheme: Scheme, task: Task) -> tuple[MeshAxis, ...]:
    """Returns the mesh's axes, except those over which XLA divides one call."""
    axes = make_mesh_axes(scheme)
    if partition := find_partition(axes, task):
        return tuple(axis for axis in axes if axis not in partition.axes)
    return axes


def count_batch_parts(scheme: Scheme, task: Task) -> int:
    """Returns how many separate calls of the loss share one batch."""
    axes = list_explicit_axes(scheme, task)
    num_shards = math.prod(axis.size for axis in axes if axis.splits_batch)
    return num_shards * scheme.train.accumulate * count_microbatches(axes)


def _adapt_to_output(task: Task, output: Any) -> Task:
    """Makes `task.loss` return a scalar, given the shapes of what it returns now."""
    if _has_aux(output):
        output, aux = output
        task = _with_aux(task, aux)
    match output:
        case Mean():
            return with_weighted_loss(task)
        case jax.ShapeDtypeStruct(shape=()):
            return task
        case jax.ShapeDtypeStruct():
            actual = f"an array of shape {output.shape}"
        case _:
            actual = type(output).__name__
    raise ValueError(
        "a loss must return one number, the mean over the batch's examples, or a "
        f"`diamond.Mean` of a sum and a weight, not {actual}; it can also return "
        "`(loss, aux)`, with a dict of numbers to log"
    )


def _with_aux(task: Task, aux: Mapping[str, Any]) -> Task:
    """Separates `loss` from `loss_and_aux` for a loss that returns `(loss, aux)`."""
    for name, value in aux.items():
        if not isinstance(value, Mean) and getattr(value, "shape", None) != ():
            raise ValueError(
                f"`{name}` in the `aux` of a loss must be one number, not {value}"
            )
        if name in RESERVED_NAMES:
            raise ValueError(
                f"`{name}` in the `aux` of a loss is already used in the log: choose "
                "another name"
            )
    loss_and_aux: Callable[..., Any] = task.loss

    def loss(params: Params, batch: Batch) -> Any:
        value, _ = split_aux(loss_and_aux(params, batch))
        return value

    logs_means = any(isinstance(value, Mean) for value in aux.values())
    return task._replace(loss=loss, loss_and_aux=loss_and_aux, logs_means=logs_means)


def _check_weights(
    loss: Callable[[Params, Batch], Mean], params: Params, shapes: BatchShapes
) -> None:
    """Rejects a `Mean` whose weight a device cannot compute from its own examples."""

    def compute_weight(marker: jax.Array, params: Params, batch: Batch) -> jax.Array:
        # The value is `x` either way, but now depends on `marker`.
        with override_gather(lambda x: jnp.where(marker, x, x)):
            return loss(params, batch).weight

    traced = jax.make_jaxpr(compute_weight)(True, params, dict(shapes))
    # Dead code elimination reveals which inputs the weight uses.
    _, (is_gathered, *is_input_used) = dce_jaxpr(traced.jaxpr, [True])
    if any(is_input_used[: len(jax.tree.leaves(params))]):
        raise ValueError(
            "the weight of a `diamond.Mean` must not depend on the model: compute it "
            "from the batch alone"
        )
    if is_gathered:
        raise ValueError(
            "the weight of a `diamond.Mean` comes from `diamond.gather_batch`, and so "
            "is that of the whole batch already: divide by it yourself"
        )
