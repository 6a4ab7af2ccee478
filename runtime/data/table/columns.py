"""Columns of Arrow as arrays of numbers.

pyarrow has no type hints, so its columns, types and schemas are `Any` here.
"""

import hashlib
import re
from collections.abc import Iterable, Sequence
from typing import Any, Literal

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from diamond.dsl.diagnostics.wording import did_you_mean, join_words, shorten
from diamond.runtime.data.table.libsvm import WIDTH
from diamond.runtime.data.table.source import Block
from diamond.runtime.failures import DataError

Kind = Literal["numbers", "vectors", "text", "times", "other"]
Floats = NDArray[np.float32]
# Written by pandas for the index of a data frame.
PANDAS_INDEX = "__index_level_"
# Columns that a message lists.
MAX_LISTED = 12


def find_kind(kind: Any) -> Kind:
    """Returns what a column of an Arrow type holds.

    Example:
        >>> find_kind(pa.int8()), find_kind(pa.list_(pa.float32()))
        ('numbers', 'vectors')
    """
    types = pa.types
    if types.is_dictionary(kind):
        return find_kind(kind.value_type)
    is_number = types.is_integer(kind) or types.is_floating(kind)
    if is_number or any(
        test(kind) for test in (types.is_boolean, types.is_decimal, types.is_null)
    ):
        return "numbers"
    if types.is_string(kind) or types.is_large_string(kind):
        return "text"
    if types.is_temporal(kind):
        return "times"
    is_list = types.is_fixed_size_list(kind) or types.is_large_list(kind)
    if is_list or types.is_list(kind):
        return "vectors" if find_kind(kind.value_type) == "numbers" else "other"
    return "vectors" if _is_spark_vector(kind) else "other"


def _is_spark_vector(kind: Any) -> bool:
    """Whether a type is Spark's `VectorUDT`, dense or sparse vectors."""
    names = ["type", "size", "indices", "values"]
    return pa.types.is_struct(kind) and [field.name for field in kind] == names


def list_columns(blocks: Sequence[Block]) -> dict[str, set[Kind]]:
    """Returns what each column holds: maybe numbers in one file, and text in another.

    Raises:
        DataError: If a file lacks a column that another has.
    """
    files = {id(block.file): block.file for block in blocks}.values()
    kinds: dict[str, set[Kind]] = {}
    for file in files:
        columns = {field.name: find_kind(field.type) for field in file.blocks.schema}
        constants = {n: find_kind(value.type) for n, value in file.constants.items()}
        for name, kind in (columns | constants).items():
            if not name.startswith(PANDAS_INDEX):
                kinds.setdefault(name, set()).add(kind)
    for file in files:
        names = {*file.blocks.schema.names, *file.constants}
        missing = [name for name in kinds if name not in names]
        if missing:
            raise DataError(
                f"{file.path} has no column `{missing[0]}`, which other files have"
            )
    return kinds


def match_columns(patterns: Iterable[str], names: Iterable[str], use: str) -> list[str]:
    """Returns the columns that patterns name, in their order.

    Args:
        patterns: Names, in which `*` stands for any text.
        names: All columns.
        use: What they are for, in messages.

    Raises:
        DataError: If a pattern matches none, with a suggestion.

    Example:
        >>> match_columns(["x*"], ["x1", "y", "x2"], "inputs")
        ['x1', 'x2']
    """
    names, matches = list(names), {}
    for pattern in patterns:
        expression = re.compile(re.escape(pattern).replace(r"\*", ".*"), re.DOTALL)
        matching = [name for name in names if expression.fullmatch(name)]
        if not matching:
            advice = did_you_mean(pattern, names)
            listed = join_words(map(shorten, names[:MAX_LISTED]), "and")
            more = ", among others" if len(names) > MAX_LISTED else ""
            raise DataError(
                f"`{use}` names `{pattern}`, but the table has no such column; "
                + (advice or f"it has {listed}{more}")
            )
        matches.update(dict.fromkeys(matching))
    return list(matches)


def find_width(blocks: Sequence[Block], name: str) -> int:
    """Returns the number of values in the vectors of a column."""
    schemas = [block.file.blocks.schema for block in blocks]
    widths = [int((schema.metadata or {}).get(WIDTH, 0)) for schema in schemas]
    if any(widths):  # of libsvm, where each part only has its own largest index
        return max(widths)
    first = blocks[0].read([name])[name].drop_null().slice(0, 1).to_pylist()
    if not first:
        raise DataError(f"{blocks[0].file.path}: column `{name}` holds no vector")
    vector = first[0]
    if isinstance(vector, dict):
        return int(vector["size"] or len(vector["values"]))
    return len(vector)


def read_numbers(column: Any) -> Floats:
    """Returns a column of numbers, with NaN for those that are missing.

    Raises:
        ValueError: If it holds no numbers.

    Example:
        >>> read_numbers(pa.chunked_array([[1, None, 3]])).tolist()
        [1.0, nan, 3.0]
    """
    if find_kind(column.type) != "numbers":
        raise ValueError(f"holds {column.type}, and not numbers")
    if pa.types.is_null(column.type):
        return np.full(len(column), np.nan, np.float32)
    if pa.types.is_dictionary(column.type):
        column = column.cast(column.type.value_type)
    if pa.types.is_boolean(column.type) or pa.types.is_decimal(column.type):
        column = column.cast(pa.float64())
    with np.errstate(over="ignore"):  # reported as infinite
        return np.asarray(column.to_numpy(zero_copy_only=False), np.float32)


def read_vectors(column: Any, width: int) -> Floats:
    """Returns a column of vectors as `[rows, width]`.

    Raises:
        ValueError: If one is missing or has another width.

    Example:
        >>> read_vectors(pa.chunked_array([[[1, 2], [3, 4]]]), 2).tolist()
        [[1.0, 2.0], [3.0, 4.0]]
    """
    if column.null_count:
        raise ValueError("has a row without a vector")
    parts = [_read_vectors(chunk, width) for chunk in column.chunks]
    return np.concatenate([np.empty((0, width), np.float32), *parts])


def _read_vectors(column: Any, width: int) -> Floats:
    if not pa.types.is_struct(column.type):
        lengths = pc.list_value_length(column).to_numpy(zero_copy_only=False)
        if (lengths != width).any():
            raise ValueError(f"has vectors of {width} values, and others")
        return read_numbers(column.flatten()).reshape(-1, width)
    # Spark's: sparse vectors have indices, and dense ones only values.
    is_sparse = column.field("type").to_numpy(zero_copy_only=False) == 0
    values = column.field("values")
    lengths = pc.list_value_length(values).to_numpy(zero_copy_only=False)
    if (lengths[~is_sparse] != width).any():
        raise ValueError(f"has vectors of {width} values, and others")
    rows = np.repeat(np.arange(len(column)), lengths)
    # The place of each value in its own vector, which is its index in a dense one.
    places = np.arange(len(rows)) - np.repeat(np.cumsum(lengths) - lengths, lengths)
    indices = column.field("indices").flatten().to_numpy(zero_copy_only=False)
    places[np.repeat(is_sparse, lengths)] = indices
    if len(places) and places.max() >= width:
        raise ValueError(f"has vectors of {width} values, and others")
    dense = np.zeros((len(column), width), np.float32)
    dense[rows, places] = read_numbers(values.flatten())
    return dense


def read_texts(column: Any) -> Any:
    """Returns a column as `pyarrow` text, so that 3 and `3` are the same."""
    if pa.types.is_dictionary(column.type):
        column = column.cast(column.type.value_type)
    return column.cast(pa.string())


def read_times(column: Any) -> NDArray[np.float64]:
    """Returns a column of times or numbers as numbers that grow with time.

    Raises:
        ValueError: If it holds neither, or misses some.
    """
    kind = find_kind(column.type)
    if kind == "times":
        # Of 32 bits or 64, by the type of the times.
        column = column.cast(pa.int32() if column.type.bit_width == 32 else pa.int64())
    elif kind != "numbers":
        raise ValueError(f"holds {column.type}, and neither times nor numbers")
    if column.null_count:
        raise ValueError("misses values")
    return np.asarray(column.to_numpy(), np.float64)


def read_ranks(column: Any) -> NDArray[np.float64]:
    """Returns a random number for each row, equal for rows with equal values.

    Example:
        >>> one, other, same = read_ranks(pa.chunked_array([["a", "b", "a"]])).tolist()
        >>> one == same, one == other
        (True, False)
    """
    codes = (
        read_texts(column).combine_chunks().dictionary_encode(null_encoding="encode")
    )
    digests = (
        hashlib.blake2b(str(value).encode(), digest_size=6).digest()
        for value in codes.dictionary.to_pylist()
    )
    ranks = np.array([int.from_bytes(digest) for digest in digests], np.float64)
    indices: NDArray[np.int32] = codes.indices.to_numpy(zero_copy_only=False)
    return ranks[indices]
