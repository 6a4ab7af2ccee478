"""Reads images for classification, stored as one subdirectory per class.

On first use, all images are decoded, resized and written to one `.npy` file in the
cache (`storage/caches/`). An interrupted conversion resumes after the last complete
image. Augmentation runs on the host and depends only on the seed, the step and the row,
so a resumed run sees identical batches.
"""

import dataclasses
import hashlib
import io
import math
import os
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np
from numpy.typing import NDArray
from PIL import Image

from diamond.dsl.diagnostics.wording import did_you_mean
from diamond.dsl.vocabulary.data import Augmentation, Flip, Images, get_max_lost
from diamond.dsl.vocabulary.partition import Files
from diamond.runtime.base.storage import files
from diamond.runtime.base.storage.caches import rule, seals
from diamond.runtime.base.storage.caches.entries import load_entry
from diamond.runtime.base.system.notes import FIRST_RUN
from diamond.runtime.core.data.array_dataset import ArrayDataset, explain_lone_class
from diamond.runtime.core.data.blocks import BlockRows
from diamond.runtime.core.data.dataset import (
    ALL_ROWS,
    CONTENTS_KEY,
    Batch,
    Fingerprint,
    Framing,
    format_classes,
    order_classes,
)
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.data.paths import MAX_EAGER_BYTES
from diamond.runtime.core.data.readers.image_folders import list_images
from diamond.runtime.core.data.readers.pixels import (
    MAX_8_BITS,
    READ_ERRORS,
    Pixels,
    cast_pixels,
    decode_image,
    find_white,
    normalize_pixels,
)
from diamond.runtime.core.data.sampling import Integers, draw_bits, split_held_out
from diamond.runtime.failures import DataError, as_data_error
from diamond.runtime.upgrade import raw_images
from diamond.runtime.upgrade.image_copies import find_former_copy, inherit_time

# This number is part of the cache's key, and must be raised whenever `decode_image`
# changes its pixels.
DECODER_VERSION = 3
PIXELS_FILE = "pixels.npy"
# The decoding threads get this many images at a time, which bounds memory use.
DECODE_BATCH_SIZE = 256
# The size and the bit depth of this many images are inspected at startup.
MAX_PROBES = 100
# Augmentation uses the random streams from this one on. Lower streams are used for
# shuffling.
AUGMENT_STREAM = 1 << 61


@dataclasses.dataclass(frozen=True, slots=True, eq=False)
class ImageDataset(ArrayDataset):
    """An `ArrayDataset` of 8-bit or 16-bit images, served as float32 in [0, 1].

    Attributes:
        augment: Random augmentations, applied in order to training batches only.
        head_labels: The names of a pretrained head's outputs, which sites follow when
            they number their classes together.
    """

    augment: tuple[Augmentation, ...] = ()
    head_labels: tuple[str, ...] = ()

    def batch_at(self, step: int, rows: slice = ALL_ROWS) -> Batch:
        """Returns the augmented slice `rows` of the batch for a zero-based step."""
        # Bits are drawn for the global batch and then sliced, so that the result does
        # not depend on how rows are split among processes.
        shape = (self.batch_size, len(self.augment), 2)
        bits = draw_bits(self.seed, AUGMENT_STREAM + step, math.prod(shape))
        bits = bits.reshape(shape)[rows]
        return self.read_to_train(self.find_rows(step, rows), lambda *_: bits)

    def read_to_train(self, rows: Integers, draw: Callable[..., Any]) -> Batch:
        """Reads and augments rows."""
        batch, bits = self._read(rows), draw(len(rows), len(self.augment), 2)
        images = np.asarray(batch["x"], np.float32)
        for i, augmentation in enumerate(self.augment):
            images = augment_images(images, augmentation, bits[:, i])
        return {**batch, "x": images}

    def _read(self, rows: Integers) -> Batch:
        x, y = self.arrays["x"][rows], self.arrays["y"][rows]
        return {"x": normalize_pixels(x), "y": y}


def open_images(config: Images, options: ReadOptions) -> ImageDataset:
    """Opens a directory of images, decoding them if they are not cached yet.

    Returns:
        A dataset with `x` of shape `[batch, height, width, channels]` and labels `y`
        that index the subdirectory names. These are sorted, unless a pretrained head
        knows them in another order.

    Raises:
        DataError: If there are no images, one is unreadable, or the subdirectories are
            not classes.
    """
    root, log, rules = options.root, options.log, options.rules
    framing = options.framing or Framing(tuple(config.size))
    max_lost = get_max_lost(config)
    paths, class_of_image = list_images(root, config.files, log, rules, max_lost)
    if isinstance(config.held_out, str):
        more_paths, more_classes = list_images(
            root, config.held_out, log, rules, max_lost
        )
        _check_held_out(config, paths, class_of_image, more_paths, more_classes)
        rows = np.arange(len(paths) + len(more_paths))
        train_rows, held_out_rows = np.split(rows, [len(paths)])
        paths, class_of_image = paths + more_paths, class_of_image + more_classes
    else:
        train_rows, held_out_rows = split_held_out(len(paths), config.held_out)
    class_names, labels = np.unique(class_of_image, return_inverse=True)
    # Sites with files of their own log the classes later, once they have numbered them
    # together.
    if options.partition != Files():
        ordered = order_classes(class_names.tolist(), options.head_labels)
        labels = np.take([*map(ordered.index, class_names)], labels)
        class_names = np.array(ordered)
        log(format_classes(ordered))
    if len(untrained := np.setdiff1d(labels, labels[train_rows])):
        log(f"all images of the class `{class_names[untrained[0]]}` are held out")
    dtype = _probe_images(paths, framing, options)
    pixels = _decode_cached(config, paths, framing, dtype, options)
    file_names = [path.name for path in paths]
    digest = hashlib.sha256("\0".join(class_of_image + file_names).encode())
    lazy_files = {}
    if isinstance(pixels, BlockRows):
        # Pixels that stay on disk are checksummed block by block, as they are read.
        lazy_files[CONTENTS_KEY] = pixels.file
    else:
        digest.update(pixels.data)
    lone_class = None
    if 1 in np.bincount(labels):
        advice = (
            "remove each directory that has only one image, or merge it into another"
        )
        lone_class = explain_lone_class("a class of its own", advice)
    return ImageDataset(
        {"x": pixels, "y": labels.astype(np.int32)},
        train_rows,
        held_out_rows,
        config.batch,
        options.seed,
        len(class_names),
        Fingerprint(
            {CONTENTS_KEY: digest.hexdigest()},
            files=lazy_files,
            preprocessing={"classes": class_names.tolist()},
        ),
        lone_class=lone_class,
        augment=config.augment,
        head_labels=options.head_labels,
    )


def _check_held_out(
    config: Images,
    paths: Sequence[Path],
    classes: Sequence[str],
    held_out_paths: Sequence[Path],
    held_out_classes: Sequence[str],
) -> None:
    """Rejects held-out images that are trained on, or whose class is not."""
    if shared := set(paths).intersection(held_out_paths):
        raise DataError(
            f"{min(shared)} is in both `files` and `held_out`: name separate "
            "directories"
        )
    if unknown := set(held_out_classes).difference(classes):
        suggestion = did_you_mean(min(unknown), sorted(set(classes)))
        raise DataError(
            f"`{config.held_out}` has the class `{min(unknown)}`, but `{config.files}` "
            f"does not: {suggestion or 'give its subdirectories the same names'}"
        )


def _probe_images(
    paths: Sequence[Path], framing: Framing, options: ReadOptions
) -> np.dtype[Any]:
    """Returns the type for the cached pixels: 16 bits if a sampled image needs them.

    It also logs a note if an image of the sample will be scaled up.
    """
    new_height, new_width = framing.size
    deep, notices = [], []
    sample = paths[:: len(paths) // MAX_PROBES + 1]
    is_raw = options.rules.reads_raw_images
    for path in sample:
        try:
            with Image.open(path) as image:
                width, height = image.size
                if not is_raw and find_white(image, path) != MAX_8_BITS:
                    deep.append(path)
        except READ_ERRORS:
            continue  # The error is reported when the image is decoded.
        if height < new_height or width < new_width:
            notices.append(
                f"images are upscaled to `size`, {new_height} x {new_width}: "
                f"{path.name} has {height} x {width} pixels"
            )
    if notices:
        options.log(notices[0])
    # If one image decided on 16 bits, removing it would round all such images outside
    # the sample to 8. Differential privacy cannot hide so large an effect.
    if options.is_private and len(deep) == 1 and len(sample) < len(paths):
        raise DataError(
            f"{deep[0]} alone of a sample has more than 8 bits, so it would decide the "
            "depth of all images, which `privacy` cannot hide: save all in one depth"
        )
    # In 8 bits, a 12-bit scan in a 16-bit file would have only 16 shades.
    return np.dtype("<u2" if deep else "u1")


def _decode_cached(
    config: Images,
    paths: Sequence[Path],
    framing: Framing,
    dtype: np.dtype[Any],
    options: ReadOptions,
) -> Pixels | BlockRows:
    """Decodes uncached images and returns all, `[images, height, width, channels]`."""
    is_raw = options.rules.reads_raw_images
    version = raw_images.DECODER_VERSION if is_raw else DECODER_VERSION
    held_out = config.held_out if isinstance(config.held_out, str) else None
    purpose = version, framing, config.files, held_out

    def read(entry: Path) -> Path:
        path = entry / PIXELS_FILE
        seals.check_seal(path, reads_all=path.stat().st_size <= MAX_EAGER_BYTES)
        return path

    def write(entry: Path) -> None:
        path = entry / PIXELS_FILE
        if seals.find_seal(path).exists():  # The file was complete, so it is damaged.
            path.unlink(missing_ok=True)
            seals.find_seal(path).unlink()
        descriptor = files.open_regular(entry, path.name, os.O_RDWR | os.O_CREAT)
        with os.fdopen(descriptor, "r+b") as file:
            # The entry's claim expires if its process is suspended, but this lock does
            # not.
            files.try_flock(descriptor)
            _append_missing_images(file, paths, framing, dtype, options)
            file.flush()
            files.sync(descriptor)
        # This comes before the seal, so that a start that is killed here repeats it.
        if path.stat().st_size > MAX_EAGER_BYTES:
            inherit_time(path, find_former_copy(options.root, version, framing, stamps))
        seals.seal_file(path)

    with as_data_error("the images cannot be read"):
        stamps = rule.stamp_sources(paths)
    with as_data_error(
        f"the images of `{config.files}` cannot be cached", hint=rule.WRITE_HINT
    ):
        path = load_entry(
            options.root, "images", purpose, stamps, read, write, options.log
        )
    array = np.lib.format.open_memmap(path, mode="r")
    # The memory map is not kept: truncating a mapped file would kill the process.
    is_large = array.nbytes > MAX_EAGER_BYTES
    return BlockRows(path, array, paths) if is_large else np.array(array)


def _append_missing_images(
    file: BinaryIO,
    paths: Sequence[Path],
    framing: Framing,
    dtype: np.dtype[Any],
    options: ReadOptions,
) -> None:
    """Completes an empty or partially written `.npy` file of decoded images."""
    shape = (len(paths), *framing.size, framing.channels)
    header = io.BytesIO()
    np.lib.format.write_array_header_1_0(
        header, {"descr": dtype.str, "fortran_order": False, "shape": shape}
    )
    header_bytes, image_bytes = header.tell(), math.prod(shape[1:]) * dtype.itemsize
    # The count is rounded down, so that a partially written image is decoded again.
    num_written = max(0, file.seek(0, os.SEEK_END) - header_bytes) // image_bytes
    if not num_written:
        file.seek(0)
        file.write(header.getvalue())
    file.seek(header_bytes + num_written * image_bytes)
    if num_written < len(paths):
        options.log(f"decoding {len(paths) - num_written:,} images {FIRST_RUN}")
    is_raw = options.rules.reads_raw_images
    decode = raw_images.decode_image if is_raw else decode_image
    with ThreadPoolExecutor() as pool:
        for start in range(num_written, len(paths), DECODE_BATCH_SIZE):
            batch = paths[start : start + DECODE_BATCH_SIZE]
            for pixels in pool.map(lambda path: decode(path, framing), batch):
                file.write(cast_pixels(pixels, dtype).tobytes())


def augment_images(
    images: NDArray[np.float32], augmentation: Augmentation, bits: NDArray[np.uint64]
) -> NDArray[np.float32]:
    """Applies a random horizontal flip, or a random crop after zero padding.

    Args:
        images: Array of shape `[images, height, width, channels]`.
        augmentation: The augmentation to apply. Both kinds preserve the shape.
        bits: Random integers of shape `[images, 2]`.

    Example:
        >>> image = np.arange(2, dtype=np.float32).reshape(1, 1, 2, 1)
        >>> augment_images(image, Flip(), np.ones((1, 2), np.uint64)).ravel().tolist()
        [1.0, 0.0]
    """
    if isinstance(augmentation, Flip):
        is_flipped = (bits[:, 0] & np.uint64(1)).astype(bool)
        return np.where(is_flipped[:, None, None, None], images[:, :, ::-1], images)
    _, height, width, _ = images.shape
    margin = (augmentation.pad, augmentation.pad)
    padded = np.pad(images, ((0, 0), margin, margin, (0, 0)))
    top, left = (bits % np.uint64(2 * augmentation.pad + 1)).astype(np.int64).T
    rows = top[:, None] + np.arange(height)
    columns = left[:, None] + np.arange(width)
    # The three indices broadcast to [images, height, width].
    image_indices = np.arange(len(images))[:, None, None]
    return np.asarray(padded[image_indices, rows[:, :, None], columns[:, None]])
