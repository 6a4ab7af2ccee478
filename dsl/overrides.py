"""`--set path=value`: replaces values of the syntax tree before it is checked.

    train.steps=100                              a setting
    train.optimizer.lr=1e-3                      an argument
    replicas.site.consistency.every=10           an argument in a `replicas` block
    mesh.site=4    hardware.site=1 Gbit/s, 5 ms  an axis, a link
    rate=0.1                                     a constant
    data.files=corpus/*.txt                      a string, with or without quotes

Overrides change the tree, not the scheme, so that the checker treats them like the
file: they can use constants, fix an error of the file, and have errors with their own
source_map.
"""

import re
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import NoReturn, TypeAlias

from diamond.dsl.check.messages import describe_value, split_term
from diamond.dsl.check.presets import load_preset
from diamond.dsl.diagnostics.diagnostic import Diagnostic, SchemeError
from diamond.dsl.diagnostics.source import Span
from diamond.dsl.diagnostics.wording import SYNONYMS, did_you_mean, join_words
from diamond.dsl.syntax import tree
from diamond.dsl.syntax.parser import parse_statement, with_span
from diamond.dsl.syntax.printer import build_node
from diamond.dsl.vocabulary.arguments import Field, field_of, fields_of
from diamond.dsl.vocabulary.hardware import Hardware
from diamond.dsl.vocabulary.optax.signatures import OPTIMIZERS, find_signature
from diamond.dsl.vocabulary.scheme import Link
from diamond.dsl.vocabulary.tables import BLOCKS, find_block_form, find_term
from diamond.dsl.vocabulary.training import Train

NamePath: TypeAlias = tuple[tree.Name, ...]
PATH = re.compile(r"\s*[A-Za-z_]\w*(?:\.[A-Za-z_]\w*)*\s*", re.ASCII)
STRING = re.compile(r'"[^"]*"')
# Strings that need no quotes, since a shell removes them.
UNQUOTED = re.compile(r"""[^\s"';#()]+""")
# Characters that end a statement; an override only sets one value.
SEPARATOR = re.compile(r"[;\r\n#]")
MAX_PATHS_SHOWN = 3


def apply_override(file: tree.File, text: str, start: int) -> tree.File:
    """Returns the syntax tree with the value of an override.

    Args:
        file: The tree.
        text: The override, `path=value`.
        start: The offset of the override's text in the spans; see `load.SourceMap`.

    Raises:
        SchemeError: If the text is not an override, or its path does not exist.
    """
    path_text, has_value, value = text.partition("=")
    if not has_value or not PATH.fullmatch(path_text):
        diagnostic = Diagnostic(
            "D070",
            "this override is not of the form `path=value`",
            Span(start, start + len(path_text if has_value else text)),
            expected="an override such as `train.steps=100` or "
            "`replicas.site.consistency.every=10`",
        )
        raise SchemeError((diagnostic,))
    path = tuple(
        tree.Name(match[0], Span(start + match.start(), start + match.end()))
        for match in re.finditer(r"\w+", path_text)
    )
    values = _read_values(file, path, value, start + len(path_text) + 1)
    if len(path) == 1:
        return _set_constant(file, path[0], values[0])
    return _set_in_block(file, path, values)


def _read_values(
    file: tree.File, path: NamePath, text: str, start: int
) -> tuple[tree.Value, ...]:
    """Reads the value after the `=`; a link may have two."""
    stripped = text.strip()
    constants = _constants(file)
    if UNQUOTED.fullmatch(stripped) and _takes_string(file, path):
        first = start + text.index(stripped)
        span = Span(first, first + len(stripped))
        is_constant = stripped in constants
        return (
            tree.Name(stripped, span) if is_constant else tree.String(stripped, span),
        )
    stop = start + len(text)
    separator = SEPARATOR.search(STRING.sub(lambda match: " " * len(match[0]), text))
    if separator or not stripped:
        first = start + (separator.start() if separator else 0)
        raise _no_single_value(Span(first, first + 1))
    is_link = len(path) == 2 and path[0].text == "hardware"
    is_link = is_link and not field_of(Hardware, path[1].text)
    before, after = ("hardware { link it = ", " }") if is_link else ("let it = ", "")
    item, problems = parse_statement(
        text.rstrip() + after, before, start, noun="override"
    )
    if problems:
        raise SchemeError(tuple(_clip(problem, start, stop) for problem in problems))
    match item:
        case tree.Let(value=value):
            return (value,)
        case tree.Block(statements=(tree.LinkSetting(values=values),)):
            return values
    raise _no_single_value(Span(start, stop))


def _clip(problem: Diagnostic, start: int, stop: int) -> Diagnostic:
    """Moves a problem into the override, since the parser saw text around it too."""
    span = problem.span or Span(start, start)
    first = min(max(span.start, start), stop)
    return replace(problem, span=Span(first, max(first, min(span.stop, stop))))


def _no_single_value(span: Span) -> SchemeError:
    message = "an override sets one value"
    return SchemeError((Diagnostic("D070", message, span, "one value"),))


def _refuse(
    message: str, name: tree.Name, names: Iterable[str] = (), help: str | None = None
) -> NoReturn:
    """Raises the error about an unknown name in a path, with the known ones."""
    names = list(names)
    advice = did_you_mean(name.text, names) or help
    expected = join_words(names) or None
    raise SchemeError((Diagnostic("D071", message, name.span, expected, advice),))


def _constants(file: tree.File) -> dict[str, tree.Value]:
    return {i.name.text: i.value for i in file.items if isinstance(i, tree.Let)}


def _set_constant(file: tree.File, name: tree.Name, value: tree.Value) -> tree.File:
    constants = _constants(file)
    if name.text not in constants:
        paths = "a setting has a path, such as `train.steps` or `mesh.site`"
        suggestion = suggest_path(file, name.text)
        message = f"there is no constant `{name.text}` to set"
        _refuse(message, name, () if suggestion else constants, suggestion or paths)
    items = tuple(
        replace(item, value=value)
        if isinstance(item, tree.Let) and item.name.text == name.text
        else item
        for item in file.items
    )
    return replace(file, items=items)


def _set_in_block(
    file: tree.File, path: NamePath, values: tuple[tree.Value, ...]
) -> tree.File:
    """Returns the tree with a new setting, axis size, link or strategy."""
    word, *rest = path
    form = find_block_form(word.text)
    if form is None:
        _refuse(f"there is no block `{word.text}`", word, [f.word for f in BLOCKS])
    blocks = {
        item.over.text if item.over else "": item
        for item in reversed(file.items)
        if isinstance(item, tree.Block) and item.word.text == form.word
    }
    axis = rest.pop(0) if form.head == "axis" else None
    block = blocks.get(axis.text if axis else "")
    if block is None:
        if axis:
            message = f"there is no `replicas over {axis.text}` to set"
            _refuse(message, axis, blocks)
        is_setting = form.term is not None and field_of(form.term, rest[0].text)
        if form.head == "term" or not (form.body == "settings" or is_setting):
            _refuse(f"the scheme has no `{form.word}` block to set", word)
        # Settings have defaults, so a file may lack their block.
        block = tree.Block(word, None, None, (), word.span)
        file = replace(file, items=(*file.items, block))
    if not rest:
        message = f"`{word.text}` is a block: set one of its settings"
        _refuse(message, path[-1])
    key, *rest = rest
    statements = {_key(s): s for s in reversed(block.statements)}
    old = statements.get(key.text)
    missing = {
        "axes": f"axis `{key.text}`",
        "links": f"`link {key.text}`",
        "strategies": f"strategy over `{key.text}`",
    }
    if old is None and form.body in missing and not _setting_field(block, key.text):
        _refuse(
            f"there is no {missing[form.body]} to set", key, filter(None, statements)
        )
    new: tree.Statement
    match old:
        case tree.LinkSetting():
            parts = [field.name for field in fields_of(Link) if field.name != "axis"]
            if rest and (len(rest) > 1 or rest[0].text not in parts):
                _refuse(f"a link has no `{rest[-1].text}`", rest[-1], parts)
            if rest:
                index = parts.index(rest[0].text)
                values = (*old.values[:index], *values, *old.values[index + 1 :])
            new = replace(old, values=values)
        case tree.StrategySetting():
            strategy = _set_in_value(file, old.strategy, rest, values[0], "strategy")
            if not isinstance(strategy, tree.Name | tree.CallNode):
                _refuse("a strategy is a word or a call", key)
            new = replace(old, strategy=strategy)
        case _:
            field = _setting_field(block, key.text)
            family = field.spec.family if field else None
            if isinstance(old, tree.Setting):
                updated = _set_in_value(file, old.value, rest, values[0], family)
                new = replace(old, value=updated)
            else:
                current = _preset_value(block, key) or _default_node(field, key)
                updated = _set_in_value(file, current, rest, values[0], family)
                new = tree.Setting(key, updated, key.span.to(updated.span))
    if old is None:
        edited = (*block.statements, new)
    else:
        edited = tuple(new if s is old else s for s in block.statements)
    items = (replace(block, statements=edited) if s is block else s for s in file.items)
    return replace(file, items=tuple(items))


def _key(statement: tree.Statement) -> str | None:
    """Returns the name of a statement in a path."""
    match statement:
        case tree.Setting(name):
            return name.text
        case tree.LinkSetting(axis) | tree.StrategySetting(_, axis):
            return axis.text
    return None


def _preset_value(block: tree.Block, name: tree.Name) -> tree.Value | None:
    """Returns the value of a setting in the preset that a block includes, if any."""
    includes = [s.name.text for s in block.statements if isinstance(s, tree.Include)]
    preset = load_preset(includes[0]) if includes else None
    for setting in preset.statements if preset else ():
        if isinstance(setting, tree.Setting) and setting.name.text == name.text:
            return with_span(setting.value, name.span)
    return None


def _default_node(field: Field | None, name: tree.Name) -> tree.Value | None:
    """Returns the default of an argument, for an override that sets a part of it.

    Its span is that of the argument's name in the path, for errors about it.
    """
    if field is None or field.is_required or field.default is None:
        return None
    return build_node(field.default, field, span=name.span)


def _set_in_value(
    file: tree.File,
    old: tree.Value | None,
    path: Sequence[tree.Name],
    new: tree.Value,
    family: str | None,
) -> tree.Value:
    """Returns a value with a new argument at the end of a path.

    Args:
        file: The file, for the constants that the value may name.
        old: The value as written, or else the default; None if there is neither.
        path: Names of arguments, from the outermost call to the innermost.
        new: The argument's new value.
        family: The family of the value, where it is a term.
    """
    if not path:
        return new
    name, *rest = path
    old = _resolve(file, old)
    if isinstance(old, tree.ScheduleNode):
        # The path does not select a phase, so exactly one must have this argument.
        values = [_resolve(file, value) for value, _ in old.phases]
        candidates = [
            index
            for index, value in enumerate(values)
            if isinstance(value, tree.Name | tree.CallNode)
            and _argument_field(split_term(value)[0].text, name.text, family)
        ]
        if len(candidates) != 1:
            count = f"{len(candidates)} phases" if candidates else "no phase"
            message = f"{count} of the schedule can take `{name.text}`"
            _refuse(message, name, help="set the whole value")
        [index] = candidates
        phases = list(old.phases)
        edited = _set_in_value(file, values[index], path, new, family)
        phases[index] = (edited, phases[index][1])
        return replace(old, phases=tuple(phases))
    if not isinstance(old, tree.Name | tree.CallNode):
        description = describe_value(old) if old else "a missing value"
        _refuse(f"{description} has no argument `{name.text}` to set", name)
    word, arguments = split_term(old)
    signature = find_signature(word.text)
    parameter = signature.parameter(name.text) if signature else None
    names = {parameter.name, parameter.alias} if parameter else {name.text}
    field = _argument_field(word.text, name.text, family)
    inner = field.spec.family if field else None
    existing = next((a for a in arguments if a.name.text in names), None)
    if existing:
        value = _set_in_value(file, existing.value, rest, new, inner)
        changed = replace(existing, value=value)
        arguments = tuple(changed if a is existing else a for a in arguments)
    else:
        value = _set_in_value(file, _default_node(field, name), rest, new, inner)
        changed = tree.Setting(name, value, name.span.to(new.span))
        arguments = (*arguments, changed)
    return tree.CallNode(word, arguments, old.span)


def _resolve(file: tree.File, value: tree.Value | None) -> tree.Value | None:
    """Returns the value of a constant, following other constants."""
    constants = _constants(file)
    for _ in constants:  # a limit, since a constant may be defined by itself
        if isinstance(value, tree.Name) and value.text in constants:
            value = constants[value.text]
    return value


def _argument_field(word: str, argument: str, family: str | None) -> Field | None:
    entry = find_term(word, family or "")
    return field_of(entry.term, argument) if entry else None


def _setting_field(block: tree.Block, name: str) -> Field | None:
    if block.label is not None:
        return _argument_field(block.label.text, name, block.word.text)
    form = find_block_form(block.word.text)
    return field_of(form.term, name) if form and form.term else None


def _takes_string(file: tree.File, path: NamePath) -> bool:
    """Whether a path leads to a setting or a constant that takes a string."""
    word, *rest = path
    if not rest:
        return isinstance(_constants(file).get(word.text), tree.String)
    blocks = (
        item
        for item in file.items
        if isinstance(item, tree.Block) and item.word.text == word.text
    )
    block = next(blocks, None)
    field = _setting_field(block, rest[0].text) if block and len(rest) == 1 else None
    if field is None or field.spec.choices:
        return False
    return str in field.plain_types and float not in field.plain_types


def suggest_path(file: tree.File, word: str) -> str | None:
    """Returns the help line for a name without its path, if some path ends in it.

    Example:
        >>> from diamond.dsl.diagnostics.source import Source
        >>> from diamond.dsl.syntax.parser import parse
        >>> suggest_path(parse(Source("a", "mesh { site = 2 }"))[0], "site")
        'did you mean `mesh.site`?'
    """
    blocks = [item for item in file.items if isinstance(item, tree.Block)]
    for name in (word, SYNONYMS.get(word.lower(), word)):
        paths = []
        for block in blocks:
            form = find_block_form(block.word.text)
            is_about_axes = form is not None and form.body != "settings"
            axes = map(_key, block.statements) if is_about_axes else ()
            if name in axes or _setting_field(block, name):
                over = f"{block.over.text}." if block.over else ""
                paths.append(f"{block.word.text}.{over}{name}")
        if field_of(Train, name) and all(b.word.text != "train" for b in blocks):
            paths.append(f"train.{name}")
        if not paths and any(signature.parameter(name) for signature in OPTIMIZERS):
            paths = [f"train.optimizer.{name}"]
        if paths:
            return f"did you mean {join_words(paths[:MAX_PATHS_SHOWN])}?"
    return None
