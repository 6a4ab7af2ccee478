"""Writes the result of `predict_examples` in the format that a file's ending names."""

import csv
import functools
import io
import itertools
import re
import zipfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np
from numpy.typing import NDArray

from diamond.runtime.base.storage.outputs import check_replaceable
from diamond.runtime.core.data.open import explain_missing_library
from diamond.runtime.failures import SetupError, wrap_os_errors

# Maps the name of each output array to its column header. Other arrays are id columns.
HEADERS = {
    "files": "file",
    "classes": "class",
    "probabilities": "probability",
    "predictions": "prediction",
}
ARRAY_NAMES = (*HEADERS, "names")
DELIMITERS = {".csv": ",", ".tsv": "\t"}
SUFFIXES = (*DELIMITERS, ".parquet", ".npz", "")  # No ending means `.npz`.
PARQUET_METADATA = {b"writer": b"diamondc predict"}
# A spreadsheet evaluates a cell that begins like this, unless it is just a number.
FORMULA = re.compile(r"(?![-+]\d+(\.\d+)?\Z)(\s*[-+=@]|[\t\r])")
NUM_CHECKED_ROWS = 100

Arrays = Mapping[str, NDArray[Any]]


def check_destination(path: Path, inputs: Path, ids: Sequence[str] = ()) -> None:
    """Raises `SetupError` unless predictions for `inputs` may be written to `path`."""
    with wrap_os_errors(f"{path} cannot be written"):
        if path.is_file() and inputs.exists() and path.samefile(inputs):
            raise SetupError(f"{path} is the input: choose another name for `--to`")
    suffix = path.suffix.lower()
    if suffix not in SUFFIXES:
        raise SetupError(
            f"predictions cannot be written as `{path.suffix}`: end `--to` in .csv, "
            ".tsv, .parquet or .npz"
        )
    is_own = _is_own_table if suffix in DELIMITERS else _is_own_archive
    if suffix == ".parquet":
        with explain_missing_library("table", "pyarrow"):
            import pyarrow.parquet as pq

        check_replaceable(
            path, "predict", lambda _: pq.read_schema(path).metadata == PARQUET_METADATA
        )
    else:
        check_replaceable(path, "predict", functools.partial(is_own, ids=ids))


def flatten_predictions(arrays: Mapping[str, Any]) -> dict[str, NDArray[Any]]:
    """Names each of a model's several outputs, as in `predictions.score`."""
    import jax  # Slow, and not needed to refuse a destination.

    return {
        jax.tree_util.keystr(path, simple=True, separator="."): array
        for name, tree in arrays.items()
        for path, array in jax.tree.leaves_with_path({name: tree})
    }


def write_predictions(path: Path, arrays: Arrays) -> None:
    """Writes flat arrays to a path that `check_destination` has accepted."""
    suffix = path.suffix.lower()
    with wrap_os_errors(f"{path} cannot be written"), path.open("wb") as file:
        if suffix in DELIMITERS:
            # File names need not be valid UTF-8.
            with io.TextIOWrapper(file, "utf-8", "surrogateescape", "") as text:
                _write_text(text, _list_columns(arrays), DELIMITERS[suffix])
        elif suffix == ".parquet":
            import pyarrow as pa
            import pyarrow.parquet as pq

            table = pa.table(_list_columns(arrays), metadata=PARQUET_METADATA)
            pq.write_table(table, file)
        else:
            _write_archive(file, arrays)


def _write_archive(file: BinaryIO, arrays: Arrays) -> None:
    # An id column named `file` would collide with an argument of `np.savez`.
    with zipfile.ZipFile(file, "w") as archive:
        for name, array in arrays.items():
            with archive.open(f"{name}.npy", "w", force_zip64=True) as entry:
                np.save(entry, array, allow_pickle=False)


def _list_columns(arrays: Arrays) -> dict[str, NDArray[Any]]:
    """Flattens each array into columns, which are named by class or by index."""
    columns: dict[str, NDArray[Any]] = {}
    for name, array in arrays.items():
        if name == "names":
            continue
        header = HEADERS.get(name, name.replace("predictions.", "prediction.", 1))
        rows = array.reshape(len(array), -1)
        if rows.dtype.kind == "V":  # bfloat16, which Arrow lacks
            rows = rows.astype(np.float32)
        if name == "probabilities" and "names" in arrays:
            headers = [str(each) for each in arrays["names"].tolist()]
        elif rows.shape[1] == 1:
            headers = [header]
        else:
            headers = [f"{header}.{i}" for i in range(rows.shape[1])]
        for title, column in zip(headers, rows.T, strict=True):
            while title in columns:  # A class may be called `class`.
                title = f"{header}.{title}"
            columns[title] = column
    return columns


def _write_text(file: io.TextIOWrapper, columns: Arrays, delimiter: str) -> None:
    writer = csv.writer(file, delimiter=delimiter)
    writer.writerow(map(escape_formula, columns))
    cells = [
        map(escape_formula, column) if column.dtype.kind == "U" else column
        for column in columns.values()
    ]
    writer.writerows(zip(*cells, strict=True))


def escape_formula(text: str) -> str:
    """Puts an apostrophe before text that a spreadsheet would evaluate.

    Example:
        >>> [escape_formula(text) for text in ("=1+1", "-1", "-a", "a=b")]
        ["'=1+1", '-1', "'-a", 'a=b']
    """
    return f"'{text}" if FORMULA.match(text) else text


def _is_own_archive(path: Path, ids: Sequence[str]) -> bool:
    with zipfile.ZipFile(path) as archive:
        names = {name.removesuffix(".npy") for name in archive.namelist()}
    names = {"predictions" if x.startswith("predictions.") else x for x in names}
    others = names.difference(ARRAY_NAMES)
    has_outputs = bool(names & {"probabilities", "predictions"})
    return has_outputs and all(_is_id(name, ids) for name in others)


def _is_own_table(path: Path, ids: Sequence[str]) -> bool:
    """Returns whether a table has the columns of predictions, and no others."""
    with path.open(encoding="utf-8", errors="surrogateescape", newline="") as file:
        reader = csv.reader(file, delimiter=DELIMITERS[path.suffix.lower()])
        header, *rows = itertools.islice(reader, NUM_CHECKED_ROWS)
    outputs = re.compile(r"(class|probability)(\.\d+)?|prediction(\..+)?")
    start = next(i for i, name in enumerate(header) if outputs.fullmatch(name))
    if not rows or not all(x == "file" or _is_id(x, ids) for x in header[:start]):
        return False
    if all(map(outputs.fullmatch, header[start:])):
        return not header[-1].startswith("class")  # Classes alone are someone's labels.
    # Otherwise, a class is followed by the probability of each, or of one of two.
    rows = [row for row in rows if row[-1] != "nan"] or rows  # Those had a gap.
    numbers = np.array([row[start + 1 :] for row in rows], float)
    if header[start] != "class" or ((numbers < 0) | (numbers > 1)).any():
        return False
    names = [name.removeprefix("probability.") for name in header[start + 1 :]]
    if len(names) == 1:
        is_named = np.array([row[start] == names[0] for row in rows])
        is_wrong = np.where(is_named, numbers[:, 0] < 0.5, numbers[:, 0] > 0.5)
        return len({row[start] for row in rows} - {*names}) <= 1 and not is_wrong.any()
    return all({row[start], row[start].removesuffix(".0")} & {*names} for row in rows)


def _is_id(name: str, ids: Sequence[str]) -> bool:
    """Returns whether one of `ids`, in which `*` is a wildcard, selects a column."""
    patterns = [".*".join(map(re.escape, each.split("*"))) for each in ids]
    return any(re.fullmatch(f"'?{pattern}", name) for pattern in patterns)
