"""Enforces a policy on a table, before its statistics and names leave the site.

To turn their tables into the same features, the *sites*, or holders of data, tell each
other their columns' names, means and categorical values. A site's policy demands that
each mean is computed from a minimum number of distinct rows, and that each categorical
value occurs in that many, so that none describes one person. That minimum is the
policy's setting `rows`. This module *scans* the table, which computes those statistics,
and then reads it again to count the rows behind each. `limits.py` has the checks that
apply to any data.
"""

from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import pyarrow as pa

from diamond.dsl.vocabulary.cohort import Among
from diamond.dsl.vocabulary.data import Table
from diamond.dsl.vocabulary.partition import ByColumn
from diamond.dsl.vocabulary.queries.roles import find_follow_up, list_event_values
from diamond.runtime.core.data.dataset import format_value
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.data.row_tally import RowTally
from diamond.runtime.core.data.sampling import Integers
from diamond.runtime.extensions.policy.gaps import list_withholdable
from diamond.runtime.extensions.policy.limits import (
    ADVICE,
    DataLimits,
    find_usual_values,
)
from diamond.runtime.extensions.tables.files.columns import (
    list_columns,
    make_row_reader,
    read_strings,
)
from diamond.runtime.extensions.tables.files.source import RowBlock, find_table_files
from diamond.runtime.extensions.tables.open import ScannedTable, scan_table
from diamond.runtime.extensions.tables.rows.conditions import mark_gaps, mark_values
from diamond.runtime.extensions.tables.rows.folds import OTHER, fold_column, is_folded
from diamond.runtime.extensions.tables.rows.layout import (
    list_roles,
    list_unfitted,
    read_features,
)
from diamond.runtime.extensions.tables.rows.stats import (
    make_held_out_mask,
    read_weights,
)
from diamond.runtime.extensions.tables.wildcards import find_known
from diamond.runtime.failures import DataError


def scan_within_limits(
    config: Table, options: ReadOptions, limits: DataLimits
) -> ScannedTable:
    """Like `scan_table`, but refuses files, columns and rows that a policy protects.

    Raises:
        DataError: If a policy refuses the table, or if `scan_table` cannot read it.
    """
    root = options.root
    patterns = [each for each in (config.files, config.held_out) if type(each) is str]
    limits.check_files(p for each in patterns for p in find_table_files(root, each))
    limits.check_read_once(find_table_files(root, config.files))
    table = scan_table(config, options)
    used, names = table.layout.names, list(list_columns(table.blocks))
    path = table.blocks[0].file.path
    tested = [condition.column for condition in config.where]
    own = {name: x.own_name for name, x in table.blocks[0].file.described.items()}
    roles = list_roles(config).values()
    # A follow-up is allowed if its two dates are, whatever the scheme calls it. If only
    # the site's description names those dates, the scheme's policy cannot list them.
    wanted = [x for x in (*used, *tested, *roles) if x != find_follow_up(config)]
    is_own = config.follow_up != getattr(limits.scheme.data, "follow_up", None)
    limits.check_columns(path, wanted, names, own, (config.follow_up or ()) * is_own)
    if all(policy.columns is None for policy in limits.policies):
        _check_header(table, used)
    if limits.min_rows > 1 or limits.min_train_rows:
        _check_rows(table, limits)
    has_choices = (
        config.where or config.missing == "mean" or list_event_values(config)[1:]
    )
    if limits.min_rows > 1 and has_choices:
        _check_conditions(table, limits)
    if limits.min_rows > 1 and table.cohort.is_weighted and table.stats.counts:
        _check_weighted_means(table, limits)
    return table._replace(min_rows=limits.min_rows, is_withheld=limits.is_withheld)


def _check_header(table: ScannedTable, used: Sequence[str]) -> None:
    """Refuses to send column names that may really be the values of a row.

    Column names are sent to the other sites. The author of a scheme could declare any
    line of a file to be its header, and so obtain that line. So if the scheme says
    which line is the header, or the header is not the first line, the scheme must spell
    out the name of each column that it uses. The names then tell its author nothing
    new.
    """
    config = table.config
    named = {config.target, *config.inputs, *config.categories}
    named.update(table.blocks[0].file.described)
    for block in table.blocks:
        line = block.file.dialect.header if block.file.dialect else 0
        if (config.header or line > 1) and not named.issuperset(used):
            raise DataError(
                f"{block.file.path}, line {line}: these column names would leave the "
                "site, and may be a row of data: name each in `inputs` or "
                "`categories`, or in the policy's `columns`"
            )


def _check_rows(table: ScannedTable, limits: DataLimits) -> None:
    """Refuses a table with too few distinct rows behind anything that it would send.

    The rows are counted for the training and held-out sets, for the mean of each column
    with missing values, and for each value of a categorical column or of the target.
    """
    config, layout, stats = table.config, table.layout, table.stats
    named = list(layout.categories)
    # The target's values are sent as the names of classes, so their rows are counted.
    # Targets that are probabilities are not sent, and need no count.
    if layout.has_classes and not table.has_probabilities:
        named.append(layout.target)
    # The values that the scheme states in advance are sent whether or not they occur.
    named = [name for name in named if not find_known(config, name, Among)]
    full = np.inf if table.cohort.is_weighted else stats.num_train
    sparse = [i for i, count in enumerate(stats.counts) if 0 < count < full]
    read_row, minimum = table.make_row_reader(), limits.min_departures
    tally = RowTally(limits.min_rows, read_row)
    # This second tally counts the exceptions in each column: the rows that differ from
    # a numeric column's nearly constant value, and the rows that lack a categorical
    # value. If they are few, sums over the column would single them out.
    departures = RowTally(minimum, read_row)
    usual = _find_usual_values(table, minimum) if minimum > 1 else None
    unfitted = list_unfitted(layout, table.options.model)
    withholdable = list_withholdable(table.options.model, layout.categories)
    first_rows: dict[tuple[str, Any], tuple[RowBlock, int]] = {}
    for block, rows, is_train, counts in _iter_blocks(table):
        is_used = is_train & counts
        train, held_out = rows[is_used], rows[~is_train & counts]
        limits.add_examples(tally, train, held_out, stats.num_train)
        if sparse or usual is not None:
            x = read_features(block, layout)
        for feature in sparse:
            tally.add(feature, rows[is_train & np.isfinite(x[:, feature])])
            # The scan sends this column's number of values, and so that of its gaps.
            lacks = is_used & np.isnan(x[:, feature])
            if layout.find_column(feature) in unfitted and lacks.any():
                departures.add(layout.find_column(feature), rows[lacks])
        if usual is not None:
            departures.add_departures(train, x[is_used], usual)
        for name in named:
            folding = config if name in layout.categories else None
            missing, groups = _group_rows(block, name, folding)
            for value, positions in groups:
                if (
                    folding
                    and value == OTHER
                    and minimum == 1
                    and is_folded(config, name)
                ):
                    # The setting `fold` merges rare categories into the value `OTHER`,
                    # whose rows need no count here, for two reasons. Every site lists
                    # that value whether it occurs or not, so the list reveals nothing.
                    # And `minimum` is 1, as it is for a model that is trained by
                    # gradients, which sends no sums over the rows of a category.
                    continue
                first_rows.setdefault((name, value), (block, positions[0]))
                tally.add((name, value), rows[positions[is_train[positions]]])
            is_counted = name in layout.categories and name not in withholdable
            if is_counted and is_used[missing].any():
                departures.add(name, rows[missing[is_used[missing]]])

    # `small` has the names of the sets with too few rows, which are of three kinds. A
    # key of `ADVICE` stands for the training rows, the held-out rows, or the rows that
    # a site trains on for one update that it sends. An integer stands for the rows
    # behind that feature's mean. A pair `(column, value)` stands for the rows in which
    # the column has that value.
    small, where = tally.list_small(), f"`{config.files}`"
    for cell in sorted(small, key=lambda cell: cell not in ADVICE):
        if cell in ADVICE:
            raise limits.refuse_rows(f"{where}: {cell}", ADVICE[cell])
        if isinstance(cell, int):
            name = layout.find_column(cell)
            subject = f"{where}: the mean of `{name}` would be that of"
            raise limits.refuse_rows(subject, "leave the column out of `inputs`")
        name, (block, row) = cell[0], first_rows[cell]
        count = sum(isinstance(each, tuple) and each[0] == name for each in small)
        others = f" and {count - 1:,} others" if count > 1 else ""
        raise limits.refuse_rows(
            f"{block.locate(row)}: this value of `{name}`{others} would leave the "
            "site, each behind",
            "merge rare values, as the scheme's `fold` does for a category, or do not "
            "use the column",
        )
    for cell in departures.list_small():
        if isinstance(cell, int):
            raise limits.refuse_departures(f"{where}: `{layout.find_column(cell)}`")
        subject = f"{where}: sums would single out the rows without `{cell}`, which are"
        advice = "remove `scale = standard`, " * (cell in layout.numbers)
        advice += "fill in the column, or delete those rows"
        raise limits.refuse_rows(subject, advice)


def _check_conditions(table: ScannedTable, limits: DataLimits) -> None:
    """Refuses a filter that differs from a simpler one in only a few rows of a site.

    The filter is the setting `where`, a list of conditions that a row must meet.
    A simpler filter lacks a condition, or one of the values that a condition lists.
    Someone could run the scheme once with each of the two filters, and the difference
    of the two runs' sums would be the sums of those few rows.

    With differential privacy, the noise hides that difference, so most conditions are
    not checked. A refusal would even do harm, by revealing that a few rows fail a
    condition. Conditions with `among`, which lists values of a column, are still
    checked, since the other sites learn without noise which of those values occur.
    """
    is_private = table.options.is_private
    cohort, partition, start = table.cohort, table.config.partition, 0
    tally = RowTally(limits.min_rows, make_row_reader(cohort.blocks))
    for block in cohort.blocks:
        sites: Any = [(None, np.arange(block.num_rows))]
        if isinstance(partition, ByColumn):
            sites = list(_group_rows(block, partition.name)[1])
        for subject, mask in _iter_differences(table, block, is_private):
            for site, rows in sites:
                if mask[rows].any():
                    tally.add((subject, site), start + rows[mask[rows]])
        start += block.num_rows
    for subject, _ in tally.list_small():
        raise limits.refuse_rows(
            f"`{table.config.files}`: {subject}",
            "a run without it would give those rows away, so change or remove it, or "
            "have the site delete those rows or lower `rows`",
        )


def _iter_differences(
    table: ScannedTable, block: RowBlock, is_private: bool
) -> Iterator[tuple[str, Any]]:
    """Yields each set of rows that a small change of the filter would add or remove.

    A set is given as the words that begin its error, and a mask over the block's rows.
    """
    failures, has_gap, _ = table.cohort.judge(block)
    num_failures = failures.sum(axis=0)
    for name in table.layout.categories if table.config.missing == "mean" else ():
        if name in table.cohort.required:
            lacks = mark_gaps(block.read_column(name)) & (num_failures == 0)
            yield f"the model leaves out the rows without `{name}`, which are", lacks
    event, values = table.config.event, list_event_values(table.config)
    # One value more or less in `event_class` changes the sums as it does in `among`.
    for value in values if len(values) > 1 else ():
        has_value = mark_values(block, str(event), [value]) & ~has_gap
        subject = f"the value `{format_value(value)}` of `event_class` occurs in"
        yield subject, has_value & (num_failures == 0)
    if not is_private:
        yield "`where` leaves out", (num_failures > 0) & ~has_gap & ~failures[-1]
    for index, condition in enumerate(table.config.where):
        if is_private and not isinstance(condition, Among):
            continue
        name = f"`{condition.column}` in condition {index + 1} of `where`"
        decides = (num_failures == failures[index]) & ~has_gap
        yield f"{name} alone leaves out", decides & failures[index]
        is_listed = failures[index] == condition.exclude
        # The loop below searches only the rows that have one of the listed values,
        # which is faster than searching the whole block for each value.
        listed = block.keep(is_listed)
        for value in condition.values if isinstance(condition, Among) else ():
            has_value = is_listed.copy()
            has_value[is_listed] = mark_values(listed, condition.column, [value])
            subject = f"the value `{format_value(value)}` of {name}"
            # The other sites learn whether the value occurs here, so it must not occur
            # in only a few rows.
            yield f"{subject} occurs in", has_value
            yield f"{subject} decides on", has_value & decides


def _check_weighted_means(table: ScannedTable, limits: DataLimits) -> None:
    """Refuses a weighted mean that is dominated by a few rows.

    The measure is Kish's effective sample size, which is 1 over the sum of the squares
    of the rows' shares of the total weight. Rounded to a whole number, it must reach
    the policy's minimum of rows.
    """
    totals, squares = np.array(table.stats.counts), np.zeros(table.layout.numeric_width)
    for block, _, is_train, _ in _iter_blocks(table):
        weights = read_weights(block, str(table.config.weight)) * is_train
        shares = np.isfinite(read_features(block, table.layout)) * weights[:, None]
        squares += ((shares / np.where(totals, totals, 1)) ** 2).sum(axis=0)
    for feature in np.flatnonzero(squares * (limits.min_rows - 0.5) > 1).tolist():
        name = table.layout.find_column(feature)
        subject = f"given the weights, the mean of `{name}` has the equivalent of"
        raise limits.refuse_rows(subject, "choose more even weights")


def _find_usual_values(table: ScannedTable, min_rows: int) -> Any:
    """Returns each numeric feature's most common value in the first training rows.

    The aim is to find a value that nearly all rows have, with fewer than `min_rows`
    exceptions. Such a value fills more than half of the first `2 * min_rows` rows, so
    no further rows need to be read.
    """
    head = np.empty((0, table.layout.numeric_width))
    for block, _, is_train, counts in _iter_blocks(table):
        head = np.vstack([head, read_features(block, table.layout)[is_train & counts]])
        if len(head) >= 2 * min_rows:
            break
    return find_usual_values(head, min_rows)


def _iter_blocks(table: ScannedTable) -> Iterator[tuple[RowBlock, Integers, Any, Any]]:
    """Yields each block of rows, the rows' indices in the table, and two masks.

    The first mask marks the training rows, and the second those with a positive weight.
    """
    config, start = table.config, 0
    for index, block in enumerate(table.blocks):
        is_train = ~make_held_out_mask(index, block, config, table.split)
        counts = read_weights(block, config.weight) > 0 if config.weight else True
        yield block, start + np.arange(block.num_rows), is_train, counts
        start += block.num_rows


def _group_rows(
    block: RowBlock, name: str, folding: Table | None = None
) -> tuple[Integers, Iterator[Any]]:
    """Returns the rows with no value in a column, and each value with its rows.

    If `folding` is given, the values that its setting `fold` selects are first merged
    into one.
    """
    with block.wrap_errors(name):
        column = read_strings(block.read_column(name))
    column = fold_column(folding, name, column) if folding else column
    encoded = column.combine_chunks().dictionary_encode()
    codes = encoded.indices.cast(pa.int64()).fill_null(-1).to_numpy()
    order = np.argsort(codes, kind="stable")
    starts = np.searchsorted(codes[order], np.arange(len(encoded.dictionary)))
    missing, *groups = np.split(order, starts)
    return missing, zip(encoded.dictionary.to_pylist(), groups, strict=True)
