"""Loads the trained model from a run directory, for inference and export.

`read_run` returns the weights as the run has held them. It needs neither the training
data nor the original devices, because the checkpoint includes the configuration.
"""

from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import jax
from flax import nnx
from flax.nnx.traversals import unflatten_mapping

from diamond.compiler.kernels.quantized_matmul.packing import Packing
from diamond.compiler.parallelism.ensemble import find_ensemble_axis
from diamond.compiler.passes.begin_plan import make_mesh_axes
from diamond.compiler.step.task import Params
from diamond.dsl.diagnostics.wording import format_bytes
from diamond.dsl.needs import Option
from diamond.dsl.support import check_option_support
from diamond.dsl.syntax.printer import format_term
from diamond.dsl.vocabulary.external_models.imported import KEPT_FOLDER, Imported
from diamond.dsl.vocabulary.models import Clicks, Transformer
from diamond.dsl.vocabulary.queries.experts import find_experts
from diamond.dsl.vocabulary.queries.regime import find_regime
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.runtime.base.console.user_warnings import warn_user
from diamond.runtime.base.storage import files
from diamond.runtime.base.storage.program_cache import close_cache_if_protected
from diamond.runtime.base.storage.run_layout import (
    INPUTS_FILE,
    INPUTS_ID,
    MAX_INPUTS_BYTES,
    STAGE,
    RunDirectory,
    format_inputs_name,
    format_step_name,
    make_inputs_id,
    split_checkpoint,
)
from diamond.runtime.base.storage.sites import (
    explain_no_checkpoint,
    list_archived_at_sites,
)
from diamond.runtime.base.storage.untrusted_json import check_type, parse_json
from diamond.runtime.base.weights.lazy import Weights
from diamond.runtime.core.checkpoints import CheckpointReader
from diamond.runtime.core.checkpoints.identity import PACKINGS, read_saved_scheme
from diamond.runtime.core.data.dataset import LogFn, no_log
from diamond.runtime.core.models import functionalize, make_module_factory
from diamond.runtime.core.models.adapters import adapt_model, is_adapter_param
from diamond.runtime.core.models.frozen_base import pack_base
from diamond.runtime.core.models.functional import (
    FunctionalModule,
    ModuleFactory,
    select_submodule,
)
from diamond.runtime.core.models.mixture import lift_capacity
from diamond.runtime.core.models.modes import evaluating
from diamond.runtime.core.models.traced_adapters import apply_adapters
from diamond.runtime.core.tasks.built_in import count_categories
from diamond.runtime.core.tasks.user_code.user_parts import UserParts
from diamond.runtime.core.training.evaluation.evaluations import find_best_step
from diamond.runtime.core.training.metrics import read_evaluations
from diamond.runtime.core.training.saving.saved_weights import find_narrow, open_weights
from diamond.runtime.core.training.saving.start import measures_differently
from diamond.runtime.devices import resume_precision
from diamond.runtime.extensions.external_models.front_ends import (
    convert_for_inference,
    is_torch_module,
)
from diamond.runtime.extensions.external_models.graphs.module import GraphModule
from diamond.runtime.extensions.external_models.imported.open import read_graph
from diamond.runtime.extensions.external_models.pretrained.omitted import (
    OMITTED,
    Omitted,
)
from diamond.runtime.failures import (
    DataError,
    InvalidSchemeError,
    SetupError,
    format_reason,
)
from diamond.runtime.inference.merging import convert_weights
from diamond.runtime.upgrade.runs import records_modes

UserModel = nnx.Module | ModuleFactory


class TrainedRun(NamedTuple):
    """The weights and configuration of a run.

    Attributes:
        directory: Run directory.
        scheme: Configuration that the run was trained with.
        step: Training step of the weights.
        tensors: Parameters and batch statistics by dotted path, e.g. `layers.0.kernel`.
        has_user_loss: Whether a Python function overrode the scheme's loss.
        other_members: For an ensemble, the tensors of all members but the first.
        narrow: The frozen parameters that are in bf16 or packed, with any packing.
        inputs_file: The file in `directory` that has the preprocessing of `step`.
    """

    directory: Path
    scheme: Scheme
    step: int
    tensors: Weights
    has_user_loss: bool
    other_members: tuple[Weights, ...] = ()
    narrow: Mapping[str, Packing | None] = {}
    inputs_file: str = INPUTS_FILE

    def read_preprocessing(
        self, name: str | None = None, *, is_required: bool = True
    ) -> dict[str, Any]:
        """Reads saved preprocessing state, such as the tokenizer or column means.

        Args:
            name: Name of the JSON file in the run directory, if not `inputs_file`.
            is_required: If false, a missing file counts as empty.

        Raises:
            SetupError: If the file is missing or corrupt.
        """
        name = name or self.inputs_file
        if not (is_required or (self.directory / name).exists()):
            return {}
        try:
            data = files.read_regular(self.directory, name, MAX_INPUTS_BYTES)
            inputs = check_type(dict, parse_json(data))
        except (OSError, ValueError, TypeError) as error:
            raise SetupError(
                f"{self.directory / name} cannot be read: {format_reason(error)}; "
                "restart the run to regenerate it"
            ) from error
        return {key: value for key, value in inputs.items() if key != INPUTS_ID}


def read_run(
    run_dir: Path,
    *,
    member: int | None = None,
    allows_ensemble: bool = False,
    needs_base: bool = True,
    defers: bool = False,
    max_download: int | None = None,
    note: LogFn = no_log,
) -> TrainedRun:
    """Reads the best checkpoint if the scheme sets `keep`, and otherwise the latest.

    `run_dir` may also be the directory of one of the run's checkpoints, which is then
    read instead. A stage of a pipeline has a model only once it has got the adapters.

    Diverged replicas are averaged, unless `member` chooses one of them, or one model of
    an ensemble or a population. If the scheme sets `average`, the weights averaged over
    training steps are used instead of the raw parameters.

    A checkpoint of served stages may omit the frozen pretrained parameters. With
    `needs_base`, they are read from the pretrained model's folder. `note` is told if
    they have to be fetched from the Hub first, which may take `max_download` bytes.

    With `defers`, the tensors of a network are `Deferred`, apart from its adapters.

    Raises:
        DataError: If that folder is needed, and lacks a file.
        SetupError: If there is no usable checkpoint, or an ensemble is not allowed.
    """
    run_dir, named_step = split_checkpoint(run_dir)
    run = _choose_directory(RunDirectory(run_dir), named_step)
    run_dir = run.path
    reader = CheckpointReader(run.checkpoints)
    if named_step is not None and named_step not in (steps := [*reader.all_steps()]):
        if named_step in list_archived_at_sites(run_dir):
            raise SetupError(
                f"only the sites of {run_dir} keep step {named_step}: name the run "
                "itself for its final model, or serve a branch with --branch-from"
            )
        raise SetupError(
            f"{run_dir} has no checkpoint of step {named_step}: its steps are "
            f"{', '.join(map(str, steps)) or 'none'}"
        )
    verified = reader.latest_step() if named_step is None else None
    step = verified if named_step is None else named_step
    if step is None:
        folder = run_dir.parent if run_dir.name.startswith("trial-") else run_dir
        kept = sorted(str(path.parent) for path in folder.glob("trial-*/checkpoints"))
        hint = f": its sweep keeps that of {' and '.join(kept)}" if kept else ""
        hint += explain_no_checkpoint(run_dir)
        raise SetupError(f"{run_dir} contains no complete checkpoint{hint}")
    meta = reader.metadata(step)
    if STAGE in meta:
        raise SetupError(
            f"{run_dir} holds only one stage of a pipeline: use the run directory of "
            "`diamondc serve`, which has the whole model once the run has ended; "
            "any adapters also come here when `join` ends"
        )
    check_option_support([Option.READING], meta["fields"]["engine"], SetupError)
    scheme = read_saved_scheme(meta, run_dir)
    inputs_file = INPUTS_FILE
    if named_step is not None:
        inputs_file = _find_inputs_file(reader, step, run)
    elif scheme.train.keep is not None:
        steps = [saved for saved in reader.all_steps() if saved < step] + [step]
        evaluations = read_evaluations(run.metrics, steps)
        best_step = find_best_step(evaluations, scheme.train.keep)
        if best_step is not None:  # Settings may have changed since.
            step, meta = best_step, reader.metadata(best_step)
            scheme = read_saved_scheme(meta, run_dir)
    resume_precision(scheme.train.precision)
    close_cache_if_protected(scheme)
    ensemble = find_ensemble_axis(make_mesh_axes(scheme)) if allows_ensemble else None
    members = range(ensemble.size) if ensemble and member is None else [member]
    if step != verified:
        reader.verify(step)
    tensors, *others = (open_weights(reader, step, each) for each in members)
    if needs_base and OMITTED in meta:
        omitted = Omitted(**meta[OMITTED])
        if (
            max_download is not None
            and (size := omitted.count_download(scheme, run_dir, note)) > max_download
        ):
            raise DataError(
                f"this machine would download {format_bytes(size)} of weights: to do "
                f"so, name {run.checkpoints / format_step_name(step)} as the run"
            )
        tensors |= omitted.open(scheme, run_dir, meta.get(PACKINGS, {}), note)
    # Adapters are read at once, since a live run may soon delete their checkpoint. It
    # keeps its frozen parameters.
    defers &= find_regime(scheme.model).has_gradients
    for own in (tensors, *others):
        own |= {k: x[()] for k, x in own.items() if not defers or is_adapter_param(k)}
    narrow = find_narrow(reader, step, tensors)
    has_user_loss = meta["fields"]["train.loss"] != format_term(scheme.train.loss)
    return TrainedRun(
        directory=run_dir,
        scheme=scheme,
        step=step,
        tensors=tensors,
        has_user_loss=has_user_loss,
        other_members=(*others,),
        narrow=narrow,
        inputs_file=inputs_file,
    )


def _choose_directory(run: RunDirectory, named_step: int | None) -> RunDirectory:
    """Returns the final model inside a stage's run directory, or else that itself."""
    steps = run.final_model.list_saved_steps()
    if not steps or named_step not in (None, *steps):
        return run
    last_step = max(run.list_saved_steps(), default=0)
    if named_step is None and last_step > steps[-1]:
        meta = CheckpointReader(run.final_model.checkpoints).metadata(steps[-1])
        # Under `keep`, the result may be older than the end of its own run.
        if last_step > read_saved_scheme(meta, run.path).train.steps:
            warn_user(
                f"{run.path} has the adapters of step {steps[-1]:,}, and the run has "
                "gone on since: the new ones come when `join` ends"
            )
    return run.final_model


def _find_inputs_file(reader: CheckpointReader, step: int, run: RunDirectory) -> str:
    """Returns the file with a step's preprocessing, or else the latest, and warns."""
    latest = reader.metadata(reader.all_steps()[-1])
    if not measures_differently(reader.metadata(step), latest, run.path):
        return INPUTS_FILE
    name = format_inputs_name(make_inputs_id(run.peek_at_meta(step)))
    if (run.path / name).exists():
        return name
    if (run.path / INPUTS_FILE).exists():  # Some data needs no preprocessing.
        warn_user(
            f"the data or the loss has changed since step {step}, and {run.path} keeps "
            "only the latest preprocessing, such as the tokenizer or the columns' "
            "means: if that has changed too, use --branch-from with the original "
            f"scheme and data and train.steps={step}, and read the new run"
        )
    return INPUTS_FILE


def build_model(
    run: TrainedRun,
    input_shape: tuple[int, ...] = (),
    user_model: UserModel | None = None,
    *,
    merges: bool = True,
) -> tuple[FunctionalModule, Params]:
    """Rebuilds the model of a run.

    LoRA's adapters are merged, unless that would widen a base that is held in few bits.

    Args:
        run: Result of `read_run`.
        input_shape: Shape of one example, for built-in models other than `transformer`.
        user_model: The NNX module or its factory, if the model was user-defined.
        merges: If false, the adapters always stay apart, and no tensor is read.

    Returns:
        The model as pure functions, and its weights as a nested dict like
        `run.tensors`.

    Raises:
        InvalidSchemeError: If `user_model` is required but missing.
    """
    scheme, tensors = run.scheme, run.tensors
    config = scheme.model
    user_model = UserParts(user_model).with_plugins(scheme).model
    # The output width was inferred from the data, so recover it from the weights.
    if user_model is not None:
        model = user_model
    elif config is None:
        raise InvalidSchemeError(
            f"`{scheme.name}` was trained with a user-defined model: pass it to "
            "`diamond.predict` in Python"
        )
    elif isinstance(config, Imported):
        model = partial(GraphModule, read_graph(run.directory / KEPT_FOLDER))
    elif isinstance(config, Transformer):
        vocab_size = tensors["embed"].shape[0]
        experts = find_experts(scheme)
        make = make_module_factory(
            config, (config.context,), vocab_size, has_tokens=True, experts=experts
        )

        def model(rngs: nnx.Rngs) -> Any:
            return lift_capacity(make(rngs))
    else:
        is_hashed = isinstance(config, Clicks)
        count = count_categories(run.read_preprocessing()) if is_hashed else 0
        model = make_module_factory(
            config, input_shape, tensors["head.bias"].shape[0], num_categories=count
        )
    if is_torch_module(model):
        inputs = run.read_preprocessing(is_required=False)
        has_modes = records_modes(run.directory)
        model = convert_for_inference(
            scheme, model, inputs, has_user_loss=run.has_user_loss, has_modes=has_modes
        )
    if run.narrow or not merges:
        module = _functionalize_narrow(model, run)
    else:
        module, tensors = functionalize(model), convert_weights(tensors, scheme.train)
    module = module._replace(merge=evaluating()(module.merge))
    return module, unflatten_mapping(tensors, sep=".")


def _functionalize_narrow(model: UserModel, run: TrainedRun) -> FunctionalModule:
    """Returns a model that takes the weights as they are, but computes like an export.

    That is in at least fp32. A weight is widened only within the compiled program.
    """
    train = run.scheme.train
    packings = {name.replace(".", "/"): x for name, x in run.narrow.items() if x}
    precision = "fp32" if train.precision == "bf16" else train.precision
    pack = partial(pack_base, packings=packings, precision=precision)
    module = functionalize(select_submodule(adapt_model(model, train), pack))
    module = apply_adapters(module, train.adapt) if train.adapt else module

    def widen(keys: tuple[Any, ...], x: Any) -> Any:
        name = ".".join(key.key for key in keys)
        return x.astype("float32") if name in run.narrow and not run.narrow[name] else x

    return module._replace(
        merge=lambda x: module.merge(jax.tree.map_with_path(widen, x))
    )
