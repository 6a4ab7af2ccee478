"""Finds problems with a user's data and metrics before the first step is taken."""

import contextlib
from collections.abc import Iterator

import jax
from jax.extend.core import Jaxpr

from diamond.compiler.compat import iter_inner_jaxprs
from diamond.compiler.program.batches import split_examples
from diamond.compiler.step.task import Task
from diamond.dsl.diagnostics.wording import join_words
from diamond.dsl.vocabulary import Train
from diamond.dsl.vocabulary.evaluation import is_lower_better
from diamond.dsl.vocabulary.tables import term_name
from diamond.runtime.data import Dataset
from diamond.runtime.data.dataset import make_batch_shapes
from diamond.runtime.data.user_datasets import FunctionDataset, count_held_out
from diamond.runtime.failures import InvalidSchemeError, format_reason
from diamond.runtime.tasks.tracing import trace_model_state
from diamond.runtime.training.engine import Engine
from diamond.runtime.training.skipped_batches import NonFiniteError

# A function that pads each batch to its longest example shows it within this many.
NUM_TRIED_BATCHES = 3
# Reported by Diamond itself, so that no user doubts which direction is better.
_KNOWN_METRICS = ("loss", "accuracy", "perplexity", "f1", "auroc", "r2")


def check_data(data: Dataset, task: Task, num_steps: int) -> None:
    """Raises if the first batches vary, or the held-out data cannot be evaluated."""
    shapes = data.example_shapes()
    if isinstance(data, FunctionDataset) and data.num_examples is None:
        for step in range(1, min(num_steps, NUM_TRIED_BATCHES)):
            data.batch_at(step)
    batch_size = next(iter(shapes.values())).shape[0]
    if not task.measures_batches:
        return
    batches = split_examples(count_held_out(data), batch_size, joins=True)
    if batches and (rest := len(batches[-1])) != batch_size:
        last_batch = make_batch_shapes(shapes, rest)
        try:
            jax.eval_shape(task.measure, trace_model_state(task), last_batch)
        except (TypeError, ValueError, IndexError) as error:
            raise InvalidSchemeError(
                f"the loss fails on the last {rest} held-out examples, which are not "
                f"one batch: hold out a multiple of {batch_size}, or take the batch "
                f"size from the arrays; {format_reason(error)}"
            ) from error


def try_evaluation(engine: Engine, data: Dataset, seed: int) -> None:
    """Evaluates the initial model, which runs the user's metrics on real outputs."""
    # A population may have no best member yet: a metric can be NaN before training.
    with contextlib.suppress(NonFiniteError):
        engine.evaluate(engine.init(jax.random.key(seed)), data.held_out())


def describe_narrow_arithmetic(data: Dataset, task: Task) -> Iterator[str]:
    """Warns if the model or the loss computes in a type that wraps around."""
    shapes = data.example_shapes()
    names = [
        n for n, x in shapes.items() if x.dtype.kind == "u" and x.dtype.itemsize < 4
    ]
    if not names:
        return

    def iter_result_types(jaxpr: Jaxpr) -> Iterator[object]:
        for equation in jaxpr.eqns:
            for inner in iter_inner_jaxprs(equation):
                yield from iter_result_types(inner)
            if equation.primitive.name in ("add", "sub", "mul", "neg", "integer_pow"):
                yield getattr(equation.outvars[0].aval, "dtype", None)

    jaxpr = jax.make_jaxpr(task.loss)(trace_model_state(task), shapes).jaxpr
    for dtype in dict.fromkeys(iter_result_types(jaxpr)):
        if suspects := [name for name in names if shapes[name].dtype == dtype]:
            yield (
                f"your code computes in {dtype}, the type of "
                f"{join_words(suspects, 'and')}, where 0 - 1 is a large number: cast "
                "to a float first"
            )


def describe_directions(train: Train) -> Iterator[str]:
    """Says which direction is taken as better, where a user's name has to tell."""
    for rule in (train.keep, train.stop):
        if rule is None or rule.better or rule.metric.endswith(_KNOWN_METRICS):
            continue
        if not is_lower_better(rule):
            yield (
                f"`{term_name(rule)}` takes a higher `{rule.metric}` as better; "
                "otherwise set `better = lower`"
            )
