"""Opens a table as a dataset: in memory if it is small, streamed if it is large.

Opening has two phases. `scan_table` finds the files, chooses the columns and computes
their statistics. `ScannedTable.open` then builds the dataset. In between, the sites of
a federated run (replicas with separate files) can merge their statistics, so that all
of them scale features and number classes identically.
"""

import functools
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from diamond.dsl.vocabulary.data import Table
from diamond.dsl.vocabulary.losses import BinaryCrossEntropy, Loss
from diamond.dsl.vocabulary.models import Clicks, Model
from diamond.dsl.vocabulary.regime import find_model_entry, find_regime, has_clusters
from diamond.dsl.vocabulary.sums import Factors
from diamond.runtime.data import format_1
from diamond.runtime.data.array_dataset import ArrayDataset
from diamond.runtime.data.dataset import (
    NO_TARGET,
    Dataset,
    LogFn,
    concat_batches,
    format_classes,
    no_log,
)
from diamond.runtime.data.imported import find_folder
from diamond.runtime.data.sampling import Integers
from diamond.runtime.data.table.columns import make_row_reader, read_strings
from diamond.runtime.data.table.digests import load_or_compute
from diamond.runtime.data.table.doubts import list_name_doubts, list_row_doubts
from diamond.runtime.data.table.examples import ExampleReader, choose_class_encoding
from diamond.runtime.data.table.inputs import InputEncoder, OneHotRows
from diamond.runtime.data.table.layout import (
    ColumnLayout,
    choose_columns,
    count_row_bytes,
    is_unnamed,
)
from diamond.runtime.data.table.pieces import make_exact
from diamond.runtime.data.table.reading import Reading, open_table
from diamond.runtime.data.table.roles import RoleReader, number_clusters
from diamond.runtime.data.table.source import (
    RowBlock,
    count_rows,
    map_in_threads,
)
from diamond.runtime.data.table.stats import (
    HASHED,
    MAX_CATEGORIES,
    MAX_CODES,
    HeldOutSplit,
    TableStats,
    check_stats,
    merge_stats,
    scan_rows,
)
from diamond.runtime.data.table.stream import StreamedTable, thin_held_out
from diamond.runtime.data.table.text_column import TextColumn, open_text_column
from diamond.runtime.failures import DataError

# Tables above this many bytes are streamed. Streaming shuffles differently, so changing
# the limit would change the data order of existing runs.
MAX_IN_MEMORY_BYTES = 128 * 2**20


class ScannedTable(NamedTuple):
    """A table whose statistics are known but whose examples are not yet loaded.

    Attributes:
        config: Table settings: files, column roles and batch size.
        root: Directory that file names are relative to.
        loss: Training loss, which determines whether targets are classes.
        blocks: Row blocks of all files.
        layout: Input and target columns.
        split: Selection of the held-out rows.
        stats: Column statistics of this table alone.
        reading: How the files are read.
        roles: Reader of events, offsets and clusters.
        is_large: Whether the table is streamed.
        limit: The most values of a category, which tells how the model takes them:
            one-hot, as indices (`MAX_CODES`), or `HASHED`.
        text: The column of texts, with its tokenizer, which no scan includes.
    """

    config: Table
    root: Path
    loss: Loss
    blocks: Sequence[RowBlock]
    layout: ColumnLayout
    split: HeldOutSplit
    stats: TableStats
    reading: Reading
    roles: RoleReader
    is_large: bool = False
    limit: int = MAX_CATEGORIES
    text: TextColumn | None = None

    def open(self, seed: int, log: LogFn, stats: TableStats | None = None) -> Dataset:
        """Builds the dataset, with `x` as `[batch, features or tokens]` and scalar `y`.

        Args:
            seed: Shuffling seed.
            log: Receives the mapping from class index to class name.
            stats: Statistics to preprocess with, e.g. from `merge_sites`. Defaults to
                this table's statistics.

        Raises:
            DataError: If a column's values do not suit its role.
        """
        if not self.is_large:
            return self.open_in_memory(seed, log, stats)
        reader = self._make_reader(stats or self.stats, log)
        # Class counts describe this site only, so they use the local statistics.
        class_counts = reader.count_classes(self.stats.target_counts)
        return StreamedTable(reader, self.config.batch, seed, class_counts)

    def open_in_memory(
        self, seed: int, log: LogFn, stats: TableStats | None = None
    ) -> ArrayDataset:
        """Like `open`, but reads all rows into memory, whatever the table's size."""
        reader = self._make_reader(stats or self.stats, log)
        results = map_in_threads(reader.read, range(len(self.blocks)))
        batches, masks = zip(*results, strict=True)
        is_held_out = np.concatenate(masks)
        arrays: dict[str, Any] = dict(concat_batches(batches))
        held_out_rows = np.flatnonzero(is_held_out)
        encoder = reader.encoder
        num_bytes = len(is_held_out) * count_row_bytes(encoder.width)
        if num_bytes <= MAX_IN_MEMORY_BYTES and not self.text:
            arrays["x"] = encoder.expand(arrays["x"])
        else:
            arrays["x"] = OneHotRows(encoder, arrays["x"])
            held_out_rows = held_out_rows[thin_held_out(len(held_out_rows), encoder)]
        return ArrayDataset(
            arrays,
            train_rows=np.flatnonzero(~is_held_out),
            held_out_rows=held_out_rows,
            batch_size=self.config.batch,
            seed=seed,
            num_classes=reader.class_encoding.num_classes,
            fingerprint=reader.fingerprint,
            dtypes={name: x.dtype for name, x in reader.make_empty_batch().items()},
        )

    def _make_reader(self, stats: TableStats, log: LogFn) -> ExampleReader:
        check_stats(stats, self.config, self.layout, self.limit)
        has_codes = self.limit == MAX_CODES
        encoder = InputEncoder(self.config, self.layout, stats, has_codes, self.text)
        reader = ExampleReader(
            self.blocks,
            encoder,
            self.split,
            self.loss,
            self.root,
            self.reading,
            self.roles,
        )
        # The result of learning by sums names its classes, and shows no indices.
        if reader.class_encoding.values and not reader.is_exact:
            log(format_classes(reader.class_encoding.values))
        if self.blocks[0].file.is_format_1:
            if any(map(is_unnamed, self.layout.numbers)):
                format_1.warn(log, "a column of row numbers is an input")
            classes = reader.class_encoding.values
            if any("" in names for names in (*stats.categories, classes)):
                format_1.warn(log, "an empty text counts as a name")
        for doubt in list_name_doubts(stats, self.layout):
            log(f"warning: {doubt}")
        return reader

    @property
    def has_probabilities(self) -> bool:
        """Whether the targets are probabilities rather than two classes."""
        targets = [target for target, _ in self.stats.target_counts]
        return (
            isinstance(self.loss, BinaryCrossEntropy)
            and not self.layout.has_text_target
            and len(targets) > 2
            and all(0 <= target <= 1 for target in targets)
        )

    def disclose(self) -> tuple[ColumnLayout, TableStats]:
        """Returns what other sites need of this table to encode their rows alike.

        Raises:
            DataError: If the targets are no classes, so that they need not leave.
        """
        targets = tuple(target for target, _ in self.stats.target_counts)
        if not all(isinstance(each, str) or np.isfinite(each) for each in targets):
            raise DataError(f"the target `{self.layout.target}` is not finite")
        if self.has_probabilities:
            targets = (0.0, 0.5, 1.0)  # says no more than that
        elif len(targets) > 2:  # Fewer may be what other sites make valid.
            # Whether a class index is plausible depends on the rows of all sites.
            choose_class_encoding(self.layout.target, targets, self.loss, sys.maxsize)
        # Others need only know whether a class is trained on, to warn if none does.
        counts = dict(self.stats.target_counts)
        is_trained = tuple((each, min(counts.get(each, 1), 1)) for each in targets)
        return self.layout, self.stats._replace(target_counts=is_trained)

    def merge_sites(self, scans: Sequence[Any]) -> TableStats:
        """Merges the statistics of all sites.

        Args:
            scans: Each site's result of `disclose`, possibly after a JSON round trip,
                or None for a site that takes no part.

        Raises:
            DataError: If the sites have different columns.
        """
        present = {i: lists_to_tuples(scan) for i, scan in enumerate(scans) if scan}
        first_site, (first_layout, _) = next(iter(present.items()))
        for site, (layout, stats) in present.items():
            fields = zip(ColumnLayout._fields, layout, first_layout, strict=True)
            for name, actual, expected in fields:
                if actual != expected:
                    raise DataError(
                        f"the columns of site {site} differ from those of site "
                        f"{first_site}: `{name}` is {actual}, expected {expected}"
                        + ("; set `target_type`" if name == "has_text_target" else "")
                    )
            if bool(TableStats._make(stats).counts) != bool(self.stats.counts):
                raise DataError(f"site {site} sent other statistics than are needed")
        site_stats = (TableStats._make(stats) for _, stats in present.values())
        return functools.reduce(merge_stats, site_stats)

    def make_row_reader(self) -> Callable[[int], str]:
        """Returns a function from a row's index to a text that equal rows share."""
        return make_row_reader(self.blocks)

    def factorize_column(self, name: str) -> tuple[list[str], Integers]:
        """Returns a column's sorted distinct values and each row's index into them.

        Raises:
            DataError: If the column has missing values.
        """
        chunks = []
        for block in self.blocks:
            column = read_strings(block.read_column(name))
            if column.null_count:
                raise DataError(
                    f"{block.file.path}: column `{name}` has missing values"
                )
            chunks += column.chunks
        column = pa.chunked_array(chunks)
        values = column.unique().to_pylist()
        # Sort numeric IDs by value, so that "9" precedes "10".
        are_numbers = all(value.isdecimal() for value in values)
        values.sort(key=int if are_numbers else None)
        codes = pc.index_in(column, value_set=pa.array(values))
        return values, codes.to_numpy().astype(np.int64)


def scan_table(
    config: Table, root: Path, loss: Loss, log: LogFn, model: Model | None = None
) -> ScannedTable:
    """Opens the files of a table and computes its column statistics.

    Args:
        config: Table settings: files, column roles and batch size.
        root: Base directory for the files and the cache.
        loss: Training loss, which determines whether targets are classes.
        log: Receives messages about slow conversions and scans.
        model: One that learns by sums reads in float64, and may need no target.

    Raises:
        DataError: If a file is unreadable, or a column is missing or has a wrong type.
    """
    regime = find_regime(model)
    is_exact, has_codes = regime.precision == "fp64", isinstance(model, Factors)
    limit = MAX_CODES if has_codes else MAX_CATEGORIES
    limit = HASHED if isinstance(model, Clicks) else limit
    if regime.has_gradients and not config.target:
        raise DataError(NO_TARGET)
    text = open_text_column(config, find_folder(model, root))
    blocks, reading = open_table(config, root, loss, log)
    blocks = make_exact(blocks) if is_exact else blocks
    # A table of ratings has other columns, such as times, which `factors` cannot use.
    chosen = replace(config, inputs=config.categories) if has_codes else config
    layout = choose_columns(blocks, chosen, loss)
    for doubt in list_row_doubts(blocks, layout, has_chosen_inputs=bool(config.inputs)):
        log(f"warning: {doubt}")
    is_format_1 = blocks[0].file.is_format_1
    num_rows = int(count_rows(blocks).sum())
    num_bytes = num_rows * count_row_bytes(layout.numeric_width)
    if text:
        text = text.survey(blocks, config, log, root)
        num_bytes += num_rows * text.row_bytes
    # A category takes one number in memory, and these have a limit of their own.
    category_bytes = 0 if is_format_1 else num_rows * 4 * len(layout.categories)
    build = functools.partial(ScannedTable, config, root, loss, blocks, layout)
    roles = RoleReader(
        config, (), "time" if config.event else find_model_entry(model).amount
    )
    if config.group and has_clusters(model):
        roles = roles._replace(clusters=number_clusters(blocks, config.group))
    build = functools.partial(
        build, reading=reading, roles=roles, limit=limit, text=text
    )
    if max(num_bytes, category_bytes) * (2 if is_exact else 1) <= MAX_IN_MEMORY_BYTES:
        table = build(*scan_rows(blocks, config, layout, limit))
        if is_format_1 and not any(block.file.is_converted for block in blocks):
            for fault in _list_faults_of_format_1(table):
                format_1.warn(log, fault)
        return table

    def scan() -> tuple[HeldOutSplit, TableStats]:
        log(f"reading {num_rows:,} rows once, to compute column statistics")
        return scan_rows(blocks, config, layout, limit)

    # The batch size does not affect the result and is excluded from the key.
    form = "hashed" if limit == HASHED else has_codes
    settings = replace(config, batch=1), loss, is_format_1, is_exact, form
    cached = load_or_compute(root, blocks, settings, scan)
    split_fields, stats_fields = lists_to_tuples(cached)
    return build(HeldOutSplit(*split_fields), TableStats(*stats_fields), is_large=True)


def _list_faults_of_format_1(old: ScannedTable) -> Iterator[str]:
    """Compares a table of format 1 with the same files, read by the current rules."""
    try:
        with format_1.activate(False):
            new = scan_table(old.config, old.root, old.loss, no_log)
    except DataError as error:
        yield f"it accepts what a new run would refuse ({error})"
        return
    if (count := old.stats.num_rows) != new.stats.num_rows:
        yield f"it finds {count:,} rows instead of {new.stats.num_rows:,}"
    elif old.config.time and old.split.counts != new.split.counts:
        yield "it holds out other rows than the latest"
    columns = (*old.layout.categories, old.layout.target)
    names = [(*each.stats.categories, each.stats.target_counts) for each in (old, new)]
    for column, before, now in zip(columns, *names, strict=False):
        if len(before) != len(now):
            yield f"`{column}` has {len(before):,} values instead of {len(now):,}"


def lists_to_tuples(value: Any) -> Any:
    """Recursively restores the tuples that a JSON round trip turned into lists."""
    return tuple(map(lists_to_tuples, value)) if isinstance(value, list) else value
