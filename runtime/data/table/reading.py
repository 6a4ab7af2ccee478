"""Decides once, for all files of a table, how its columns are read.

A column's role gives its kind: inputs and weights are numbers, and categories, groups
and keys are names. The values of all files then decide the form, such as the decimal
mark. The resulting `Reading` is saved with the run, and `predict` starts from it.
"""

import collections
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from diamond.dsl.diagnostics.wording import did_you_mean, shorten
from diamond.dsl.vocabulary.data import Table
from diamond.dsl.vocabulary.losses import Loss
from diamond.runtime.data.dataset import LogFn, fold_name
from diamond.runtime.data.table import format_1
from diamond.runtime.data.table.cells import FORMS, ColumnType, is_text, may_contain
from diamond.runtime.data.table.columns import (
    TEXT_ADVICE,
    choose_labels,
    classify_type,
    list_columns,
    list_files,
    match_columns,
    require_columns,
)
from diamond.runtime.data.table.dialect import Hints
from diamond.runtime.data.table.digests import load_or_compute
from diamond.runtime.data.table.layout import is_unnamed, list_roles, may_have_classes
from diamond.runtime.data.table.source import (
    RowBlock,
    map_in_threads,
    open_blocks,
)
from diamond.runtime.data.table.wildcards import select_columns
from diamond.runtime.failures import DataError

CODE = r"^\s*0\d|[%$€£¥]"  # would parse as a number, but is a name of a class
SETTINGS = {"numbers": "decimal", "times": "dates"}
# Each is a way out of a value that does not fit its column.
ADVICE = {
    "input": "add the column to `categories` or leave it out of `inputs`" + TEXT_ADVICE,
    "target": "use `cross_entropy` for classes (by sums, `logistic`)",
    "time": "write times as in `2024-03-31 14:30`",
    **{role: f"choose another `{role}`" for role in ("weight", "offset", "exposure")},
    "event": "name the value that is the event in `event_class`",
    "new": "write it as in training",
}


class Reading(NamedTuple):
    """The decision on a table. It is saved as JSON, under these names.

    Attributes:
        dialects: Encoding, separator, header line and quotes of the text files, once
            for each way in which they are written.
        kinds: `ColumnType.kind` of each column in use.
        forms: The form of each column whose values depend on it.
    """

    dialects: Sequence[Sequence[Any]] = ()
    kinds: Mapping[str, str] = {}
    forms: Mapping[str, str] = {}


class _Evidence(NamedTuple):
    """What the text of a column says about its form.

    Attributes:
        misfits: For each form that does not fit, the block, row and text of a value.
        ambiguous: The same for a value that differs between the forms.
    """

    misfits: dict[str, tuple[RowBlock, int, str]]
    ambiguous: tuple[RowBlock, int, str] | None = None


def open_table(
    config: Table, root: Path, loss: Loss, log: LogFn
) -> tuple[list[RowBlock], Reading]:
    """Opens the files of a table, as blocks that give each column in its type.

    Raises:
        DataError: If a file is unreadable, or a value is invalid or ambiguous.
    """
    roles = list_roles(config) | ({"target": config.target} if config.target else {})
    if config.key is not None:
        roles["key"] = config.key
    named = (*roles.values(), *config.inputs, *config.categories)
    hints = _make_hints(config, [name for name in named if "*" not in name])
    hints = hints._replace(is_format_1=format_1.applies_to(config))
    blocks = open_blocks(root, config.files, log, hints)
    if not blocks:
        raise DataError(f"the files of `{config.files}` have no rows")
    if isinstance(config.held_out, str) and config.key is None:
        held_out = open_blocks(root, config.held_out, log, hints, is_held_out=True)
        paths = {block.file.path for block in blocks}
        if overlap := paths.intersection(block.file.path for block in held_out):
            raise DataError(f"{min(overlap)} is in both `files` and `held_out`")
        blocks += held_out
    if hints.is_format_1:
        require_columns(blocks, select_columns(named, list_columns(blocks)))
        return blocks, Reading()
    blocks = _unify_names(blocks, hints.names)
    columns = list_columns(blocks)
    if config.key is None:  # else other parties may have these columns
        for role, name in roles.items():
            match_columns([name], columns, role)
    names = select_columns(config.categories, columns)
    others = [n for n in columns if n not in roles.values() and not is_unnamed(n)]
    inputs = select_columns(config.inputs, columns) if config.inputs else others
    inputs = [name for name in inputs if name != config.key and not config.text]
    # Later roles take precedence. A name can be made from a number, but not vice versa.
    uses = {name: "name" for name in (*names, *roles.values()) if name in columns}
    uses |= {name: "input" for name in inputs if name not in names}
    coded = () if isinstance(config.event_class, str) else ("event",)
    for role in ("text", *coded, "offset", "exposure", "weight", "time", "target"):
        if role in roles:
            uses |= dict.fromkeys(select_columns([roles[role]], columns), role)
    require_columns(blocks, uses)
    blocks = choose_labels(blocks, uses, config, may_have_classes(loss))

    def decide() -> Reading:
        return _decide(blocks, uses, config, may_have_classes(loss))

    if any(block.file.is_converted for block in blocks):
        settings = replace(config, batch=1), loss, uses, Reading._fields
        reading = Reading(*load_or_compute(root, blocks, settings, decide))
    else:
        reading = decide()
    return _apply(blocks, reading, config), reading


def open_new_rows(
    config: Table,
    root: Path,
    pattern: str,
    numbers: Sequence[str],
    names: Sequence[str],
    saved: Reading,
) -> tuple[list[RowBlock], list[RowBlock]]:
    """Opens rows for inference, where `saved` settles what their files leave open.

    Returns:
        The blocks with `numbers` converted, and the same blocks with text as written.
    """
    names = [config.text] if config.text else names
    hints = _make_hints(config, [*numbers, *names])._replace(is_binding=False)
    encodings = [each[0] for each in saved.dialects if not each[0].startswith("utf")]
    hints = hints._replace(encoding=hints.encoding or next(iter(encodings), None))
    blocks = _unify_names(open_blocks(root, pattern, hints=hints), hints.names)
    if not blocks:
        raise DataError(f"{root / pattern} has no rows")
    columns = list_columns(blocks)
    for name in hints.names:
        if name not in columns:
            suggestion = did_you_mean(name, columns)
            raise DataError(
                f"{blocks[0].file.path} has no column `{name}`, which the model was "
                "trained on" + (f": {suggestion}" if suggestion else "")
            )
    require_columns(blocks, hints.names)
    kinds = {config.text: "text"} if config.text else dict.fromkeys(numbers, "numbers")
    blocks = choose_labels(blocks, kinds, config, has_classes=False)
    evidence = {name: _examine(blocks, name, "numbers", config) for name in numbers}
    # Another separator suggests another country, where `1,234` means something else.
    separators = {each[1] for each in saved.dialects}
    is_alike = all(each[1] in separators for each in _list_dialects(blocks))
    known = {*saved.forms.values()} & {*FORMS["numbers"]} if is_alike else set()
    known |= _list_decided(evidence.values())
    forms = {}
    for name in numbers:
        default = config.decimal or (saved.forms.get(name) if is_alike else None)
        marks = {default} if default else known
        ambiguous = evidence[name].ambiguous
        if not saved.kinds and ambiguous and "," not in ambiguous[2]:
            marks = marks or {"point"}  # the only mark in format 1
        if form := _choose_form(name, "numbers", "new", evidence[name], marks):
            forms[name] = form
    return _apply(blocks, Reading((), kinds, forms), config), blocks


def _make_hints(config: Table, names: Iterable[str]) -> Hints:
    separator = "\t" if config.separator == "tab" else config.separator
    if separator is not None and (len(separator.encode()) != 1 or separator in '"\r\n'):
        raise DataError(
            f'`{separator}` cannot be a `separator`: write one character, such as ";", '
            'or "tab"'
        )
    dialect = config.encoding, separator, config.header, config.quotes
    return Hints(*dialect, tuple(names), text=config.text, sheet=config.sheet)


def _unify_names(blocks: list[RowBlock], names: Sequence[str]) -> list[RowBlock]:
    """Spells each column as `names` or the first file does, whatever its case."""
    spellings = {fold_name(name): name for name in names}
    files = {}
    for file in list_files(blocks):
        own = file.reader.schema.names
        counts = collections.Counter(map(fold_name, own))
        aliases = {}
        for name in own:
            if counts[folded := fold_name(name)] == 1:  # `x` beside `X` are two
                aliases[spellings.setdefault(folded, name)] = name
            else:
                aliases[name] = name
        files[id(file)] = file._replace(aliases=aliases)
    return [block._replace(file=files[id(block.file)]) for block in blocks]


def _apply(blocks: list[RowBlock], reading: Reading, config: Table) -> list[RowBlock]:
    types = {
        name: ColumnType(
            kind,
            reading.forms.get(name, FORMS.get(kind, ("",))[0]),
            config.missing_values,
        )
        for name, kind in reading.kinds.items()
    }
    files = {id(file): file._replace(types=types) for file in list_files(blocks)}
    return [block._replace(file=files[id(block.file)]) for block in blocks]


def _list_dialects(blocks: Sequence[RowBlock]) -> list[tuple[Any, ...]]:
    dialects = (block.file.dialect for block in blocks)
    return list(dict.fromkeys(tuple(dialect[:4]) for dialect in dialects if dialect))


def _decide(
    blocks: list[RowBlock], uses: Mapping[str, str], config: Table, has_classes: bool
) -> Reading:
    kinds, evidence = {}, {}
    files = list_files(blocks)
    for name, use in uses.items():
        stored = {classify_type(file.find_type(name)) for file in files}
        if use in ("name", "text"):
            types = (file.find_type(name, in_file=True) for file in files)
            is_typed = any(not (is_text(each) or each == pa.null()) for each in types)
            kinds[name] = use if use == "text" else "values" if is_typed else "names"
            continue
        may_name = use == "target" and has_classes and config.target_type != "numbers"
        if may_name and (
            config.target_type or any(_has_labels(b, name) for b in blocks)
        ):
            kinds[name] = "names"
            continue
        kinds[name] = "numbers"
        evidence[name] = _examine(
            blocks if "text" in stored else (), name, "numbers", config
        )
        is_numeric = len(evidence[name].misfits) < 2
        if use == "time" and not (is_numeric and "times" not in stored):
            times = _examine(blocks, name, "times", config)
            rows = [misfit[1] for misfit in evidence[name].misfits.values()]
            if len(times.misfits) < 2 or not max(rows, default=0):
                kinds[name], evidence[name] = "times", times
            if len(times.misfits) < 2:
                _refuse_clocks_among_dates(blocks, name)
        if may_name and not is_numeric:
            kinds[name] = "names"
            del evidence[name]
    forms, decided = {}, _list_decided(evidence.values())
    for name, found in evidence.items():
        kind, use = kinds[name], uses[name]
        setting, likely = getattr(config, SETTINGS[kind]), decided & {*FORMS[kind]}
        if form := _choose_form(name, kind, use, found, likely, setting):
            forms[name] = form
    return Reading(_list_dialects(blocks), kinds, forms)


def _has_labels(block: RowBlock, name: str) -> bool:
    """Returns whether a target is text by its type, or has codes such as `01`."""
    if not is_text(block.file.find_type(name)):
        return False
    if not block.file.is_csv:
        return True
    is_code = pc.match_substring_regex(block.read_column(name).unique(), CODE)
    return bool(pc.any(is_code).as_py())


def _refuse_clocks_among_dates(blocks: Sequence[RowBlock], name: str) -> None:
    """Refuses `14:30` beside dates, where it would count as the oldest time."""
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


def _examine(
    blocks: Sequence[RowBlock], name: str, kind: str, config: Table
) -> _Evidence:
    """Parses the text of a column in both forms of a kind."""
    misfits: dict[str, tuple[RowBlock, int, str]] = {}

    def examine(block: RowBlock) -> _Evidence:
        texts, own = block.read_column(name), {}
        parsed: list[pa.ChunkedArray] = []
        for form in FORMS[kind]:
            is_same = kind == "numbers" and parsed and not may_contain(texts, b".,")
            if form in misfits or is_same:
                continue
            column_type = ColumnType(kind, form, config.missing_values)
            # The first rows mostly rule a form out, which saves parsing the rest.
            for sample in (texts[:100], texts):
                values = column_type.convert(sample)
                if values.null_count:
                    is_given = column_type.strip(sample).is_valid()
                    row = pc.index(pc.and_(values.is_null(), is_given), True).as_py()
                    if row >= 0:
                        own[form] = (block, row, texts[row].as_py().strip())
                        break
            else:
                parsed.append(values)
        row = pc.index(pc.not_equal(*parsed), True).as_py() if len(parsed) == 2 else -1
        return _Evidence(own, (block, row, texts[row].as_py()) if row >= 0 else None)

    ambiguous = None
    with_text = [block for block in blocks if is_text(block.file.find_type(name))]
    apply = map_in_threads if len(with_text) > 1 else map
    for found in apply(examine, with_text):
        misfits |= found.misfits | misfits
        ambiguous = ambiguous or found.ambiguous
    return _Evidence(misfits, ambiguous)


def _list_decided(evidence: Iterable[_Evidence]) -> set[str]:
    """Returns the forms that are the only one to fit some column."""
    misfits = [set(each.misfits) for each in evidence if len(each.misfits) == 1]
    pairs = [set(forms) for forms in FORMS.values()]
    return {form for m in misfits for pair in pairs if m < pair for form in pair - m}


def _choose_form(
    name: str,
    kind: str,
    use: str,
    evidence: _Evidence,
    likely: set[str],
    setting: str | None = None,
) -> str | None:
    """Returns the form of a column, or None if all forms give the same values."""
    misfits, ambiguous = evidence
    forms = [form for form in FORMS[kind] if setting in (None, form)]
    fitting = [form for form in forms if form not in misfits]
    if not fitting:
        # Blame the form that fits for longest, since it is probably the intended one.
        block, row, text = max(
            (misfits[form] for form in forms),
            key=lambda m: (m[0].is_held_out, m[0].file.path, m[0].first_row + m[1]),
        )
        cell = ColumnType(kind).strip(pa.chunked_array([[text]]))
        subject = f"the target `{name}`" if use == "target" else f"column `{name}`"
        if any(not ColumnType(kind, f).convert(cell).null_count for f in FORMS[kind]):
            source = f"`{SETTINGS[kind]}` says" if setting else "its other values"
            raise DataError(
                f"{block.locate(row)}: {subject} has `{shorten(text)}`, which is "
                f"written otherwise than {source}: write all {kind} in one way"
            )
        raise DataError(
            f"{block.locate(row)}: {subject} contains text, `{shorten(text)}`, "
            f"expected {kind}: correct or delete it, list it in `missing_values`, or "
            + ADVICE[use]
        )
    if len(fitting) == 1:
        return fitting[0]
    if ambiguous is None:
        return None
    block, row, text = ambiguous
    is_point = kind == "numbers" and "," not in text
    # Points set off thousands only where commas are decimal, and do not separate.
    if is_point and not (block.file.dialect and block.file.dialect.separator == ";"):
        likely = likely or {"point"}
    if len(likely) == 1:
        return min(likely)
    choices = (f"`{SETTINGS[kind]} = {form}`" for form in FORMS[kind])
    advice = f"set {' or '.join(choices)}"
    if use == "new":
        advice = "write it without a mark for thousands, or with another decimal place"
    raise DataError(
        f"{block.locate(row)}: `{shorten(text)}` in column `{name}` can be read in two "
        f"ways: {advice}"
    )
