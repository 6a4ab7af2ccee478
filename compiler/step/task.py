"""What the compiler is given to train: pure functions over plain pytrees."""

import contextlib
from collections.abc import Callable, Iterator, Mapping
from contextvars import ContextVar
from typing import Any, NamedTuple, TypeVar

import jax
import jax.numpy as jnp
import optax

from diamond.compiler.parallelism.model_axes import ModelAxes
from diamond.compiler.parallelism.stages.stacked_blocks import PipelineParts

Params = Any
Batch = Mapping[str, jax.Array]
Metrics = dict[str, jax.Array]  # `loss`, and what a loss returns beside it
PREDICTED = "diamond.predicted"  # what `Task.measure` predicts, for `Task.score`
TokenGroups = tuple[tuple[int, ...], ...]
T = TypeVar("T")
_gather: ContextVar[Callable[[jax.Array], jax.Array]] = ContextVar(
    "gather", default=lambda x: x
)


class Mean(NamedTuple):
    """A weighted mean, returned by losses that do not divide by the number of examples.

    Use it with class weights, masks, or rows of different length. Sums and weights are
    added up over microbatches and devices and divided once, so that the loss of a batch
    does not depend on how it is cut up. Copies that train independently for some steps
    each divide by the weight of their own share. The weight must depend on the batch
    alone; if it is 0, so is the loss.

    Attributes:
        sum: The weighted sum of the losses; a scalar.
        weight: The sum of the weights; a scalar.

    Example:
        >>> import jax.numpy as jnp, diamond
        >>> def loss(model, batch):
        ...     squares = (model(batch["x"]) - batch["y"]) ** 2
        ...     mask = batch["mask"]
        ...     return diamond.Mean(jnp.sum(squares * mask), jnp.sum(mask))
        >>> x, mask = jnp.array([1.0, 2.0, 5.0]), jnp.array([1.0, 1.0, 0.0])
        >>> total, weight = loss(lambda x: x, {"x": x, "y": 0 * x, "mask": mask})
        >>> float(total / weight)
        2.5
    """

    sum: jax.Array
    weight: jax.Array


def gather_batch(outputs: T) -> T:
    """Returns a model's outputs for the whole batch, where a loss compares examples.

    A loss is called with a device's share of the batch. Use this for contrastive
    losses, which need the outputs of all others. Gradients go back through it. Outside
    of a training step, such as in an evaluation, it returns what it is given.

    Args:
        outputs: An array, or a tree of them, with the examples as first dim.

    Example:
        >>> import diamond
        >>> def loss(model, batch):
        ...     images, texts = diamond.gather_batch(model(batch["x"]))
        ...     scores = images @ texts.T
        ...     return jnp.mean(jax.nn.logsumexp(scores, axis=1) - jnp.diag(scores))
        >>> model = lambda x: (x, x)
        >>> f"{loss(model, {'x': 9 * jnp.eye(2)}):.4f}"
        '0.0000'
    """
    gathered: T = jax.tree.map(lambda x: _gather.get()(jnp.asarray(x)), outputs)
    return gathered


@contextlib.contextmanager
def override_gather(gather: Callable[[jax.Array], jax.Array]) -> Iterator[None]:
    """Lets `gather_batch` use a function for each array, while a loss is traced."""
    token = _gather.set(gather)
    try:
        yield
    finally:
        _gather.reset(token)


class ModelVariables(NamedTuple):
    """What a model carries from step to step beside its parameters.

    Batch statistics, the keys of random streams, and whatever else its layers write.

    Attributes:
        init: Key -> the variables before the first step, a nested dict of arrays.
        loss: (names of mesh axes, the groups that cut layers up) -> the loss in
            training: (parameters, variables, batch) -> (what `Task.loss` or
            `Task.weighted_loss` returns, variables afterwards). Batch statistics are
            those of the examples of all devices along these axes. The batch has
            `EXAMPLE_INDICES` among its arrays.
        start_next_step: Variables -> the same, whose random numbers are new ones.
        are_statistics: Variables' tree with a bool a leaf: whether it is a running
            average of batch statistics.
        has_local_statistics: Whether each copy normalizes by its own share of the
            batch.
    """

    init: Callable[[jax.Array], Params]
    loss: Callable[..., Callable[[Params, Params, Batch], Any]]
    start_next_step: Callable[[Params], Params]
    are_statistics: Any
    has_local_statistics: bool = False


EXAMPLE_INDICES = "diamond.places"
"""The array of a batch that says where its examples stand in the global batch."""


def split_aux(value: Any) -> tuple[Any, dict[str, Any]]:
    """Splits what a loss returned, `(loss, aux)` or the loss alone.

    Example:
        >>> split_aux((0.5, {"accuracy": 0.9})), split_aux(0.5)
        ((0.5, {'accuracy': 0.9}), (0.5, {}))
    """
    # Not `isinstance`: a `Mean` is a tuple too.
    return value if type(value) is tuple else (value, {})


class Predictions(NamedTuple):
    """What a model predicts, apart from how it is judged.

    Attributes:
        predict: (parameters, batch) -> `[examples, ..., classes]`, or numbers
            `[examples, ...]`.
        output_metrics: (what was predicted, batch) -> what `Task.measure` gives of it.
        model_metrics: (parameters, batch) -> what `Task.measure` gives beside, of the
            model
            itself.
        are_logits: Whether predictions are logits; any logarithms of probabilities
            then do as well.
    """

    predict: Callable[[Params, Batch], jax.Array]
    output_metrics: Callable[[jax.Array, Batch], dict[str, jax.Array]]
    model_metrics: Callable[[Params, Batch], dict[str, jax.Array]]
    are_logits: bool


class Task(NamedTuple):
    """A model, a loss and an optimizer as pure functions, knowing no devices.

    Attributes:
        init: Key -> parameters, a nested dict of arrays.
        loss: (parameters, batch) -> scalar mean loss. Every array of a batch has the
            examples as its first dim.
        measure: (parameters, batch) -> a dict of arrays `[examples]`, one entry a
            metric, `loss` among them.
        report: Means of what `measure` gives -> the metrics that people read, such
            as `accuracy` or `perplexity`.
        optimizer: An optax transformation of parameters as `init` makes them.
        module: Parameters -> the model that holds them, to call or to export; None
            where there is no such thing.
        export: Parameters -> the same as people get them, in the module's own tree.
        user_optimizer: The caller's own, for the tree of the caller's own model, of
            which `optimizer` is made; None where the scheme names it.
        is_optimizer_named: Whether `user_optimizer` only freezes parameters, and leaves
            the others to the optimizer that the scheme names.
        dims: Parameters' tree with a tuple of logical dim names a leaf, such as
            `("embed", "mlp")`; None where no names are known.
        sharded_loss: The groups that cut layers up -> the loss of one device's part of
            the parameters; None where the model cannot be cut so.
        pipeline_parts: (the groups that cut layers up, names of the axes over which
            batch statistics are taken) -> one device's part of the model as stages of a
            pipeline, whose blocks then are stacked in the parameters;
            None where it is not made for one.
        predictions: `measure` in two; None where the loss is the caller's own.
        routed_loss: (parameters, batch, places in a row of tokens, group by group) ->
            `loss`, with mixtures of experts that route each group by itself; None
            where the loss is the caller's own.
        weighted_loss: (parameters, batch) -> the `Mean` of which `loss` is the
            quotient; None where `loss` is a mean over examples.
        loss_and_aux: (parameters, batch) -> (what `loss` or `weighted_loss` returns,
            other numbers to log by their names); None where there are none.
        score: (what `measure` predicts for all examples, their targets, their loss) ->
            metrics that are no means over examples, on the host; None where there are
            none.
        gathered: For each array that the loss passes to `gather_batch`, whether it has
            a gradient by the parameters.
        is_joint: Whether `measure` gives each example the loss of its whole batch.
        site_examples: The number of examples to train on of each site; empty where all
            copies draw from all examples.
        variables: What the model carries beside its parameters; None where it has
            nothing such. `loss`, `measure` and `module` then are those of the model in
            evaluation, and take them in one tree with the parameters.
        start: Drawn parameters, or other variables -> those to start from, which lie on
            the same devices; called outside of `jit`. None where they are as drawn.
    """

    init: Callable[[jax.Array], Params]
    loss: Callable[[Params, Batch], jax.Array]
    measure: Callable[[Params, Batch], dict[str, jax.Array]]
    report: Callable[[dict[str, float]], dict[str, float]]
    optimizer: optax.GradientTransformation
    dims: Any
    module: Callable[[Params], Any] | None = None
    export: Callable[[Params], Any] = lambda params: params
    sharded_loss: Callable[[ModelAxes], Callable[[Params, Batch], jax.Array]] | None = (
        None
    )
    user_optimizer: optax.GradientTransformation | None = None
    is_optimizer_named: bool = False
    pipeline_parts: Callable[..., PipelineParts] | None = None
    predictions: Predictions | None = None
    routed_loss: Callable[[Params, Batch, TokenGroups], jax.Array] | None = None
    weighted_loss: Callable[[Params, Batch], Mean] | None = None
    loss_and_aux: Callable[[Params, Batch], tuple[Any, dict[str, Any]]] | None = None
    score: Callable[[Any, Any, float], dict[str, float]] | None = None
    gathered: tuple[bool, ...] = ()
    is_joint: bool = False
    site_examples: tuple[int, ...] = ()
    variables: ModelVariables | None = None
    start: Callable[[Params], Params] | None = None


BatchShapes = Mapping[str, jax.ShapeDtypeStruct]
