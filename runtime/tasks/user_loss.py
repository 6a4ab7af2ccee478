"""Tests whether a user-defined loss can be computed on slices of a batch.

Data parallelism and gradient accumulation average the loss over slices of a batch, and
evaluation averages it over single examples. This is correct if the loss is a mean over
examples, or a `diamond.Mean`, whose sums and weights are added up separately. It is
silently wrong for, e.g., a contrastive loss. A signature does not reveal which case
applies, so before compilation the loss of small batches is compared numerically with
the losses of their examples, on real data if available and on random data.
"""

import itertools
import math
import warnings
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Jaxpr

from diamond.compiler.compat import dce_jaxpr, iter_inner_jaxprs, unwrap_jaxpr
from diamond.compiler.parallelism.pipeline import count_microbatches
from diamond.compiler.passes.begin_plan import make_mesh_axes
from diamond.compiler.step.global_batch import trace_gather_usage
from diamond.compiler.step.task import Batch, BatchShapes, Mean, Params, Task, split_aux
from diamond.compiler.step.weighted_loss import WEIGHT, with_weighted_loss
from diamond.dsl.vocabulary import Scheme
from diamond.runtime.data.dataset import make_batch_shapes
from diamond.runtime.tasks.losses import map_over_examples

NUM_EXAMPLES = 4  # per test batch
RELATIVE_TOLERANCE = 1e-3
NUM_DISTINCT = 16  # distinct examples to test, per array of a real batch
SPECIAL_TARGETS = (2, -1, -100)  # labels that losses often mask or reweight
MAX_PARAMETERS = 10**8  # larger models are not tested, as they may not fit one device
# Test parameters tile this many random numbers. It is prime so that matrix rows differ.
NOISE_SIZE = 4099
# Primitives that prevent the test. A batch and its single examples would sample
# different noise, and a while loop might never terminate on random parameters.
UNTESTABLE_PRIMITIVES = ("random_bits", "threefry2x32", "random_seed", "while")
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
ReadBatch = Callable[[], Mapping[str, Any]]


def check_user_loss(
    task: Task,
    exact_task: Task,
    scheme: Scheme,
    shapes: BatchShapes,
    read_batch: ReadBatch | None,
) -> Task:
    """Validates a user-defined loss and adapts the task to its return type.

    Warns if the loss does not decompose over examples but batches will be split.

    Args:
        task: Model and loss functions. The loss may return a scalar or a `Mean`,
            optionally paired with a dict `aux` of scalars to log.
        exact_task: The same task without bf16 rounding, which would mask differences.
        scheme: Training configuration, which determines how batches are split.
        shapes: Shapes and dtypes of a batch.
        read_batch: Returns a real batch, whose labels and masks make a better test than
            random ones. None if no data is available.

    Returns:
        A task whose `loss` returns a scalar. If the loss does not decompose, `is_joint`
        is set and evaluation uses full batches.

    Raises:
        ValueError: If the return type is unsupported, or the weight of a `Mean` depends
            on the parameters.
    """
    params = task.abstract_params()
    output = jax.eval_shape(task.loss, params, dict(shapes))
    task = _adapt_to_output(task, output)
    if task.weighted_loss is not None:
        _reject_learned_weights(task.weighted_loss, params, shapes)

    # A loss that calls `diamond.gather_batch` couples examples by design.
    gathered, is_nested = trace_gather_usage(task.loss, params, dict(shapes))
    if gathered:
        if is_nested and scheme.train.accumulate > 1:
            raise ValueError(
                "the loss gathers an array that depends on another gathered one, which "
                f"`accumulate = {scheme.train.accumulate}` does not support: pass only "
                "outputs of the model to `diamond.gather_batch`, or remove `accumulate`"
            )
        return _with_joint_loss(task._replace(differentiable_gathers=gathered))
    exact_task = _adapt_to_output(exact_task, output)
    if _is_mean_over_examples(exact_task, params, shapes, read_batch):
        return task
    _warn_if_batch_is_split(scheme)
    return _with_joint_loss(task)


def _adapt_to_output(task: Task, output: Any) -> Task:
    """Makes `task.loss` return a scalar, given the shapes of what it returns now."""
    if type(output) is tuple and len(output) == 2 and isinstance(output[1], dict):
        output, aux = output
        task = _with_aux(task, aux)
    match output:
        case Mean():
            return _with_weighted_loss(task)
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


def _with_joint_loss(task: Task) -> Task:
    """Adapts the evaluation of a task whose loss couples the examples of a batch."""

    def measure(params: Params, batch: Batch) -> dict[str, jax.Array]:
        # There is no per-example loss, so every example reports the loss of its batch.
        num_examples = len(next(iter(batch.values())))
        metrics = {"loss": task.loss(params, batch)}
        if task.loss_and_aux is not None:
            _, aux = task.loss_and_aux(params, batch)
            metrics |= aux
        return {name: jnp.full(num_examples, x) for name, x in metrics.items()}

    return task._replace(measure=measure, report=dict, is_joint=True)


def _warn_if_batch_is_split(scheme: Scheme) -> None:
    """Warns if a batch is split, for a loss that is not a mean over examples."""
    axes = make_mesh_axes(scheme)
    num_shards = math.prod(axis.size for axis in axes if axis.splits_batch)
    num_slices = num_shards * scheme.train.accumulate * count_microbatches(axes)
    if num_slices > 1:
        warnings.warn(
            "the loss of a batch is not the mean of its examples' losses, and it is "
            f"computed separately for each of {num_slices} parts of a batch: this "
            "trains differently than on one device. If the loss divides by a weight, "
            "return `diamond.Mean(sum, weight)`; if it compares examples, use "
            "`diamond.gather_batch`",
            stacklevel=5,
        )


def _with_aux(task: Task, aux: Mapping[str, Any]) -> Task:
    """Separates `loss` from `loss_and_aux` for a loss that returns `(loss, aux)`."""
    for name, value in aux.items():
        if not isinstance(value, jax.ShapeDtypeStruct) or value.shape != ():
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

    return task._replace(loss=loss, loss_and_aux=loss_and_aux)


def _with_weighted_loss(task: Task) -> Task:
    """Adapts a task whose loss returns a `Mean` to report `sum / weight`."""
    loss_and_aux: Callable[..., Any] = task.loss_and_aux or task.loss

    def measure(params: Params, batch: Batch) -> dict[str, jax.Array]:
        per_example = map_over_examples(loss_and_aux, params, batch)
        (totals, weights), aux = split_aux(per_example)
        return {"loss": totals, WEIGHT: weights.astype(totals.dtype), **aux}

    def report(means: dict[str, float]) -> dict[str, float]:
        metrics = dict(means)
        metrics["loss"] /= metrics.pop(WEIGHT) or 1.0
        return metrics

    return with_weighted_loss(task)._replace(measure=measure, report=report)


def _reject_learned_weights(
    loss: Callable[[Params, Batch], Mean], params: Params, shapes: BatchShapes
) -> None:
    """Rejects a `Mean` whose weight would need a gradient."""
    traced = jax.make_jaxpr(lambda *args: loss(*args).weight)(params, dict(shapes))
    # Dead code elimination reveals which inputs the weight uses, parameters first.
    _, is_input_used = dce_jaxpr(traced.jaxpr, [True])
    if any(is_input_used[: len(jax.tree.leaves(params))]):
        raise ValueError(
            "the weight of a `diamond.Mean` must not depend on the model: compute it "
            "from the batch alone"
        )


def _is_mean_over_examples(
    task: Task, params: Params, shapes: BatchShapes, read_batch: ReadBatch | None
) -> bool:
    """Returns whether the batch loss equals the mean per-example loss.

    A loss that cannot be tested is assumed to be such a mean.
    """
    if sum(leaf.size for leaf in jax.tree.leaves(params)) > MAX_PARAMETERS:
        return True

    def evaluate(noise: jax.Array, batch: Batch) -> tuple[Any, Any]:
        """Returns the batch loss and per-example metrics under random parameters."""
        random_params = jax.tree.map(
            lambda leaf: jnp.resize(noise, leaf.shape).astype(leaf.dtype), params
        )
        return task.loss(random_params, batch), task.measure(random_params, batch)

    shapes = make_batch_shapes(shapes, NUM_EXAMPLES)
    rng = np.random.default_rng(0)
    noise = rng.uniform(-0.5, 0.5, NOISE_SIZE).astype(np.float32)
    try:
        with jax.default_matmul_precision("highest"):
            traced = jax.jit(evaluate).trace(noise, dict(shapes))
    except Exception:  # e.g. a loss that hard-codes the batch size in a reshape
        return False
    if _is_untestable(unwrap_jaxpr(traced.jaxpr)):
        return True
    compiled = traced.lower().compile()
    for batch in _make_test_batches(rng, shapes, read_batch):
        batch_loss, metrics = jax.tree.map(np.asarray, compiled(noise, batch))
        if not np.isfinite(batch_loss):
            continue  # inconclusive
        means = {
            name: float(np.mean(values, dtype=np.float64))
            for name, values in metrics.items()
        }
        scale = max(abs(float(batch_loss)), float(np.max(np.abs(metrics["loss"]))))
        difference = abs(task.report(means)["loss"] - batch_loss)
        # Negating `<=` makes a NaN per-example loss count as a mismatch.
        if not difference <= RELATIVE_TOLERANCE * scale:
            return False
    return True


def _is_untestable(jaxpr: Jaxpr) -> bool:
    return any(
        equation.primitive.name in UNTESTABLE_PRIMITIVES
        or any(map(_is_untestable, iter_inner_jaxprs(equation)))
        for equation in jaxpr.eqns
    )


def _make_test_batches(
    rng: np.random.Generator, shapes: BatchShapes, read_batch: ReadBatch | None
) -> Iterator[dict[str, Any]]:
    """Yields batches of `NUM_EXAMPLES` examples, real ones before random ones."""
    if read_batch is not None:
        real_batch = {
            name: np.asarray(x, shapes[name].dtype) for name, x in read_batch().items()
        }
        for indices in _select_distinct_examples(rng, real_batch):
            yield {name: array[indices] for name, array in real_batch.items()}
    yield {name: _sample_array(rng, shape) for name, shape in shapes.items()}
    if read_batch is not None:
        return
    # One array at a time: special values in the inputs may make any loss infinite.
    integer_names = [
        name
        for name, shape in shapes.items()
        if jnp.issubdtype(shape.dtype, jnp.integer)
    ]
    for special_name, value in itertools.product(integer_names, SPECIAL_TARGETS):
        yield {
            name: _sample_array(rng, shape, value if name == special_name else 1)
            for name, shape in shapes.items()
        }


def _select_distinct_examples(
    rng: np.random.Generator, batch: Mapping[str, Any]
) -> np.ndarray:
    """Returns indices `[batches, NUM_EXAMPLES]` that cover varied values per array.

    The leading examples would be a poor test, because a batch may be sorted by class
    and a mask may affect only a few examples.
    """
    selected = []
    for array in batch.values():
        flat = array.reshape(len(array), -1)
        # A random projection reduces finding distinct rows to finding distinct scalars.
        projection = rng.uniform(0.5, 1.5, flat.shape[1]).astype(np.float32)
        _, distinct = np.unique(flat @ projection, return_index=True)
        positions = np.linspace(0, len(distinct) - 1, NUM_DISTINCT).astype(int)
        selected.append(distinct[positions])
    indices = rng.permutation(np.unique(np.concatenate(selected)))
    num_batches = math.ceil(len(indices) / NUM_EXAMPLES)
    return np.resize(indices, (num_batches, NUM_EXAMPLES))


def _sample_array(
    rng: np.random.Generator, shape: jax.ShapeDtypeStruct, nonzero: int = 1
) -> Any:
    """Samples floats in (0, 1) or integers in {0, nonzero}, as most losses accept."""
    if jnp.issubdtype(shape.dtype, jnp.floating):
        return rng.uniform(0.05, 0.95, shape.shape).astype(shape.dtype)
    integers = rng.integers(0, 2, shape.shape)
    # Force both values to occur, since a class weight cancels in a single-class batch.
    integers[0], integers[-1] = 0, 1
    return (integers * nonzero).astype(shape.dtype)
