"""Decides what an export may replace or delete, before it writes anything.

An export replaces only the files of an earlier one, leaves none of those behind to
change what `transformers` loads, and spares the weights that the run started from.
"""

import contextlib
import json
import os
import shutil
import zlib
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

from diamond.dsl.diagnostics.wording import format_bytes
from diamond.dsl.vocabulary.external_models.hugging_face import (
    CONFIG,
    INDEX_FILE,
    SINGLE_FILE,
)
from diamond.dsl.vocabulary.external_models.imported import (
    DOWNLOAD_FOLDER,
    LAYOUT_FILE,
    get_folder,
)
from diamond.dsl.vocabulary.queries.base_model import get_adapter_folder
from diamond.runtime.base.storage.caches.rule import CACHE_DIR
from diamond.runtime.base.storage.files import remove_partials
from diamond.runtime.base.storage.outputs import check_replaceable
from diamond.runtime.base.weights.safetensors import (
    READ_ERRORS,
    read_index,
    read_metadata,
)
from diamond.runtime.core.data.dataset import LogFn, no_log
from diamond.runtime.extensions.external_models.pretrained.digests import (
    BaseWeights,
    has_weights,
)
from diamond.runtime.extensions.external_models.pretrained.hugging_face import (
    ADAPTER_CONFIG,
    ADAPTER_FILE,
    FILES_KEY,
    METADATA,
    parse_json_without_code,
)
from diamond.runtime.extensions.external_models.pretrained.pins import (
    STARTS,
    find_change,
    read_pin,
)
from diamond.runtime.extensions.external_models.pretrained.pretrained_files import (
    ORIGIN_KEY,
    digest_starts,
    list_files,
)
from diamond.runtime.failures import DataError, InvalidSchemeError, SetupError
from diamond.runtime.inference.trained_run import TrainedRun

Files = dict[str, bytes]  # The contents of small files, by name.
# Settings of a base model's `config.json` that an export may change.
UPDATED_SETTINGS = ("architectures", "dtype", "torch_dtype", "max_position_embeddings")
WAY_OUT = "choose another name, or delete it first"
# Reading a place that has no weights for the run's model raises one of these.
_NO_WEIGHTS = (DataError, InvalidSchemeError, OSError)


def check_spares_base(run: TrainedRun, to: Path) -> None:
    """Raises `SetupError` if writing to `to` would change pretrained weights."""
    # A download may be an earlier export itself, which could otherwise be replaced.
    if to.resolve().name == DOWNLOAD_FOLDER and (to / ".." / LAYOUT_FILE).exists():
        raise SetupError(f"{to} belongs to an imported model: choose another name")
    if start := get_adapter_folder(run.scheme):
        folders = {(root / start).resolve() for root in _list_usual_roots(run)}
        if to.resolve() in folders and (to / ADAPTER_FILE).exists():
            raise SetupError(
                f"{to} has the adapters that `{run.scheme.name}` started from: choose "
                "another name"
            )
    name = run.scheme.train.pretrained
    if name is None:
        return
    bases = {(root / name).resolve() for root in _list_usual_roots(run)}
    is_moved_base = False
    if isinstance(origin := read_origin(run).get("path"), str):
        bases.add(Path(origin))
        is_moved_base = _has_base(run, to) and not _has_base(run, Path(origin))
    # After a move of the run or of the base, a path may lead to nothing.
    bases = {base for base in bases if os.path.lexists(base)}
    # The files of a base may be links into the target.
    bases |= {(base / SINGLE_FILE).resolve() for base in bases}
    if is_moved_base or bases & {to.resolve(), to.resolve() / SINGLE_FILE}:
        raise SetupError(
            f"{to} has the weights that `{run.scheme.name}` started from: choose "
            "another name"
        )


def check_space(to: Path, tensors: Mapping[str, Any]) -> None:
    """Raises `SetupError` unless the disk of `to` has room for `tensors`.

    An earlier export makes no room, since it stays until the new one is whole.
    """
    folder = next(x for x in (to, *to.absolute().parents) if x.is_dir())
    remove_partials(folder)  # A killed export may have left gigabytes.
    disk, needed = shutil.disk_usage(folder), sum(x.nbytes for x in tensors.values())
    # A file system that does not track its capacity reports a total of zero.
    if disk.total and disk.free < needed:
        is_wide = any(x.dtype == "float32" for x in tensors.values())
        raise SetupError(
            f"{to} has too little space ({format_bytes(needed)} needed, "
            f"{format_bytes(disk.free)} free): make room, or export to another disk"
            + "; `--dtype bf16` needs half as much"
            * is_wide
        )


def check_file(path: Path) -> None:
    """Raises `SetupError` if `path` is a file that no export has written."""
    check_replaceable(
        path,
        "export",
        lambda _: (
            read_metadata(path).keys() - {"columns", "privacy", "base"}
            == {"scheme", "step"}
        ),
    )


def has_model(directory: Path) -> bool:
    """Returns whether a directory has the weights of a whole model."""
    return any((directory / name).exists() for name in (SINGLE_FILE, INDEX_FILE))


def find_stale_chat_files(directory: Path, files: Files) -> list[Path]:
    """Returns the unedited tokenizer files of earlier adapters that `files` lack."""
    with contextlib.suppress(*READ_ERRORS):
        checksums = dict(json.loads(read_metadata(directory / ADAPTER_FILE)[FILES_KEY]))
        return [
            path
            for name in list_files(directory)
            if name not in files
            and checksums.get(name)
            == zlib.crc32((path := directory / name).read_bytes())
            and (path.parent == directory or not path.parent.is_symlink())
        ]
    return []


def check_adapter_directory(run: TrainedRun, directory: Path, files: Files) -> None:
    """Raises `SetupError` unless an adapter and `files` may go to `directory`."""
    changed = [name for name in files if not _has_bytes(directory / name, files[name])]
    _check_files(directory, ADAPTER_FILE, ADAPTER_CONFIG, changed, _is_own_adapter)
    if has_model(directory) and not _has_base(run, directory):
        raise SetupError(
            f"{directory} has a whole model, to which `transformers` would add the "
            f"adapter: {WAY_OUT}"
        )


def find_stale_files(
    run: TrainedRun, directory: Path, files: Files, shards: Iterable[str] = ()
) -> list[Path]:
    """Returns what earlier exports left in `directory` that a model's will not replace.

    Args:
        run: The run to export.
        directory: Output directory.
        files: The small files to write, with the base model's `config.json` if any. A
            model card or license that the user has written is removed from them.
        shards: The names of the files of weights to write, if they have an index.

    Raises:
        SetupError: If the export would replace another's file, or a file that it may
            not delete would change the model.
    """

    def is_own_config(config: dict[str, Any]) -> bool:
        if get_folder(run.scheme.model):  # No release exported an imported model.
            return False
        if CONFIG not in files:  # Unlike `transformers`, an export writes no version.
            return "bos_token_id" in config and "transformers_version" not in config
        # The base model has the same settings, and may lie where the run cannot tell.
        if directory.resolve().name == Path(run.scheme.train.pretrained or "").name:
            return False
        ignored = dict.fromkeys(UPDATED_SETTINGS)
        return config | ignored == parse_json_without_code(files[CONFIG]) | ignored

    weights = {*shards} or {SINGLE_FILE}
    # Each file of an export's weights has the checksums of its other files.
    old = {*(read_index(directory) or {}).values()} or {SINGLE_FILE}
    checksums = None  # A release's export does not list its files.
    with contextlib.suppress(*READ_ERRORS):
        checksums = dict(json.loads(read_metadata(directory / min(old))[FILES_KEY]))
    for name, contents in read_documents(directory).items():
        if zlib.crc32(contents) != (checksums or {}).get(name):
            files.pop(name, None)
            (checksums or {}).pop(name, None)
    changed = [name for name in files if not _has_bytes(directory / name, files[name])]
    _check_files(directory, min(old), CONFIG, changed, is_own_config)
    for name in sorted(x for x in old | weights if (directory / x).exists()):
        _check_files(directory, name, CONFIG, (), is_own_config)
    _check_files(directory, ADAPTER_FILE, ADAPTER_CONFIG, (), _is_own_adapter)
    stale = [directory / x for x in (ADAPTER_CONFIG, ADAPTER_FILE, *(old - weights))]
    if not (directory / min(old)).is_file():
        return stale
    written = {CONFIG, *files} | ({INDEX_FILE} if shards else set())
    # The checksums' names are not trusted, so only files that are here are looked up.
    others = (x.name for x in directory.iterdir() if x.name in (checksums or ()))
    for name in sorted({*list_files(directory), *others} - written):
        path = directory / name
        if checksums is not None and name not in checksums:  # The user has added it.
            continue
        is_unchanged = checksums and checksums[name] == zlib.crc32(path.read_bytes())
        if not is_unchanged or (path.parent != directory and path.parent.is_symlink()):
            raise SetupError(
                f"{path} is no part of this export, and may be another model's: "
                f"{WAY_OUT}"
            )
        stale.append(path)
    return stale


def read_documents(folder: Path) -> Files:
    """Returns a model's card, license and terms of use, by name."""
    starts = "README", "LICENSE", "LICENCE", "NOTICE", "USE_POLICY"
    paths = (x for start in starts for x in folder.glob(f"{start}*") if x.is_file())
    return {x.name: x.read_bytes() for x in paths if x.suffix in ("", ".md", ".txt")}


def read_origin(run: TrainedRun) -> dict[str, Any]:
    """Returns the place and digest of the run's base. A release's run has neither."""
    origin = run.read_preprocessing(is_required=False).get(ORIGIN_KEY)
    return origin if isinstance(origin, dict) else {}


def warn_of_changed_base(run: TrainedRun, warn: LogFn) -> None:
    """Warns if the place of the run's base now has weights that adapters do not fit."""
    name, origin = run.scheme.train.pretrained, read_origin(run).get("path")
    if name is None or not isinstance(origin, str):
        return
    path = Path(origin)
    with contextlib.suppress(*_NO_WEIGHTS):  # The base may be on another machine.
        if not (path.is_file() or path.is_dir()):
            return
        if root := find_root(run, name, path):
            base = BaseWeights(run.scheme, root, no_log)
            has_changed = bool(find_change(base, read_pin(run.directory)))
        else:
            has_changed = not _has_base(run, path)
        if has_changed:
            warn(
                f"{path} no longer has the weights that the adapters were trained on: "
                "restore those, or export the merged model without `--adapter`"
            )


def _list_usual_roots(run: TrainedRun) -> list[Path]:
    """Returns where a run's scheme usually is, to which `pretrained` is relative."""
    return [Path.cwd(), *run.directory.resolve().parents]


def find_root(run: TrainedRun, name: str, base: Path) -> Path | None:
    """Returns a folder from which `name` leads to `base`, if one can be found.

    The scheme's folder has the cached digests, which spare minutes of hashing. It need
    not be above the base, since the name may be a link or an absolute path.
    """
    cached = (x for x in _list_usual_roots(run) if os.path.lexists(x / CACHE_DIR))
    roots = (*cached, base, *base.parents)
    return next((x for x in roots if os.path.realpath(x / name) == str(base)), None)


def _has_base(run: TrainedRun, path: Path) -> bool:
    """Returns whether `path` has the weights that the run started from, or a copy."""
    pin = read_pin(run.directory)
    with contextlib.suppress(*_NO_WEIGHTS):
        if not (pin and (path.is_file() or path.is_dir())):  # A pipe would block.
            return False
        if STARTS in pin:
            return digest_starts(path) == pin[STARTS]
        return has_weights(run.scheme, path, pin)
    return False


def _has_bytes(path: Path, contents: bytes) -> bool:
    return path.is_file() and path.read_bytes() == contents


def _is_own_adapter(config: dict[str, Any]) -> bool:
    # `peft` writes all of its settings, and an export only those that it needs.
    return "lora_alpha" in config and "lora_dropout" not in config


def _check_files(
    directory: Path,
    weights: str,
    config: str,
    others: Iterable[str],
    is_own_config: Callable[[dict[str, Any]], bool],
) -> None:
    """Raises if one of the named files exists, unless `weights` is an export's."""

    def is_export(_: Path) -> bool:
        metadata = read_metadata(directory / weights)
        if metadata == {"format": "pt"}:  # as `transformers` and earlier releases write
            return is_own_config(json.loads((directory / config).read_bytes()))
        return METADATA.items() <= metadata.items()

    for name in (weights, config, *others):
        check_replaceable(directory / name, "export", is_export)
