"""Reads blocks of rows in float64, and in slabs that fit the processor's cache.

Learning by sums (`runtime/extensions/statistics/`) reads all rows in every pass, and
needs double precision. Blocks that are read in float64 for that purpose are called
*exact*. A block can be large, since Spark writes row groups of 128 MB. Decoding,
converting and checking one as a whole would move all of it through main memory at each
of those stages, and hold several copies of it. An exact block is therefore read in
smaller *slabs*.
"""

from collections.abc import Iterator, Sequence

import numpy as np

from diamond.dsl.vocabulary.data import Table
from diamond.dsl.vocabulary.queries.regime import find_regime
from diamond.runtime.core.data.array_dataset import keeps_fp64
from diamond.runtime.extensions.tables.files.formats import (
    InMemoryReader,
    ParquetReader,
)
from diamond.runtime.extensions.tables.files.source import (
    READ_ERRORS,
    RowBlock,
    replace_files,
)
from diamond.runtime.failures import as_data_error

SLAB_VALUES = 2**19


def choose_types(
    blocks: Sequence[RowBlock], config: Table, model: object, precision: str
) -> list[RowBlock]:
    """Returns the same blocks, with the types in which a run reads their numbers."""
    is_exact = find_regime(model).precision == "fp64"
    dtype = np.float64 if is_exact or keeps_fp64(config, precision) else np.float32
    # Scaling magnifies the last digits of large numbers, which float32 would have lost.
    is_wide = config.read_as == "fp64" if config.read_as else config.scale != "none"
    read_type = np.float64 if is_wide else dtype
    return replace_files(
        blocks,
        lambda x: x._replace(is_exact=is_exact, read_type=read_type, dtype=dtype),
    )


def iter_slabs(
    block: RowBlock, columns: Sequence[str], width: int
) -> Iterator[tuple[RowBlock, slice]]:
    """Yields a block in slabs, each with the slice of the block's rows that it has.

    Args:
        block: The block to read. A block that is small or not exact is yielded whole.
        columns: All columns that will be read from the slabs.
        width: How many numbers a row has. A slab gets as many rows as fit into
            `SLAB_VALUES` numbers, and at least one.
    """
    file, size = block.file, max(SLAB_VALUES // max(width, 1), 1)
    stored = file.find_stored([*columns, *file.follow_up.dates])
    if not file.is_exact or not stored or block.num_rows <= size:
        yield block, slice(0, block.num_rows)
        return
    start, offset, first_row = 0, 0, block.first_row
    with as_data_error(f"{file.path} cannot be read", READ_ERRORS):
        if isinstance(file.reader, ParquetReader):
            tables = file.reader.iter_slabs(block.position, [*stored.values()], size)
        else:
            whole = file.read_block(block.position, stored)
            tables = (whole.slice(i, size) for i in range(0, len(whole), size))
        for table in tables:
            own = file._replace(
                reader=InMemoryReader(table), first_row=first_row + offset
            )
            slab = block._replace(file=own, position=0, num_rows=len(table))
            if block.kept is not None:
                slab = slab.keep(block.kept.slice(offset, len(table)))
            if slab.num_rows:
                yield slab, slice(start, start + slab.num_rows)
            start, offset = start + slab.num_rows, offset + len(table)
