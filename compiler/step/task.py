"""The compiler's input: a model, a loss and an optimizer as pure functions.

The compiler has no knowledge of Flax modules or datasets. `runtime/core/tasks` converts
a built-in or user-defined model into a `Task`, whose functions act on nested dicts of
arrays and are written as if for one device. Optional fields enable features such as
model parallelism. `gather_batch` is a public helper for user-defined losses that
compare the examples of a batch.
"""

import contextlib
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextvars import ContextVar
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from diamond.compiler.kernels.quantized_matmul.packing import Packing
from diamond.compiler.optimizers.build import Numbers as Numbers
from diamond.compiler.optimizers.build import build_outer_optimizer
from diamond.compiler.parallelism.model_axes import UNSHARDED, ModelAxes
from diamond.compiler.parallelism.stages.stacked_blocks import BLOCKS, PipelineParts
from diamond.compiler.parallelism.whole_matrices import ParamLayout
from diamond.compiler.plan.cohort import COHORT as COHORT
from diamond.compiler.plan.roles import ArrayRole as ArrayRole
from diamond.compiler.plan.roles import (
    Combination,
    list_dims,
    make_role_finder,
)
from diamond.compiler.step.mean import Mean as Mean
from diamond.dsl.vocabulary import Call

Params = Any
Batch = Mapping[str, jax.Array]
BatchShapes = Mapping[str, jax.ShapeDtypeStruct]
LossFn = Callable[[Params, Batch], jax.Array]
OptimizerFactory = Callable[[ParamLayout], optax.GradientTransformation]
Metrics = dict[str, jax.Array]  # "loss" and any auxiliary outputs
PREDICTED = "diamond.predicted"  # key of the raw predictions in `Task.measure`
PENALTY = "diamond.penalty"  # key in `aux` of a term to add to a `Mean`, once divided
# Batch key of the token positions that experts route together, `[examples, groups, n]`.
ROUTING_GROUPS = "diamond.groups"
# Batch key of a weighted loss's factor K/W (see `weighted_loss.py`). It is repeated per
# example, so microbatching splits it like data.
FACTOR_KEY = "diamond.factor"
# These metrics have one value per device. Their means over the devices are the means
# over the replicas of |g|^2 before clipping, and of whether the step was skipped.
SQUARED_NORM, SKIPPED = "squared_grad_norm", "skipped_steps"
# The current implementation of `gather_batch`. A context variable lets the compiler
# swap it during tracing without changing the signature of the user's loss.
_gather: ContextVar[Callable[[jax.Array], jax.Array]] = ContextVar(
    "gather", default=lambda x: x
)
# A gather joins this many microbatches from each device along these mesh axes.
_gathered_parts: ContextVar[tuple[int, tuple[str, ...]]] = ContextVar(
    "gathered_parts", default=(1, ())
)
# The device groups over which the model that is being evaluated is sharded.
_measured_axes: ContextVar[ModelAxes] = ContextVar("measured_axes", default=UNSHARDED)


def gather_batch[T](outputs: T) -> T:
    """Gathers model outputs over the global batch, e.g. for a contrastive loss.

    A loss normally sees only one device's shard of the batch. The gather is
    differentiable. Outside a training step, such as in evaluation, it is the identity.

    Pass `gather_batch` only the model's outputs and the batch's arrays. The result
    matches a single device, and with `accumulate` it costs a further forward pass.
    Replicas that take local steps compare only their own examples. `pipeline` and
    `tensor` do not support such a loss on your own model.

    Args:
        outputs: A pytree of arrays, or of PyTorch's tensors, of shape
            `[local_batch, ...]`.

    Returns:
        The same pytree with arrays of shape `[global_batch, ...]`.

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

    def gather(x: Any) -> Any:
        is_torch = hasattr(x, "__torch_function__")
        return _gather.get()(x if is_torch else jnp.asarray(x))

    gathered: T = jax.tree.map(gather, outputs)
    return gathered


@contextlib.contextmanager
def override_gather(
    gather: Callable[[jax.Array], jax.Array], count: int = 1, axes: Sequence[str] = ()
) -> Iterator[None]:
    """Makes `gather_batch` apply `gather` to each array within this context.

    `gather` joins `count` parts of the batch from each device along the mesh `axes`.
    """
    token, parts_token = _gather.set(gather), _gathered_parts.set((count, tuple(axes)))
    try:
        yield
    finally:
        _gather.reset(token)
        _gathered_parts.reset(parts_token)


def count_gathered_parts() -> int:
    """Returns by what factor `gather_batch` now lengthens an array.

    PyTorch code is traced before it runs, and its trace needs the gathered shapes.
    """
    count, axes = _gathered_parts.get()
    return count * int(jax.lax.psum(1, axes))


@contextlib.contextmanager
def measure_shards(axes: ModelAxes) -> Iterator[None]:
    """Makes `Task.measure` take one device's shards of the parameters in this context.

    It still takes whole examples, and each device of a group gets the same results.
    """
    token = _measured_axes.set(axes)
    try:
        yield
    finally:
        _measured_axes.reset(token)


def get_measured_axes() -> ModelAxes:
    """Returns the device groups of the innermost `measure_shards`, if there is one."""
    return _measured_axes.get()


class ModelVariables(NamedTuple):
    """Describes a model's non-parameter state, such as batch statistics and RNG keys.

    Attributes:
        init: `key -> variables`, a nested dict of arrays.
        loss: Builds the training loss from the names of the mesh axes that pool batch
            statistics and the `ModelAxes`. The result maps `(params, variables, batch)`
            to `(loss or Mean, variables)`, and needs `EXAMPLE_INDICES` in the batch.
        start_next_step: `variables -> variables` with the random streams advanced.
        are_statistics: Pytree of bools that marks running batch statistics.
        has_local_statistics: Whether each replica normalizes over its local batch only.
        combinations: The `Combination` of each leaf, or None for one that is never
            written. By default, floats have `mean` and integers `equal`.
    """

    init: Callable[[jax.Array], Params]
    loss: Callable[..., Callable[[Params, Params, Batch], Any]]
    start_next_step: Callable[[Params], Params]
    are_statistics: Any
    has_local_statistics: bool = False
    combinations: tuple[Combination | None, ...] = ()

    @property
    def overwritten(self) -> tuple[int, ...]:
        """The positions of the leaves whose next value is their gradient."""
        return tuple(i for i, x in enumerate(self.combinations) if x == "gradient")


EXAMPLE_INDICES = "diamond.places"
"""Batch key of each example's index in the global batch, which seeds its dropout."""

WEIGHTS, NOISE_SCALES, KEYS = "diamond.weights", "diamond.noise", "diamond.keys"
"""Batch keys under `privacy`. A device takes the last two from its first row."""


def split_aux(value: Any) -> tuple[Any, dict[str, Any]]:
    """Normalizes a loss function's result, `loss` or `(loss, aux)`, to a pair.

    Example:
        >>> split_aux((0.5, {"accuracy": 0.9})), split_aux(0.5)
        ((0.5, {'accuracy': 0.9}), (0.5, {}))
    """
    # Not `isinstance`: a `Mean` is a tuple too.
    return value if type(value) is tuple else (value, {})


def add_penalty(value: Any, penalty: jax.Array) -> Any:
    """Adds a plain mean over the parts of a batch to `loss` or `(loss, aux)`."""
    loss, aux = split_aux(value)
    if isinstance(loss, Mean):
        return loss, {**aux, PENALTY: aux.get(PENALTY, 0) + penalty}
    loss = loss + penalty.astype(loss.dtype)
    return (loss, aux) if aux else loss


def collect_metrics(value: Any) -> Metrics:
    """Converts `loss` or `(loss, aux)` to one dict, in the dtype of the scalar loss."""
    loss, aux = split_aux(value)
    if PENALTY in (aux := dict(aux)):
        loss += aux.pop(PENALTY).astype(loss.dtype)
    # With the cast, counts and booleans can be averaged too.
    return {"loss": loss, **jax.tree.map(lambda x: jnp.asarray(x, loss.dtype), aux)}


class Predictions(NamedTuple):
    """`Task.measure` split into stages, so that an ensemble can combine outputs.

    Attributes:
        predict: `(params, batch) -> outputs`, of shape `[examples, ..., classes]` for
            classification and `[examples, ...]` for regression. For a user-defined
            loss, a tree of such arrays.
        output_metrics: `(outputs, batch) -> per-example metrics`.
        model_metrics: `(params, batch) -> metrics` that the model's layers report.
        are_logits: Whether outputs are logits, in which case `output_metrics` also
            accepts log-probabilities.
        may_vote: Whether it is known which outputs are classes, if any are.
        condense: What an ensemble calls in place of `predict`, or None. It may return a
            small stand-in for the logits, which has a method `average_members`.
    """

    predict: Callable[[Params, Batch], Any]
    output_metrics: Callable[[Any, Batch], Metrics]
    model_metrics: Callable[[Params, Batch], Metrics]
    are_logits: bool
    may_vote: bool = False
    condense: Callable[[Params, Batch], Any] | None = None


class BlockUse(NamedTuple):
    """How a training loss uses the parameters of the model's blocks.

    Attributes:
        obstacle: Why `configure_loop` cannot replace them, or "" if it can.
        is_deep: Whether there are enough blocks for a loop.
        late: Other layers that are read only after the blocks.
        path: Where the model has its blocks, such as `model/layers` (`block_paths.py`).
        number: How many they are, if the model can mark them (`LoopSettings`).
    """

    obstacle: str = "the model has no such list of modules"
    is_deep: bool = False
    late: tuple[str, ...] = ()
    path: str = BLOCKS
    number: int = 0


class OptimizerTraits(NamedTuple):
    """What is known of a task's optimizer, and what else it can do.

    Attributes:
        opaque: The optimizer for separate blocks, if only tracing it can tell what it
            freezes and whether it suits shards. None if the scheme describes it.
        for_shards: Builds it for a device that updates shards, with the same state.
            None if it serves as it is.
        rebuild: Builds it for a layout of shards, or None, with other `Numbers`.
        mask_trained: Maps parameters to a tree that is False for the frozen ones.
        learning_rate: Its schedule, if the scheme names one.
        describe: Returns what `explain` says of it.
        is_elementwise: Whether its rule is known not to depend on an array's shape.
        needs_whole: Whether it is known to give another result on shards, even in the
            form of `for_shards`.
        for_settings: Builds the one that another `train` block gives the same model.
        has_eval_params: Whether the model is read as `eval_params.py` describes.
    """

    opaque: optax.GradientTransformation | None = None
    for_shards: OptimizerFactory | None = None
    rebuild: Callable[..., optax.GradientTransformation] | None = None
    mask_trained: Callable[[Params], Any] | None = None
    learning_rate: optax.Schedule | None = None
    describe: Callable[..., str] = str
    is_elementwise: bool = False
    needs_whole: bool = False
    for_settings: Callable[..., optax.GradientTransformation] | None = None
    has_eval_params: bool = False


def refuse_pipeline_parts(*_: Any) -> PipelineParts:
    """Stands in for the `pipeline_parts` of a task whose model has no stages."""
    raise ValueError("the task was made for a scheme without a `pipeline`")


class Task(NamedTuple):
    """A model, a loss and an optimizer as device-agnostic pure functions.

    Attributes:
        init: `key -> params`, a nested dict of arrays.
        loss: `(params, batch) -> scalar mean loss`. Every array in a batch has a
            leading dim of examples.
        measure: `(params, batch) -> metrics` of shape `[examples]`, including "loss".
        report: Converts the means of `measure` to reported metrics, e.g. perplexity.
        optimizer: An optax transformation of the pytree that `init` returns.
        dims: Pytree with a tuple of logical dim names per parameter, such as
            `("embed", "mlp")`, or None if the names are unknown.
        roles: Those that a trace or a group has found, of parameters and variables.
            A pipeline's stacks have theirs beside those of the single blocks.
        module: `params -> callable model`, or None if there is no module.
        export: Converts parameters to the pytree layout of the user-facing module.
        sharded_loss: Builds the per-device loss for model-parallel device groups. None
            if the model has no sharded implementation.
        block_use: What the step may do with the model's blocks.
        whole_arrays: Those of a batch that a sharded loss reads with all their tokens.
        optimizer_traits: What is known of `optimizer`, and what else it can do.
        pipeline_parts: Builds the pipeline stages from the `ModelAxes` and the names of
            the axes that pool batch statistics. Only a task with `stage_blocks` has
            them, and the parameters of its model's blocks are stacked.
        predictions: `measure` split into stages. None for a user-defined loss, unless
            the scheme has an ensemble and the loss only calls the model once.
        routed_loss: The training loss of a mixture of experts on one device, with its
            balance term. It takes `ROUTING_GROUPS`. None for any other model.
        weighted_loss: `(params, batch) -> Mean`, whose quotients add up to `loss`. None
            if the loss is a plain mean over examples.
        loss_and_aux: `(params, batch) -> (loss or Mean, auxiliary metrics)`. None if
            there are no auxiliary metrics.
        logs_means: Whether an auxiliary metric is a `Mean`.
        score: Optional host function `(outputs, batch, loss) -> metrics` for metrics
            that are not means over examples. It gets all held-out examples, with the
            outputs that `measure` returned under the key `PREDICTED`.
        scored_names: The keys of what `score` returns.
        differentiable_gathers: For each array that the loss passes to `gather_batch`,
            whether it is differentiable with respect to the parameters.
        is_joint: Whether `measure` assigns every example the loss of its entire batch.
        measured_batch: The size of a batch, if it does so for any metric, or else 0.
        measures_like_loss: Whether `measure` uses the model only as the loss does, so
            that it works with the same shards of it.
        measures_unrounded: Whether it reads fp32 parameters even under bf16.
        has_own_derivatives: Whether the loss or the model takes a derivative itself.
        batch_template: The user's tree for a batch, or None for a flat dict.
        site_examples: Training set size of each federated site. Empty if all replicas
            sample from the same data.
        variables: The model's non-parameter state, or None. If set, `loss`, `measure`
            and `module` run in evaluation mode and take the parameters and variables
            merged into one pytree.
        load_weights: Optionally replaces freshly initialized parameters or variables
            with pretrained ones, keeping their shardings. Called outside `jit`, also
            with sharded `ShapeDtypeStruct`s.
        exchanged: The only parameters that have a gradient, by path, if the host
            updates the others between steps.
        tables: The paths of the embedding tables. In place of each, the losses accept
            a `RowSubset`.
        row_finder: `make_task_finder`, for an engine that must not import the compiler.
        measures_norm: Whether a step also reports the gradient's norm, for a run's log.
            That takes one more pass over the gradient (see `clipping.py`).
        bottleneck_width: The values of a token that pass between a pipeline's stages,
            if the model has bottlenecks.
        stage_blocks: The blocks of each chunk in the model's order, if it is stacked.
        prefers_tiles: Whether a CPU should take the gradient of a few examples at a
            time (see `accumulation.py`). The loss must then be a plain mean over the
            examples, whose tokens are the array `x`.
        packings: The layout of each frozen kernel that is packed into few bits, by its
            path in the result of `export`, in which no blocks are stacked.
        annotations: For each dim of a parameter, the names that Flax's annotation gives
            it, which may be mesh axes. The paths are as in `packings`.
        is_unpadded: Whether a parameter stays whole if the devices divide no dim of it.
        layer_dims: The dim that counts the blocks, by the path of each stacked
            parameter that ZeRO must shard along another, such as those of a `scan`.
        route: Computes `function(model, params, batch)` from `(function, params,
            batch)`, if the blocks of that `FunctionalModule` are found in its trace.
    """

    init: Callable[[jax.Array], Params]
    loss: LossFn
    measure: Callable[[Params, Batch], Metrics]
    report: Callable[[dict[str, float]], dict[str, float]]
    optimizer: optax.GradientTransformation
    dims: Any
    roles: Mapping[str, ArrayRole] = {}
    module: Callable[[Params], Any] | None = None
    export: Callable[[Params], Any] = lambda params: params
    sharded_loss: Callable[[ModelAxes], LossFn] | None = None
    optimizer_traits: OptimizerTraits = OptimizerTraits()
    pipeline_parts: Callable[..., PipelineParts] = refuse_pipeline_parts
    predictions: Predictions | None = None
    routed_loss: Callable[[Params, Batch], Any] | None = None
    weighted_loss: Callable[[Params, Batch], Mean] | None = None
    loss_and_aux: Callable[[Params, Batch], tuple[Any, dict[str, Any]]] | None = None
    logs_means: bool = False
    score: Callable[[Any, Any, float], dict[str, float]] | None = None
    scored_names: tuple[str, ...] = ()
    differentiable_gathers: tuple[bool, ...] = ()
    is_joint: bool = False
    measured_batch: int = 0
    measures_like_loss: bool = True
    measures_unrounded: bool = False
    has_own_derivatives: bool = False
    batch_template: Any = None
    site_examples: tuple[int, ...] = ()
    variables: ModelVariables | None = None
    load_weights: Callable[[Params], Params] | None = None
    block_use: BlockUse = BlockUse()
    whole_arrays: tuple[str, ...] = ()
    exchanged: tuple[str, ...] | None = None
    tables: tuple[str, ...] = ()
    row_finder: Callable[..., Callable[[Any], dict[str, Any]]] | None = None
    measures_norm: bool = False
    bottleneck_width: int | None = None
    stage_blocks: tuple[int, ...] = ()
    prefers_tiles: bool = False
    packings: Mapping[str, Packing] = {}
    is_unpadded: bool = False
    annotations: Mapping[str, tuple[tuple[str, ...], ...]] = {}
    layer_dims: Mapping[str, int] = {}
    route: Callable[..., Any] | None = None

    @property
    def whole_dims(self) -> Mapping[str, int]:
        """The `layer_dims` that ZeRO does not shard, which an older run may do."""
        return {} if self.is_unpadded else self.layer_dims

    @property
    def training_loss(self) -> Callable[[Params, Batch], Any]:
        """The most informative form of a stateless model's loss on one device."""
        return self.routed_loss or self.loss_and_aux or self.weighted_loss or self.loss

    @property
    def has_sharded_layers(self) -> bool:
        """Whether the model shards itself, and needs no partitioner of XLA."""
        return self.sharded_loss is not None

    @property
    def gathers_batch(self) -> bool:
        """Whether the loss calls `gather_batch`."""
        return bool(self.differentiable_gathers)

    @property
    def measures_batches(self) -> bool:
        """Whether an evaluation depends on how the examples are cut into batches."""
        return bool(self.measured_batch)

    def with_optimizer(
        self, optimizer: optax.GradientTransformation, *, needs_whole: bool = False
    ) -> Task:
        """Returns the task with one optimizer for whole parameters and for shards."""
        traits = self.optimizer_traits._replace(
            for_shards=None, needs_whole=needs_whole
        )
        return self._replace(optimizer=optimizer, optimizer_traits=traits)

    def build_outer(self, call: Call, num_rounds: int) -> optax.GradientTransformation:
        """Returns the outer optimizer that `call` describes, for this model."""
        find_role = make_role_finder(self.roles, list_dims(self.dims))
        return build_outer_optimizer(call, num_rounds, find_role)

    def make_unsharded_parts(self, statistics_axes: tuple[str, ...]) -> PipelineParts:
        """Returns the embedding, a block and the head of a pipeline, for one device."""
        return self.pipeline_parts(UNSHARDED, statistics_axes)

    def abstract_params(self) -> Params:
        """Returns the parameters' shapes and dtypes without initializing them."""
        return trace_init(self.init)


# Under `with KEEPS_PART(True)`, the caller of `init` keeps only some parameters, as the
# stage of a pipeline does. Unlike a `ContextVar`, this also keys the traces of `jit`.
KEEPS_PART: Any = jax.make_user_context(default_value=False)


# JAX would build the whole model again under each mesh, on which no shape depends.
_init_shapes = weakref.WeakKeyDictionary[Any, dict[bool, Params]]()


def trace_init(init: Callable[[jax.Array], Params]) -> Params:
    """Returns the result of `init(key)` as a pytree of `jax.ShapeDtypeStruct`."""
    known = _init_shapes.setdefault(init, {})
    is_wide = jax.config.read("jax_enable_x64")
    if is_wide not in known:
        # Even the key is abstract, so that no device is needed.
        shapes = jax.eval_shape(init, jax.eval_shape(lambda: jax.random.key(0)))
        if not jax.sharding.get_abstract_mesh().empty:
            return shapes  # Their shardings name that mesh.
        known[is_wide] = shapes
    return jax.tree.map(lambda x: x, known[is_wide])  # The caller may change its copy.


def declare_shapes[T](init: T, shapes: Params) -> T:
    """Tells `trace_init` the result of an initializer, and returns that initializer."""
    if jax.sharding.get_abstract_mesh().empty:  # Otherwise their shardings name it.
        _init_shapes[init] = {jax.config.read("jax_enable_x64"): shapes}
    return init


def resize_batch(shapes: BatchShapes, old_size: int, new_size: int) -> BatchShapes:
    """Returns the shapes of a batch of `new_size` shards instead of `old_size`."""
    return {
        name: jax.ShapeDtypeStruct(
            (x.shape[0] // old_size * new_size, *x.shape[1:]), x.dtype
        )
        for name, x in shapes.items()
    }


def make_zeros(shapes: Any) -> Any:
    """Returns zeros in the shapes and dtypes of a pytree, whatever its shardings."""
    return jax.tree.map(lambda x: jnp.zeros(x.shape, x.dtype), shapes)
