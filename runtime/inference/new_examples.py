"""Reads new examples for a model, as those of its training were read."""

import glob
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import ArrayLike, NDArray

from diamond.dsl.vocabulary.data import Images, Table
from diamond.dsl.vocabulary.training import Arrays
from diamond.runtime.data.arrays import READ_ERRORS
from diamond.runtime.data.open import explain_missing_library
from diamond.runtime.failures import DataError, reason_of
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
    made = run.read_preprocessing() if run.has_preprocessing else {}
    classes = made.get("classes", ())
    if made and isinstance(data, Images):
        _check_pixels(array, data, name)
        white = np.float32(255 if array.dtype == np.uint8 else 1)
        return NewExamples(
            len(array), lambda rows: array[rows].astype(np.float32) / white, classes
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
        raise DataError(f"{file} cannot be read: {reason_of(error)}") from error


def _read_images(run: TrainedRun, data: Images, sources: Sequence[Path]) -> NewExamples:
    from diamond.runtime.data.images import (
        CHANNELS,
        decode_image,
        select_images,
        to_floats,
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
        return to_floats(pixels.reshape(-1, height, width, CHANNELS))

    classes = run.read_preprocessing()["classes"]
    return NewExamples(len(paths), read, classes, [str(path) for path in paths])


def _read_table(run: TrainedRun, data: Table, source: Path) -> NewExamples:
    from diamond.runtime.data.table.inputs import Inputs, read_new_rows
    from diamond.runtime.data.table.layout import Layout
    from diamond.runtime.data.table.open import freeze
    from diamond.runtime.data.table.source import open_blocks
    from diamond.runtime.data.table.survey import Survey

    if data.key is not None:
        raise DataError(
            "the columns of this model lie at several parties: pass its inputs as an "
            "array"
        )
    preprocessing = run.read_preprocessing()
    layout = Layout(*map(freeze, preprocessing["layout"]))
    inputs = Inputs(data, layout, Survey(*map(freeze, preprocessing["survey"])))
    source = source.resolve()  # files behind links out of its folder would be refused
    blocks = open_blocks(source.parent, glob.escape(source.name))
    if not blocks:
        raise DataError(f"{source} has no rows")
    rows = read_new_rows(inputs, blocks)
    return NewExamples(len(rows), lambda part: rows[part], preprocessing["classes"])
