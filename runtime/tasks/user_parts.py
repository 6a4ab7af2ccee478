"""What a Python program brings in place of what a scheme names, made into a task."""

import functools
import hashlib
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

import jax
import optax
from flax import nnx

from diamond.compiler.step.task import Task
from diamond.dsl.diagnostics.wording import join_words
from diamond.dsl.vocabulary.plugins import PluginLoss, PluginModel
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.runtime.data import Dataset
from diamond.runtime.models import ModuleFactory
from diamond.runtime.models.functional import select_submodule
from diamond.runtime.tasks.build_task import UserLoss
from diamond.runtime.tasks.metrics import add_metrics
from diamond.runtime.tasks.task import make_task
from diamond.runtime.tasks.user_loss import ReadBatch, check_user_loss

Shapes = Mapping[str, jax.ShapeDtypeStruct]
Settings = (bool, int, float, str)


@dataclass(frozen=True, slots=True)
class UserParts:
    """A model, a loss and an optimizer of the caller's own; the scheme's where None.

    Attributes:
        model: An nnx module, or a function `rngs -> module`.
        loss: `(model, batch) -> loss`, a number or a `diamond.Mean`.
        optimizer: An optax transformation.
    """

    model: nnx.Module | ModuleFactory | None = None
    loss: UserLoss | None = None
    optimizer: optax.GradientTransformation | None = None

    def with_plugins(self, scheme: Scheme) -> "UserParts":
        """Adds the functions that a scheme names, where the caller brings nothing."""
        model, loss = self.model, self.loss
        if model is None and isinstance(scheme.model, PluginModel):
            model = scheme.model.make_module
        if loss is None and isinstance(scheme.train.loss, PluginLoss):
            loss = scheme.train.loss.compute
        return replace(self, model=model, loss=loss)

    def make_task(
        self,
        scheme: Scheme,
        data: Dataset | None,
        shapes: Shapes,
        read_batch: ReadBatch | None,
    ) -> Task:
        """Returns the task; a loss of the caller's own was checked on a batch.

        Args:
            scheme: The scheme.
            data: The data; None where the program feeds batches itself.
            shapes: Shapes and element types of a batch.
            read_batch: Reads a real batch, if there is one.

        Raises:
            ValueError: If model, data, loss and optimizer do not fit together.
        """
        parts: dict[str, Any] = {"model": self.model, "loss": self.loss}
        task = make_task(scheme, data, **parts, optimizer=self.optimizer, shapes=shapes)
        if self.loss is None:
            if self.model is not None:
                _check_batch(task, shapes)
            return task
        exact_task = task
        if scheme.train.precision == "bf16":
            exact = replace(scheme, train=replace(scheme.train, precision="fp32"))
            exact_task = make_task(exact, data, **parts, shapes=shapes)
        task = check_user_loss(task, exact_task, scheme, shapes, read_batch)
        return add_metrics(task, scheme.train, is_user_loss=True)

    def describe(self, task: Task) -> dict[str, str]:
        """Describes the parts for checkpoints, by the settings that they replace.

        A module is known by its name, the settings that it keeps as attributes and the
        shapes of its arrays; a loss by its name; an optimizer by its state. Their code
        is not compared.
        """
        fields = {}
        if self.model is not None:
            fields["model"] = describe_module(self.model)
        if self.loss is not None and not _is_word(self.loss):
            fields["train.loss"] = _describe_function(self.loss)
        if self.optimizer is not None:
            params = jax.eval_shape(
                task.init, jax.eval_shape(lambda: jax.random.key(0))
            )
            state = jax.tree.structure(jax.eval_shape(task.optimizer.init, params))
            fields["train.optimizer"] = f"an optax transformation {_digest(str(state))}"
        return fields


NO_USER_PARTS = UserParts()


def _check_batch(task: Task, shapes: Shapes) -> None:
    """Checks that a model of the caller's own fits the data and the scheme's loss."""
    if not {"x", "y"} <= set(shapes):
        raise ValueError(
            "the scheme's loss compares the model's outputs for `x` with `y`, but a "
            f"batch has {join_words(sorted(shapes), 'and')}: use these "
            "names, or pass a `loss` of your own"
        )
    params = jax.eval_shape(task.init, jax.eval_shape(lambda: jax.random.key(0)))
    try:
        jax.eval_shape(task.loss, params, dict(shapes))
    except (TypeError, ValueError) as error:
        arrays = [f"{name} {x.dtype}{list(x.shape)}" for name, x in shapes.items()]
        raise ValueError(
            f"the model does not fit a batch of {join_words(arrays, 'and')}: {error}"
        ) from error


def describe_module(model: nnx.Module | ModuleFactory) -> str:
    """Describes a module by its name, its settings and the rest of what it is made of.

    Example:
        >>> make = lambda rngs: nnx.Linear(2, 3, use_bias=False, rngs=rngs)
        >>> describe_module(make).rpartition(" ")[0]
        'Linear(in_features=2, out_features=3, use_bias=False)'
    """
    if isinstance(model, nnx.Module):
        return _describe(model)
    make_and_describe: Any = select_submodule(model, _describe)
    texts: list[str] = []  # a text is no array, which `eval_shape` could return
    jax.eval_shape(lambda: texts.append(make_and_describe(nnx.Rngs(0))))
    return texts[0]


def _describe(module: nnx.Module) -> str:
    settings, parts = [], []
    for path, value in nnx.iter_graph(module):
        if isinstance(value, Settings):
            parts.append(f"{path} {value!r}")
            if len(path) == 1 and not str(path[0]).startswith("_"):
                settings.append(f"{path[0]}={value!r}")
        elif isinstance(value, nnx.Variable):
            array = value.get_value()
            parts.append(f"{path} {getattr(array, 'shape', ())} {array.dtype}")
        elif isinstance(value, nnx.Module):
            parts.append(f"{path} {type(value).__name__}")
    digest = _digest("\n".join(parts))
    return f"{type(module).__name__}({', '.join(settings)}) {digest}"


def _is_word(loss: Any) -> bool:
    """Whether a loss is a word of the scheme, which describes it with its arguments."""
    return isinstance(getattr(loss, "__self__", None), PluginLoss)


def _describe_function(function: Any) -> str:
    """Describes a function by its name, and the arguments of a `functools.partial`."""
    settings = []
    while isinstance(function, functools.partial):
        settings += [f"{name}={value!r}" for name, value in function.keywords.items()]
        function = function.func
    name = getattr(function, "__qualname__", type(function).__name__)
    return f"{name}({', '.join(settings)})"


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:8]
