"""Reads the folder that `diamondc import` has written, or a run's copy of that folder.

The folder's `preprocessing.json` says which inputs the model takes, and this module
adapts the settings of the data to them. It also computes the digest by which a site's
policy can allow one particular model. The folder may come from anywhere, so every size
and value in it is checked.
"""

import functools
import hashlib
import os
from collections.abc import Container, Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from diamond.dsl.check.imported import find_import_problem
from diamond.dsl.vocabulary import Images, Policy, Text
from diamond.dsl.vocabulary.external_models import imported
from diamond.runtime.base.storage.files import read_regular
from diamond.runtime.base.storage.untrusted_json import check_type, parse_json
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.core.data.dataset import Framing
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.data.paths import digest_file, find_file
from diamond.runtime.failures import DataError, as_data_error

# A listing maps the name of each file to its size and its SHA-256.
Listing = Mapping[str, tuple[int, str]]
_FILTERS = ("nearest", "box", "bilinear", "hamming", "bicubic", "lanczos")
_SIDES = range(1, 8192 + 1)


class ModelFolder(NamedTuple):
    """An imported model's folder, and what its `preprocessing.json` says of the model.

    Attributes:
        path: The folder.
        library: The model's origin, which is "transformers" or "timm".
        task: Either "classification", or "language" for predicting the next token.
        classes: The number of outputs, or the size of the vocabulary.
        new: The names of the tensors that had no pretrained values, such as a new
            output layer, and that the import has therefore initialized at random.
        length: The number of tokens in an example, if the model takes text.
        framing: The resizing and cropping of images, if the model takes those. The
            graph normalizes their values itself.
        labels: The names of the outputs, if the model has kept a head that names them.
            Classes of these names keep their outputs. If a folder names none, its
            runs number their classes in sorted order.
        packs: Whether the graph keeps the documents of a row apart (`packing.py`).
    """

    path: Path
    library: str
    task: str
    classes: int
    new: tuple[str, ...]
    length: int = 0
    framing: Framing | None = None
    labels: tuple[str, ...] = ()
    packs: bool = False

    def read_files(self, names: Iterable[str]) -> dict[str, bytes]:
        """Returns the contents of the named files, and skips any that are absent."""
        known = (name for name in names if name in imported.MAX_FILE_BYTES)
        return {x: read_file(self.path, x) for x in known if (self.path / x).exists()}

    def check_source(self, source: str) -> None:
        """Raises `DataError` unless the model takes this kind of data, such as text."""
        own = "images" if self.framing else "table"
        if self.task != "language" and source != own:
            raise DataError(f"{self.path} takes no `data {source}`: use `data {own}`")
        if self.task == "language" and source not in ("text", "chats"):
            advice = "import it with `--classes N`"
            raise DataError(f"{self.path} is a language model: {advice}")


def find_folder(
    model: object, root: Path, *, is_run: bool = False
) -> ModelFolder | None:
    """Opens the folder of an imported model, and returns None for any other model.

    `root` is the directory of the scheme. If `is_run`, it is a run's directory instead,
    and the copy that the run has kept is opened.
    """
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
        if top["format"] not in range(1, imported.LAYOUT_FORMAT + 1):
            raise ValueError(f"it has format {top['format']!a:.20}: upgrade diamondc")
        if top["format"] == imported.LAYOUT_FORMAT:
            find_file(path, imported.LAYOUT_FILE)  # It raises an error if that is lost.
        folder = ModelFolder(
            path,
            library=_check(str, top["library"], ("transformers", "timm")),
            task=_check(str, top["task"], ("classification", "language")),
            classes=_check(int, top["classes"], range(1, 2**31)),
            new=tuple(check_type(str, name) for name in top["new"]),
            labels=tuple(check_type(str, name) for name in top.get("labels", ())),
        )
        _check(int, len(folder.labels), (0, folder.classes))
        if "text" in top or folder.task == "language":
            length = _check(int, top["text"]["length"], range(1, 2**20 + 1))
            return folder._replace(
                length=length, packs=top["text"].get("packs") is True
            )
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
    """Returns `value`, or raises an error unless it is a `kind` among `allowed`."""
    if check_type(kind, value) not in allowed:
        raise ValueError(f"{value!a:.60} is not in {allowed}")
    return value


def choose_framing(config: Images, folder: ModelFolder | None) -> Framing:
    """Returns how to resize and crop images, for an imported model or any other."""
    if folder is None:
        return Framing(tuple(config.size))
    folder.check_source("images")
    assert folder.framing is not None
    if config.size not in (Images.size, size := folder.framing.size):
        advice = "remove `size`, or import the model again with `--size`"
        raise DataError(f"{folder.path} takes {[*size]} pixels: {advice}")
    return folder.framing


def fit_to_model(config: Any, options: ReadOptions) -> tuple[Any, ReadOptions]:
    """Adapts the settings of text or images to an imported model, if there is one.

    Text gets the model's tokenizer and length, and images get its size, its cropping
    and the order of its classes.

    Raises:
        DataError: If the model takes another kind of data.
    """
    is_fitted = isinstance(config, Text | Images)
    folder = find_folder(options.model, options.root) if is_fitted else None
    if folder and isinstance(config, Images):
        framing = choose_framing(config, folder)
        options = replace(options, framing=framing, head_labels=folder.labels)
    elif folder:
        folder.check_source("text")
        if config.separator is not None and not folder.packs:
            warning = as_warning(
                f"{folder.path} reads across the `separator`, from one document into "
                "the next: if its import did not warn of that, import the model again"
            )
            options.log(warning)
        own = str(folder.path.relative_to(options.root) / "tokenizer.json")
        context = config.context or folder.length
        config = replace(config, tokenizer=config.tokenizer or own, context=context)
    return config, options


def list_model_files(root: Path, folder: str = ".") -> Listing:
    """Returns the size and digest of each file that Diamond uses of a model's folder.

    The files of `download/` are not read, since `layout.json` has their digests.

    Raises:
        DataError: If a file is too large, or is a symbolic link that leads outside
            `root`.
    """
    if problem := find_import_problem(root, folder):
        raise DataError(": ".join(problem))
    listing = {}
    for name, most in imported.MAX_FILE_BYTES.items():
        if not os.path.lexists(root / folder / name):
            continue
        # A coordinator sends these files to its sites. A symbolic link that leads
        # outside `root` could make it send any file of its machine, so `find_file`
        # refuses one.
        path = find_file(root, str(Path(folder, name)))
        if (status := path.stat()).st_size > most:
            raise DataError(f"{path} exceeds the limit of {most:,} bytes")
        # The cache of digests recognizes a file by its inode and its time of change. A
        # small file can be hashed and then rewritten within one tick of the clock,
        # which would leave a stale digest. So a small file is hashed every time.
        digest = (
            _recall_digest if status.st_size > 2**26 else _recall_digest.__wrapped__
        )
        listing[name] = status.st_size, digest(path, status.st_ino, status.st_ctime_ns)
    return listing


@functools.lru_cache  # A run asks for the same digest several times.
def _recall_digest(path: Path, *version: int) -> str:
    return digest_file(path)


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
