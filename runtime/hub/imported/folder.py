"""Reads an imported model's folder, or what a run has kept of it. It is untrusted."""

import functools
import hashlib
import os
from collections.abc import Container, Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from diamond.dsl.check.imported import find_import_problem
from diamond.dsl.vocabulary import Images, Policy, Text
from diamond.dsl.vocabulary.hub import imported
from diamond.runtime.data.dataset import Framing
from diamond.runtime.data.options import ReadOptions
from diamond.runtime.data.paths import find_file
from diamond.runtime.failures import DataError, as_data_error
from diamond.runtime.storage.files import read_regular
from diamond.runtime.storage.untrusted_json import check_type, parse_json

Listing = Mapping[str, tuple[int, str]]  # each file's size and SHA-256
_FILTERS = ("nearest", "box", "bilinear", "hamming", "bicubic", "lanczos")
_SIDES = range(1, 8192 + 1)


class ModelFolder(NamedTuple):
    """A folder, and what its `preprocessing.json` says of the graph."""

    path: Path
    library: str
    task: str
    classes: int  # outputs, or the size of the vocabulary
    new: tuple[str, ...]  # the tensors that the import drew at random
    length: int = 0  # tokens in an example, if it takes texts
    framing: Framing | None = None  # if it takes images, which it normalizes itself

    def read_files(self, names: Iterable[str]) -> dict[str, bytes]:
        """Returns those of the files that the model has."""
        known = (name for name in names if name in imported.MAX_FILE_BYTES)
        return {x: read_file(self.path, x) for x in known if (self.path / x).exists()}

    def check_source(self, source: str) -> None:
        """Raises `DataError` unless the model takes `data SOURCE`."""
        own = "images" if self.framing else "table"
        if self.task != "language" and source != own:
            raise DataError(f"{self.path} takes no `data {source}`: use `data {own}`")
        if self.task == "language" and source not in ("text", "chats"):
            advice = "import it with `--classes N`"
            raise DataError(f"{self.path} is a language model: {advice}")


def find_folder(
    model: object, root: Path, *, is_run: bool = False
) -> ModelFolder | None:
    """Opens an imported model's folder, beside a scheme or in a run. Else None."""
    if not isinstance(model, imported.Imported):
        return None
    if not is_run and (problem := find_import_problem(root, model.folder)):
        raise DataError(": ".join(problem))
    return read_folder(root / (imported.KEPT_FOLDER if is_run else model.folder))


def read_file(folder: Path, name: str) -> bytes:
    """Reads one of a model's files, or raises `DataError`."""
    with as_data_error(f"{folder / name} cannot be read"):
        return read_regular(folder, name, imported.MAX_FILE_BYTES[name])


def read_folder(path: Path) -> ModelFolder:
    """Reads a folder's `preprocessing.json`, or raises `DataError`."""
    data = read_file(path, imported.PREPROCESSING_FILE)
    message = f"{path / imported.PREPROCESSING_FILE} is malformed"
    with as_data_error(message, (LookupError, TypeError, ValueError)):
        top = parse_json(data)
        if top["format"] != 1:
            raise ValueError("it has another format than 1: upgrade diamondc")
        folder = ModelFolder(
            path,
            library=_check(str, top["library"], ("transformers", "timm")),
            task=_check(str, top["task"], ("classification", "language")),
            classes=_check(int, top["classes"], range(1, 2**31)),
            new=tuple(check_type(str, name) for name in top["new"]),
        )
        if "text" in top or folder.task == "language":
            length = _check(int, top["text"]["length"], range(1, 2**20 + 1))
            return folder._replace(length=length)
        return folder._replace(framing=_parse_framing(top["image"], folder.library))


def _parse_framing(image: Any, library: str) -> Framing:
    def check_sides(height: Any, width: Any) -> tuple[int, int]:
        return _check(int, height, _SIDES), _check(int, width, _SIDES)

    resize = image["resize"]
    return Framing(
        check_sides(*image["size"]),
        check_sides(*resize) if type(resize) is list else _check(int, resize, _SIDES),
        _check(str, image["interpolation"], _FILTERS),
        _check(int, image["channels"], (1, 3)),
        rounds_down=library == "transformers",
    )


def _check(kind: type, value: Any, allowed: Container[Any]) -> Any:
    if check_type(kind, value) not in allowed:
        raise ValueError(f"{value!a:.60} is not in {allowed}")
    return value


def choose_framing(config: Images, folder: ModelFolder | None) -> Framing:
    """Returns the framing of an imported model, or else the scheme's."""
    if folder is None:
        return Framing(tuple(config.size))
    folder.check_source("images")
    assert folder.framing is not None
    if config.size not in (Images.size, size := folder.framing.size):
        advice = "remove `size`, or import the model again with `--size`"
        raise DataError(f"{folder.path} takes {[*size]} pixels: {advice}")
    return folder.framing


def fit_to_model(config: Any, options: ReadOptions) -> tuple[Any, ReadOptions]:
    """Gives text or images the tokenizer, length and framing of an imported model.

    Raises:
        DataError: If the model takes another kind of data.
    """
    is_fitted = isinstance(config, Text | Images)
    folder = find_folder(options.model, options.root) if is_fitted else None
    if folder and isinstance(config, Images):
        options = replace(options, framing=choose_framing(config, folder))
    elif folder:
        folder.check_source("text")
        own = str(folder.path.relative_to(options.root) / "tokenizer.json")
        context = config.context or folder.length
        config = replace(config, tokenizer=config.tokenizer or own, context=context)
    return config, options


def list_model_files(root: Path, folder: str = ".") -> Listing:
    """Describes the files that Diamond uses. Raises `DataError` if one is unsafe."""
    if problem := find_import_problem(root, folder):
        raise DataError(": ".join(problem))
    listing = {}
    for name, most in imported.MAX_FILE_BYTES.items():
        if not os.path.lexists(root / folder / name):
            continue
        # No link may lead outside, since a coordinator sends these files to its sites.
        path = find_file(root, str(Path(folder, name)))
        if (status := path.stat()).st_size > most:
            raise DataError(f"{path} exceeds the limit of {most:,} bytes")
        # A small file can be hashed and rewritten within one tick of its clock.
        digest = _digest_file if status.st_size > 2**26 else _digest_file.__wrapped__
        listing[name] = status.st_size, digest(path, status.st_ino, status.st_ctime_ns)
    return listing


@functools.lru_cache  # Each session and each policy asks again.
def _digest_file(path: Path, *version: int) -> str:
    with as_data_error(f"{path} cannot be read"), path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def digest_model(listing: Listing) -> str:
    """Returns the SHA-256 of the lines that `sha256sum` prints for the files."""
    text = "".join(f"{listing[name][1]}  {name}\n" for name in sorted(listing))
    return hashlib.sha256(text.encode()).hexdigest()


def check_pinned(listing: Listing, policies: Iterable[Policy]) -> None:
    """Raises `DataError` unless all policies allow the model that has these files."""
    digest = digest_model(listing) if listing else None
    if any(x.models is not None and digest not in x.models for x in policies):
        model = f'the digest "{digest}"' if digest else "a model that is not imported"
        raise DataError(
            f"the policy's `models` do not allow {model}: use a model that they list, "
            "or change the policy"
        )
