"""Checks whether a loss of the caller's own may be taken of parts of a batch.

Devices and microbatches take the loss of their share of a batch, and an evaluation that
of single examples. This is right where the loss of a batch is the mean of its examples'
losses, and for `diamond.Mean`, whose sums and weights add up. Nothing in a function's
signature tells that, so the loss of a few examples together is compared with their
losses one by one: on distinct examples of a real batch, where there is one, and on
random numbers.
"""

import itertools
import math
import warnings
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from diamond.compiler.compat import dce_jaxpr
from diamond.compiler.parallelism.stages.schedules import count_microbatches
from diamond.compiler.passes.begin_plan import make_mesh_axes
from diamond.compiler.step.global_batch import find_gathered
from diamond.compiler.step.task import Batch, Mean, Params, Task, split_aux
from diamond.compiler.step.weighted_loss import WEIGHT, divide_by_weight
from diamond.dsl.vocabulary import Scheme

NUM_EXAMPLES = 4  # of a batch that the loss is tried on
RELATIVE_TOLERANCE = 1e-3
NUM_DISTINCT = 16  # examples with distinct values, for each array of a real batch
SPECIAL_TARGETS = (2, -1, -100)  # integers that losses often mask, or weigh apart
MAX_PARAMETERS = 10**8  # more may not fit on one device
# Random parameters repeat this many numbers; a prime, so that rows of a matrix differ.
NUM_RANDOM = 4099
RANDOM_PRIMITIVES = ("random_bits", "threefry2x32", "random_seed")
# Names in `metrics.jsonl` and in evaluations that `aux` cannot use.
LOGGED_NAMES = (
    "evaluation",
    "examples_per_second",
    "loss",
    "seconds",
    "sent_bytes",
    "step",
    WEIGHT,
)
WHILE_LOOP = " while["  # may never end on random parameters
Shapes = Mapping[str, jax.ShapeDtypeStruct]
ReadBatch = Callable[[], Mapping[str, Any]]


def check_user_loss(
    task: Task,
    exact_task: Task,
    scheme: Scheme,
    shapes: Shapes,
    read_batch: ReadBatch | None,
) -> Task:
    """Returns the task with its loss classified: a mean, a `diamond.Mean`, or neither.

    Warns if it is neither and the scheme takes a batch in several parts.

    Args:
        task: What is trained.
        exact_task: The same without rounding to bf16, which would hide differences.
        scheme: The scheme, which says in how many parts a batch is taken.
        shapes: Shapes and element types of a batch.
        read_batch: Reads a real batch, whose classes and masks tell more than random
            ones; None where there is no data.

    Raises:
        ValueError: If the loss returns anything else than a scalar or a `Mean`, or the
            weight of that depends on the parameters.
    """
    params = jax.eval_shape(task.init, jax.eval_shape(lambda: jax.random.key(0)))
    output = jax.eval_shape(task.loss, params, dict(shapes))
    if type(output) is tuple and len(output) == 2 and isinstance(output[1], dict):
        output, aux = output
        _check_aux(aux)
        task, exact_task = _with_aux(task), _with_aux(exact_task)
    if isinstance(output, Mean):
        _refuse_learned_weights(task, params, shapes)
        task, exact_task = _with_weighted_loss(task), _with_weighted_loss(exact_task)
    elif getattr(output, "shape", None) != ():
        is_array = isinstance(output, jax.ShapeDtypeStruct)
        name = type(output).__name__
        name = f"an array of shape {output.shape}" if is_array else name
        raise ValueError(
            "a loss must return one number, the mean over the batch's examples, or a "
            f"`diamond.Mean` of a sum and a weight, not {name}; it can also return "
            "`(loss, aux)`, with a dict of numbers to log"
        )
    gathered, is_nested = find_gathered(task.loss, params, dict(shapes))
    if gathered:
        task = task._replace(gathered=gathered)
        if is_nested and scheme.train.accumulate > 1:
            raise ValueError(
                "the loss gathers an array that depends on another gathered one, which "
                f"`accumulate = {scheme.train.accumulate}` does not support: pass only "
                "outputs of the model to `diamond.gather_batch`, or leave `accumulate` "
                "out"
            )
    elif _is_mean_over_examples(exact_task, params, shapes, read_batch):
        return task
    else:
        _warn_of_parts(scheme)

    def measure(params: Params, batch: Batch) -> dict[str, jax.Array]:
        num_examples = len(next(iter(batch.values())))
        metrics = {"loss": task.loss(params, batch)}
        if task.loss_and_aux is not None:
            metrics |= task.loss_and_aux(params, batch)[1]
        return {name: jnp.full(num_examples, x) for name, x in metrics.items()}

    return task._replace(measure=measure, report=dict, is_joint=True)


def _warn_of_parts(scheme: Scheme) -> None:
    """Warns if a batch is split, for a loss that is not a mean over examples."""
    axes = make_mesh_axes(scheme)
    members = math.prod(axis.size for axis in axes if axis.splits_batch)
    parts = members * scheme.train.accumulate * count_microbatches(axes)
    if parts > 1:
        warnings.warn(
            "the loss of a batch is not the mean of its examples' losses, and it is "
            f"computed separately for each of {parts} parts of a batch: this trains "
            "differently than on one device. If the loss divides by a weight, return "
            "`diamond.Mean(sum, weight)`; if it compares examples, use "
            "`diamond.gather_batch`",
            stacklevel=5,
        )


def _check_aux(aux: Mapping[str, Any]) -> None:
    """Refuses values that cannot be logged, and names that the log already has."""
    for name, value in aux.items():
        if getattr(value, "shape", None) != ():
            raise ValueError(
                f"`{name}` in the `aux` of a loss must be one number, not {value}"
            )
        if name in LOGGED_NAMES:
            raise ValueError(
                f"`{name}` in the `aux` of a loss is already used in the log: choose "
                "another name"
            )


def _with_aux(task: Task) -> Task:
    """Splits the loss of a task, which returns `(loss, aux)`."""
    loss_and_aux: Callable[..., Any] = task.loss

    def loss(params: Params, batch: Batch) -> Any:
        return split_aux(loss_and_aux(params, batch))[0]

    return task._replace(loss=loss, loss_and_aux=loss_and_aux)


def _with_weighted_loss(task: Task) -> Task:
    """Turns a task whose loss returns a `Mean` into one whose loss is its quotient."""
    loss_and_aux: Callable[..., Any] = task.loss_and_aux or task.loss

    def measure(params: Params, batch: Batch) -> dict[str, jax.Array]:
        singles = jax.tree.map(lambda array: array[:, None], dict(batch))
        each = jax.vmap(lambda one: loss_and_aux(params, one))(singles)
        (totals, weights), aux = split_aux(each)
        return {"loss": totals, WEIGHT: weights.astype(totals.dtype), **aux}

    def report(means: dict[str, float]) -> dict[str, float]:
        metrics = dict(means)
        metrics["loss"] /= metrics.pop(WEIGHT) or 1.0
        return metrics

    return divide_by_weight(task)._replace(measure=measure, report=report)


def _refuse_learned_weights(task: Task, params: Params, shapes: Shapes) -> None:
    """Refuses a `Mean` whose weight depends on parameters: it would need a gradient."""
    loss: Callable[..., Any] = task.loss
    traced = jax.make_jaxpr(lambda p, b: loss(p, b).weight)(params, dict(shapes))
    _, is_input_used = dce_jaxpr(traced.jaxpr, [True])
    if any(is_input_used[: len(jax.tree.leaves(params))]):
        raise ValueError(
            "the weight of a `diamond.Mean` is what the batch weighs, and this one "
            "hangs on the model: make it of the batch alone"
        )


def _is_mean_over_examples(
    task: Task, params: Params, shapes: Shapes, read_batch: ReadBatch | None
) -> bool:
    """Whether the loss of a few examples is the mean of their losses one by one.

    Where that cannot be told, the loss is trusted.
    """
    if sum(leaf.size for leaf in jax.tree.leaves(params)) > MAX_PARAMETERS:
        return True

    def evaluate(numbers: jax.Array, batch: Batch) -> tuple[Any, Any]:
        random_params = jax.tree.map(
            lambda leaf: jnp.resize(numbers, leaf.shape).astype(leaf.dtype), params
        )
        return task.loss(random_params, batch), task.measure(random_params, batch)

    shapes = {
        name: jax.ShapeDtypeStruct((NUM_EXAMPLES, *shape.shape[1:]), shape.dtype)
        for name, shape in shapes.items()
    }
    rng = np.random.default_rng(0)
    numbers = rng.uniform(-0.5, 0.5, NUM_RANDOM).astype(np.float32)
    try:
        with jax.default_matmul_precision("highest"):
            traced = jax.jit(evaluate).trace(numbers, dict(shapes))
    except Exception:  # a loss for whole batches only, which may reshape by their size
        return False
    if any(name in str(traced.jaxpr) for name in (*RANDOM_PRIMITIVES, WHILE_LOOP)):
        return True  # a batch and its examples draw different noise: no comparison
    compiled = traced.lower().compile()
    for batch in _make_test_batches(rng, shapes, read_batch):
        batch_loss, metrics = jax.tree.map(np.asarray, compiled(numbers, batch))
        if not np.isfinite(batch_loss):
            continue  # tells nothing
        means = {n: float(np.mean(v, dtype=np.float64)) for n, v in metrics.items()}
        scale = max(abs(float(batch_loss)), float(np.max(np.abs(metrics["loss"]))))
        difference = abs(task.report(means)["loss"] - batch_loss)
        # `not <=`, since the loss of a single example may be NaN.
        if not difference <= RELATIVE_TOLERANCE * scale:
            return False
    return True


def _make_test_batches(
    rng: np.random.Generator, shapes: Shapes, read_batch: ReadBatch | None
) -> Iterator[dict[str, Any]]:
    """Yields batches of few examples, real ones first."""
    if read_batch is not None:
        real = {n: np.asarray(x, shapes[n].dtype) for n, x in read_batch().items()}
        for indices in _select_distinct_examples(rng, real):
            yield {name: array[indices] for name, array in real.items()}
    yield {name: _draw_array(rng, shape) for name, shape in shapes.items()}
    if read_batch is None:
        # One array at a time: special values in the inputs may make any loss infinite.
        integers = [
            n for n, s in shapes.items() if jnp.issubdtype(s.dtype, jnp.integer)
        ]
        for special, value in itertools.product(integers, SPECIAL_TARGETS):
            yield {
                name: _draw_array(rng, shape, value if name == special else 1)
                for name, shape in shapes.items()
            }


def _select_distinct_examples(
    rng: np.random.Generator, batch: Mapping[str, Any]
) -> np.ndarray:
    """Returns indices `[batches, examples]` of examples that differ in each array.

    The first examples would not do: a batch may be sorted by class, and a mask may
    leave out few of its examples.
    """
    selected = []
    for array in batch.values():
        flat = array.reshape(len(array), -1)
        # Examples are equal where a random projection of them is.
        projection = rng.uniform(0.5, 1.5, flat.shape[1]).astype(np.float32)
        _, first = np.unique(flat @ projection, return_index=True)
        spaced = np.linspace(0, len(first) - 1, NUM_DISTINCT).astype(int)
        selected.append(first[spaced])
    indices = rng.permutation(np.unique(np.concatenate(selected)))
    num_batches = -(-len(indices) // NUM_EXAMPLES)
    return np.resize(indices, (num_batches, NUM_EXAMPLES))


def _draw_array(
    rng: np.random.Generator, shape: jax.ShapeDtypeStruct, one: int = 1
) -> Any:
    """Draws fractions, or integers that are 0 or `one`: most losses take 0 and 1."""
    if jnp.issubdtype(shape.dtype, jnp.floating):
        return rng.uniform(0.05, 0.95, shape.shape).astype(shape.dtype)
    integers = rng.integers(0, 2, shape.shape)
    # Both values occur: the weight of a class cancels out if all examples are of it.
    integers[0], integers[-1] = 0, 1
    return (integers * one).astype(shape.dtype)
