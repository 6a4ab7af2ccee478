"""Builds the model of a run."""

from typing import Any, NamedTuple

from diamond.dsl.vocabulary.parallelism import Expert
from diamond.dsl.vocabulary.plugins import PluginModel
from diamond.dsl.vocabulary.training import Transformer
from diamond.runtime.failures import SchemeProblem
from diamond.runtime.inference.trained_run import TrainedRun
from diamond.runtime.models import functional, module_factory
from diamond.runtime.models.adapters import merge_adapters
from diamond.runtime.models.functional import Functional
from diamond.runtime.models.variables import nest


class TrainedModel(NamedTuple):
    """The model of a run.

    Attributes:
        functions: The model as pure functions.
        params: Its parameters and batch statistics, in NumPy.
    """

    functions: Functional
    params: Any


def build_model(
    run: TrainedRun, inputs: tuple[int, ...] = (), own: Any = None
) -> TrainedModel:
    """Returns the model of a run.

    Args:
        run: The run.
        inputs: The shape of one example, where the model is no `transformer`.
        own: The model, where it was the caller's own.

    Raises:
        SchemeProblem: If the scheme names no model and none is given, or it has
            experts.
    """
    scheme, tensors = run.scheme, run.tensors
    term, adapt = scheme.model, scheme.train.adapt
    if term is None and own is None:
        raise SchemeProblem(
            f"`{scheme.name}` was trained with a model of your own: pass it to "
            "`diamond.predict` in Python"
        )
    if any(isinstance(each.strategy, Expert) for each in scheme.parallelism):
        raise SchemeProblem("mixtures of experts route whole batches, and are not here")
    if adapt is not None:
        tensors = merge_adapters(tensors, adapt)
    if own is not None:
        model = functional(own)
    elif isinstance(term, PluginModel):
        model = functional(term.make_module)
    else:
        assert term is not None
        is_transformer = isinstance(term, Transformer)
        outputs = tensors["embed" if is_transformer else "head.bias"].shape[0]
        shape = (term.context,) if isinstance(term, Transformer) else inputs
        factory = module_factory(term, shape, outputs, tokens=is_transformer)
        model = functional(factory)
    params = nest({tuple(name.split(".")): array for name, array in tensors.items()})
    return TrainedModel(model, params)
