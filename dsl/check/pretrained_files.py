"""Finds the files that a pretrained model lacks, for `diamondc check`.

These are warnings, because a scheme may be checked on a machine without the weights.
Loading a scheme does not look for them: Python may run it from another directory.
"""

import contextlib
import json
import os
import re
import shlex
from collections.abc import Iterator
from pathlib import Path

from diamond.dsl.diagnostics.wording import format_count
from diamond.dsl.legality.finding import Finding, format_names
from diamond.dsl.vocabulary.data import Text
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
from diamond.dsl.vocabulary.models import Transformer
from diamond.dsl.vocabulary.queries.base_model import find_hub_model
from diamond.dsl.vocabulary.scheme import Scheme

HEAD_BYTES = 2**23  # enough for the header or the index of any supported model
LFS_POINTER = b"version https://git-lfs"
OTHER_WEIGHTS = ("pytorch_model*.bin", "*.pth", "*.gguf", "*.h5", "*.msgpack", "*.onnx")
_ONLY_ADAPTERS = (
    "has only adapters: name the model that they were trained for, and give this "
    "folder to `lora` as `start`"
)
_JSON_ERRORS = (ValueError, LookupError, TypeError, AttributeError, RecursionError)


def check_pretrained_files(scheme: Scheme, root: Path) -> Iterator[Finding]:
    """Warns of missing weights, and of a missing config or tokenizer beside them."""
    if find_hub_model(scheme):
        yield from _check_fetched(scheme, root)
        return
    advice = "copy or download it before the run"
    if lack := find_missing_download(scheme, root):
        yield Finding("D150", lack, ("model",), help=advice, severity="warning")
    name, data = scheme.train.pretrained, scheme.data
    if name is None:
        return
    path, is_transformer = root / name, isinstance(scheme.model, Transformer)
    problems = []
    try:
        if problem := find_missing_weights(path):
            problems.append(problem)
        elif is_transformer and path.is_dir() and _needs_config(path):
            problems.append(f"has no `{CONFIG}`, which describes the architecture")
        if isinstance(data, Text) and data.tokenizer is not None:
            tokenizer = root / data.tokenizer
            if tokenizer.parent == path and path.is_dir() and not tokenizer.is_file():
                problems.append(f"has no `{tokenizer.name}`")
        is_unknown = is_transformer and not (path / CONFIG).is_file()
    except OSError as error:
        problems, is_unknown = [f"cannot be read: {error.strerror}"], is_transformer
    advice = advise_pretrained(name, root) or advice
    if is_unknown:
        advice += "; until then, the model's sizes are not checked against it"
    for problem in problems:
        yield Finding(
            "D150",
            f"`{name}` {problem}",
            ("train", "pretrained"),
            help=advice,
            severity="warning",
        )


def _check_fetched(scheme: Scheme, root: Path) -> Iterator[Finding]:
    """Warns if the config of a model on the Hub is missing. A run fetches the rest."""
    name = scheme.train.pretrained
    if name and not os.path.lexists(root / name / CONFIG):
        yield Finding(
            "D150",
            "the model has not been fetched yet, so its sizes are not checked",
            ("train", "pretrained"),
            help=f"run `diamondc explain`, which fetches its `{CONFIG}` and no weights",
            severity="warning",
        )


def find_missing_download(scheme: Scheme, root: Path) -> str | None:
    """Names the missing files of weights, if a scheme starts from an imported model."""
    name = None if scheme.train.pretrained else get_folder(scheme.model)
    # A corrupt layout is reported when the folder is opened.
    with contextlib.suppress(OSError, *_JSON_ERRORS):
        if name and (layout := root / name / LAYOUT_FILE).is_file():
            recipes = json.loads(_read_head(layout))["tensors"].values()
            needed = sorted({file for *_, files in recipes for file in files})
            path = Path(name, DOWNLOAD_FOLDER)
            if lost := [x for x in needed if not is_downloaded(root / path / x)]:
                return f"`{path}` lacks {ascii(format_names(lost))[1:-1]}"
    return None


def advise_download(name: str, root: Path) -> str | None:
    """Returns how to get a missing model, if it is named as on the Hugging Face Hub."""
    is_hub_name = re.fullmatch(r"(\w[\w.-]*/)?\w[\w.-]*(?<!\.safetensors)", name)
    if not is_hub_name or os.path.lexists(root / name):
        return None
    folder = shlex.quote(str(root / name))
    model = name if "/" in name else "OWNER/MODEL"
    return f"if it is on the Hub, run `hf download {model} --local-dir {folder}`"


def advise_pretrained(name: str, root: Path) -> str | None:
    """Works like `advise_download` for `pretrained`, which Diamond can also fetch."""
    advice = advise_download(name, root)
    if advice and "/" in name:
        advice += f", or write `{name}@main` to be told the commit that Diamond fetches"
    return advice


def find_other_format(path: Path) -> str | None:
    """Says why a path is no pretrained model, if it has only GGUF or only adapters."""
    if _has_only_adapters(path):
        return _ONLY_ADAPTERS
    has_gguf = path.suffix == ".gguf" or any(path.glob("*.gguf"))
    if not has_gguf or any(path.glob("*.safetensors*")):
        return None
    return (
        "is in GGUF, which is not read: use the original model, which has "
        ".safetensors files and a tokenizer"
    )


def _has_only_adapters(path: Path) -> bool:
    has_weights = any((path / name).exists() for name in (SINGLE_FILE, INDEX_FILE))
    return (path / "adapter_config.json").exists() and not has_weights


def find_missing_weights(path: Path) -> str | None:
    """Says what a file or a directory of weights lacks, or returns None.

    Example:
        >>> find_missing_weights(Path("no-such-model"))
        'does not exist'
    """
    if not path.exists():
        return "does not exist"
    if _has_only_adapters(path):
        return _ONLY_ADAPTERS
    files = _list_weight_files(path) if path.is_dir() else [path]
    if missing := [file.name for file in files if not file.is_file()]:
        others = (file for pattern in OTHER_WEIGHTS for file in path.glob(pattern))
        if other := min(others, default=None):
            return (
                f"has no `{missing[0]}`, and `{other.name}` is not read: load the "
                "model with `transformers` and convert it with `save_pretrained`"
            )
        more = format_count(len(missing) - 1, "other shard")
        return f"has no `{missing[0]}`" + (f" and lacks {more}" if missing[1:] else "")
    for file in files:
        if not is_downloaded(file):
            return f"has a pointer in place of `{file.name}`: run `git lfs pull`"
    return None


def is_downloaded(file: Path) -> bool:
    """Returns whether a file exists, and is more than Git's pointer to its content."""
    return file.is_file() and _read_head(file, len(LFS_POINTER)) != LFS_POINTER


def _list_weight_files(directory: Path) -> list[Path]:
    single, index = directory / SINGLE_FILE, directory / INDEX_FILE
    if single.is_file() or not index.is_file():
        return [single]
    # A corrupt index is reported when the weights are read.
    with contextlib.suppress(*_JSON_ERRORS):
        names = set(json.loads(_read_head(index))["weight_map"].values())
        return [directory / name for name in sorted(names) if Path(name).name == name]
    return []


def _needs_config(directory: Path) -> bool:
    """Returns whether the config is absent, and the tensors lack Diamond's names."""
    if (directory / CONFIG).is_file():
        return False
    files = (directory / SINGLE_FILE, directory / INDEX_FILE)
    return not any(file.is_file() and b'"embed"' in _read_head(file) for file in files)


def _read_head(path: Path, num_bytes: int = HEAD_BYTES) -> bytes:
    with path.open("rb") as file:
        return file.read(num_bytes)
