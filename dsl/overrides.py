"""Applies `--set path=value` overrides to the syntax tree of a `.diamond` file.

    train.steps=100                              a setting
    train.optimizer.lr=1e-3                      an argument of a call
    replicas.site.consistency.every=10           an argument in `replicas over site`
    mesh.site=4    hardware.site=1 Gbit/s, 5 ms  an axis size, a network link
    rate=0.1                                     a `let` constant
    data.files=corpus/*.txt                      a string, with or without quotes

`load` applies overrides between parsing and checking, so the checker treats them like
the rest of the file: an override can use constants or fix an error in the file, and an
invalid value gets a diagnostic that points into the override.
"""

import re
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import NoReturn, TypeVar

from diamond.dsl.check.messages import describe_value, split_term
from diamond.dsl.diagnostics.diagnostic import Diagnostic, SchemeError
from diamond.dsl.diagnostics.source import Span
from diamond.dsl.diagnostics.wording import did_you_mean, join_words
from diamond.dsl.override_paths import (
    NamePath,
    build_default_node,
    collect_constants,
    find_argument_field,
    find_preset_value,
    find_setting_field,
    resolve_constant,
    statement_key,
    suggest_path,
    takes_string,
)
from diamond.dsl.syntax import tree
from diamond.dsl.syntax.parser import parse_statement
from diamond.dsl.vocabulary.arguments import field_of, fields_of
from diamond.dsl.vocabulary.hardware import Hardware
from diamond.dsl.vocabulary.optax.signatures import find_signature
from diamond.dsl.vocabulary.scheme import Link
from diamond.dsl.vocabulary.tables import BLOCKS, find_block_form

T = TypeVar("T")
PATH = re.compile(r"\s*[A-Za-z_]\w*(?:\.[A-Za-z_]\w*)*\s*", re.ASCII)
STRING = re.compile(r'"[^"]*"')
# Shells strip quotes, so strings without these characters are accepted unquoted.
UNQUOTED = re.compile(r"""[^\s"';#()]+""")
# Characters that would end the statement, and so allow a second one to be injected.
SEPARATOR = re.compile(r"[;\r\n#]")


def apply_override(file: tree.File, text: str, start: int) -> tree.File:
    """Returns a syntax tree with one override applied.

    Args:
        file: The tree to edit. It is not modified.
        text: The override, of the form `path=value`.
        start: Offset added to the spans of the new nodes; see `load.SourceMap`.

    Raises:
        SchemeError: If `text` is malformed or its path does not exist. The value's type
            and range are left to the checker.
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
    values = _parse_values(file, path, value, start + len(path_text) + 1)
    if len(path) == 1:
        return _set_constant(file, path[0], values[0])
    return _set_in_block(file, path, values)


def _parse_values(
    file: tree.File, path: NamePath, text: str, start: int
) -> tuple[tree.Value, ...]:
    """Parses the text after `=` into one value, or several for a network link."""
    stripped = text.strip()
    if UNQUOTED.fullmatch(stripped) and takes_string(file, path):
        first = start + text.index(stripped)
        span = Span(first, first + len(stripped))
        node_cls = tree.Name if stripped in collect_constants(file) else tree.String
        return (node_cls(stripped, span),)
    stop = start + len(text)
    # Blank out string literals, which may contain separators, keeping the offsets.
    separator = SEPARATOR.search(STRING.sub(lambda match: " " * len(match[0]), text))
    if separator or not stripped:
        first = start + (separator.start() if separator else 0)
        raise _single_value_error(Span(first, first + 1))
    # The grammar only accepts statements, so wrap the value in one. Only a `link`
    # statement takes comma-separated values.
    is_link = len(path) == 2 and path[0].text == "hardware"
    is_link = is_link and not field_of(Hardware, path[1].text)
    prefix, suffix = ("hardware { link it = ", " }") if is_link else ("let it = ", "")
    item, errors = parse_statement(
        text.rstrip() + suffix, prefix, start, noun="override"
    )
    if errors:
        raise SchemeError(tuple(_clamp_span(error, start, stop) for error in errors))
    match item:
        case tree.Let(value=value):
            return (value,)
        case tree.Block(statements=(tree.LinkSetting(values=values),)):
            return values
    raise _single_value_error(Span(start, stop))


def _clamp_span(error: Diagnostic, start: int, stop: int) -> Diagnostic:
    """Clamps an error's span to the override, excluding the wrapper statement."""
    span = error.span or Span(start, start)
    first = min(max(span.start, start), stop)
    return replace(error, span=Span(first, max(first, min(span.stop, stop))))


def _single_value_error(span: Span) -> SchemeError:
    message = "an override sets one value"
    return SchemeError((Diagnostic("D070", message, span, "one value"),))


def _reject_path(
    message: str, name: tree.Name, names: Iterable[str] = (), help: str | None = None
) -> NoReturn:
    """Raises an error about a path component, suggesting one of the valid `names`."""
    names = list(names)
    help_text = did_you_mean(name.text, names) or help
    expected = join_words(names) or None
    raise SchemeError((Diagnostic("D071", message, name.span, expected, help_text),))


def _set_constant(file: tree.File, name: tree.Name, value: tree.Value) -> tree.File:
    """Replaces the value of an existing `let` constant."""
    constants = collect_constants(file)
    if name.text not in constants:
        paths = "a setting has a path, such as `train.steps` or `mesh.site`"
        suggestion = suggest_path(file, name.text)
        message = f"there is no constant `{name.text}` to set"
        _reject_path(
            message, name, () if suggestion else constants, suggestion or paths
        )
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
    """Sets a setting, axis size, link or strategy in the block named by `path[0]`."""
    # Find the block. If the file has duplicates, the first wins, as in the checker.
    word, *rest = path
    form = find_block_form(word.text)
    if form is None:
        _reject_path(f"there is no block `{word.text}`", word, [f.word for f in BLOCKS])
    blocks = {
        item.over.text if item.over else "": item
        for item in reversed(file.blocks)
        if item.word.text == form.word
    }
    axis = rest.pop(0) if form.head == "axis" else None
    block = blocks.get(axis.text if axis else "")
    if block is None:
        if axis:
            message = f"there is no `replicas over {axis.text}` to set"
            _reject_path(message, axis, blocks)
        is_setting = form.term is not None and field_of(form.term, rest[0].text)
        if form.head == "term" or not (form.body == "settings" or is_setting):
            _reject_path(f"the scheme has no `{form.word}` block to set", word)
        # All settings have defaults, so a missing block can simply be created.
        block = tree.Block(word, None, None, (), word.span)
        file = replace(file, items=(*file.items, block))
    if not rest:
        _reject_path(f"`{word.text}` is a block: set one of its settings", path[-1])
    # Find the statement. An override may add a setting, but not an axis, a link or a
    # strategy.
    key, *rest = rest
    statements = {statement_key(s): s for s in reversed(block.statements)}
    old = statements.get(key.text)
    descriptions = {
        "axes": f"axis `{key.text}`",
        "links": f"`link {key.text}`",
        "strategies": f"strategy over `{key.text}`",
    }
    field = find_setting_field(block, key.text)
    if old is None and field is None and form.body in descriptions:
        message = f"there is no {descriptions[form.body]} to set"
        _reject_path(message, key, filter(None, statements))
    # Build the replacement. The rest of the path selects a part of the old value.
    new: tree.Statement
    match old:
        case tree.LinkSetting():
            parts = [field.name for field in fields_of(Link) if field.name != "axis"]
            if rest and (len(rest) > 1 or rest[0].text not in parts):
                _reject_path(f"a link has no `{rest[-1].text}`", rest[-1], parts)
            if rest:
                index = parts.index(rest[0].text)
                values = (*old.values[:index], *values, *old.values[index + 1 :])
            new = replace(old, values=values)
        case tree.StrategySetting():
            strategy = _set_in_value(file, old.strategy, rest, values[0], "strategy")
            if not isinstance(strategy, tree.Name | tree.CallNode):
                _reject_path("a strategy is a word or a call", key)
            new = replace(old, strategy=strategy)
        case _:
            family = field.spec.family if field else None
            if isinstance(old, tree.Setting):
                updated = _set_in_value(file, old.value, rest, values[0], family)
                new = replace(old, value=updated)
            else:
                # The file omits this setting, so start from its effective value.
                current = find_preset_value(block, key) or build_default_node(
                    field, key
                )
                updated = _set_in_value(file, current, rest, values[0], family)
                new = tree.Setting(key, updated, key.span.to(updated.span))
    new_block = replace(block, statements=_replace_node(block.statements, old, new))
    return replace(file, items=_replace_node(file.items, block, new_block))


def _replace_node(nodes: tuple[T, ...], old: T | None, new: T) -> tuple[T, ...]:
    """Substitutes `new` for `old` (by identity), or appends `new` if `old` is None."""
    if old is None:
        return (*nodes, new)
    return tuple(new if node is old else node for node in nodes)


def _set_in_value(
    file: tree.File,
    old: tree.Value | None,
    path: Sequence[tree.Name],
    new: tree.Value,
    family: str | None,
) -> tree.Value:
    """Returns `old` with the nested argument at `path` set to `new`.

    Args:
        file: The enclosing tree, for resolving constants.
        old: The value as written, or its default. None if there is neither.
        path: Argument names from the outermost call inwards. If empty, `new` replaces
            the entire value.
        new: The value to assign.
        family: Vocabulary table that declares the call in `old`, e.g. `"consistency"`.
            None for plain values.
    """
    if not path:
        return new
    name, *rest = path
    old = resolve_constant(file, old)
    if isinstance(old, tree.ScheduleNode):
        # The path does not select a phase, so exactly one must have this argument.
        values = [resolve_constant(file, value) for value, _ in old.phases]
        candidates = [
            index
            for index, value in enumerate(values)
            if isinstance(value, tree.Name | tree.CallNode)
            and find_argument_field(split_term(value)[0].text, name.text, family)
        ]
        if len(candidates) != 1:
            count = f"{len(candidates)} phases" if candidates else "no phase"
            message = f"{count} of the schedule can take `{name.text}`"
            _reject_path(message, name, help="set the whole value")
        [index] = candidates
        phases = list(old.phases)
        edited = _set_in_value(file, values[index], path, new, family)
        phases[index] = (edited, phases[index][1])
        return replace(old, phases=tuple(phases))
    if not isinstance(old, tree.Name | tree.CallNode):
        description = describe_value(old) if old else "a missing value"
        _reject_path(f"{description} has no argument `{name.text}` to set", name)
    word, arguments = split_term(old)
    # An optax argument may be written under its alias, e.g. `lr` for `learning_rate`.
    signature = find_signature(word.text)
    parameter = signature.parameter(name.text) if signature else None
    names = {parameter.name, parameter.alias} if parameter else {name.text}
    field = find_argument_field(word.text, name.text, family)
    argument_family = field.spec.family if field else None
    existing = next((a for a in arguments if a.name.text in names), None)
    if existing:
        value = _set_in_value(file, existing.value, rest, new, argument_family)
        argument = replace(existing, value=value)
    else:
        value = _set_in_value(
            file, build_default_node(field, name), rest, new, argument_family
        )
        argument = tree.Setting(name, value, name.span.to(new.span))
    return tree.CallNode(word, _replace_node(arguments, existing, argument), old.span)
