"""Reads what an imported model expects of its data."""

from pathlib import Path
from typing import NamedTuple

from diamond.dsl.check.imported import find_import_problem
from diamond.dsl.vocabulary import Images, imported
from diamond.runtime.failures import DataError, as_data_error
from diamond.runtime.storage.files import read_regular


class Framing(NamedTuple):
    """How an image of any size becomes a model's input."""

    size: tuple[int, ...]  # height and width, cut from the centre
    resize: tuple[int, ...] | int | None = None  # before that, or the shorter side
    interpolation: str = "bilinear"
    channels: int = 3
    rounds_down: bool = False  # the margin, as transformers does; timm rounds to even


def find_folder(model: object, root: Path, *, is_run: bool = False) -> Path | None:
    """Returns an imported model's folder, beside a scheme or in a run. Else None."""
    if not isinstance(model, imported.Imported):
        return None
    if not is_run and (problem := find_import_problem(root, model.folder)):
        raise DataError(": ".join(problem))
    return root / (imported.KEPT_FOLDER if is_run else model.folder)


def read_file(folder: Path, name: str) -> bytes:
    """Reads one of a model's files, which are untrusted."""
    return read_regular(folder, name, imported.MAX_FILE_BYTES[name])


def read_preprocessing(folder: Path, source: str) -> imported.Preprocessing:
    """Returns what a model takes. Raises `DataError` if that is not `source`."""
    name = imported.PREPROCESSING_FILE
    with as_data_error(f"{folder / name} cannot be read", (OSError, ValueError)):
        model = imported.parse_preprocessing(read_file(folder, name))
    if model.task == "language":
        if source in ("text", "chats"):
            return model
        raise DataError(f"{folder} is a language model: import it with `--classes N`")
    own = "images" if model.image else "table" if model.text else "arrays"
    if source != own:
        raise DataError(f"{folder} takes no `data {source}`: use `data {own}`")
    return model


def choose_framing(config: Images, folder: Path | None) -> Framing:
    """Returns the framing of the imported model in `folder`, or else the scheme's."""
    model = read_preprocessing(folder, "images") if folder else None
    if model is None or (image := model.image) is None:
        return Framing(tuple(config.size))
    if config.size not in (Images.size, image.size):
        advice = "remove `size`, or import the model again with `--size`"
        raise DataError(f"{folder} takes {[*image.size]} pixels: {advice}")
    fields = image.size, image.resize, image.interpolation, image.channels
    return Framing(*fields, rounds_down=model.library == "transformers")
