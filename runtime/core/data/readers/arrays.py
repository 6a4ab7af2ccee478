"""Reads inputs and targets from NumPy `.npz` and `.npy` files.

Arrays are validated when they are opened, so that bad data gives an error naming the
file instead of a NaN loss later. The number of classes is inferred from the targets,
unless the scheme states it. Large `.npy` files stay on disk and are read through
`BlockRows`.
"""

import contextlib
import hashlib
import math
import zipfile
import zlib
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from diamond.dsl.legality.data import check_data_paths
from diamond.dsl.vocabulary.data import Arrays
from diamond.dsl.vocabulary.losses import (
    BinaryCrossEntropy,
    CrossEntropy,
    Loss,
    has_numeric_targets,
)
from diamond.dsl.vocabulary.partition import Files
from diamond.dsl.vocabulary.plugins import PluginLoss
from diamond.runtime.core.data.array_dataset import (
    ArrayDataset,
    explain_lone_class,
    keeps_fp64,
)
from diamond.runtime.core.data.blocks import BlockRows
from diamond.runtime.core.data.dataset import Fingerprint, LogFn
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.data.paths import (
    MAX_EAGER_BYTES,
    find_file,
    make_digest_key,
)
from diamond.runtime.core.data.readers.token_arrays import MASK, align_tokens
from diamond.runtime.core.data.sampling import split_held_out
from diamond.runtime.failures import DataError, as_data_error

Array = NDArray[Any]
Rows = Array | BlockRows
# The search for NaN takes this many rows at a time, which bounds the size of the
# float32 copy.
SCAN_ROWS = 4096
# Inputs of a larger magnitude look unnormalized, so their range is logged.
MAX_NORMALIZED_VALUE = 10
# This key in a run's preprocessing records that the inputs are booleans.
BOOLEAN_INPUTS = "boolean_inputs"
READ_ERRORS = (
    OSError,
    ValueError,
    EOFError,
    MemoryError,
    zipfile.BadZipFile,
    zlib.error,
)


class NamedArray(NamedTuple):
    """An array of inputs or targets, with its provenance.

    Attributes:
        name: Label for error messages.
        rows: Values of shape `[examples, ...]`.
        path: File that holds the array.
        digest: SHA-256 of the file, or the dtype and shape if it is read lazily.
    """

    name: str
    rows: Rows
    path: Path
    digest: str


def open_arrays(config: Arrays, options: ReadOptions) -> ArrayDataset:
    """Opens two arrays of an `.npz` archive, or a pair of `.npy` files.

    Batches are cast to int32 or float32, but a run in fp64 keeps float64. Under a
    cross-entropy loss, targets count as classes if they are non-negative and
    integer-valued, or one-hot.

    Raises:
        DataError: If a file or key is missing, an array is not numeric, the shapes
            disagree, or a value is NaN or infinite. Lazily read files (above
            `MAX_EAGER_BYTES`) are not scanned for non-finite values.
    """
    if finding := next(check_data_paths(config), None):
        raise DataError(f"{finding.message}: {finding.help}")
    root, loss, log = options.root, options.loss, options.log

    def prepare(file: str, x: NamedArray, y: NamedArray, mask: Any = None) -> Any:
        _check_arrays(file, x, y)
        name = Path(config.targets).name.removesuffix(".npy")
        rows = align_tokens(x.rows, y.rows, mask, name, options)
        return x._replace(rows=rows[0]), y._replace(rows=rows[1])

    if Path(config.file).suffix == ".npy":
        array_per_file = [_read_npy(root, config.file), _read_npy(root, config.targets)]
        inputs, targets = prepare(config.file, *array_per_file)
    else:
        inputs, targets = prepare(config.file, *_read_npz(root, config.file, config))
        array_per_file = [inputs]  # Both arrays carry the archive's digest.
    num_rows = len(inputs.rows)

    if isinstance(config.held_out, str):
        # The held-out rows come from a second archive and follow the training rows.
        held_out_inputs, held_out_targets = prepare(
            config.held_out, *_read_npz(root, config.held_out, config)
        )
        array_per_file.append(held_out_inputs)
        inputs = _concat_rows(inputs, held_out_inputs)
        targets = _concat_rows(targets, held_out_targets)
        train_rows, held_out_rows = np.split(np.arange(len(inputs.rows)), [num_rows])
    else:
        train_rows, held_out_rows = split_held_out(num_rows, config.held_out)
    if not len(train_rows):
        raise DataError(f"`{config.file}` has {num_rows} examples, too few to train on")
    # One of many clients may be too small to hold out anything, or to have all classes.
    is_client = options.num_drawn is not None and options.partition == Files()
    if config.held_out and not (len(held_out_rows) or is_client):
        raise DataError(
            f"`{config.file}` has {num_rows} example, leaving none to hold out: add "
            "more, or set `held_out = 0`"
        )

    _log_if_unnormalized(inputs, targets, log)
    if isinstance(loss, BinaryCrossEntropy):
        lowest, highest = _find_range(targets.rows)
        if lowest < 0 or highest > 1:
            raise DataError(
                f"{targets.name} has values from {lowest} to {highest}, but "
                "`binary_cross_entropy` needs targets of 0 and 1"
            )
    fingerprint = _make_fingerprint(array_per_file, root)
    arrays, dtypes = {"x": inputs.rows, "y": targets.rows}, dict[str, Any]()
    if keeps_fp64(config, options.precision):
        dtypes = {key: x.dtype for key, x in arrays.items() if x.dtype == np.float64}
    # Booleans keep their type, since a model's `~x` means something else for an
    # integer: `~1` is not 0.
    if inputs.rows.dtype == bool and not options.rules.widens_integers:
        dtypes["x"] = np.dtype(bool)
        fingerprint = replace(fingerprint, preprocessing={BOOLEAN_INPUTS: True})
    num_classes = _count_classes(
        config, loss, inputs.rows, targets.rows, is_part=is_client
    )
    if config.classes not in (None, num_classes):
        raise DataError(
            f"{targets.name} does not have the numbers of {config.classes:,} classes, "
            "or the loss takes none: remove `classes`"
        )
    lone_class = None
    if options.is_private and num_classes and config.classes is None:
        lone_class = _find_lone_class(inputs.rows, targets.rows, num_classes - 1)
    return ArrayDataset(
        arrays,
        train_rows,
        held_out_rows,
        config.batch,
        options.seed,
        num_classes,
        fingerprint,
        dtypes,
        lone_class=lone_class,
    )


def _find_lone_class(inputs: Rows, targets: Rows, highest: int) -> str | None:
    """Returns a private run's error if only one row has the highest class or token.

    If two rows have it, a change to one of them cannot lower it.
    """

    def mark_rows(array: Rows) -> Array:
        blocks = (x.reshape(len(x), -1) for x in _read_blocks(array))
        return np.concatenate([(x == highest).any(axis=1) for x in blocks])

    has_highest = mark_rows(targets)
    if _are_tokens(inputs, targets):
        has_highest |= mark_rows(inputs)
    if np.count_nonzero(has_highest) != 1:
        return None
    advice = "state their number as `classes` in `data`"
    return explain_lone_class("the highest class or token", advice)


def _log_if_unnormalized(inputs: NamedArray, targets: NamedArray, log: LogFn) -> None:
    rows = inputs.rows
    are_tokens = rows.dtype.kind in "iu" and rows.shape == targets.rows.shape
    if are_tokens or isinstance(rows, BlockRows):
        return
    lowest, highest = _find_range(rows)
    if max(-lowest, highest) > MAX_NORMALIZED_VALUE:
        # Inputs are not rescaled. A user who assumes otherwise, and divides new pixels
        # by 255, would get meaningless predictions.
        log(
            f"{inputs.name} ranges from {lowest:g} to {highest:g}: use the same "
            "scale for new inputs"
        )


def _make_fingerprint(array_per_file: list[NamedArray], root: Path) -> Fingerprint:
    digests, checksums, files = {}, {}, {}
    for array in array_per_file:
        key = make_digest_key(array.path, root)
        digests[key] = array.digest
        if isinstance(array.rows, BlockRows):
            # The file is too large to hash up front, so processes compare a few blocks
            # instead.
            files[key] = array.rows.file
            for start, checksum in array.rows.file.probe().items():
                checksums[f"{key} from byte {start:,} on"] = f"{checksum:08x}"
    return Fingerprint(digests, checksums, files)


def _check_arrays(file: str, inputs: NamedArray, targets: NamedArray) -> None:
    for array in (inputs, targets):
        _check_numbers(array.name, array.rows)
    if len(inputs.rows) != len(targets.rows):
        raise DataError(
            f"inputs and targets of `{file}` must have the same number of rows: inputs "
            f"have shape {inputs.rows.shape}, targets {targets.rows.shape}"
        )


def _concat_rows(train: NamedArray, held_out: NamedArray) -> NamedArray:
    """Appends the held-out rows to the training rows."""
    if train.rows.shape[1:] != held_out.rows.shape[1:]:
        raise DataError(
            f"{held_out.name} has rows of shape {list(held_out.rows.shape[1:])}, but "
            f"{train.name} has {list(train.rows.shape[1:])}"
        )
    rows = np.concatenate([np.asarray(train.rows), np.asarray(held_out.rows)])
    return train._replace(rows=rows)


def _read_npz(root: Path, name: str, config: Arrays) -> tuple[Any, ...]:
    """Reads inputs, targets and any mask from a single archive into memory."""
    path = find_file(root, name)
    with _wrap_read_errors(path), path.open("rb") as file:
        digest = hashlib.file_digest(file, "sha256").hexdigest()
        file.seek(0)
        archive = np.load(file, allow_pickle=False)
        if not isinstance(archive, np.lib.npyio.NpzFile):
            raise DataError(f"{path} is not an .npz archive")

        def read(key: str) -> NamedArray:
            if key not in archive.files:
                available = ", ".join(f"`{stored}`" for stored in archive.files)
                raise DataError(
                    f"{path} has no array `{key}`; it has {available}: name those to "
                    "use in `inputs` and `targets` of `data`"
                )
            return NamedArray(f"`{key}` of {name}", archive[key], path, digest)

        try:
            mask = archive.get(MASK)
        except ValueError:
            # The mask is pickled. An empty one stands in, which is an error only for a
            # model that uses it.
            mask = np.empty(0)
        return read(config.inputs), read(config.targets), mask


def _read_npy(root: Path, name: str) -> NamedArray:
    """Opens a single array, lazily if it is large."""
    path = find_file(root, name)
    with _wrap_read_errors(path), path.open("rb") as file:
        # The memory map only serves to parse the header.
        header = np.lib.format.open_memmap(path, mode="r")
        # Block-wise reading requires each row to be contiguous on disk.
        if header.nbytes > MAX_EAGER_BYTES and header.flags.c_contiguous:
            digest = f"{header.dtype}{list(header.shape)}"
            return NamedArray(name, BlockRows(path, header), path, digest)
        digest = hashlib.file_digest(file, "sha256").hexdigest()
        file.seek(0)
        array = np.lib.format.read_array(file, allow_pickle=False)
        return NamedArray(name, array, path, digest)


def _wrap_read_errors(path: Path) -> contextlib.AbstractContextManager[None]:
    return as_data_error(f"{path} cannot be read as an array of numbers", READ_ERRORS)


def _check_numbers(name: str, array: Rows) -> None:
    """Checks that an array has numeric rows that survive the cast to 32 bits."""
    if array.dtype.kind not in "iubf":
        raise DataError(f"{name} has dtype {array.dtype}, expected real numbers")
    if not array.shape:
        raise DataError(f"{name} is a scalar, expected one row per example")
    if len(array) and 0 in array.shape:
        raise DataError(f"{name} has shape {array.shape}: its examples are empty")
    if array.dtype.kind in "iu" and not np.can_cast(array.dtype, np.int32):
        limit = np.iinfo(np.int32)
        lowest, highest = _find_range(array)
        if lowest < limit.min or highest > limit.max:
            raise DataError(
                f"{name} contains integers from {lowest} to {highest}, which do not "
                "fit into 32 bits: store them as floats"
            )
    if array.dtype.kind != "f" or isinstance(array, BlockRows):
        return
    # A value is refused if it is NaN or infinite, or overflows float32.
    for start in range(0, len(array), SCAN_ROWS):
        rows = array[start : start + SCAN_ROWS]
        with np.errstate(over="ignore"):
            is_finite = np.isfinite(np.asarray(rows, np.float32))
        if not is_finite.all():
            index = np.unravel_index(np.argmin(is_finite), rows.shape)
            # The message shows the stored value, which may be finite in float64.
            raise DataError(
                f"{name} contains {rows[index]} in row {start + index[0]}, which is "
                "not finite in fp32"
            )


def _read_blocks(array: Rows) -> Iterable[Array]:
    return array.read_blocks() if isinstance(array, BlockRows) else [array]


def _find_range(array: Rows, ignore: int | None = None) -> tuple[float, float]:
    """Returns the min and max of all values but `ignore`, or (0, 0) if none remain."""
    extremes = []
    for block in _read_blocks(array):
        values = block if ignore is None else block[block != ignore]
        if values.size:
            extremes += [values.min().item(), values.max().item()]
    return min(extremes, default=0), max(extremes, default=0)


def _are_tokens(inputs: Rows, targets: Rows) -> bool:
    """Returns whether both are integer matrices, with one target for each token."""
    are_integers = all(x.dtype.kind in "iub" for x in (inputs, targets))
    return are_integers and inputs.shape == targets.shape and len(targets.shape) == 2


def _count_classes(
    config: Arrays, loss: Loss, inputs: Rows, targets: Rows, *, is_part: bool
) -> int | None:
    """Validates the targets and infers the number of classes.

    With `is_part`, the classes may outnumber the examples.

    Returns:
        The number of classes, the vocabulary size if the rows are token sequences, or
        None if the targets are not one class per example.
    """
    if has_numeric_targets(loss) or not len(targets):
        return None
    file, stated = config.file, config.classes
    are_integers = targets.dtype.kind in "iub"
    are_tokens = _are_tokens(inputs, targets)
    if not are_tokens and math.prod(targets.shape[1:]) > 1:
        return targets.shape[1] if is_one_hot(targets) else None
    if not are_integers and not _is_integer_valued(targets):
        return None
    ignore = loss.ignore if isinstance(loss, CrossEntropy) else None
    lowest, highest = map(int, _find_range(targets, ignore))
    may_be_numbers = not stated and (not are_integers or isinstance(loss, PluginLoss))
    if may_be_numbers and not are_tokens and not 0 <= lowest <= highest < len(targets):
        # The targets are implausible as classes, so they are presumably meant for a
        # user-defined loss.
        return None
    if are_tokens:
        # The vocabulary must also cover tokens that occur only in the inputs.
        lowest_input, highest_input = map(int, _find_range(inputs))
        lowest, highest = min(lowest, lowest_input), max(highest, highest_input)
    hint = "use `mean_squared_error` if these are not classes"
    if lowest < 0:
        raise DataError(
            f"classes of `{file}` must start at 0, but range from {lowest} to "
            f"{highest}; use `loss = cross_entropy(ignore = {lowest})` to ignore "
            f"targets of {lowest}; {hint}"
        )
    if stated:
        if highest >= stated:
            raise DataError(
                f"classes of `{file}` range up to {highest:,}, but `classes` is "
                f"{stated:,}: raise it, or number them from 0 without gaps"
            )
        return stated
    if not (are_tokens or is_part) and highest >= len(targets):
        raise DataError(
            f"classes of `{file}` range up to {highest:,}, implying "
            f"{highest + 1:,} classes for {len(targets):,} examples: number them "
            f"from 0 without gaps; {hint}"
        )
    return highest + 1


def is_one_hot(array: Rows) -> bool:
    """Returns whether `array` is an in-memory matrix of one-hot rows.

    Example:
        >>> is_one_hot(np.eye(3)), is_one_hot(np.ones((3, 2)))
        (True, False)
    """
    if isinstance(array, BlockRows) or array.ndim != 2 or array.shape[1] == 1:
        return False
    is_binary = np.all((array == 0) | (array == 1))
    return bool(is_binary and np.all(np.count_nonzero(array, axis=1) == 1))


def _is_integer_valued(array: Rows) -> bool:
    return all(np.all(block == np.floor(block)) for block in _read_blocks(array))
