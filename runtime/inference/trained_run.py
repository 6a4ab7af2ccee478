"""Reads the model of a run, without its data and its devices."""

from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np
from flax.nnx.traversals import unflatten_mapping
from numpy.typing import NDArray

from diamond.compiler.parallelism.stages.stacked_blocks import (
    BLOCKS,
    order_stacked_blocks,
)
from diamond.compiler.passes.begin_plan import make_mesh_axes
from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.legality.timeline import active_strategies
from diamond.dsl.load import load_text
from diamond.dsl.syntax.printer import format_term
from diamond.dsl.vocabulary.models import Transformer
from diamond.dsl.vocabulary.parallelism import Ensemble, Expert, Pipeline
from diamond.dsl.vocabulary.plugins import PluginModel
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.runtime import files
from diamond.runtime.checkpoints import CheckpointReader
from diamond.runtime.failures import InvalidSchemeError, SetupError, format_reason
from diamond.runtime.models import functionalize, make_module_factory
from diamond.runtime.models.adapters import merge_adapters
from diamond.runtime.models.functional import FunctionalModule
from diamond.runtime.training.evaluations import find_best
from diamond.runtime.training.metrics import list_evaluations, read_records
from diamond.runtime.training.run_folder import INPUTS, RunFolder
from diamond.runtime.weights.safetensors import Tensors

MAX_INPUTS = 256 * 2**20


class TrainedRun(NamedTuple):
    """What a run has learned.

    Attributes:
        folder: Its folder.
        scheme: Its scheme.
        step: The step of the weights.
        tensors: The weights by their names, such as `layers.0.kernel`.
        has_user_loss: Whether the loss was the caller's own, and not the scheme's.
    """

    folder: Path
    scheme: Scheme
    step: int
    tensors: Tensors
    has_user_loss: bool

    @property
    def has_preprocessing(self) -> bool:
        """Whether the run folder says how the inputs were made."""
        return (self.folder / INPUTS).exists()

    def read_preprocessing(self, name: str = INPUTS) -> dict[str, Any]:
        """Returns how the inputs were made in training; see `Fingerprint`.

        Args:
            name: The file in the run folder; a party may have one of its own.

        Raises:
            SetupError: If the run does not know it.
        """
        try:
            data = files.read_regular(self.folder, name, MAX_INPUTS)
            return files.check_type(dict, files.parse_json(data))
        except (OSError, ValueError, TypeError) as error:
            raise SetupError(
                f"{self.folder / name} cannot be read: {format_reason(error)}; start "
                "the run again, which writes it"
            ) from error


def read_run(folder: Path) -> TrainedRun:
    """Reads the best weights of a run that keeps them (`keep`), and else the newest.

    They are the mean of the copies where these differ, and the average over the steps
    if the scheme has an `average`.

    Raises:
        SetupError: If the folder holds no run, or no single model.
    """
    run = RunFolder(folder)
    reader = CheckpointReader(run.checkpoints)
    step = reader.latest_step()
    if step is None:
        raise SetupError(f"{folder} holds no complete checkpoint")
    meta = reader.metadata(step)
    if (engine := meta["fields"]["engine"]) == "reference":
        raise SetupError(f"{folder} is a run of the reference engine: train it anew")
    try:
        # The name is that of no file: settings are those of the run, whatever weights
        # lie in this folder now.
        scheme, _ = load_text(meta["scheme"], f"{folder}/scheme")
    except SchemeError as error:
        raise SetupError(
            f"{folder} has a scheme that cannot be read: {error}; name its --plugin"
        ) from error
    if scheme.train.keep is not None:
        evaluations = list_evaluations(read_records(run.metrics))
        step = find_best(evaluations, scheme.train.keep, reader.all_steps()) or step
    params = "params/" if scheme.train.average is None else "average/"
    tensors: Tensors = {}
    for name, array in reader.load_arrays(step, (params, "variables/")).items():
        if not jax.numpy.issubdtype(array.dtype, np.floating):
            continue  # keys of random streams, and counts
        path = name.partition("/")[2]
        if engine == "mesh":  # a server has one copy
            array = _average_copies(scheme, array)
        tensors |= _split_blocks(scheme, path, array)
    has_user_loss = meta["fields"]["train.loss"] != format_term(scheme.train.loss)
    return TrainedRun(folder, scheme, step, tensors, has_user_loss)


def _average_copies(scheme: Scheme, array: NDArray[Any]) -> NDArray[Any]:
    """Returns the mean over the leading dims, which loose axes have."""
    axes = make_mesh_axes(scheme)
    if any(isinstance(axis.strategy, Ensemble) for axis in axes):
        raise SetupError(
            f"`{scheme.name}` is an ensemble of several models: export the run of "
            "its student"
        )
    dims = tuple(range(sum(axis.is_loose for axis in axes)))
    if not dims:
        return array
    mean: NDArray[Any] = array.mean(dims, dtype=np.float64).astype(array.dtype)
    return mean


def _split_blocks(scheme: Scheme, path: str, array: NDArray[Any]) -> Tensors:
    """Returns an array by its name; that of stacked blocks as one for each."""
    pipeline = next(active_strategies(scheme, Pipeline), None)
    if pipeline is None or not path.startswith(f"{BLOCKS}/"):
        return {path.replace("/", "."): array}
    axis, term = pipeline
    order = order_stacked_blocks(len(array), axis.size, term.chunks)
    rest = path.removeprefix(f"{BLOCKS}/").replace("/", ".")
    return {f"{BLOCKS}.{i}.{rest}": array[j] for j, i in enumerate(order)}


class TrainedModel(NamedTuple):
    """The model of a run.

    Attributes:
        functions: The model as pure functions.
        params: Its parameters and batch statistics, in NumPy.
    """

    functions: FunctionalModule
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
        InvalidSchemeError: If the scheme names no model and none is given, or it has
            experts.
    """
    scheme, tensors = run.scheme, run.tensors
    term, adapt = scheme.model, scheme.train.adapt
    if term is None and own is None:
        raise InvalidSchemeError(
            f"`{scheme.name}` was trained with a model of your own: pass it to "
            "`diamond.predict` in Python"
        )
    if any(isinstance(each.strategy, Expert) for each in scheme.parallelism):
        raise InvalidSchemeError(
            "mixtures of experts route whole batches, and are not here"
        )
    if adapt is not None:
        tensors = merge_adapters(tensors, adapt)
    if own is not None:
        model = functionalize(own)
    elif isinstance(term, PluginModel):
        model = functionalize(term.make_module)
    else:
        assert term is not None
        is_transformer = isinstance(term, Transformer)
        outputs = tensors["embed" if is_transformer else "head.bias"].shape[0]
        shape = (term.context,) if isinstance(term, Transformer) else inputs
        factory = make_module_factory(term, shape, outputs, tokens=is_transformer)
        model = functionalize(factory)
    params = unflatten_mapping(
        {tuple(name.split(".")): array for name, array in tensors.items()}
    )
    return TrainedModel(model, params)
