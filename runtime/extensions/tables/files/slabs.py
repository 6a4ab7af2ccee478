"""Reads blocks of rows in float64, and in slabs that fit the processor's cache.

Learning by sums (`runtime/extensions/statistics/`) reads all rows in every pass, and
needs double precision. Blocks that are read in float64 for that purpose are called
*exact*. A block can be large, since Spark writes row groups of 128 MB. Decoding,
converting and checking one as a whole would move all of it through main memory at each
of those stages, and hold several copies of it. An exact block is therefore read in
smaller *slabs*.
"""

from collections.abc import Iterator, Sequence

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


def make_exact(blocks: Sequence[RowBlock]) -> list[RowBlock]:
    """Returns the same blocks, whose numbers are read in float64."""
    return replace_files(blocks, lambda file: file._replace(is_exact=True))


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
