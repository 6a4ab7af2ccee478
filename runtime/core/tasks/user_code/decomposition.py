"""Tests whether the values of a user-defined loss can be computed on slices of a batch.

Data parallelism and gradient accumulation average the loss over slices of a batch, and
evaluation averages it over single examples. This is correct if the loss is a mean over
examples, or a `diamond.Mean`, whose sums and weights are added up separately. It is
silently wrong for, e.g., a contrastive loss or a logged RMSE. A signature does not
reveal which case applies, so before compilation the values of small batches are
compared numerically with those of their examples, on real data if available and on
random data. A small term hides from that test, so `example_sums` reads the trace too.
"""

import functools
import itertools
import math
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from diamond.compiler.backend.compat import iter_equations
from diamond.compiler.step.task import Batch, BatchShapes, Params
from diamond.runtime.core.data.dataset import make_batch_shapes
from diamond.runtime.core.tasks.user_code.example_sums import find_nonlinear
from diamond.runtime.core.tasks.user_code.user_measure import (
    measure_values,
    name_values,
    report_values,
    select_terms,
)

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
ReadBatch = Callable[[], Mapping[str, Any]]
TaskLoss = Callable[[Params, Batch], Any]


class Coupled(NamedTuple):
    """The values of a loss that are not means over examples.

    Attributes:
        names: All that cannot be taken for means.
        proven: Those of them that differed from their examples' mean on some batch.
    """

    names: set[str]
    proven: set[str]


def find_coupled(
    loss: TaskLoss,
    names: Collection[str],
    params: Params,
    shapes: BatchShapes,
    read_batch: ReadBatch | None,
) -> Coupled:
    """Returns the values of a loss that are not means over examples.

    Args:
        loss: `(params, batch) -> loss` or `-> (loss, aux)`, without bf16 rounding.
        names: "loss", and the keys of `aux`.
        params: Abstract parameters.
        shapes: Shapes and dtypes of a batch.
        read_batch: Returns a real batch, whose labels and masks make a better test than
            random ones. None if no data is available.
    """
    proven = _test_numerically(loss, names, params, shapes, read_batch)
    if proven is None:
        return Coupled(set(names), proven=set())
    suspected = set()
    if set(names) - proven:
        suspected = find_nonlinear(lambda *a: name_values(loss(*a)), params, shapes)
    return Coupled(proven | suspected, proven)


def _test_numerically(
    loss: TaskLoss,
    names: Collection[str],
    params: Params,
    shapes: BatchShapes,
    read_batch: ReadBatch | None,
) -> set[str] | None:
    """Like `find_coupled`. What cannot be tested is assumed to be a mean.

    The result is None if the loss does not even accept a batch of another size.
    """
    if sum(leaf.size for leaf in jax.tree.leaves(params)) > MAX_PARAMETERS:
        return set()

    def evaluate(noise: jax.Array, batch: Batch) -> tuple[Any, Any]:
        """Measures by batch and by example, under random parameters."""
        random_params = jax.tree.map(
            lambda leaf: jnp.resize(noise, leaf.shape).astype(leaf.dtype), params
        )
        measure = functools.partial(
            measure_values, functools.partial(loss, random_params), batch
        )
        return measure((), names), measure(names)

    def report(metrics: Mapping[str, Any]) -> dict[str, float]:
        means = {k: float(np.mean(x, dtype=np.float64)) for k, x in metrics.items()}
        return report_values(means)

    shapes = make_batch_shapes(shapes, NUM_EXAMPLES)
    rng = np.random.default_rng(0)
    noise = rng.uniform(-0.5, 0.5, NOISE_SIZE).astype(np.float32)
    try:
        with jax.default_matmul_precision("highest"):
            traced = jax.jit(evaluate).trace(noise, dict(shapes))
    except Exception:  # e.g. a loss that hard-codes the batch size in a reshape
        return None
    equations = iter_equations(traced.jaxpr)
    if any(each.primitive.name in UNTESTABLE_PRIMITIVES for each in equations):
        return set()
    compiled = traced.lower().compile()
    coupled = set()
    for batch in _make_test_batches(rng, shapes, read_batch):
        together, apart = jax.tree.map(np.asarray, compiled(noise, batch))
        expected, actual = report(together), report(apart)
        for name in names:
            if not math.isfinite(expected[name]):
                continue  # inconclusive
            largest = np.max(np.abs(select_terms(apart, name)))
            scale = max(abs(expected[name]), float(largest))
            # Negating `<=` makes a NaN for a single example count as a mismatch.
            if not abs(actual[name] - expected[name]) <= RELATIVE_TOLERANCE * scale:
                coupled.add(name)
    return coupled


def _make_test_batches(
    rng: np.random.Generator, shapes: BatchShapes, read_batch: ReadBatch | None
) -> Iterator[dict[str, Any]]:
    """Yields batches of `NUM_EXAMPLES` examples, real ones before random ones."""
    if read_batch is not None:
        batch = read_batch()  # It may also name its clients.
        real_batch = {
            name: np.asarray(batch[name], x.dtype) for name, x in shapes.items()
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
