"""Gives the export of an imported model the form in which that model was published.

The export starts from the download that the imported folder keeps, and replaces only
what the run has changed. All else is copied, such as an image encoder that the graph
never had. `external_models/imported/layout.py` maps the graph's tensors to the
published ones.
"""

from pathlib import Path
from typing import Any

import numpy as np

from diamond.dsl.legality.finding import format_names
from diamond.dsl.vocabulary.data import Chats
from diamond.dsl.vocabulary.external_models.hugging_face import CONFIG, SINGLE_FILE
from diamond.dsl.vocabulary.external_models.imported import KEPT_FOLDER, get_source
from diamond.runtime.base.storage.untrusted_json import parse_json
from diamond.runtime.base.weights import downloads, safetensors
from diamond.runtime.base.weights.lazy import defer_mapped, show_progress
from diamond.runtime.core.data.dataset import LogFn
from diamond.runtime.extensions.external_models.file_names import DATA_ENDINGS
from diamond.runtime.extensions.external_models.imported.download import Download
from diamond.runtime.extensions.external_models.imported.folder import read_folder
from diamond.runtime.extensions.external_models.imported.layout import read_layout
from diamond.runtime.extensions.external_models.pretrained import hugging_face, omitted
from diamond.runtime.extensions.external_models.pretrained.fetching import open_source
from diamond.runtime.failures import DataError
from diamond.runtime.inference import export_torch, merging
from diamond.runtime.inference.trained_run import TrainedRun

# The import and the run decide these settings of a classifier.
_HEAD_KEYS = "architectures", "id2label", "label2id", "num_labels", "problem_type"


def open_download(run: TrainedRun, warn: LogFn, note: LogFn) -> Download | None:
    """Returns the verified download of a run's model.

    The result is None if the model has none, or, after a warning, if the imported
    folder is gone. The run's own files then still give a model that loads.

    Raises:
        DataError: If the folder is there, but one of its files is missing or changed.
    """
    if not (layout := read_layout(run.directory / KEPT_FOLDER)).files:
        return None
    try:
        folder = omitted.find_imported(run.scheme, run.directory)
    except DataError as error:
        lost = format_names([ascii(name)[1:-1] for name in layout.unused], 3)
        lacks = "the download's own files and names" + (lost and f", and its {lost}")
        warn(f"this export lacks {lacks}, since {error}")
        return None
    try:
        if source := get_source(run.scheme.model):
            open_source(source, folder, note).fetch(layout.files)
        (download := Download(folder, layout, note=note)).verify(layout.files)
    except DataError as error:
        raise DataError(f"{error}; a .safetensors export needs no download") from error
    return download


def publish_tensors(run: TrainedRun, download: Download, dtype: Any) -> tuple[Any, ...]:
    """Returns the download's tensors, with the run's in place of those that differ.

    `dtype` is the type that the user has asked for, if any.

    Returns:
        The tensors by their published names, the file of each if the download has an
        index, and whether any is still quantized.
    """
    tensors = merging.convert_weights(run.tensors, run.scheme.train, run.narrow)
    export_torch.complete_state(run, tensors, adapter=False)
    layout = download.layout
    own = safetensors.read_tensors(download.folder / SINGLE_FILE)
    # A computed tensor may belong to an encoder, which the import has left out.
    if lost := [
        k for k in own if k in layout.computed and _differs(tensors[k], own[k])
    ]:
        fact = f"only `transformers` can give {lost[0]!a} its published form"
        raise ValueError(f"{fact}: write a .safetensors file, or use `--adapter`")
    new = {k: tensors[k] for k in own.keys() - {*layout.tensors, *layout.computed}}
    stored = downloads.read_weights(download.path)
    quantized = {name for name, x in stored.items() if hasattr(x, "matrix")}
    # A frozen tensor may differ too, since a run can round it to `base` or load it from
    # `pretrained`. So the values decide what has changed, and not the scheme.
    watched = show_progress(ours := layout.split(tensors), "comparing", download.note)
    changed = {k: ours[k] for k, x in watched.items() if _differs(x, stored[k])} | new
    # The counters of batch norms are integers, which have no recipe.
    changed |= {k: x for k, x in tensors.items() if k in stored and x.dtype.kind == "i"}
    # A library quantizes layers by their class, and would take a changed or new matrix
    # for codes. So either all codes stay, or none do.
    if keeps_codes := bool(quantized) and quantized.isdisjoint(changed) and not new:
        stored = safetensors.read_tensors(download.path)
    elif quantized:
        download.note("the run has changed quantized layers, so all are decoded")
        changed = {name: defer_mapped(stored[name]) for name in quantized} | changed
    # The sources of computed tensors count as replaced too, and have to stay.
    dropped = () if layout.computed else layout.replaced
    result = {k: defer_mapped(x) for k, x in stored.items() if k not in dropped}
    # A download in the requested 16 bits keeps the few tensors that its makers have
    # left in fp32, such as the biases of routers, which rounding would harm.
    has_type = dtype != np.float32 and any(x.dtype == dtype for x in result.values())
    for name, x in (changed if has_type else result | changed).items():
        is_coded = keeps_codes and downloads.name_matrix(name) in quantized
        casts = dtype and "float" in x.dtype.name and not is_coded
        result[name] = x.astype(dtype) if casts else x
    # A decoded matrix goes to the file of one of its parts, and a new head to the last.
    old = safetensors.read_index(download.path) or {}
    old = {downloads.name_matrix(name): file for name, file in old.items()} | old
    index = {name: old.get(name) or max(old.values()) for name in result if old}
    return result, index, keeps_codes


def _differs(ours: Any, stored: Any) -> bool:
    """Compares the values of two tensors, and stacked experts one at a time."""
    # A depthwise convolution has three dims too, but is small.
    count = ours.shape[0] if len(ours.shape) == 3 and ours.shape[1] > 1 else 0
    regions: list[Any] = [(slice(row, row + 1),) for row in range(count)] or [()]
    return not all(np.array_equal(ours[x], defer_mapped(stored)[x]) for x in regions)


def publish_files(
    run: TrainedRun, download: Download, kept: dict[str, bytes], keeps_codes: bool
) -> dict[str, bytes]:
    """Returns the download's files but its weights, with the changes of the run.

    Args:
        run: The run to export.
        download: The result of `open_download`.
        kept: The run's files, which `transformers` has rewritten during the import.
        keeps_codes: Whether the exported weights are still quantized.
    """
    names = (x for x in download.layout.files if Path(x).suffix in DATA_ENDINGS)
    files = {x: (download.path / x).read_bytes() for x in names if ".index." not in x}
    own = {"tokenizer.json"} if getattr(run.scheme.data, "tokenizer", None) else set()
    if isinstance(run.scheme.data, Chats):
        # The end of an answer is found by this file, which the import may have made.
        own |= ({"tokenizer.json"} & kept.keys()) - files.keys()
    # The export has no code, so no config may point to any.
    parse = hugging_face.parse_json_without_code
    configs = {k: parse(x) for k, x in files.items() if k.endswith(CONFIG)}
    # The download has its chat template in a file, or as a string in a config.
    text = kept.get("chat_template.jinja")
    if text and text not in files.values() and repr(text.decode()) not in repr(configs):
        # The run has used its own, which none of the download's may outrank.
        files = {k: x for k, x in files.items() if "chat_template" not in k}
        own.add("chat_template.jinja")
    keys = [] if keeps_codes else ["quantization_config"]
    if read_folder(download.folder).task != "language":
        keys += [*_HEAD_KEYS, "pad_token_id"]
        # The import has also set the tokenizer's padding, or the size of images.
        own = kept.keys() - {CONFIG}
    _update_config(configs[CONFIG], ours := parse(kept[CONFIG]), keys, ours["dtype"])
    for name, config in configs.items():
        if config != parse_json(files[name]):
            files[name] = hugging_face.format_json(config)
    return files | {name: kept[name] for name in own}


def _update_config(config: Any, ours: Any, keys: list[str], dtype: str) -> None:
    """Takes some `keys` from `ours`, and sets the type of the floats, in place."""
    for key in keys:
        config.pop(key, None)
    config |= {key: ours[key] for key in keys if key in ours}
    # Older versions of `transformers` recognize only the key `torch_dtype`.
    for key in config.keys() & {"dtype", "torch_dtype"} or ["dtype"]:
        config[key] = dtype
    # A wrapper's decoder may be loaded alone, by its own part of the config.
    if isinstance(text := config.get("text_config"), dict):
        _update_config(text, ours.get("text_config", ours), keys, dtype)
