"""Decides once, for all files of a table, how its columns are read.

The role that the user's scheme gives a column decides its *kind*. Inputs and the
weights of rows are numbers. Categories, the IDs that group rows and the keys that join
tables are *names*, which stay text. The values of all files then decide the column's
*form*, such as its decimal mark (`forms.py`). The resulting `Reading` is saved with the
run, so that `predict` reads new rows in the same way as training did. `open_table` is
the entry point for training, and `open_new_rows` that for prediction.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from diamond.dsl.diagnostics.wording import did_you_mean, shorten
from diamond.dsl.vocabulary.base.arguments import is_listed
from diamond.dsl.vocabulary.cohort import Within
from diamond.dsl.vocabulary.data import Table
from diamond.dsl.vocabulary.losses import may_have_classes
from diamond.dsl.vocabulary.queries.roles import find_follow_up, has_event_words
from diamond.runtime.core.data.dataset import fold_name
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.data.rules import CURRENT, Rules
from diamond.runtime.core.data.sites.doubts import as_doubt
from diamond.runtime.extensions.tables.description import get_columns
from diamond.runtime.extensions.tables.files.cells import FORMS, ColumnType, is_text
from diamond.runtime.extensions.tables.files.columns import (
    choose_labels,
    classify_type,
    list_columns,
    list_files,
    match_columns,
    require_columns,
)
from diamond.runtime.extensions.tables.files.dialect import Hints
from diamond.runtime.extensions.tables.files.digests import load_or_compute
from diamond.runtime.extensions.tables.files.follow_up import FollowUp
from diamond.runtime.extensions.tables.files.forms import (
    ADVICE,
    SETTINGS,
    choose_form,
    examine_column,
    list_decided,
)
from diamond.runtime.extensions.tables.files.names import unify_names
from diamond.runtime.extensions.tables.files.source import (
    RowBlock,
    open_blocks,
    replace_files,
)
from diamond.runtime.extensions.tables.rows.layout import is_unnamed, list_roles
from diamond.runtime.extensions.tables.wildcards import select_columns
from diamond.runtime.failures import DataError

# This pattern finds targets such as `01` or `5%`, which would parse as numbers but are
# the names of classes.
CODE = r"^\s*0\d|[%$€£¥]"


class Reading(NamedTuple):
    """How a table's files are read. A run saves it as JSON, under these names.

    Attributes:
        dialects: Encoding, separator, header line and quotes of the text files, once
            for each way in which they are written.
        kinds: For each column in use, whether it is read as numbers, times, names or
            free text (`ColumnType.kind`).
        forms: For each column that could be read in two ways, the chosen one: its
            decimal mark, or the order of day and month.
        is_described: Whether columns were renamed or converted as the site's
            *description* says, the file that it passes with `--site-data`. This field
            is saved only if it is true.
    """

    dialects: Sequence[Sequence[Any]] = ()
    kinds: Mapping[str, str] = {}
    forms: Mapping[str, str] = {}
    is_described: bool = False


def open_table(config: Table, options: ReadOptions) -> tuple[list[RowBlock], Reading]:
    """Opens the files of a table, as blocks that give each column in its type.

    Raises:
        DataError: If a file is unreadable, or a value is invalid or ambiguous.
    """
    root, loss, log = options.root, options.loss, options.log
    roles = list_roles(config) | ({"target": config.target} if config.target else {})
    if config.key is not None:
        roles["key"] = config.key
    tested = [condition.column for condition in config.where]
    named = (*tested, *roles.values(), *config.inputs, *config.categories)
    spelled = [name for name in named if "*" not in name]
    hints = _make_hints(config, spelled)._replace(rules=options.rules)
    hints = _add_number_hints(hints, config, may_have_classes(loss))
    blocks = open_blocks(root, config.files, log, hints)
    if not blocks:
        raise DataError(f"the files of `{config.files}` have no rows")
    if isinstance(config.held_out, str) and config.key is None:
        held_out = open_blocks(root, config.held_out, log, hints, is_held_out=True)
        paths = {block.file.path for block in blocks}
        if overlap := paths.intersection(block.file.path for block in held_out):
            raise DataError(f"{min(overlap)} is in both `files` and `held_out`")
        blocks += held_out
    encodings = {x.file.dialect.encoding for x in blocks if x.file.dialect}
    if "cp1252" in encodings and not config.encoding:
        # A few words may be valid in several code pages, such as `Gdańsk` as `Gdañsk`.
        log(
            "reading text that is not Unicode as Windows-1252: if it is not Western "
            "European, a new run needs its `encoding`"
        )
    if hints.rules.guesses_types:
        if get_columns(config):
            raise DataError("this run is too old for --site-data: start another")
        require_columns(blocks, select_columns(named, list_columns(blocks)))
        return blocks, Reading()
    # The follow-up counts as a column from here on, so that a description can give it a
    # unit. How its dates are written is decided only at the end.
    follow_up = FollowUp(find_follow_up(config))
    blocks = replace_files(blocks, lambda file: file._replace(follow_up=follow_up))
    blocks = unify_names(blocks, spelled, get_columns(config))
    columns = list_columns(blocks)
    # The columns that the row filter `where` tests, and those with a role such as the
    # target, must exist. The check is skipped if `key` names a column by which several
    # parties join their tables, since another party may have them.
    if config.key is None:
        for name in tested:
            if (match := match_columns([name], columns, "where")[0]) != name:
                raise DataError(f"`where` names `{name}`: write it as `{match}`")
        for role, name in roles.items():
            match_columns([name], columns, role)
    names = select_columns(config.categories, columns)
    others = [n for n in columns if n not in roles.values() and not is_unnamed(n)]
    inputs = (
        select_columns(config.inputs, columns) if is_listed(config.inputs) else others
    )
    inputs = [name for name in inputs if name != config.key and not config.text]
    # If a column has several uses, a later assignment to `uses` overrides an earlier
    # one. Numeric uses come last, because numbers can still be compared as names,
    # whereas a column that is read as names cannot be computed with.
    uses = dict.fromkeys(tested, "name") | _list_ranges(config)
    uses |= {name: "name" for name in (*names, *roles.values()) if name in columns}
    uses |= {name: "input" for name in inputs if name not in names}
    coded = () if has_event_words(config) else ("event",)
    for role in ("text", *coded, "offset", "exposure", "weight", "time", "target"):
        if role in roles:
            uses |= dict.fromkeys(select_columns([roles[role]], columns), role)
    uses |= dict.fromkeys(config.follow_up or (), "date")
    require_columns(blocks, uses)
    for name in sorted(blocks[0].file.described.keys() - uses):
        message = f"the description has `{name}`, which the scheme does not use"
        log(as_doubt("described", "", message))
    blocks = choose_labels(blocks, uses, config, may_have_classes(loss), log)

    def decide() -> Reading:
        return _decide(blocks, uses, config, may_have_classes(loss))

    if any(block.file.is_converted for block in blocks):
        settings = replace(config, batch=1), loss, uses, Reading._fields
        reading = Reading(*load_or_compute(root, blocks, settings, decide))
    else:
        reading = decide()
    blocks = _apply(blocks, reading, config)
    dates = {name: blocks[0].file.types[name] for name in config.follow_up or ()}
    dated = follow_up._replace(dates=dates)
    return replace_files(blocks, lambda file: file._replace(follow_up=dated)), reading


def decide_ranges(blocks: list[RowBlock], config: Table) -> dict[str, ColumnType]:
    """Returns the types in which `within` conditions read their columns.

    A `within` condition keeps the rows whose value lies in a range. It needs numbers or
    times, even from a column that is otherwise read as the names of a category.
    """
    types, uses = blocks[0].file.types, _list_ranges(config)
    if names := {name: x for name, x in uses.items() if types[name].kind not in FORMS}:
        raw = _apply(blocks, Reading(), config)
        typed = _apply(raw, _decide(raw, names, config, False), config)
        types = {**types, **typed[0].file.types}
    return {name: types[name] for name in uses}


def _list_ranges(config: Table) -> dict[str, str]:
    """Maps each column that a `within` condition limits to a range to its use.

    The use is "time" if the bounds are dates, and "range" if they are numbers.
    """
    return {
        each.column: "time"
        if isinstance(each.minimum or each.maximum, str)
        else "range"
        for each in config.where
        if isinstance(each, Within)
    }


def open_new_rows(
    config: Table,
    root: Path,
    pattern: str,
    numbers: Sequence[str],
    names: Sequence[str],
    saved: Reading,
    rules: Rules = CURRENT,
) -> tuple[list[RowBlock], list[RowBlock]]:
    """Opens the rows to predict, and reads them in the way that training `saved`.

    `numbers` and `names` are the model's numeric and categorical input columns. The new
    files may have another separator or decimal mark than those of training. Their own
    contents therefore decide first. The choices of training, in `saved`, matter only
    for a column that can be read in two ways, as `1,234` can. `rules` are those of
    the release under which the run began.

    Returns:
        The blocks with `numbers` converted, and the same blocks with text as written.
    """
    names = [config.text] if config.text else names
    used = [*numbers, *names]
    folded = set(map(fold_name, used))
    described = [x for x in get_columns(config) if fold_name(x.name) in folded]
    # The other rules of old runs are applied through `saved`, which is empty for them.
    rules = Rules(encoding=rules.encoding, misreads_cells=rules.misreads_cells)
    hints = _make_hints(config, used)._replace(is_binding=False, rules=rules)
    encodings = [each[0] for each in saved.dialects if not each[0].startswith("utf")]
    hints = hints._replace(encoding=hints.encoding or next(iter(encodings), None))
    blocks = unify_names(open_blocks(root, pattern, hints=hints), used, described)
    if not blocks:
        raise DataError(f"{root / pattern} has no rows")
    columns = list_columns(blocks)
    for name in used:
        if name not in columns:
            suggestion = did_you_mean(name, columns)
            raise DataError(
                f"{blocks[0].file.path} has no column `{name}`, which the model was "
                "trained on" + (f": {suggestion}" if suggestion else "")
            )
    require_columns(blocks, used)
    kinds = {config.text: "text"} if config.text else dict.fromkeys(numbers, "numbers")
    uses = dict.fromkeys(names, "name") | kinds
    blocks = choose_labels(blocks, uses, config, has_classes=False)
    evidence = {
        name: examine_column(blocks, name, "numbers", config) for name in numbers
    }
    # Files with another separator may come from another country, where `1,234` means
    # something else. The decimal marks of training are therefore used only if training
    # saw the same separators.
    separators = {each[1] for each in saved.dialects}
    is_alike = all(each[1] in separators for each in _list_dialects(blocks))
    known = {*saved.forms.values()} & {*FORMS["numbers"]} if is_alike else set()
    known |= list_decided(evidence.values())
    forms = {}
    for name in numbers:
        default = config.decimal or (saved.forms.get(name) if is_alike else None)
        marks = {default} if default else known
        ambiguous = evidence[name].ambiguous
        if not saved.kinds and ambiguous and "," not in ambiguous[2]:
            # A run that began under the first release has saved no `Reading`. That
            # release knew only the decimal point, so the point is the default.
            marks = marks or {"point"}
        if form := choose_form(name, "numbers", "new", evidence[name], marks):
            forms[name] = form
    return _apply(blocks, Reading((), kinds, forms), config), blocks


def _make_hints(config: Table, names: Iterable[str]) -> Hints:
    """Returns the settings for parsing the files, and the column names to expect."""
    separator = "\t" if config.separator == "tab" else config.separator
    if separator is not None and (len(separator.encode()) != 1 or separator in '"\r\n'):
        raise DataError(
            f'`{separator}` cannot be a `separator`: write one character, such as ";", '
            'or "tab"'
        )
    own = {fold_name(column.name): column.own_name for column in get_columns(config)}
    in_file = tuple(own.get(fold_name(name), name) for name in names)
    text = config.text and own.get(fold_name(config.text), config.text)
    return Hints(
        encoding=config.encoding,
        separator=separator,
        header=config.header,
        quotes=config.quotes,
        names=in_file,
        text=text,
        sheet=config.sheet,
    )


def _add_number_hints(hints: Hints, config: Table, has_classes: bool) -> Hints:
    """Adds which columns training reads as nothing but plain numbers.

    A column that `inputs` omits keeps its text, by which a policy tells rows apart.
    """
    if config.text or config.missing_values or get_columns(config):
        return hints
    # What a pattern such as `x*` matches depends on the spelling in all other files.
    spelled = [name for name in config.inputs if "*" not in name]
    numbers = spelled if is_listed(config.inputs) else ["*"]
    others = [*config.categories, *list_roles(config).values()]
    others += filter(None, [config.key, *(each.column for each in config.where)])
    if config.target:
        (others if has_classes else numbers).append(config.target)
    return hints._replace(numbers=tuple(numbers), not_numbers=tuple(others))


def _apply(blocks: list[RowBlock], reading: Reading, config: Table) -> list[RowBlock]:
    """Returns blocks that convert their columns as `reading` says."""
    first = blocks[0].file
    for name, term in first.described.items():
        if term.changes_unit and reading.kinds.get(name, "numbers") != "numbers":
            raise DataError(
                f"{first.path}: the description gives `{name}` a unit, but the scheme "
                "does not read it as numbers: give it `codes` instead"
            )
    types = {
        name: ColumnType(
            kind,
            reading.forms.get(name, FORMS.get(kind, ("",))[0]),
            first.list_missing(name, config.missing_values),
        )
        for name, kind in reading.kinds.items()
    }
    return replace_files(blocks, lambda file: file._replace(types=types))


def _list_dialects(blocks: Sequence[RowBlock]) -> list[tuple[Any, ...]]:
    """Returns each distinct encoding, separator, header line and style of quotes."""
    dialects = (block.file.dialect for block in blocks)
    return list(dict.fromkeys(tuple(dialect[:4]) for dialect in dialects if dialect))


def _decide(
    blocks: list[RowBlock], uses: Mapping[str, str], config: Table, has_classes: bool
) -> Reading:
    """Chooses the kind and the form of each column, given its use and its values."""
    kinds, evidence = {}, {}
    files = list_files(blocks)
    for name, use in uses.items():
        stored = {classify_type(file.find_type(name)) for file in files}
        if use in ("name", "text"):
            types = (file.find_type(name, in_file=True) for file in files)
            is_typed = any(not (is_text(each) or each == pa.null()) for each in types)
            kinds[name] = use if use == "text" else "values" if is_typed else "names"
            continue
        if use == "date":
            kinds[name] = "times"
            evidence[name] = examine_column(blocks, name, "times", config)
            continue
        may_name = use == "target" and has_classes and config.target_type != "numbers"
        if may_name and (
            config.target_type or any(_has_labels(b, name) for b in blocks)
        ):
            kinds[name] = "names"
            continue
        kinds[name] = "numbers"
        evidence[name] = examine_column(
            blocks if "text" in stored else (), name, "numbers", config
        )
        is_numeric = len(evidence[name].misfits) < 2
        if use == "time" and not (is_numeric and "times" not in stored):
            times = examine_column(blocks, name, "times", config)
            rows = [misfit[1] for misfit in evidence[name].misfits.values()]
            if len(times.misfits) < 2 or not max(rows, default=0):
                kinds[name], evidence[name] = "times", times
            if len(times.misfits) < 2:
                _refuse_clocks_among_dates(blocks, name)
        if may_name and not is_numeric:
            kinds[name] = "names"
            del evidence[name]
    forms, decided = {}, list_decided(evidence.values())
    for name, found in evidence.items():
        kind, use = kinds[name], uses[name]
        setting, likely = getattr(config, SETTINGS[kind]), decided & {*FORMS[kind]}
        if form := choose_form(name, kind, use, found, likely, setting):
            forms[name] = form
    return Reading(_list_dialects(blocks), kinds, forms, bool(get_columns(config)))


def _has_labels(block: RowBlock, name: str) -> bool:
    """Returns whether a target holds names of classes, though they may look numeric.

    The target holds names if a file with column types, such as Parquet, stores it as
    text, or if a CSV file has codes such as `01` in it.
    """
    if not is_text(block.file.find_type(name)):
        return False
    if not block.file.is_csv:
        return True
    is_code = pc.match_substring_regex(block.read_column(name).unique(), CODE)
    return bool(pc.any(is_code).as_py())


def _refuse_clocks_among_dates(blocks: Sequence[RowBlock], name: str) -> None:
    """Refuses a time of day such as `14:30` in a column that also has dates.

    The `time` column orders the rows, so that the latest can be held out. A value
    without a date would count as earlier than all dates, wherever its row belongs.
    """
    clock, has_dates = None, False
    for block in blocks:
        if not is_text(dtype := block.file.find_type(name)):
            has_dates |= pa.types.is_timestamp(dtype) or pa.types.is_date(dtype)
            continue
        texts = ColumnType("times").strip(block.read_column(name))
        is_clock = pc.match_substring_regex(texts, r"^\d\d?:")
        has_dates |= bool(pc.any(pc.invert(is_clock)).as_py())
        if not clock and (row := pc.index(is_clock, True).as_py()) >= 0:
            clock = block, row, texts[row].as_py()
    if clock and has_dates:
        block, row, text = clock
        raise DataError(
            f"{block.locate(row)}: column `{name}` has `{shorten(text)}`, a time of "
            f"day, among dates: {ADVICE['time']}"
        )
