"""Reads an imported model's folder, or what a run has kept of it. It is untrusted."""

from collections.abc import Container, Iterable
from pathlib import Path
from typing import Any, NamedTuple

from diamond.dsl.check.imported import find_import_problem
from diamond.dsl.vocabulary import Images, imported
from diamond.runtime.failures import DataError, as_data_error
from diamond.runtime.storage.files import read_regular
from diamond.runtime.storage.untrusted_json import check_type, parse_json

_FILTERS = ("nearest", "box", "bilinear", "hamming", "bicubic", "lanczos")
_SIDES = range(1, 8192 + 1)


class Framing(NamedTuple):
    """How an image of any size becomes a model's input."""

    size: tuple[int, ...]  # height and width, cut from the centre
    resize: tuple[int, ...] | int | None = None  # before that, or the shorter side
    interpolation: str = "bilinear"
    channels: int = 3
    rounds_down: bool = False  # the margin, as transformers does; timm rounds to even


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
