"""Which columns of a table are inputs, and how they become one matrix."""

import contextlib
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np

from diamond.dsl.vocabulary.data import Table
from diamond.dsl.vocabulary.losses import BinaryCrossEntropy, Loss
from diamond.dsl.vocabulary.partition import ByColumn
from diamond.dsl.vocabulary.traits import has_numeric_targets
from diamond.runtime.data.table.columns import (
    Floats,
    Kind,
    find_width,
    list_columns,
    match_columns,
    read_numbers,
    read_vectors,
)
from diamond.runtime.data.table.source import Block
from diamond.runtime.failures import DataError


class Layout(NamedTuple):
    """The columns that a table's examples are made of.

    Attributes:
        numbers: Columns of numbers or vectors.
        widths: The values in a vector of each; 0 for a number.
        categories: Columns of categories.
        target: The column of the targets.
        has_classes: Whether its values are classes.
        has_text_target: Whether they are text.
    """

    numbers: tuple[str, ...]
    widths: tuple[int, ...]
    categories: tuple[str, ...]
    target: str
    has_classes: bool
    has_text_target: bool

    @property
    def num_numbers(self) -> int:
        """The width of the inputs without categories."""
        return sum(max(width, 1) for width in self.widths)

    def find_name(self, index: int) -> str:
        """Returns the column that gives a certain number of the inputs."""
        ends = np.cumsum([max(width, 1) for width in self.widths])
        return self.numbers[int(np.searchsorted(ends, index, "right"))]

    def read_numbers(self, block: Block) -> Floats:
        """Returns the columns of numbers of a block as `[rows, num_numbers]`."""
        table = block.read(self.numbers)
        values = np.empty((block.num_rows, self.num_numbers), np.float32)
        start = 0
        for name, width in zip(self.numbers, self.widths, strict=True):
            with explain_column(block, name):
                if width:
                    values[:, start : start + width] = read_vectors(table[name], width)
                else:
                    values[:, start] = read_numbers(table[name])
            start += max(width, 1)
        return values


def choose_columns(blocks: Sequence[Block], term: Table, loss: Loss) -> Layout:
    """Finds the columns that a term names.

    Raises:
        DataError: If one is missing, or holds something else than it should.
    """
    kinds = list_columns(blocks)
    [target] = match_columns([term.target], kinds, "target")[:1]
    for use in ("weight", "group", "time"):
        name = getattr(term, use)
        if name is not None:
            match_columns([name], kinds, use)
    site = term.partition.name if isinstance(term.partition, ByColumn) else None
    if site is not None:
        match_columns([site], kinds, "partition")
    categories = match_columns(term.categories, kinds, "categories")
    # A patient's number or a date would be learnt by heart, so they are no inputs
    # unless `inputs` names them.
    others = {target, term.weight, term.group, term.time, site, *categories}
    if term.inputs:
        named = match_columns(term.inputs, kinds, "inputs")
        inputs = [name for name in named if name not in categories]
        if target in inputs:
            raise DataError(
                f"`{target}` is both the target and one of the `inputs`: leave it out "
                "of one of them"
            )
    else:
        inputs = [name for name in kinds if name not in others]
    if not inputs and not categories:
        raise DataError(f"the table has no column but `{target}`: there are no inputs")
    for name in inputs:
        if kinds[name] not in ({"numbers"}, {"vectors"}):
            raise DataError(
                f"column `{name}` holds {_list(kinds[name])}, and not numbers alone: "
                "name it in `categories`, or list the columns to use in `inputs`"
            )
    held = kinds[target]
    has_text = "text" in held
    needs_numbers = has_numeric_targets(loss) and not isinstance(
        loss, BinaryCrossEntropy
    )
    if not held <= ({"numbers"} if needs_numbers else {"numbers", "text"}):
        raise DataError(f"the target `{target}` holds {_list(held)}, and not numbers")
    return Layout(
        tuple(inputs),
        tuple(find_width(blocks, n) if "vectors" in kinds[n] else 0 for n in inputs),
        tuple(categories),
        target,
        isinstance(loss, BinaryCrossEntropy) or not has_numeric_targets(loss),
        has_text,
    )


def _list(kinds: set[Kind]) -> str:
    return " and ".join(sorted(kinds))


@contextlib.contextmanager
def explain_column(block: Block, name: str) -> Iterator[None]:
    """Names the file and the column of a `ValueError`."""
    try:
        yield
    except DataError:
        raise
    except ValueError as error:
        raise DataError(f"{block.file.path}: column `{name}` {error}") from error
