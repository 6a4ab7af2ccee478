"""Opens a table as a dataset: in memory if it is small, streamed if it is large.

Opening has two phases. `scan_table` finds the files, chooses the columns and the rows,
and computes their statistics. `ScannedTable.open` then builds the dataset. In between,
the sites of a federated run, which are holders of separate files, can merge their
statistics, so that all of them scale features and number classes identically.
"""

import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from diamond.dsl.vocabulary.data import Table
from diamond.dsl.vocabulary.losses import BinaryCrossEntropy
from diamond.dsl.vocabulary.models import Clicks
from diamond.dsl.vocabulary.queries.regime import find_model_entry, has_clusters
from diamond.dsl.vocabulary.queries.roles import list_cohort_settings
from diamond.dsl.vocabulary.sums import Factors
from diamond.runtime.core.data.array_dataset import ArrayDataset
from diamond.runtime.core.data.dataset import (
    NO_TARGET,
    Dataset,
    LogFn,
    concat_batches,
    format_classes,
    format_value,
)
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.data.persons import group_by_person
from diamond.runtime.core.data.rules import unset_empty_inputs
from diamond.runtime.core.data.sites.doubts import (
    GAPS,
    KINDS_WITHOUT_ROWS,
    MAX_DOUBTS,
    Doubt,
    Told,
)
from diamond.runtime.core.data.sites.flow import Flow, make_flow
from diamond.runtime.extensions.external_models.imported.folder import find_folder
from diamond.runtime.extensions.tables.files.columns import (
    hash_values,
    make_row_reader,
    read_numbers,
)
from diamond.runtime.extensions.tables.files.digests import load_or_compute
from diamond.runtime.extensions.tables.files.forms import refuse_close_calls
from diamond.runtime.extensions.tables.files.reading import Reading, open_table
from diamond.runtime.extensions.tables.files.slabs import choose_types
from diamond.runtime.extensions.tables.files.source import (
    RowBlock,
    count_rows,
    map_in_threads,
)
from diamond.runtime.extensions.tables.rows.cohort import (
    Cohort,
    choose_rows,
    find_unmatched,
)
from diamond.runtime.extensions.tables.rows.conditions import mark_values
from diamond.runtime.extensions.tables.rows.doubts import (
    list_event_doubts,
    list_name_doubts,
    list_row_doubts,
)
from diamond.runtime.extensions.tables.rows.examples import ExampleReader
from diamond.runtime.extensions.tables.rows.folds import fold_stats
from diamond.runtime.extensions.tables.rows.inputs import InputEncoder, OneHotRows
from diamond.runtime.extensions.tables.rows.known import state_known
from diamond.runtime.extensions.tables.rows.layout import (
    choose_columns,
    count_row_bytes,
    list_unfitted,
)
from diamond.runtime.extensions.tables.rows.levels import (
    Declaration,
    list_declarations,
    order_levels,
)
from diamond.runtime.extensions.tables.rows.roles import (
    RoleReader,
    check_logarithms,
    number_clusters,
    read_complete,
    read_events,
)
from diamond.runtime.extensions.tables.rows.stats import (
    HASHED,
    MAX_CATEGORIES,
    MAX_CODES,
    HeldOutSplit,
    check_stats,
    make_held_out_mask,
    scan_rows,
)
from diamond.runtime.extensions.tables.rows.stream import StreamedTable, thin_held_out
from diamond.runtime.extensions.tables.rows.text_column import (
    TextColumn,
    open_text_column,
)
from diamond.runtime.extensions.tables.scans import (
    ColumnLayout,
    TableStats,
    lists_to_tuples,
)
from diamond.runtime.extensions.tables.values import select_names
from diamond.runtime.failures import DataError

# Tables above this many bytes are streamed. Streaming shuffles differently, so changing
# the limit would change the data order of existing runs.
MAX_IN_MEMORY_BYTES = 128 * 2**20


class ScannedTable(NamedTuple):
    """A table whose statistics are known but whose examples are not yet loaded.

    Attributes:
        config: Table settings: files, column roles and batch size.
        options: The root directory, the seed, the model and the loss of the run.
        blocks: The blocks of rows of all files. Reading them gives only the rows that
            are in use.
        layout: Input and target columns.
        split: Selection of the held-out rows.
        stats: Column statistics of this table alone.
        reading: How the text in the files is parsed into numbers, times and names.
        roles: The reader of the further columns that a statistical model needs, such as
            the events of survival data (`rows/roles.py`).
        is_large: Whether the table is streamed.
        limit: The most distinct values that a categorical column may have without being
            refused. It is `MAX_CATEGORIES` if the model takes categories one-hot, and
            `MAX_CODES` if it takes them as indices. It is `HASHED`, which sets no
            limit, if the model hashes them.
        text: The column of free text with its tokenizer, if there is one. It has no
            statistics.
        cohort: All rows of the files, with the rules by which some were left out.
        unmatched: An error message for each value that the scheme names, as in a
            condition on rows, but that no row has. The error is raised only if no other
            site has the value either.
        declarations: The orders that the files store for the values of categorical
            columns, as an R factor does.
        min_rows: The smallest count, other than 0, that may be sent to other sites. The
            site's policy sets this number.
        is_withheld: Returns whether the policy forbids telling others a given count.
        doubts: The warnings of the scan that can change a figure.
    """

    config: Table
    options: ReadOptions
    blocks: Sequence[RowBlock]
    layout: ColumnLayout
    split: HeldOutSplit
    stats: TableStats
    reading: Reading
    roles: RoleReader
    is_large: bool = False
    limit: int = MAX_CATEGORIES
    text: TextColumn | None = None
    cohort: Cohort = Cohort(Table(""))
    unmatched: Mapping[int, Doubt] = {}
    declarations: Sequence[Declaration] = ()
    min_rows: int = 1
    is_withheld: Callable[[int], bool] = lambda count: False
    doubts: Sequence[Doubt] = ()

    def open(self, log: LogFn, stats: TableStats | None = None) -> Dataset:
        """Builds the dataset, with `x` as `[batch, features or tokens]` and scalar `y`.

        Args:
            log: Receives the mapping from class index to class name.
            stats: The statistics to preprocess with, such as those merged from all
                sites. The default is this table's own.

        Raises:
            DataError: If a column's values do not suit its role.
        """
        if not self.is_large:
            return self.open_in_memory(log, stats)
        reader = self._make_reader(stats or self.settle_stats(), log)
        # The dataset reports how many of this site's rows each class has. Those counts
        # come from `self.stats`, since `stats` may cover all sites.
        class_counts = reader.count_classes(self.stats.target_counts)
        return StreamedTable(reader, self.config.batch, self.options.seed, class_counts)

    def open_in_memory(
        self, log: LogFn, stats: TableStats | None = None
    ) -> ArrayDataset:
        """Like `open`, but reads all rows into memory, whatever the table's size."""
        reader = self._make_reader(stats or self.settle_stats(), log)
        indices = range(len(self.blocks))
        slabs = map_in_threads(lambda index: [*reader.iter_slabs(index)], indices)
        batches, masks = zip(*itertools.chain(*slabs), strict=True)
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
        data = ArrayDataset(
            arrays,
            train_rows=np.flatnonzero(~is_held_out),
            held_out_rows=held_out_rows,
            batch_size=self.config.batch,
            seed=self.options.seed,
            num_classes=reader.class_encoding.num_classes,
            fingerprint=reader.fingerprint,
            dtypes={name: x.dtype for name, x in reader.make_empty_batch().items()},
        )
        if not self.options.has_persons:
            return data
        ids = (read_complete(block, str(self.config.group)) for block in self.blocks)
        return group_by_person(data, np.concatenate([*map(hash_values, ids)]))

    @property
    def orders_levels(self) -> bool:
        """Whether categories and classes are ordered as `rows/levels.py` describes.

        That order is used if the scheme states one, with `levels` or by naming the
        positive class in `event_class`. It is also used if the model compares each
        value of a column with the first one, as a regression does. Otherwise the values
        sort as text.
        """
        is_stated = bool(self.config.levels) or self.config.event_class is not None
        has_references = find_model_entry(self.options.model).has_references
        return is_stated or (
            has_references and not self.blocks[0].file.rules.lacks_cohorts
        )

    def settle_stats(self, *, is_whole: bool = True) -> TableStats:
        """Returns the statistics with categories and classes in their final order.

        `is_whole` says that the statistics cover all sites. Only then is it an error if
        the scheme names a value that no row has, since otherwise an absent site may
        have it.

        Raises:
            DataError: If the statistics cover all sites, and no row has a value that
                the scheme names.
        """
        if is_whole and self.unmatched:
            raise DataError(self.unmatched[min(self.unmatched)].message)
        if not self.orders_levels:
            return self.stats
        return order_levels(
            self.stats, self.layout, self.config, self.declarations, is_whole=is_whole
        )

    def iter_events(self, classes: Sequence[Any]) -> Iterator[NDArray[Any]]:
        """Yields for each block an array with each row's number of events.

        In survival data, a row has one event unless its `event` column says that it was
        censored. In a Poisson model, the target is the number of events. In a logistic
        regression, a row has one if it is in the positive one of the two `classes`. For
        other models nothing is yielded.
        """
        entry, target = find_model_entry(self.options.model), self.layout.target
        events, baseline = classes[-1:], getattr(self.options.model, "baseline", None)
        if baseline is not None and select_names([baseline], map(format_value, events)):
            events = classes[:1]
        for block in self.blocks:
            if self.config.event:
                yield read_events(block, self.config)
            elif entry.amount == "count":
                counts = read_numbers(block.read_column(target), np.float64)
                # Counts that are not finite can be taken as 0 here, since they are
                # refused later, when the rows are encoded.
                yield np.nan_to_num(counts, posinf=0, neginf=0)
            elif entry.has_references and len(classes) == 2:
                yield mark_values(block, target, events)

    def _count_flow(self, classes: Sequence[Any]) -> Flow:
        """Counts the rows that were left out, held out and trained on, for reports."""
        num_rows, num_train = self.stats[:2]
        counts = {"held_out": num_rows - num_train, "used": num_train}
        counts |= self.cohort.left_out
        events = (
            x[~make_held_out_mask(index, self.blocks[index], self.config, self.split)]
            for index, x in enumerate(self.iter_events(classes))
        )
        return make_flow(0, counts, events, self.is_withheld)

    def _make_reader(self, stats: TableStats, log: LogFn) -> ExampleReader:
        """Returns the encoder of blocks, and logs the classes and any warnings."""
        check_stats(stats, self.config, self.layout, self.limit)
        has_codes = self.limit == MAX_CODES
        encoder = InputEncoder(self.config, self.layout, stats, has_codes, self.text)
        unfitted = list_unfitted(self.layout, self.options.model)
        encoder = encoder._replace(unfitted=unfitted)
        reader = ExampleReader(
            self.blocks, encoder, self.split, self.options, self.reading, self.roles
        )
        doubts = [*self.doubts, *self.unmatched.values()]
        is_study = reader.is_exact or list_cohort_settings(self.config)
        if is_study and not self.blocks[0].file.rules.lacks_cohorts:
            flow = self._count_flow(reader.class_encoding.values)
            reader.fingerprint = replace(reader.fingerprint, flow=[flow])
            for doubt in list_event_doubts(self.config, flow):
                self.options.log(doubt)
                doubts.append(doubt)
        # The log tells the user which index each class has. Learning by sums needs no
        # such line, since its results show the classes by name.
        if reader.class_encoding.values and not reader.is_exact:
            log(format_classes(reader.class_encoding.values))
        # These doubts are about the values of all sites. Each site tells of those to
        # which its own values give rise.
        own = {doubt.key for doubt in list_name_doubts(self.stats, self.layout)}
        for doubt in list_name_doubts(stats, self.layout):
            log(doubt)
            doubts += [doubt] * (doubt.key in own)
        reader.fingerprint = replace(reader.fingerprint, doubts=self._tell(doubts))
        return reader

    def _tell(self, doubts: Sequence[Doubt]) -> list[Told]:
        """Returns what may leave the site of its doubts, and of its incomplete rows."""
        keys = sorted({doubt.key for doubt in doubts})
        keys += [(GAPS, name) for name in self.cohort.gaps]
        # The dates of a follow-up may have names that only this site knows.
        keys = [key for key in keys if key[1] not in (self.config.follow_up or ())]
        if self.options.is_private:
            # The scan has told already which of the scheme's values the site lacks.
            told = {doubt.key for doubt in self.unmatched.values()}
            keys = [key for key in keys if key[0] in KINDS_WITHOUT_ROWS or key in told]
        return [(None, *key) for key in keys[:MAX_DOUBTS]]

    @property
    def has_probabilities(self) -> bool:
        """Whether the targets are probabilities rather than two classes."""
        targets = [target for target, _ in self.stats.target_counts]
        return (
            isinstance(self.options.loss, BinaryCrossEntropy)
            and not self.layout.has_text_target
            and len(targets) > 2
            and all(0 <= target <= 1 for target in targets)
        )

    def make_row_reader(self) -> Callable[[int], str]:
        """Returns a function that maps a row's index to a text made of its values.

        Rows with equal values have the same text, by which duplicates can be found.
        """
        return make_row_reader(self.blocks)


def scan_table(config: Table, options: ReadOptions) -> ScannedTable:
    """Opens the files of a table, chooses its rows and computes their statistics.

    A model that learns by sums reads in float64, and may need no target.

    Raises:
        DataError: If a file is unreadable, or a column is missing or has a wrong type.
    """
    doubts: list[Doubt] = []

    def log(note: str) -> None:
        doubts.extend([note] if isinstance(note, Doubt) else [])
        options.log(note)

    table = _scan(config, replace(options, log=log))
    return table._replace(options=options, doubts=doubts)


def _scan(config: Table, options: ReadOptions) -> ScannedTable:
    """Does the work of `scan_table`, which collects the doubts that this logs."""
    root, model, loss, log = options.root, options.model, options.loss, options.log
    config = unset_empty_inputs(config, model)
    entry = find_model_entry(model)
    regime = entry.regime
    is_exact, has_codes = regime.precision == "fp64", isinstance(model, Factors)
    limit = MAX_CODES if has_codes else MAX_CATEGORIES
    limit = HASHED if isinstance(model, Clicks) else limit
    if regime.has_gradients and not config.target:
        raise DataError(NO_TARGET)
    text = open_text_column(config, find_folder(model, root))
    blocks, reading = open_table(config, options)
    blocks = choose_types(blocks, config, model, options.precision)
    # The recommender model `factors` takes only the two categorical columns of user and
    # item. Other columns, such as times, must not become inputs by default.
    chosen = replace(config, inputs=config.categories) if has_codes else config
    layout = choose_columns(blocks, chosen, loss)
    for doubt in list_row_doubts(blocks, layout, has_chosen_inputs=bool(config.inputs)):
        log(doubt)
    blocks, cohort = choose_rows(blocks, config, layout, options)
    if options.is_private:
        refuse_close_calls(cohort.blocks, cohort.ranges, config)
    # A loss that the user wrote is taken to classify only if all targets could be class
    # indices. Leaving rows out may have made that true, so the layout is computed again
    # from the remaining rows.
    if cohort.left_out:
        layout = choose_columns(blocks, chosen, loss)
    is_guessed = blocks[0].file.rules.guesses_types
    num_rows = int(count_rows(blocks).sum())
    num_bytes = num_rows * count_row_bytes(layout.numeric_width)
    if text:
        text = text.survey(blocks, config, log, root)
        num_bytes += num_rows * text.row_bytes
    # In memory, a categorical column takes one 4-byte index for each row. Those indices
    # are counted apart from the other columns. The table is streamed if either total
    # exceeds `MAX_IN_MEMORY_BYTES`, or half of it if the table is read in float64.
    category_bytes = 0 if is_guessed else num_rows * 4 * len(layout.categories)
    check_logarithms(blocks, layout.numbers, model)
    roles = RoleReader(config, (), "time" if config.event else entry.amount)
    if config.group and has_clusters(model):
        roles = roles._replace(clusters=number_clusters(blocks, config.group))

    def build(
        split: HeldOutSplit, stats: TableStats, is_large: bool = False
    ) -> ScannedTable:
        stats = fold_stats(config, layout, stats, is_exact, log)
        stats = state_known(blocks, config, layout, stats, options)
        unmatched = find_unmatched(cohort, blocks, log)
        table = ScannedTable(
            config=config,
            options=options,
            blocks=blocks,
            layout=layout,
            split=split,
            stats=stats,
            reading=reading,
            roles=roles,
            is_large=is_large,
            limit=limit,
            text=text,
            cohort=cohort,
            unmatched=unmatched,
        )
        if not table.orders_levels:
            return table
        return table._replace(declarations=list_declarations(blocks, layout, stats))

    is_fp64 = blocks[0].file.dtype is np.float64
    if max(num_bytes, category_bytes) * (2 if is_fp64 else 1) <= MAX_IN_MEMORY_BYTES:
        return build(*scan_rows(blocks, config, layout, limit))

    def scan() -> tuple[HeldOutSplit, TableStats]:
        log(f"reading {num_rows:,} rows once, to compute column statistics")
        return scan_rows(blocks, config, layout, limit)

    # A large table's statistics are cached on disk, for its files and these `settings`.
    # The batch size does not affect the statistics, so it is set to 1, and a run with
    # another batch size finds the same entry.
    form = "hashed" if limit == HASHED else has_codes
    rules = blocks[0].file.rules
    manner = rules.guesses_types, rules.lacks_cohorts, is_exact, is_fp64
    settings = replace(config, batch=1), loss, manner, form
    cached = load_or_compute(root, blocks, settings, scan)
    split_fields, stats_fields = lists_to_tuples(cached)
    return build(HeldOutSplit(*split_fields), TableStats(*stats_fields), is_large=True)
