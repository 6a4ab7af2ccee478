"""Reads new examples for a model, as those of its training were read."""

import glob
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import ArrayLike, NDArray

from diamond.dsl.vocabulary.data import Arrays, Images, Table
from diamond.runtime.data.arrays import READ_ERRORS
from diamond.runtime.data.open import explain_missing_library
from diamond.runtime.data.paths import CACHE_DIR
from diamond.runtime.failures import DataError, format_reason
from diamond.runtime.inference.trained_run import TrainedRun

INPUTS = "x"
Array = NDArray[Any]
Source = Path | Sequence[str | Path] | ArrayLike


class NewExamples(NamedTuple):
    """Examples without targets.

    Attributes:
        num_examples: Their number.
        read: Rows -> their inputs.
        classes: The names of the classes; empty where they are numbers.
        files: The file of each example, where it has one.
    """

    num_examples: int
    read: Callable[[slice], Array]
    classes: Sequence[Any] = ()
    files: Sequence[str] = ()


def read_new_examples(run: TrainedRun, source: Source) -> NewExamples:
    """Reads examples, with the preprocessing of a run's training.

    Args:
        run: The run.
        source: A folder of images, an image or a list of these, where the run was
            trained on `images`; the files of a table, where it was on `table`; and for
            every run an array, a .npy file, or a .npz file with the inputs by the name
            that they had in training, or `x`.

    Raises:
        DataError: If they cannot be read.
    """
    data = run.scheme.data
    items = source if isinstance(source, list | tuple) else [source]
    paths = [Path(item) for item in items if isinstance(item, str | Path)]
    if not paths or len(paths) < len(items):
        return _take_rows(run, np.asarray(source), "`inputs`")
    if len(paths) > 1 and not isinstance(data, Images):
        raise DataError(
            "a list of paths is for a run on `images`: pass one file at a time, or the "
            "folder of a table"
        )
    source = paths[0]
    if len(paths) == 1 and source.suffix in (".npy", ".npz"):
        name = data.inputs if isinstance(data, Arrays) else INPUTS
        return _take_rows(run, _read_array(source, name), f"{source}")
    if isinstance(data, Images):
        with explain_missing_library("images", "Pillow"):
            return _read_images(run, data, paths)
    if isinstance(data, Table):
        with explain_missing_library("table", "pyarrow"):
            return _read_table(run, data, source)
    raise DataError(f"{source} is neither a .npy nor a .npz file")


def _take_rows(run: TrainedRun, array: Array, name: str) -> NewExamples:
    """Returns the rows of an array, in 32 bits like those of the training."""
    if array.dtype.kind not in "iubf" or not array.ndim or not len(array):
        raise DataError(f"{name} holds no rows of numbers")
    data = run.scheme.data
    preprocessing = run.read_preprocessing() if run.has_preprocessing else {}
    classes = preprocessing.get("classes", ())
    if preprocessing and isinstance(data, Images):
        _check_pixels(array, data, name)
        white = np.float32(255 if array.dtype == np.uint8 else 1)
        return NewExamples(
            len(array), lambda rows: array[rows].astype(np.float32) / white, classes
        )
    if "parties" in preprocessing and array.shape[1:] != (
        len(preprocessing["parties"]) * preprocessing["width"],
    ):
        raise DataError(
            f"{name} has shape {list(array.shape)}, and the model takes "
            f"{preprocessing['width']} scaled inputs of each party, padded with zeros: "
            "pass the file of a table with the columns of all parties instead"
        )
    kind = np.int32 if array.dtype.kind in "iub" else np.float32
    return NewExamples(len(array), lambda rows: array[rows].astype(kind), classes)


def _check_pixels(array: Array, data: Images, name: str) -> None:
    """Refuses images that a convolution would take, and predict wrongly."""
    height, width = data.size
    if array.shape[1:] != (height, width, 3):
        raise DataError(
            f"{name} has shape {list(array.shape)}, and the model was trained on "
            f"[images, {height}, {width}, 3]: resize them, or pass their files"
        )
    # Not at 0 and 1, which resizing may overshoot.
    if array.dtype != np.uint8 and not -0.5 < array.min() <= array.max() < 1.5:
        raise DataError(
            f"{name} has pixels from {array.min():g} to {array.max():g}: pass numbers "
            "from 0 to 1, or uint8"
        )


def _read_array(file: Path, name: str) -> Array:
    try:
        array = np.load(file, allow_pickle=False)
        if isinstance(array, np.lib.npyio.NpzFile):
            array = array[name]
        examples: Array = array
        return examples
    except KeyError:
        raise DataError(f"{file} has no array `{name}`") from None
    except READ_ERRORS as error:
        raise DataError(f"{file} cannot be read: {format_reason(error)}") from error


def _read_images(run: TrainedRun, data: Images, sources: Sequence[Path]) -> NewExamples:
    from diamond.runtime.data.images import (
        CHANNELS,
        decode_image,
        normalize_pixels,
        select_images,
    )

    paths = []
    for source in sources:
        files = sorted(path for path in source.rglob("*") if path.is_file())
        images = select_images(files, source) if source.is_dir() else [source]
        if not images:
            raise DataError(f"{source} has no images")
        paths += images
    height, width = data.size

    def read(rows: slice) -> Array:
        with ThreadPoolExecutor() as pool:
            images = pool.map(
                lambda path: decode_image(path, (height, width)), paths[rows]
            )
            pixels = np.frombuffer(b"".join(images), np.uint8)
        return normalize_pixels(pixels.reshape(-1, height, width, CHANNELS))

    classes = run.read_preprocessing()["classes"]
    return NewExamples(len(paths), read, classes, [str(path) for path in paths])


def _read_table(run: TrainedRun, data: Table, source: Path) -> NewExamples:
    from diamond.runtime.data.table.inputs import InputEncoder, read_new_rows
    from diamond.runtime.data.table.layout import ColumnLayout
    from diamond.runtime.data.table.open import lists_to_tuples
    from diamond.runtime.data.table.source import open_blocks
    from diamond.runtime.data.table.stats import TableStats

    preprocessing = run.read_preprocessing()
    parts = [
        InputEncoder(
            data,
            ColumnLayout(*lists_to_tuples(each["layout"])),
            TableStats(*lists_to_tuples(each["survey"])),
        )
        for each in (
            [preprocessing]
            if data.key is None
            else _read_parties(run, preprocessing["parties"])
        )
    ]
    names = Counter(n for p in parts for n in {*p.layout.numbers, *p.layout.categories})
    if twice := [name for name, count in names.items() if count > 1]:
        raise DataError(
            f"several parties have a column `{min(twice)}`, which one table cannot "
            "tell apart: train with different names"
        )
    source = source.resolve()  # files behind links out of its folder would be refused
    blocks = open_blocks(source.parent, glob.escape(source.name))
    if not blocks:
        raise DataError(f"{source} has no rows")
    columns = [read_new_rows(inputs, blocks) for inputs in parts]
    width = max(inputs.width for inputs in parts)  # of each party; see `join_tables`
    rows = np.hstack([np.pad(x, ((0, 0), (0, width - x.shape[1]))) for x in columns])
    return NewExamples(len(rows), lambda part: rows[part], preprocessing["classes"])


def _read_parties(run: TrainedRun, parties: Sequence[Any]) -> list[Any]:
    """Returns the preprocessing of each party, given it or the name of its file."""
    files = {i: Path(x).name for i, x in enumerate(parties) if isinstance(x, str)}
    missing = [name for name in files.values() if not (run.folder / name).exists()]
    if missing:
        raise DataError(
            "predictions need the means and categories that each party has kept to "
            f"itself, in `{CACHE_DIR}` beside its scheme: if they agree, copy "
            f"{' and '.join(missing)} from there to {run.folder}"
        )
    return [
        run.read_preprocessing(files[i]) if i in files else preprocessing
        for i, preprocessing in enumerate(parties)
    ]
