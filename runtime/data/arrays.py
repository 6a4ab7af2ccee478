"""Opens inputs and targets from files of NumPy."""

import contextlib
import functools
import hashlib
import math
import zipfile
import zlib
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path, PurePath
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from diamond.dsl.legality.data import find_file_name_problems
from diamond.dsl.vocabulary.data import Arrays
from diamond.dsl.vocabulary.losses import BinaryCrossEntropy, CrossEntropy, Loss
from diamond.dsl.vocabulary.traits import has_numeric_targets
from diamond.runtime.data.array_dataset import ArrayDataset
from diamond.runtime.data.blocks import BlockRows
from diamond.runtime.data.dataset import Fingerprint, LogFn, no_log
from diamond.runtime.data.paths import (
    MAX_EAGER_BYTES,
    find_file,
    legacy_digest,
    name_contents,
)
from diamond.runtime.data.sampling import split_held_out
from diamond.runtime.failures import DataError

Array = NDArray[Any]
Rows = Array | BlockRows
# Rows that are searched for NaN at once, so that the copy in fp32 stays small.
ROWS_AT_ONCE = 4096
# Inputs up to here may have been scaled on purpose.
USUAL_SCALE = 10
DEFAULT_LOSS = CrossEntropy()
READ_ERRORS = (
    OSError,
    ValueError,
    EOFError,
    MemoryError,
    zipfile.BadZipFile,
    zlib.error,
)


def open_arrays(
    term: Arrays,
    root: Path,
    seed: int,
    loss: Loss = DEFAULT_LOSS,
    log: LogFn = no_log,
) -> ArrayDataset:
    """Opens two arrays of a .npz file, or two .npy files.

    Integers become int32 and other numbers float32, batch by batch. For a cross
    entropy, targets are classes if they are whole numbers, starting at 0, or one-hot. A
    .npy file above `MAX_EAGER_BYTES` is read in blocks when they are needed.

    Args:
        term: The files.
        root: The scheme's folder.
        seed: Seed of the order of examples.
        loss: The scheme's loss, which decides whether targets are classes.
        log: Reports in which scale inputs are, where they are large.

    Raises:
        DataError: If a file or a key is missing, a file holds Python objects, the
            shapes do not fit, or numbers are NaN or infinite. Files that are read in
            blocks are not searched for such numbers.
    """
    for _, message, help in find_file_name_problems(term):
        raise DataError(f"{message}: {help}")
    suffix = PurePath(term.file).suffix
    names = (term.file, term.targets) if suffix == ".npy" else (term.file,)
    paths = [find_file(root, name) for name in names]
    inputs, targets = READERS[suffix](term, paths)
    _check_columns(term.file, inputs, targets)
    num_rows, digested = len(inputs.rows), [inputs, targets]
    if isinstance(term.held_out, str):
        paths.append(find_file(root, term.held_out))
        others = _read_npz(replace(term, file=term.held_out), paths[1:])
        _check_columns(term.held_out, *others)
        digested = [inputs, others[0]]  # each archive has one digest
        inputs, targets = (
            _join_rows(*pair) for pair in zip((inputs, targets), others, strict=True)
        )
        train_rows, held_out_rows = np.split(np.arange(len(inputs.rows)), [num_rows])
    else:
        train_rows, held_out_rows = split_held_out(num_rows, term.held_out)
    if not len(train_rows):
        raise DataError(
            f"`{term.file}` has {num_rows} examples: none is left to train on"
        )
    if term.held_out and not len(held_out_rows):
        raise DataError(
            f"`{term.file}` has {num_rows} example: none is left to hold out; add "
            "more, or set `held_out = 0`"
        )
    are_tokens = (
        inputs.rows.dtype.kind in "iu" and inputs.rows.shape == targets.rows.shape
    )
    if not are_tokens and not isinstance(inputs.rows, BlockRows):
        low, high = _find_range(inputs.rows)
        if max(-low, high) > USUAL_SCALE:
            # Whoever divides new pixels by 255 gets predictions that mean nothing.
            log(f"{inputs.name} runs from {low:g} to {high:g}: so must new inputs")
    return ArrayDataset(
        {"x": inputs.rows, "y": targets.rows},
        train_rows,
        held_out_rows,
        term.batch,
        seed,
        _count_classes(term, loss, inputs.rows, targets),
        _make_fingerprint(root, paths, digested),
    )


class Column(NamedTuple):
    """The inputs or the targets of a file.

    Attributes:
        name: Its name in messages.
        rows: The array, with a row for each example.
        digest: What identifies its contents in checkpoints.
    """

    name: str
    rows: Rows
    digest: str


def _check_columns(file: str, inputs: Column, targets: Column) -> None:
    for column in (inputs, targets):
        _check_numbers(column.name, column.rows)
    if len(inputs.rows) != len(targets.rows):
        raise DataError(
            f"inputs and targets of `{file}` must have as many rows: inputs have "
            f"shape {inputs.rows.shape}, targets {targets.rows.shape}"
        )


def _join_rows(one: Column, other: Column) -> Column:
    """Returns the rows of a file and those held out of another."""
    if one.rows.shape[1:] != other.rows.shape[1:]:
        raise DataError(
            f"{other.name} has rows of shape {list(other.rows.shape[1:])}, and "
            f"{one.name} of {list(one.rows.shape[1:])}"
        )
    rows = np.concatenate([np.asarray(one.rows), np.asarray(other.rows)])
    return one._replace(rows=rows)


def _read_npz(term: Arrays, paths: Sequence[Path]) -> tuple[Column, Column]:
    """Reads two arrays of an archive."""
    [path] = paths
    with _explain_read_errors(path), path.open("rb") as file:
        digest = hashlib.file_digest(file, "sha256").hexdigest()
        file.seek(0)
        archive = np.load(file, allow_pickle=False)
        if not isinstance(archive, np.lib.npyio.NpzFile):
            raise DataError(f"{path} is no .npz archive")
        for key in (term.inputs, term.targets):
            if key not in archive.files:
                raise DataError(
                    f"{path} has no array `{key}`; it has "
                    f"{', '.join(f'`{name}`' for name in archive.files)}"
                )
        return (
            Column(f"`{term.inputs}` of {term.file}", archive[term.inputs], digest),
            Column(f"`{term.targets}` of {term.file}", archive[term.targets], digest),
        )


def _read_npy(term: Arrays, paths: Sequence[Path]) -> tuple[Column, Column]:
    """Reads the arrays of two files, small ones into memory."""

    def read(name: str, path: Path) -> Column:
        with _explain_read_errors(path), path.open("rb") as file:
            # Mapped to parse the header; nothing is read through the map.
            header = np.lib.format.open_memmap(path, mode="r")
            if header.nbytes > MAX_EAGER_BYTES and header.flags.c_contiguous:
                digest = f"{header.dtype}{list(header.shape)}"
                return Column(name, BlockRows(path, header), digest)
            digest = hashlib.file_digest(file, "sha256").hexdigest()
            file.seek(0)
            array = np.lib.format.read_array(file, allow_pickle=False)
            return Column(name, array, digest)

    inputs, targets = paths
    return read(term.file, inputs), read(term.targets, targets)


# A further kind of file needs a reader here, and its suffix in `dsl/legality/data.py`.
READERS = {".npz": _read_npz, ".npy": _read_npy}


@contextlib.contextmanager
def _explain_read_errors(path: Path) -> Iterator[None]:
    try:
        yield
    except DataError:
        raise
    except READ_ERRORS as error:
        raise DataError(
            f"{path} cannot be read as an array of numbers: {error}"
        ) from error


def _make_fingerprint(
    root: Path, paths: Sequence[Path], columns: Sequence[Column]
) -> Fingerprint:
    digests, files, checksums = {}, {}, {}
    # Not strict: an archive is one file, whose digest both columns have.
    for path, column in zip(paths, columns, strict=False):
        name = name_contents(path, root)
        digests[name] = column.digest
        if isinstance(column.rows, BlockRows):
            files[name] = column.rows.file
            for start, checksum in column.rows.file.probe().items():
                checksums[f"{name} from byte {start:,} on"] = f"{checksum:08x}"
    legacy = functools.partial(legacy_digest, paths, root)
    return Fingerprint(digests, checksums, files, legacy)


def _check_numbers(name: str, array: Rows) -> None:
    """Refuses an array that has no rows of numbers, or whose numbers need 64 bits."""
    if array.dtype.kind not in "iubf":
        raise DataError(f"{name} holds {array.dtype}, and not real numbers")
    if not array.shape:
        raise DataError(f"{name} holds one number, and not a row an example")
    if len(array) and 0 in array.shape:
        raise DataError(f"{name} has shape {array.shape}: its examples hold no value")
    if array.dtype.kind in "iu" and not np.can_cast(array.dtype, np.int32):
        limit = np.iinfo(np.int32)
        lowest, highest = _find_range(array)
        if lowest < limit.min or highest > limit.max:
            raise DataError(
                f"{name} holds integers from {lowest} to {highest}, which do not "
                "fit into 32 bits: store real numbers instead"
            )
    if array.dtype.kind == "f" and not isinstance(array, BlockRows):
        _check_finite(name, array)


def _check_finite(name: str, array: Array) -> None:
    """Refuses numbers that are not finite, or would not be in fp32."""
    for start in range(0, len(array), ROWS_AT_ONCE):
        with np.errstate(over="ignore"):
            rows = np.asarray(array[start : start + ROWS_AT_ONCE], np.float32)
        is_finite = np.isfinite(rows).reshape(len(rows), -1).all(axis=1)
        if not is_finite.all():
            index = int(np.argmin(is_finite))
            row = array[start + index].ravel()
            number = row[~np.isfinite(rows[index].ravel())][0]
            raise DataError(
                f"{name} holds {number} in row {start + index}, which is no finite "
                "number in fp32"
            )


def _find_range(array: Rows, ignore: int | None = None) -> tuple[float, float]:
    """Returns the lowest and the highest number; 0 and 0 if there are none.

    Args:
        array: The numbers.
        ignore: A number to leave out.
    """
    parts = array.blocks() if isinstance(array, BlockRows) else [array]
    if ignore is not None:
        parts = (part[part != ignore] for part in parts)
    ranges = [(np.min(part).item(), np.max(part).item()) for part in parts if part.size]
    lows, highs = zip(*ranges, strict=True) if ranges else ([0], [0])
    return min(lows), max(highs)


def _count_classes(
    term: Arrays, loss: Loss, inputs: Rows, targets: Column
) -> int | None:
    """Returns the number of classes, or the size of the vocabulary if rows are tokens.

    Returns None if the targets are not classes, or not one per example.
    """
    rows = targets.rows
    if isinstance(loss, BinaryCrossEntropy):
        _check_probabilities(targets)
    if has_numeric_targets(loss) or not len(rows):
        return None
    are_integers = rows.dtype.kind in "iub"
    are_tokens = inputs.shape == rows.shape and len(rows.shape) == 2
    are_tokens &= are_integers and inputs.dtype.kind in "iub"
    if not are_tokens and math.prod(rows.shape[1:]) > 1:
        return rows.shape[1] if is_one_hot(rows) else None
    if not are_integers and not _are_whole(rows):
        return None
    ignore = loss.ignore if isinstance(loss, CrossEntropy) else None
    lowest, highest = map(int, _find_range(rows, ignore))
    if not are_integers and not 0 <= lowest <= highest < len(rows):
        # These are whole numbers but not classes: targets of the caller's own loss.
        return None
    if are_tokens:
        input_range = tuple(map(int, _find_range(inputs)))
        lowest, highest = min(lowest, input_range[0]), max(highest, input_range[1])
    numbers = "use `mean_squared_error` if these are not classes"
    if lowest < 0:
        raise DataError(
            f"classes of `{term.file}` must start at 0, but they run from {lowest} to "
            f"{highest}; use `loss = cross_entropy(ignore = {lowest})` to ignore "
            f"targets of {lowest}; {numbers}"
        )
    if not are_tokens and highest >= len(rows):
        raise DataError(
            f"classes of `{term.file}` run up to {highest:,}, so there are "
            f"{highest + 1:,} for {len(rows):,} examples: number them from 0 without "
            f"gaps; {numbers}"
        )
    return highest + 1


def is_one_hot(array: Rows) -> bool:
    """Whether each row of an array in memory has a single 1, and else zeros.

    Example:
        >>> is_one_hot(np.eye(3)), is_one_hot(np.ones((3, 2)))
        (True, False)
    """
    if isinstance(array, BlockRows) or array.ndim != 2 or array.shape[1] == 1:
        return False
    is_binary = np.all((array == 0) | (array == 1))
    return bool(is_binary and np.all(np.count_nonzero(array, axis=1) == 1))


def _are_whole(array: Rows) -> bool:
    parts = array.blocks() if isinstance(array, BlockRows) else [array]
    return all(np.all(part == np.floor(part)) for part in parts)


def _check_probabilities(targets: Column) -> None:
    """Refuses targets of a binary cross entropy outside of 0 to 1."""
    lowest, highest = _find_range(targets.rows)
    if lowest < 0 or highest > 1:
        raise DataError(
            f"{targets.name} has numbers from {lowest} to {highest}, but "
            "`binary_cross_entropy` needs targets of 0 and 1"
        )
