"""Builds a scheme's *task*: its model, loss and optimizer as pure functions.

A task is built from a Flax module. A PyTorch module, or a folder that `diamondc import`
has written, is first converted to a Flax module, and pretrained weights are loaded into
the finished task. `runtime/extensions/external_models/` does both, and is imported only
for a scheme that needs it.
"""

import sys
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from diamond.compiler.step.batch_tree import Template
from diamond.compiler.step.model_variables import find_pooled_axes
from diamond.compiler.step.task import BatchShapes, Task
from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.external_models.imported import get_folder
from diamond.dsl.vocabulary.queries.base_model import get_adapter_folder
from diamond.runtime.base.console.hazards import Hazard, collect_hazards
from diamond.runtime.base.console.user_warnings import warn_user
from diamond.runtime.core.data import Dataset
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.tasks.precision import round_frozen
from diamond.runtime.core.tasks.tracing import find_unbound_axis
from diamond.runtime.core.tasks.user_code.decomposition import ReadBatch
from diamond.runtime.core.tasks.user_code.user_codec import check_own_codecs
from diamond.runtime.core.tasks.user_code.user_loss import list_explicit_axes
from diamond.runtime.core.tasks.user_code.user_parts import UserParts


class Examples(NamedTuple):
    """What is known of a task's batches, as the arguments of `UserParts.make_task`."""

    data: Dataset | None
    shapes: BatchShapes
    read_batch: ReadBatch | None
    template: Template


class BuiltTask(NamedTuple):
    """A task, and what a run records of the parts that it was built from.

    Attributes:
        task: The model, loss and optimizer as pure functions.
        parts: The model, loss and optimizer that the user supplied, converted to JAX.
        files: The files that the run must keep to rebuild an imported or converted
            model.
        describe_weights: Returns a digest of the initial weights, which several
            processes compare because each may have built its own.
        inputs: What the run's `inputs.json` must keep of the model, for inference.
        hazards: Those of the user's code that the scheme does not allow.
    """

    task: Task
    parts: UserParts
    files: Mapping[str, bytes] = {}
    describe_weights: Callable[[], Mapping[str, str]] = dict
    inputs: Mapping[str, Any] = {}
    hazards: tuple[Hazard, ...] = ()


def add_imported(scheme: Scheme, root: Path, parts: UserParts) -> UserParts:
    """Returns the user's `parts` with the scheme's imported model added.

    A model that the user has passed from Python takes precedence.

    Raises:
        DataError: If a file of the model's folder is missing, unsafe or corrupt.
        InvalidSchemeError: If the model cannot be initialized as `train.groups` asks.
    """
    if get_folder(scheme.model) is None:
        return parts
    from diamond.runtime.extensions.external_models.imported.open import open_imported

    model = open_imported(scheme, root)
    return replace(parts, model=model) if parts.model is None else parts


def build_task(
    scheme: Scheme,
    parts: UserParts,
    examples: Examples,
    options: ReadOptions,
    has_own_data: bool = False,
    *,
    cuts_blocks: bool = False,
) -> BuiltTask:
    """Builds the model, loss and optimizer, starting from any pretrained weights.

    Warns of the hazards that the scheme does not allow.

    Args:
        scheme: The training configuration, with its lengths in steps.
        parts: The user's own parts, as `add_imported` returns them.
        examples: The batches that the task will get.
        options: The directory from which pretrained weights are read, and the rules of
            the release that began the run.
        has_own_data: Whether the user has made the data with `diamond.dataset`.
            Diamond's own readers give images with their channels last, but the user's
            may have any layout.
        cuts_blocks: As for `make_task`.

    Raises:
        ValueError: If the model, data, loss and optimizer are incompatible.
    """
    with collect_hazards() as found:
        built = _build_task(
            scheme, parts, examples, options, has_own_data, cuts_blocks=cuts_blocks
        )
    hazards = [x for x in found if x.kind not in scheme.train.allow]
    # A layer is traced here as on one device, so it cannot tell whether it is split.
    task = built.task
    if hazards and not find_pooled_axes(task, list_explicit_axes(scheme, task)):
        hazards = [x for x in hazards if x.kind != "split_statistics"]
    for text in dict.fromkeys(hazard.describe() for hazard in hazards):
        warn_user(text)
    return built._replace(hazards=tuple(hazards))


def _build_task(
    scheme: Scheme,
    parts: UserParts,
    examples: Examples,
    options: ReadOptions,
    has_own_data: bool,
    *,
    cuts_blocks: bool,
) -> BuiltTask:
    def make_task(parts: UserParts) -> Task:
        try:
            task = parts.make_task(
                scheme, *examples, cuts_blocks=cuts_blocks, kept=options.rules.roles
            )
        except NameError as error:
            if (axis := find_unbound_axis(error)) is None:
                raise
            raise ValueError(
                f"the model or loss uses the mesh axis `{axis}`, but must be written "
                "as for one device: remove `lax.pmean` or `axis_name`, since Diamond "
                "averages for you, or compare examples with `diamond.gather_batch`"
            ) from error
        task = task._replace(is_unpadded=options.rules.is_unpadded)
        is_rounded = scheme.train.precision == "bf16" and not options.rules.holds_fp32
        return round_frozen(task) if is_rounded else task

    check_own_codecs(scheme)
    has_base = scheme.train.pretrained or get_folder(scheme.model)
    if get_adapter_folder(scheme) is not None and not has_base:
        raise ValueError(
            "`start` of `lora` has only adapters: name their model as `pretrained`, or "
            "import it"
        )
    parts = parts.with_plugins(scheme)
    model: Any = parts.model
    # A part can come from PyTorch only if the user's program has imported `torch`. An
    # imported model is recognized by its attribute `graph_model`.
    is_foreign = hasattr(model, "graph_model") or "torch" in sys.modules
    if not (is_foreign or scheme.train.pretrained):
        return BuiltTask(make_task(parts), parts)
    from diamond.runtime.extensions.external_models import front_ends, integer_overflow
    from diamond.runtime.extensions.external_models.imported.open import start_model

    is_live = front_ends.is_torch_module(model)
    parts = front_ends.convert_for_training(scheme, parts, has_own_data)
    task = start_model(make_task(parts), parts.model, scheme, options)
    # An imported model has been compared with PyTorch already.
    if is_live and examples.read_batch and not scheme.train.privacy:
        integer_overflow.check_overflow(task, examples.read_batch)
    files = front_ends.collect_model_files(parts.model)
    modes = front_ends.collect_modes(parts.model)
    return BuiltTask(
        task, parts, files, lambda: front_ends.describe_weights(parts.model), modes
    )
