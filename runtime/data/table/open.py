"""Opens a table: small ones are read into memory, large ones are streamed."""

import contextlib
import hashlib
import json
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from diamond.dsl.vocabulary.data import Table
from diamond.dsl.vocabulary.losses import Loss
from diamond.runtime.data.array_dataset import ArrayDataset
from diamond.runtime.data.dataset import Dataset, LogFn, list_classes, no_log
from diamond.runtime.data.paths import CACHE, make_cache
from diamond.runtime.data.sampling import Integers
from diamond.runtime.data.table.columns import read_texts
from diamond.runtime.data.table.examples import Examples
from diamond.runtime.data.table.layout import Layout, choose_columns
from diamond.runtime.data.table.source import Block, open_blocks
from diamond.runtime.data.table.stream import StreamedTable
from diamond.runtime.data.table.survey import (
    Split,
    Survey,
    check_survey,
    map_blocks,
    merge_surveys,
    split_rows,
    survey_rows,
)
from diamond.runtime.failures import DataError
from diamond.runtime.files import parse_json, read_regular, write_atomic

# Larger tables are streamed, in another order: changing it would break runs.
MAX_IN_MEMORY = 128 * 2**20
MAX_SURVEY = 256 * 2**20


class SurveyedTable(NamedTuple):
    """A table whose rows were surveyed, and whose examples are read next.

    Attributes:
        term: The files, and the use of their columns.
        root: The scheme's folder.
        seed: Seed of the order of examples.
        loss: The scheme's loss, which decides whether targets are classes.
        blocks: The rows.
        layout: The columns that examples are made of.
        split: What is held out.
        survey: What the rows have in common.
    """

    term: Table
    root: Path
    seed: int
    loss: Loss
    blocks: Sequence[Block]
    layout: Layout
    split: Split
    survey: Survey

    @property
    def is_large(self) -> bool:
        """Whether the table is streamed."""
        return _is_large(self.blocks, self.layout)

    def open(self, whole: Survey | None = None, log: LogFn = no_log) -> Dataset:
        """Returns the examples.

        Args:
            whole: What the rows of all sites have in common, of which this is one.
            log: Reports which class is which.

        Raises:
            DataError: If the rows lack what the scheme asks of them.
        """
        whole = whole or self.survey
        term, layout = self.term, self.layout
        check_survey(whole, term, layout)
        examples = Examples(
            self.blocks, term, self.loss, layout, self.split, whole, self.root
        )
        if examples.classes.values:
            log(list_classes(examples.classes.values))
        if not self.is_large:
            return _read_whole(examples, term, self.seed)
        by_class = examples.count_classes(self.survey.targets)
        return StreamedTable(examples, term.batch, self.seed, by_class)

    def describe(self) -> list[Any]:
        """Returns what other sites must know of this one, as JSON."""
        return [self.layout, self.survey]

    def merge_sites(self, descriptions: Sequence[list[Any]]) -> Survey:
        """Returns what the rows of all sites have in common.

        Raises:
            DataError: If the columns of the sites differ.
        """
        layouts = [Layout(*map(freeze, layout)) for layout, _ in descriptions]
        for site, layout in enumerate(layouts):
            for name, own, first in zip(
                Layout._fields, layout, layouts[0], strict=True
            ):
                if own != first:
                    raise DataError(
                        f"the columns of site {site} differ from those of site 0: "
                        f"`{name}` is {own}, and not {first}"
                    )
        return merge_surveys([Survey(*map(freeze, s)) for _, s in descriptions])

    def number_values(self, name: str) -> tuple[list[str], Integers]:
        """Returns the values of a column, sorted, and which of them each row has.

        Raises:
            DataError: If a row has none.
        """
        columns = [read_texts(block.read([name])[name]) for block in self.blocks]
        for block, column in zip(self.blocks, columns, strict=True):
            if column.null_count:
                raise DataError(f"{block.file.path}: column `{name}` misses values")
        column = pa.chunked_array([chunk for c in columns for chunk in c.chunks])
        values = column.unique().to_pylist()
        # Hospital 9 comes before hospital 10.
        are_numbers = all(value.isdecimal() for value in values)
        values.sort(key=int if are_numbers else None)
        places = pc.index_in(column, value_set=pa.array(values))
        return values, places.to_numpy().astype(np.int64)


def survey_table(
    term: Table, root: Path, seed: int, loss: Loss, log: LogFn = no_log
) -> SurveyedTable:
    """Finds the files of a table, and what its rows have in common.

    Its examples have `x`, which is `[batch, inputs]` in fp32, and `y`, a class or a
    number.

    Args:
        term: The files, and the use of their columns.
        root: The scheme's folder.
        seed: Seed of the order of examples.
        loss: The scheme's loss, which decides whether targets are classes.
        log: Reports what takes long.

    Raises:
        DataError: If a file cannot be read, or a column is missing or of another type.
    """
    blocks = open_blocks(root, term.files, log)
    if isinstance(term.held_out, str):
        held_out = open_blocks(root, term.held_out, log, is_held_out=True)
        twice = {b.file.path for b in blocks} & {b.file.path for b in held_out}
        if twice:
            raise DataError(f"{min(twice)} is in both `files` and `held_out`")
        blocks += held_out
    return survey_blocks(blocks, term, root, seed, loss, log)


def survey_blocks(
    blocks: Sequence[Block],
    term: Table,
    root: Path,
    seed: int,
    loss: Loss,
    log: LogFn = no_log,
) -> SurveyedTable:
    """Finds what the rows of some blocks have in common; see `survey_table`."""
    if not blocks:
        raise DataError(f"the files of `{term.files}` have no rows")
    layout = choose_columns(blocks, term, loss)
    is_large = _is_large(blocks, layout)
    cache = _name_cache(blocks, term, loss, root) if is_large else None
    saved = _load(cache) if cache else None
    if saved is None:
        if is_large:
            num_rows = sum(block.num_rows for block in blocks)
            log(f"reading {num_rows:,} rows once, for what the scheme asks of them")
        saved = survey_rows(blocks, term, layout, split_rows(blocks, term))
        if cache:
            _save(cache, *saved)
    return SurveyedTable(term, root, seed, loss, blocks, layout, *saved)


def _is_large(blocks: Sequence[Block], layout: Layout) -> bool:
    num_rows = sum(block.num_rows for block in blocks)
    return 4 * num_rows * (layout.num_numbers + 1) > MAX_IN_MEMORY


def _name_cache(blocks: Sequence[Block], term: Table, loss: Loss, root: Path) -> Path:
    """Returns where the survey of a large table is kept, which may take minutes."""
    paths = dict.fromkeys(block.file.path for block in blocks)
    files = [(str(p), p.stat().st_size, p.stat().st_mtime_ns) for p in paths]
    rows = [block.num_rows for block in blocks]
    # Another batch size asks nothing else of the rows.
    identity = repr((replace(term, batch=1), loss, files, rows))
    return root / CACHE / f"{hashlib.sha256(identity.encode()).hexdigest()[:16]}.json"


def _load(cache: Path) -> tuple[Split, Survey] | None:
    try:
        split, survey = parse_json(read_regular(cache.parent, cache.name, MAX_SURVEY))
        return Split(*map(freeze, split)), Survey(*map(freeze, survey))
    except (OSError, ValueError, TypeError):
        return None  # made anew


def freeze(value: Any) -> Any:
    """Returns a value read from JSON with tuples in place of its lists."""
    return tuple(map(freeze, value)) if isinstance(value, list) else value


def _save(cache: Path, split: Split, survey: Survey) -> None:
    # Where nothing can be written, the next start makes it anew.
    with contextlib.suppress(OSError):
        make_cache(cache.parents[1])
        write_atomic(cache.parent, cache.name, json.dumps([split, survey]).encode())


def _read_whole(examples: Examples, term: Table, seed: int) -> ArrayDataset:
    parts = list(map_blocks(examples.read, range(len(examples.blocks))))
    ends = np.cumsum([len(part[0]["y"]) for part in parts])
    starts = [0, *ends[:-1].tolist()]
    arrays = {
        name: np.concatenate([part[0][name] for part in parts]) for name in parts[0][0]
    }
    train_rows, held_out_rows = (
        np.concatenate([p[k] + start for p, start in zip(parts, starts, strict=True)])
        for k in (1, 2)
    )
    return ArrayDataset(
        arrays,
        train_rows,
        held_out_rows,
        term.batch,
        seed,
        examples.classes.num_classes,
        examples.fingerprint,
    )
