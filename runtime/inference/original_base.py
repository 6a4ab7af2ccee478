"""Swaps a run's quantized base weights for the originals, before adapters are merged.

A merge into the rounded weights is the model whose loss the run has reported. But its
values lie just beside the levels of the run's format, so rounding to that format again
puts most of them back, and the tuning is gone. The original weights lie anywhere
between two levels. An update carries some of them across the midpoint, in proportion to
its size, and so survives on average. That merge is therefore the default.
"""

import contextlib
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from diamond.compiler.kernels.quantized_matmul.packing import FORMATS
from diamond.dsl.vocabulary.external_models.hugging_face import CONFIG, read_config
from diamond.dsl.vocabulary.external_models.imported import KEPT_FOLDER, get_folder
from diamond.dsl.vocabulary.external_models.quantization import QUANTIZATION
from diamond.dsl.vocabulary.models import Transformer
from diamond.dsl.vocabulary.queries.base_model import find_hub_model
from diamond.dsl.vocabulary.queries.groups import find_group
from diamond.runtime.base.weights.lazy import Weights, defer_mapped
from diamond.runtime.core.data.dataset import LogFn
from diamond.runtime.extensions.external_models.imported.layout import read_layout
from diamond.runtime.extensions.external_models.pretrained.digests import (
    BaseWeights,
    UnequalBaseError,
)
from diamond.runtime.extensions.external_models.pretrained.hugging_face import (
    parse_json_without_code,
)
from diamond.runtime.extensions.external_models.pretrained.omitted import (
    Omitted,
    find_imported,
)
from diamond.runtime.extensions.external_models.pretrained.pins import (
    find_change,
    read_pin,
)
from diamond.runtime.extensions.external_models.pretrained.pretrained_files import (
    decode_files,
)
from diamond.runtime.extensions.external_models.pretrained.start import read_pretrained
from diamond.runtime.failures import DataError, SetupError
from diamond.runtime.inference import export_target
from diamond.runtime.inference.trained_run import TrainedRun


def choose_base(run: TrainedRun, note: LogFn) -> TrainedRun:
    """Returns the run with the weights that a merge goes into by default.

    Those are the originals if the run has quantized them, and otherwise its own.

    Raises:
        UnequalBaseError: If the pretrained files have changed.
        DataError: If they are missing or corrupt.
        SetupError: If the published model has no originals that fit the adapters.
    """
    if not has_quantized_base(run):
        return run
    if obstacle := _find_download_obstacle(run):
        raise SetupError(
            f"`{run.scheme.name}` has no original weights to merge into, since "
            f"{obstacle}: export with `--adapter`, or pass `--merge-into rounded` for "
            "a model that you keep in floats, since quantizing it can erase the tuning"
        )
    if find_obstacle(run):  # The run's own values are all that is known of its base.
        return run
    try:
        return restore_original_base(run, note)
    except (DataError, UnequalBaseError) as error:
        raise type(error)(
            f"{error}; `--merge-into rounded` needs no such files, but quantizing its "
            "result can erase the tuning"
        ) from error


def has_quantized_base(run: TrainedRun) -> bool:
    """Returns whether the `base` of a run's adapters is a quantized format."""
    lora = run.scheme.train.adapt
    return lora is not None and lora.base in FORMATS


def restore_original_base(run: TrainedRun, note: LogFn) -> TrainedRun:
    """Returns the run with its rounded parameters read from the pretrained files.

    Raises:
        SetupError: If the run has no such files, or they have changed.
        DataError: If they are missing or corrupt.
    """
    if not run.narrow:
        return run
    if obstacle := find_obstacle(run):
        raise SetupError(
            f"`{run.scheme.name}` has no original weights to merge into, since "
            f"{obstacle}: merge into the rounded ones, or export with `--adapter`"
        )
    train = run.scheme.train
    names = [x for x in run.narrow if not find_group(train, x.replace(".", "/")).anew]
    if _find_config(run) is None and not find_hub_model(run.scheme):
        originals = _open_plain_file(run, names, note)
    else:
        is_built_in = isinstance(run.scheme.model, Transformer)
        vocabulary = run.tensors["embed"].shape[0] if is_built_in else 0
        originals = open_originals(run, names, note, vocabulary=vocabulary)
    return run._replace(
        tensors=run.tensors | originals,
        narrow={**run.narrow, **dict.fromkeys(originals)},
    )


def open_originals(
    run: TrainedRun, names: Collection[str], note: LogFn, *, vocabulary: int = 0
) -> Weights:
    """Returns those of the named parameters that the pretrained files have, in fp32.

    Only their own files are needed. A smaller embedding and head grow to `vocabulary`.
    """
    pin = read_pin(run.directory)
    digests = {name: pin[name] for name in names if name in pin}
    try:
        base = Omitted(
            root=str(_find_root(run)),
            vocabulary=vocabulary,
            digests=digests,
            dtypes=dict.fromkeys(digests, "float32"),
        )
        return base.open(run.scheme, run.directory, packings={}, note=note)
    except DataError as error:
        raise DataError(f"the original weights cannot be read: {error}") from error


def _open_plain_file(run: TrainedRun, names: Collection[str], note: LogFn) -> Weights:
    """Works like `open_originals`, for tensors that have the parameters' own names."""
    root = _find_root(run)
    tensors = read_pretrained(root, str(run.scheme.train.pretrained))
    base = BaseWeights(run.scheme, root, note)
    if change := find_change(base, read_pin(run.directory)):
        raise UnequalBaseError(f"{change}: restore those")
    return {x: defer_mapped(tensors[x], "float32") for x in names if x in tensors}


def find_obstacle(run: TrainedRun) -> str | None:
    """Returns a clause that says why a run has no original weights, if it has none."""
    if obstacle := _find_download_obstacle(run):
        return obstacle
    if _find_config(run) is None and not run.scheme.train.pretrained:
        return "it has started neither from a download nor from `pretrained`"
    if read_pin(run.directory).keys().isdisjoint(run.narrow):
        return "it has not recorded their digests"
    return None


def _find_download_obstacle(run: TrainedRun) -> str | None:
    """Works like `find_obstacle`, for the reasons that lie in a download."""
    if run.scheme.train.pretrained and get_folder(run.scheme.model):
        return "`pretrained` has replaced those of its import"
    if (_find_config(run) or {}).get(QUANTIZATION):
        return "its download is quantized already"
    return None


def _find_config(run: TrainedRun) -> Mapping[str, Any] | None:
    """Returns the config of the download that a run has started from, if any."""
    if get_folder(run.scheme.model):
        layout = read_layout(run.directory / KEPT_FOLDER)
        return layout.config if layout.files else None
    if not isinstance(run.scheme.model, Transformer):
        return None
    saved = run.read_preprocessing(is_required=False).get("pretrained", {})
    if text := decode_files(saved).get(CONFIG):
        return parse_json_without_code(text)
    # A run with a tokenizer of its own keeps none of the base's files.
    if name := run.scheme.train.pretrained:
        with contextlib.suppress(ValueError):
            return read_config(_find_root(run) / name)
    return None


def _find_root(run: TrainedRun) -> Path:
    """Returns the folder to which the scheme's path of the base was relative."""
    if name := run.scheme.train.pretrained:
        base = Path(str(export_target.read_origin(run).get("path")))
    else:
        name = str(get_folder(run.scheme.model))
        base = find_imported(run.scheme, run.directory).resolve()
    return export_target.find_root(run, name, base) or Path.cwd()
