"""The model, loss and optimizer that a user passes in from Python.

The Python API lets each of the three override its counterpart in the scheme (the
training configuration). `UserParts` carries these overrides, builds and validates the
resulting `Task`, and summarizes them as text for checkpoints, so that resuming with a
different model, loss or optimizer can be detected.
"""

import abc
import functools
import hashlib
import importlib.util
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

import jax
import optax
from flax import nnx

from diamond.compiler.backend.compat import (
    iter_equations,
    take_from_user_mesh,
)
from diamond.compiler.step.batch_tree import Template, name_nodes
from diamond.compiler.step.task import BatchShapes, Task
from diamond.dsl.diagnostics.wording import join_words
from diamond.dsl.vocabulary.losses import Loss
from diamond.dsl.vocabulary.plugins import PluginLoss, PluginModel
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.runtime.core.data import Dataset
from diamond.runtime.core.data.python.user_datasets import count_held_out
from diamond.runtime.core.data.rules import NEW_RUN, KeptRoles
from diamond.runtime.core.models import ModuleFactory
from diamond.runtime.core.models.array_trees import make_tree_factory
from diamond.runtime.core.models.modes import (
    choose_evaluation,
    evaluating,
    report_doubts,
)
from diamond.runtime.core.tasks.losses import LossFn
from diamond.runtime.core.tasks.task import make_task
from diamond.runtime.core.tasks.tracing import inspect_module
from diamond.runtime.core.tasks.user_code.decomposition import ReadBatch
from diamond.runtime.core.tasks.user_code.random_draws import (
    check_evaluation_draws,
    check_random_draws,
)
from diamond.runtime.core.tasks.user_code.user_evaluation import (
    LossEvaluation,
    add_evaluation,
)
from diamond.runtime.core.tasks.user_code.user_loss import adapt_loss, check_user_loss
from diamond.runtime.core.tasks.user_code.user_metrics import (
    Forward,
    UserMetric,
    add_score,
    check_user_metrics,
    keep_outputs,
    score_user_metrics,
)


class StoredModel(abc.ABC):
    """A function `rngs -> module` for a model that comes from files, and not code."""

    @abc.abstractmethod
    def describe(self) -> str:
        """Returns the text by which a checkpoint recognizes the model."""

    @abc.abstractmethod
    def fit_data(self, data: Dataset | None) -> Any:
        """Returns the model as it must be to train on this data."""

    @abc.abstractmethod
    def check_outputs(self, data: Dataset, loss: Loss) -> None:
        """Raises `ValueError` unless the model has the outputs that the data needs."""


class _SchemeLoss(functools.partial[Any]):
    """The function of a plugin loss, with the arguments that the scheme gives it."""


@dataclass(frozen=True, slots=True)
class UserParts:
    """Optional overrides of a scheme. A None field defers to the scheme.

    Attributes:
        model: An NNX module, or a function `rngs -> module`.
        loss: A function `(model, batch) -> loss`, returning a scalar or `diamond.Mean`.
        optimizer: An optax transformation.
        metrics: Functions `(outputs, batch) -> number` of all held-out examples.
        forward: A function `(model, batch) -> outputs` for the metrics.
    """

    model: nnx.Module | ModuleFactory | None = None
    loss: LossFn | None = None
    optimizer: optax.GradientTransformation | None = None
    metrics: Mapping[str, UserMetric] | None = None
    forward: Forward | None = None

    def with_plugins(self, scheme: Scheme) -> UserParts:
        """Fills unset fields with the scheme's plugins.

        Raises:
            ValueError: If the optimizer is PyTorch's, or the model is Linen's.
        """
        if hasattr(self.optimizer, "param_groups"):
            raise ValueError(
                "an optimizer of PyTorch cannot be compiled: name one in the scheme, "
                "as in `train { optimizer = adamw(lr = 1e-3) }`"
            )
        model = make_tree_factory(take_from_user_mesh(self.model))
        loss = self.loss
        if model is None and isinstance(scheme.model, PluginModel):
            model = _make_plugin_model(scheme.model, scheme.train.seed)
        if loss is None and isinstance(scheme.train.loss, PluginLoss):
            term = scheme.train.loss
            loss = _SchemeLoss(term.function, **term.arguments())
        return replace(self, model=model, loss=loss)

    @report_doubts()
    def make_task(
        self,
        scheme: Scheme,
        data: Dataset | None,
        shapes: BatchShapes,
        read_batch: ReadBatch | None,
        template: Template = None,
        *,
        cuts_blocks: bool = False,
        kept: KeptRoles = NEW_RUN,
    ) -> Task:
        """Builds the task and checks any user-defined parts against a batch.

        Args:
            scheme: Training configuration, which supplies the parts that are None.
            data: The opened dataset, or None if the user feeds batches directly.
            shapes: Shapes and dtypes of a batch.
            read_batch: Returns a real batch to test the loss on. None without data.
            template: The user's tree for a batch. By default, a flat dict.
            cuts_blocks: As for the function `make_task`.
            kept: Likewise.

        Raises:
            ValueError: If the model, data, loss and optimizer are incompatible.
        """
        template = {name: name for name in shapes} if template is None else template
        metrics = {} if self.metrics is None else self.metrics
        check_user_metrics(metrics)
        if self.forward is not None and (
            self.loss is None or not (metrics or scheme.train.metrics)
        ):
            raise ValueError(
                "`forward` gives `metrics` the outputs of a model with a user-defined "
                "`loss`: pass both, or omit it"
            )
        model = (
            self.model.fit_data(data)
            if isinstance(self.model, StoredModel)
            else self.model
        )
        build = functools.partial(
            make_task,
            data=data,
            model=model,
            shapes=shapes,
            cuts_blocks=cuts_blocks,
            kept=kept,
        )
        if self.model is None and not {"x", "y"} <= shapes.keys():
            raise ValueError(
                f"a built-in model needs the arrays `x` and `y`, but a batch has "
                f"{_list_names(shapes)}: use these names, or pass a custom `model`"
            )
        if self.loss is None:
            inputs = _find_inputs(template, shapes)
            if data is not None and isinstance(self.model, StoredModel):
                self.model.check_outputs(data, scheme.train.loss)
            task = build(scheme, optimizer=self.optimizer, inputs=inputs)
            if self.model is not None:
                _check_batch(task, shapes)
                task = task._replace(has_own_derivatives=_differentiates(task, shapes))
                check_random_draws(task, scheme, shapes)
            if metrics:
                score = score_user_metrics(metrics, template, None)
                task = add_score(keep_outputs(task), score, metrics, shapes)
            return task._replace(batch_template=template)
        loss, mode = adapt_loss(self.loss, template), choose_evaluation(self.loss)
        # The numerical test of the loss needs more precision than bf16 or int8 offers.
        task = exact_task = build(scheme, loss=loss, optimizer=self.optimizer)
        if self.model is not None:
            check_random_draws(task, scheme, shapes)
        precision = scheme.train.precision.replace("bf16", "fp32")
        exact_train = replace(scheme.train, precision=precision, products="none")
        if exact_train != scheme.train:
            exact_task = build(replace(scheme, train=exact_train), loss=loss)
        checked, names, coupled, mode = check_user_loss(
            task, exact_task, scheme, shapes, read_batch, mode
        )
        task = checked._replace(has_own_derivatives=_differentiates(task, shapes))
        num_held_out = (
            count_held_out(data) if data is not None and coupled - {"loss"} else 0
        )
        evaluation = LossEvaluation(
            evaluating()(loss),
            names,
            coupled,
            shapes,
            template,
            num_held_out,
            metrics,
            self.forward,
            mode,
        )
        return add_evaluation(task, scheme, evaluation)._replace(
            batch_template=template
        )

    def describe(self, task: Task) -> dict[str, str]:
        """Summarizes each override, keyed by the scheme setting that it replaces.

        A model is identified by its structure, a loss by its name, and an optimizer by
        the tree structure of its state. `digests.py` compares what they compute.
        """
        fields = {}
        if isinstance(self.model, StoredModel):
            fields["model"] = self.model.describe()
        elif self.model is not None:
            fields["model"] = inspect_module(self.model, describe_module)
        # A plugin loss is already recorded, with its arguments, as part of the scheme.
        loss = getattr(self.loss, "torch_loss", self.loss)
        if loss is not None and not isinstance(loss, _SchemeLoss):
            fields["train.loss"] = _describe_function(loss)
        if self.optimizer is not None:
            params = task.abstract_params()
            state = jax.tree.structure(jax.eval_shape(task.optimizer.init, params))
            fields["train.optimizer"] = (
                f"an optax transformation {_hash_text(str(state))}"
            )
        return fields


NO_USER_PARTS = UserParts()


def _make_plugin_model(term: PluginModel, seed: int) -> Any:
    """Returns the model of a function that is registered with `@diamond.model`.

    For Flax, that is a function from `rngs` to the module. A registered function that
    takes no `rngs` is called with PyTorch seeded, and returns its module.
    """
    if term.takes_rngs or importlib.util.find_spec("torch") is None:
        return term.make_module
    import torch

    with torch.random.fork_rng(devices=[]):  # All processes need the same weights.
        torch.manual_seed(seed)
        return term.function(**term.arguments())


def _list_names(shapes: BatchShapes) -> str:
    return join_words(sorted(shapes), "and")


def _find_inputs(template: Template, shapes: BatchShapes) -> Template:
    """Returns the part of a batch that a built-in loss passes to the model."""
    inputs = name_nodes(template).get("x")
    if inputs is None or "y" not in shapes:
        raise ValueError(
            "the scheme's loss compares the model's outputs for `x` with `y`, but a "
            f"batch has {_list_names(shapes)}: use these names, or pass a custom `loss`"
        )
    return inputs


def _check_batch(task: Task, shapes: BatchShapes) -> None:
    """Checks that a user-defined model can be traced with the built-in loss."""
    assert task.predictions is not None
    params = task.abstract_params()
    try:
        outputs = jax.eval_shape(task.predictions.predict, params, dict(shapes))
        if not isinstance(outputs, jax.ShapeDtypeStruct):
            raise ValueError(
                f"it returns a {type(outputs).__name__}, and the scheme's loss needs "
                "one array: pass a custom `loss`"
            )
        jax.eval_shape(task.loss, params, dict(shapes))
    except (TypeError, ValueError) as error:
        arrays = [f"{name} {x.dtype}{list(x.shape)}" for name, x in shapes.items()]
        # A tree of arrays is applied by the user's loss.
        advice = "; pass a custom `loss`" if "is not callable" in str(error) else ""
        raise ValueError(
            f"the model does not fit a batch of {join_words(arrays, 'and')}: "
            f"{error}{advice}"
        ) from error
    # JAX has kept the trace from above.
    traced = jax.jit(task.predictions.predict).trace(params, dict(shapes))
    # The scheme's losses draw nothing, so every mask is the model's.
    check_evaluation_draws(traced.jaxpr, shapes={})


def _differentiates(task: Task, shapes: BatchShapes) -> bool:
    """Returns whether computing the loss involves a derivative, as a penalty may."""
    traced = jax.jit(task.loss).trace(task.abstract_params(), dict(shapes))
    # JAX marks the operations of every kind of derivative with this name.
    equations = iter_equations(traced.jaxpr)
    return any("jvp(" in str(each.source_info.name_stack) for each in equations)


def describe_module(module: nnx.Module) -> str:
    """Returns a module's class name, scalar attributes and a hash of its structure.

    Example:
        >>> linear = nnx.Linear(2, 3, use_bias=False, rngs=nnx.Rngs(0))
        >>> describe_module(linear).rpartition(" ")[0]
        'Linear(in_features=2, out_features=3, use_bias=False)'
    """
    # Public top-level scalars are spelled out to make a mismatch readable. All scalars,
    # array types and submodule classes go into the hash.
    settings, structure = [], []
    for path, value in nnx.iter_graph(module):
        if isinstance(value, bool | int | float | str):
            structure.append(f"{path} {value!r}")
            if len(path) == 1 and not str(path[0]).startswith("_"):
                settings.append(f"{path[0]}={value!r}")
        elif isinstance(value, nnx.Variable):
            array = value.get_value()
            structure.append(f"{path} {getattr(array, 'shape', ())} {array.dtype}")
        elif isinstance(value, nnx.Module):
            structure.append(f"{path} {type(value).__name__}")
    digest = _hash_text("\n".join(structure))
    return f"{type(module).__name__}({', '.join(settings)}) {digest}"


def _describe_function(function: LossFn) -> str:
    """Returns a function's name with any keywords bound by `functools.partial`."""
    settings = []
    while isinstance(function, functools.partial):
        settings += [f"{name}={value!r}" for name, value in function.keywords.items()]
        function = function.func
    name = getattr(function, "__qualname__", type(function).__name__)
    return f"{name}({', '.join(settings)})"


def _hash_text(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:8]
