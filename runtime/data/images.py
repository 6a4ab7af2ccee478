"""Images in a folder for each class, decoded once.

Files of any size become one array of bytes, which is kept in `.diamond` under the
scheme's folder. A conversion that was cut short goes on after its last image.
"""

import dataclasses
import fcntl
import hashlib
import io
import math
import os
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import BinaryIO

import jax
import numpy as np
from numpy.typing import NDArray
from PIL import Image, ImageOps

from diamond.dsl.diagnostics.wording import format_count
from diamond.dsl.vocabulary.data import Augmentation, Flip, Images
from diamond.runtime import files
from diamond.runtime.data.array_dataset import ArrayDataset
from diamond.runtime.data.blocks import BlockRows
from diamond.runtime.data.dataset import (
    ALL_ROWS,
    CONTENTS,
    Batch,
    Fingerprint,
    LogFn,
    list_classes,
    no_log,
)
from diamond.runtime.data.paths import CACHE, MAX_EAGER_BYTES, find_files, make_cache
from diamond.runtime.data.sampling import random_bits, split_held_out
from diamond.runtime.failures import DataError, format_reason

CHANNELS = 3
# Images that are decoded between two writes.
IMAGES_AT_ONCE = 256
# Images whose sizes are looked at, evenly spread, at each start.
MAX_MEASURED = 100
# Streams of random numbers below this are for the order of examples.
AUGMENT = 1 << 61
# Formats that Pillow only writes or identifies.
UNREADABLE = ("BUFR", "GRIB", "HDF5", "MPEG", "PALM", "PDF")
READ_ERRORS = (OSError, ValueError, SyntaxError, Image.DecompressionBombError)

Pixels = NDArray[np.uint8]


@dataclasses.dataclass(frozen=True, slots=True, eq=False)
class ImageDataset(ArrayDataset):
    """Images from 0 to 1, those to train on changed at random by seed, step and row.

    Attributes:
        augment: How they are changed, one after another.
    """

    augment: tuple[Augmentation, ...] = ()

    def batch_at(self, step: int, rows: slice = ALL_ROWS) -> Batch:
        """Returns the batch of a step, counted from 0, or some rows of it."""
        batch = ArrayDataset.batch_at(self, step, rows)  # slots break `super()`
        images = to_floats(batch["x"])
        shape = (self.batch, len(self.augment), 2)
        bits = random_bits(self.seed, AUGMENT + step, math.prod(shape)).reshape(shape)
        for i, term in enumerate(self.augment):
            images = augment_images(images, term, bits[rows, i])
        return {**batch, "x": images}

    def held_out(self) -> Batch:
        """Returns all held-out examples, unchanged."""
        batch = ArrayDataset.held_out(self)
        return {**batch, "x": to_floats(batch["x"])}

    def example_shapes(self) -> dict[str, jax.ShapeDtypeStruct]:
        """Returns the shapes and types of a batch."""
        shapes = ArrayDataset.example_shapes(self)
        return {**shapes, "x": jax.ShapeDtypeStruct(shapes["x"].shape, np.float32)}


def open_images(
    term: Images, root: Path, seed: int, log: LogFn = no_log
) -> ImageDataset:
    """Opens images: `x` is `[batch, height, width, 3]`, `y` the number of the folder.

    Args:
        term: The folder, the size, and how images are changed.
        root: The scheme's folder.
        seed: Seed of the order of examples and of the changes.
        log: Reports classes, that images are decoded, and that they are enlarged.

    Raises:
        DataError: If there are no images, or one cannot be read.
    """
    folder = root / term.files
    paths = select_images(find_files(root, f"{term.files}/*/**/*"), folder, log)
    names = [path.relative_to(folder).parts[0] for path in paths]
    classes, labels = np.unique(names, return_inverse=True)
    if not paths:
        raise DataError(f"{folder} has no folders of images, one for each class")
    log(list_classes(classes.tolist()))
    height, width = term.size
    _note_enlarged(paths, (height, width), log)
    pixels = _decode_once(paths, (height, width), root, log)
    train_rows, held_out_rows = split_held_out(len(paths), term.held_out)
    is_large = isinstance(pixels, BlockRows)
    digest = hashlib.sha256("\0".join([*names, *(p.name for p in paths)]).encode())
    if not is_large:
        digest.update(np.asarray(pixels).data)
    return ImageDataset(
        {"x": pixels, "y": labels.astype(np.int32)},
        train_rows,
        held_out_rows,
        term.batch,
        seed,
        len(classes),
        Fingerprint(
            {CONTENTS: digest.hexdigest()},
            files={CONTENTS: pixels.file} if isinstance(pixels, BlockRows) else {},
            preprocessing={"classes": classes.tolist()},
        ),
        augment=term.augment,
    )


def _note_enlarged(paths: Sequence[Path], size: tuple[int, int], log: LogFn) -> None:
    """Notes once that images are smaller than what a model gets, by some of them."""
    for path in paths[:: len(paths) // MAX_MEASURED + 1]:
        try:
            with Image.open(path) as image:  # which reads no pixels
                width, height = image.size
        except READ_ERRORS:
            continue  # an error where it is decoded
        if height < size[0] or width < size[1]:
            log(
                f"images are enlarged to `size`, {size[0]} x {size[1]}: {path.name} "
                f"has {height} x {width} pixels"
            )
            return


def select_images(
    paths: Sequence[Path], folder: Path, log: LogFn = no_log
) -> list[Path]:
    """Returns the files of a folder that have an image's extension and are not hidden.

    Example:
        >>> names = "a/.b/c.png", "a/d.PNG", "a/Thumbs.db"
        >>> select_images([Path(name) for name in names], Path("a"))
        [PosixPath('a/d.PNG')]
    """
    # Not by their contents, or a damaged image would be left out, too.
    formats = Image.registered_extensions()
    suffixes = {suffix for suffix, name in formats.items() if name not in UNREADABLE}
    visible = [
        path
        for path in paths
        if not any(part[0] == "." for part in path.relative_to(folder).parts)
    ]
    if others := [path for path in visible if path.suffix.lower() not in suffixes]:
        log(
            f"leaving out {format_count(len(others), 'file')} without the extension of "
            f"an image, such as {others[0]}"
        )
    return [path for path in visible if path.suffix.lower() in suffixes]


def _decode_once(
    paths: Sequence[Path], size: tuple[int, int], root: Path, log: LogFn
) -> Pixels | BlockRows:
    """Returns all images as `[images, height, width, 3]`, decoding what is missing."""
    stats = [
        (str(path), path.stat().st_size, path.stat().st_mtime_ns) for path in paths
    ]
    name = hashlib.sha256(repr((size, stats)).encode()).hexdigest()[:16]
    path = root / CACHE / f"{name}.npy"
    try:
        make_cache(root)
        descriptor = files.open_regular(path.parent, path.name, os.O_RDWR | os.O_CREAT)
        with os.fdopen(descriptor, "r+b") as file:
            fcntl.flock(file, fcntl.LOCK_EX)  # other processes wait
            _write_missing(file, paths, size, log)
    except OSError as error:
        raise DataError(f"{path} cannot be written: {format_reason(error)}") from error
    array = np.lib.format.open_memmap(path, mode="r")
    # Large arrays are not mapped, for the reasons in `blocks.py`.
    is_large = array.nbytes > MAX_EAGER_BYTES
    return BlockRows(path, array, paths) if is_large else np.array(array)


def _write_missing(
    file: BinaryIO, paths: Sequence[Path], size: tuple[int, int], log: LogFn
) -> None:
    """Writes the images that a .npy file lacks, after those that it has."""
    shape = (len(paths), *size, CHANNELS)
    header = io.BytesIO()
    np.lib.format.write_array_header_1_0(
        header, {"descr": "|u1", "fortran_order": False, "shape": shape}
    )
    start, image_size = header.tell(), math.prod(shape[1:])
    # Rounded down: an image that was cut short is decoded again.
    num_written = max(0, file.seek(0, os.SEEK_END) - start) // image_size
    if not num_written:
        file.seek(0)
        file.write(header.getvalue())
    file.seek(start + num_written * image_size)
    if num_written < len(paths):
        log(f"decoding {len(paths) - num_written:,} images, once")
    with ThreadPoolExecutor() as pool:
        for first in range(num_written, len(paths), IMAGES_AT_ONCE):
            part = paths[first : first + IMAGES_AT_ONCE]
            for image in pool.map(lambda path: decode_image(path, size), part):
                file.write(image)


def decode_image(path: Path, size: tuple[int, int]) -> bytes:
    """Returns the pixels of an image, upright and scaled: `[height, width, 3]`.

    Raises:
        DataError: If it cannot be read.
    """
    try:
        with Image.open(path) as image:
            upright = ImageOps.exif_transpose(image).convert("RGB")
            scaled = upright.resize(size[::-1], Image.Resampling.BILINEAR)
            return bytes(scaled.tobytes())
    except READ_ERRORS as error:
        raise DataError(
            f"{path} cannot be read as an image: {format_reason(error)}"
        ) from error


def to_floats(pixels: NDArray[np.generic]) -> NDArray[np.float32]:
    """Returns pixels as a model gets them, from 0 to 1."""
    return pixels.astype(np.float32) / np.float32(255)


def augment_images(
    images: NDArray[np.float32], term: Augmentation, bits: NDArray[np.uint64]
) -> NDArray[np.float32]:
    """Changes each image by its own random bits, `[images, 2]`.

    Example:
        >>> image = np.arange(2, dtype=np.float32).reshape(1, 1, 2, 1)
        >>> augment_images(image, Flip(), np.ones((1, 2), np.uint64)).ravel().tolist()
        [1.0, 0.0]
    """
    if isinstance(term, Flip):
        is_flipped = (bits[:, 0] & np.uint64(1)).astype(bool)
        return np.where(is_flipped[:, None, None, None], images[:, :, ::-1], images)
    _, height, width, _ = images.shape
    margin = (term.pad, term.pad)
    padded = np.pad(images, ((0, 0), margin, margin, (0, 0)))
    top, left = (bits % np.uint64(2 * term.pad + 1)).astype(np.int64).T
    rows = top[:, None] + np.arange(height)
    columns = left[:, None] + np.arange(width)
    images_first = np.arange(len(images))[:, None, None]
    cropped: NDArray[np.float32] = padded[
        images_first, rows[:, :, None], columns[:, None]
    ]
    return cropped
