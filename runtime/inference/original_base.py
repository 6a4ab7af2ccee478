"""Swaps a run's quantized base weights for the originals, before adapters are merged.

A merge into the rounded weights is the model whose loss the run has reported. But its
values lie just beside the levels of the run's format, so rounding to that format again
puts most of them back, and the tuning is gone. The original weights lie anywhere
between two levels. An update carries some of them across the midpoint, in proportion to
its size, and so survives on average.
"""

from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from diamond.dsl.vocabulary.external_models.hugging_face import CONFIG
from diamond.dsl.vocabulary.external_models.imported import KEPT_FOLDER, get_folder
from diamond.dsl.vocabulary.external_models.quantization import QUANTIZATION
from diamond.dsl.vocabulary.models import Transformer
from diamond.dsl.vocabulary.queries.groups import find_group
from diamond.runtime.base.weights.lazy import Weights
from diamond.runtime.core.data.dataset import LogFn
from diamond.runtime.extensions.external_models.imported.layout import read_layout
from diamond.runtime.extensions.external_models.pretrained.hugging_face import (
    parse_json_without_code,
)
from diamond.runtime.extensions.external_models.pretrained.omitted import (
    Omitted,
    find_imported,
)
from diamond.runtime.extensions.external_models.pretrained.pins import read_pin
from diamond.runtime.extensions.external_models.pretrained.pretrained_files import (
    decode_files,
)
from diamond.runtime.failures import DataError, SetupError
from diamond.runtime.inference import export_target
from diamond.runtime.inference.trained_run import TrainedRun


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


def find_obstacle(run: TrainedRun) -> str | None:
    """Returns a clause that says why a run has no original weights, if it has none."""
    scheme = run.scheme
    config: Mapping[str, Any] | None = None
    if isinstance(scheme.model, Transformer):
        saved = run.read_preprocessing(is_required=False).get("pretrained", {})
        if text := decode_files(saved).get(CONFIG):
            config = parse_json_without_code(text)
    elif get_folder(scheme.model) and not scheme.train.pretrained:
        layout = read_layout(run.directory / KEPT_FOLDER)
        config = layout.config if layout.files else None
    if config is None:
        return "it has not started from a Hugging Face model with its tokenizer"
    if config.get(QUANTIZATION):
        return "its download is quantized already"
    if read_pin(run.directory).keys().isdisjoint(run.narrow):
        return "it has not recorded their digests"
    return None


def _find_root(run: TrainedRun) -> Path:
    """Returns the folder to which the scheme's path of the base was relative."""
    if name := run.scheme.train.pretrained:
        base = Path(str(export_target.read_origin(run).get("path")))
    else:
        name = str(get_folder(run.scheme.model))
        base = find_imported(run.scheme, run.directory).resolve()
    return export_target.find_root(run, name, base) or Path.cwd()
