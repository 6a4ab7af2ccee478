"""Selects the input and target columns of a table.

The `Table` settings may name the input columns by wildcard patterns, or leave them
unnamed to take all. When a table is opened, `choose_columns` resolves these settings
against the file schemas and checks the column types. The resulting `ColumnLayout` is
saved with the run, so that inference reads the same columns in the same order.
"""

from collections.abc import Sequence

import numpy as np
import pyarrow as pa

from diamond.dsl.vocabulary.base.arguments import is_listed
from diamond.dsl.vocabulary.data import Table
from diamond.dsl.vocabulary.losses import (
    Loss,
    may_have_classes,
)
from diamond.dsl.vocabulary.partition import ByColumn
from diamond.dsl.vocabulary.plugins import PluginLoss
from diamond.dsl.vocabulary.sums import get_description
from diamond.runtime.extensions.tables.files.columns import (
    DATE_ADVICE,
    TEXT_ADVICE,
    UNNAMED,
    ColumnKind,
    Floats,
    find_width,
    list_columns,
    match_columns,
    read_numbers,
    read_vectors,
)
from diamond.runtime.extensions.tables.files.source import RowBlock
from diamond.runtime.extensions.tables.scans import ColumnLayout
from diamond.runtime.extensions.tables.wildcards import select_columns
from diamond.runtime.failures import DataError

# A target with more classes than this is refused, since each class adds one output to
# the model.
MAX_CLASSES = 100_000


def read_features(block: RowBlock, layout: ColumnLayout) -> Floats:
    """Reads a block's numeric features as `[rows, numeric_width]`, NaN if null."""
    table = block.read(layout.numbers)
    dtype, shape = block.file.read_type, (block.num_rows, layout.numeric_width)
    # Gradient descent picks single rows, so it gets a row-major matrix. Learning by
    # sums takes all rows at once, so it gets a column-major one, into which the file's
    # columns copy faster.
    is_by_column = block.file.is_exact and not any(layout.widths)
    values = np.empty(shape, dtype, "F" if is_by_column else "C")
    start = 0
    for name, width in zip(layout.numbers, layout.widths, strict=True):
        with block.wrap_errors(name):
            if width:
                vectors = read_vectors(table[name], width, dtype)
                values[:, start : start + width] = vectors
            else:
                values[:, start] = read_numbers(table[name], dtype)
        start += max(width, 1)
    # What float32 cannot hold is refused in any type, since its square may overflow.
    if dtype is np.float64 and not block.file.is_exact:
        values[np.abs(values) > np.finfo(np.float32).max] = np.inf
    return values


def count_row_bytes(num_features: int) -> int:
    """Returns the size of an example in memory: 32-bit features and one target."""
    return 4 * (num_features + 1)


def is_unnamed(name: str) -> bool:
    """Returns whether a column has no name, or only a placeholder for one.

    Such a column often holds row numbers, so it is not an input by default.
    """
    return bool(UNNAMED.fullmatch(name))


def list_roles(config: Table) -> dict[str, str]:
    """Maps each role besides input and target, such as `weight`, to its column."""
    roles = {"weight": config.weight, "group": config.group, "time": config.time}
    roles |= {"text": config.text, "event": config.event}
    roles |= {"offset": config.offset, "exposure": config.exposure}
    roles |= {f"follow_up[{i}]": name for i, name in enumerate(config.follow_up or ())}
    if isinstance(config.partition, ByColumn):
        roles["partition"] = config.partition.name
    return {role: name for role, name in roles.items() if name is not None}


def list_unfitted(layout: ColumnLayout, model: object) -> list[str]:
    """Returns the input columns that are only described, and so may lack values."""
    names = *layout.numbers, *layout.categories
    return select_columns(get_description(model).unfitted, names)


def choose_columns(
    blocks: Sequence[RowBlock], config: Table, loss: Loss
) -> ColumnLayout:
    """Resolves the column settings of a table.

    Args:
        blocks: Row blocks of all files of the table.
        config: Table settings. Without `inputs`, every column that has no other role
            becomes an input.
        loss: Training loss, which determines whether targets are classes.

    Raises:
        DataError: If a column is missing or has an unsuitable type.
    """
    kinds = list_columns(blocks)
    target = match_columns([config.target], kinds, "target")[0] if config.target else ""
    target_kinds = kinds[target] if target else {"numbers"}
    categories = match_columns(config.categories, kinds, "categories")
    is_guessed = blocks[0].file.rules.guesses_types
    named = [name for name in kinds if is_guessed or not is_unnamed(name)]
    inputs = _choose_numeric_inputs(config, kinds, named, target, categories)
    for name in (*categories, *list_roles(config).values()):
        if pa.types.is_nested(blocks[0].file.find_type(name)):
            raise DataError(
                f"{blocks[0].file.path}: column `{name}` contains lists or records, "
                "expected one value in each row: choose another column"
            )
    if config.time in kinds and not is_guessed:
        _check_times(blocks, config.time, kinds[config.time])
    has_classes = may_have_classes(loss)
    allowed_kinds = {"numbers", "text"} if has_classes else {"numbers"}
    if not target_kinds.issubset(allowed_kinds):
        contents = " and ".join(sorted(target_kinds))
        raise DataError(
            f"the target `{target}` contains {contents}, expected numbers"
            + f": {DATE_ADVICE}" * ("times" in target_kinds)
        )
    if isinstance(loss, PluginLoss) and target_kinds == {"numbers"}:
        # A loss that the user wrote does not declare whether it classifies. It is taken
        # to do so if all targets could be class indices.
        has_classes = all(_has_class_indices(block, target) for block in blocks)
    widths = [
        find_width(blocks, name) if "vectors" in kinds[name] else 0 for name in inputs
    ]
    return ColumnLayout(
        numbers=tuple(inputs),
        widths=tuple(widths),
        categories=tuple(categories),
        target=target,
        has_classes=has_classes,
        has_text_target="text" in target_kinds,
    )


def _check_times(blocks: Sequence[RowBlock], name: str, kinds: set[ColumnKind]) -> None:
    """Refuses a time column that mixes dates, clock times, durations or numbers."""
    dtypes = {block.file.find_type(name): block.file.path for block in blocks}
    scales = {(pa.types.is_time(each), pa.types.is_duration(each)) for each in dtypes}
    if len(kinds) > 1 or len(scales) > 1:
        listing = ", ".join(f"{dtype} in {path}" for dtype, path in dtypes.items())
        raise DataError(
            f"column `{name}` has times that cannot be compared ({listing}): store "
            "dates in all files, or numbers in all"
        )


def _has_class_indices(block: RowBlock, column: str) -> bool:
    values = read_numbers(block.read_column(column))
    return np.array_equal(values, np.clip(np.floor(values), 0, MAX_CLASSES - 1))


def _choose_numeric_inputs(
    config: Table,
    kinds: dict[str, set[ColumnKind]],
    named: list[str],
    target: str,
    categories: list[str],
) -> list[str]:
    """Returns the names of the input columns that are not one-hot encoded."""
    roles = list_roles(config)
    for role, name in roles.items():
        match_columns([name], kinds, role)  # This call raises if the column is missing.
    if config.text == target:
        raise DataError(f"`{target}` is both the `text` and the `target`: change one")
    if config.text is not None:
        return []
    # Columns with a role, such as the patient ID that groups rows or the date that
    # orders them, are inputs only if `inputs` names them, since a model could use them
    # to memorize single rows.
    reserved = {target, *roles.values(), *categories}
    if is_listed(config.inputs):
        matches = match_columns(config.inputs, kinds, "inputs")
        inputs = [name for name in matches if name not in categories]
        if target in inputs:
            raise DataError(
                f"`{target}` is both the target and one of the `inputs`: remove it "
                "from `inputs`, or choose another target"
            )
    else:
        inputs = [name for name in named if name not in reserved]
    is_empty = is_listed(config.inputs) and not config.inputs
    if not (inputs or categories or is_empty):
        raise DataError(f"the table has no input columns, only the target `{target}`")
    for name in inputs:
        if kinds[name] not in ({"numbers"}, {"vectors"}):
            contents = " and ".join(sorted(kinds[name]))
            raise DataError(
                f"column `{name}` contains {contents}, expected only numbers: add it "
                "to `categories`, or list the columns to use in `inputs`"
                + (TEXT_ADVICE if "text" in kinds[name] else "")
            )
    return inputs
