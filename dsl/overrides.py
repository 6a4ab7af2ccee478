"""Applies `--set path=value` overrides to the syntax tree of a `.diamond` file.

    train.steps=100                              a setting
    train.optimizer.lr=1e-3                      an argument of a call
    replicas.site.consistency.every=10           an argument in `replicas over site`
    replicas.site=diloco                         a preset, in place of all but `clients`
    mesh.site=4    hardware.site=1 Gbit/s, 5 ms  an axis size, a network link
    parallelism.chip=zero(stage = 2)             a strategy, or `replicas` for none
    parallelism.chip.stage=2                     an argument, for all axes of a `zero`
    vary.model.width=64 .. 512                   a line of `vary`
    rate=0.1                                     a `let` constant
    data.files=corpus/*.txt                      a string, with or without quotes

`load` applies overrides between parsing and checking, so the checker treats them like
the rest of the file: an override can use constants or fix an error in the file, and an
invalid value gets a diagnostic that points into the override.
"""

import re
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import NoReturn, cast

from diamond.dsl.check.messages import describe_value
from diamond.dsl.diagnostics.diagnostic import Diagnostic, SchemeError
from diamond.dsl.diagnostics.source import Span
from diamond.dsl.diagnostics.wording import did_you_mean, find_nearest, join_words
from diamond.dsl.override_paths import (
    NamePath,
    build_default_node,
    collect_constants,
    find_preset_value,
    find_setting_field,
    find_written_argument,
    get_statement_key,
    has_link,
    has_unknown_preset,
    list_statement_keys,
    means_link,
    resolve_constant,
    suggest_path,
    takes_string,
)
from diamond.dsl.syntax import tree
from diamond.dsl.syntax.parser import parse_statement
from diamond.dsl.vocabulary.base.arguments import find_field
from diamond.dsl.vocabulary.hardware import Hardware
from diamond.dsl.vocabulary.queries.block_forms import (
    BLOCK_NAMES,
    BlockForm,
    find_block_form,
)
from diamond.dsl.vocabulary.queries.roles import may_share_axis
from diamond.dsl.vocabulary.queries.site_hardware import COORDINATOR
from diamond.dsl.vocabulary.registry import find_argument
from diamond.dsl.vocabulary.scheme import LINK_FIELDS

DOTTED_PATH = re.compile(r"\s*[A-Za-z_]\w*(?:\.[A-Za-z_]\w*)*\s*", re.ASCII)
STRING_LITERAL = re.compile(r'"[^"]*"')
# Shells strip quotes, so strings without these characters are accepted unquoted.
UNQUOTED_STRING = re.compile(r"""[^\s"';#()]+""")
# Characters that would end the statement, and so allow a second one to be injected.
SEPARATOR = re.compile(r"[;\r\n#]")
# In place of a strategy: the axis gets plain replicas.
REPLICAS = "replicas"
NOT_ONE_VALUE = "an override must set exactly one value"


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
    path_text, equals_sign, value_text = text.partition("=")
    if not equals_sign or not DOTTED_PATH.fullmatch(path_text):
        raise _make_syntax_error(
            "this override is not of the form `path=value`",
            Span(start, start + len(path_text)),
            "an override such as `train.steps=100` or "
            "`replicas.site.consistency.every=10`",
        )
    path = split_path(path_text, start)
    values = _parse_values(file, path, value_text, start + len(path_text) + 1)
    return set_path(file, path, *values)


def read_path(text: str) -> str:
    """Returns the path that an override sets, as it is written.

    Example:
        >>> read_path("train.steps = 20")
        'train.steps'
    """
    return text.partition("=")[0].strip()


def sets_preset(text: str) -> bool:
    """Returns whether an override replaces a block, as `replicas.site=diloco` does."""
    return re.fullmatch(rf"{REPLICAS}\.\w+", read_path(text)) is not None


def split_path(text: str, start: int) -> NamePath:
    """Returns the names of a dotted path whose text begins at the offset `start`."""
    return tuple(
        tree.Name(match[0], Span(start + match.start(), start + match.end()))
        for match in re.finditer(r"\w+", text)
    )


def set_path(file: tree.File, path: NamePath, *values: tree.Value) -> tree.File:
    """Like `apply_override`, for a parsed path and value. A link has several values."""
    if len(path) == 1:
        return _set_constant(file, path[0], values[0])
    if path[0].text == "vary":
        return _set_domain(file, path, values[0])
    return _set_in_block(file, path, values)


def _parse_values(
    file: tree.File, path: NamePath, text: str, start: int
) -> tuple[tree.Value, ...]:
    """Parses the text after `=` into one value, or several for a network link."""
    stripped = text.strip()
    if UNQUOTED_STRING.fullmatch(stripped) and takes_string(file, path):
        offset = start + text.index(stripped)
        span = Span(offset, offset + len(stripped))
        if stripped in collect_constants(file):
            return (tree.Name(stripped, span),)
        return (tree.String(stripped, span),)
    stop = start + len(text)
    # Blank out string literals, which may contain separators, keeping the offsets.
    masked = STRING_LITERAL.sub(lambda match: " " * len(match[0]), text)
    separator = SEPARATOR.search(masked)
    if separator or not stripped:
        offset = start + (separator.start() if separator else 0)
        raise _make_syntax_error(NOT_ONE_VALUE, Span(offset, offset + 1), "one value")
    # The grammar only accepts statements, so wrap the value in one. Only a `link`
    # statement takes comma-separated values.
    is_in_hardware = len(path) == 2 and path[0].text == "hardware"
    is_link = is_in_hardware and (
        not find_field(Hardware, path[1].text) or has_link(file, path[1].text)
    )
    prefix, suffix = ("hardware { link it = ", " }") if is_link else ("let it = ", "")
    statement, errors = parse_statement(
        text.rstrip() + suffix, prefix, start, source_kind="override"
    )
    if errors:
        raise SchemeError(tuple(_clamp_span(error, start, stop) for error in errors))
    match statement:
        case tree.Let(value=value):
            return (value,)
        case tree.Block(statements=(tree.LinkSetting(values=values),)):
            # Only a link reads more than the first of these, which is never named.
            return cast(tuple[tree.Value, ...], values)
    raise _make_syntax_error(NOT_ONE_VALUE, Span(start, stop), "one value")


def _clamp_span(error: Diagnostic, start: int, stop: int) -> Diagnostic:
    """Clamps an error's span to the override, excluding the wrapper statement."""
    span = error.span or Span(start, start)
    clamped_start = min(max(span.start, start), stop)
    clamped_stop = min(max(span.stop, clamped_start), stop)
    return replace(error, span=Span(clamped_start, clamped_stop))


def _make_syntax_error(message: str, span: Span, expected: str) -> SchemeError:
    return SchemeError((Diagnostic("D070", message, span, expected),))


def _reject_path(
    message: str, name: tree.Name, choices: Iterable[str] = (), help: str | None = None
) -> NoReturn:
    """Raises an error about a path component, suggesting one of the `choices`."""
    choices = list(choices)
    # Deferred, since only a faulty override needs the table.
    from diamond.dsl.foreign.lookup import find_synonym

    help_text = did_you_mean(find_synonym(name.text, choices) or name.text, choices)
    help_text = help_text or help
    expected = join_words(choices) or None
    raise SchemeError((Diagnostic("D071", message, name.span, expected, help_text),))


def _set_constant(file: tree.File, name: tree.Name, value: tree.Value) -> tree.File:
    """Replaces the value of an existing `let` constant."""
    constants = collect_constants(file)
    if name.text not in constants:
        message = f"unknown constant `{name.text}`"
        if suggestion := suggest_path(file, name.text):
            if nearest := find_nearest(name.text, constants):
                suggestion = f"did you mean `{nearest}`? Otherwise, {suggestion}"
            _reject_path(message, name, help=suggestion)
        help_text = "use a dotted path for a setting, e.g. `train.steps` or `mesh.site`"
        _reject_path(message, name, constants, help_text)
    items = file.items
    for let in file.constants:
        if let.name.text == name.text:
            items = _replace_node(items, let, replace(let, value=value))
    return replace(file, items=items)


def _set_domain(file: tree.File, path: NamePath, value: tree.Value) -> tree.File:
    """Replaces or adds a line of `vary`, whose key is the rest of the path."""
    word, *rest = path
    key = tree.Name(".".join(n.text for n in rest), rest[0].span.to(rest[-1].span))
    old_block = file.find_block("vary")
    block = old_block or tree.Block(word, None, None, (), word.span)
    old = next((s for s in block.statements if get_statement_key(s) == key.text), None)
    new = tree.Setting(key, value, key.span.to(value.span))
    block = replace(block, statements=_replace_node(block.statements, old, new))
    return replace(file, items=_replace_node(file.items, old_block, block))


def _set_in_block(
    file: tree.File, path: NamePath, values: tuple[tree.Value, ...]
) -> tree.File:
    """Sets a setting, axis size, link or strategy in the block named by `path[0]`."""
    word, *rest = path
    form = find_block_form(word.text)
    if form is None:
        _reject_path(f"unknown block `{word.text}`", word, BLOCK_NAMES)
    # `replicas` blocks are told apart by their axis, which comes next in the path.
    # Iterate in reverse so that the first of two duplicates wins, as in the checker.
    axis = rest.pop(0) if form.header == "axis" else None
    blocks = {block.path: block for block in reversed(file.blocks)}
    old_block = blocks.get((word.text, axis.text) if axis else (word.text,))
    if old_block is not None:
        block = old_block
    elif axis is not None:
        axes = [block.over.text for block in blocks.values() if block.over]
        _reject_path(f"the scheme has no `replicas over {axis.text}`", axis, axes)
    elif form.term and form.body in ("settings", "links"):
        # All settings have defaults, so a missing block can simply be created.
        block = tree.Block(word, label=None, over=None, statements=(), span=word.span)
    else:
        _reject_path(f"the scheme has no `{form.word}` block", word)
    if axis is not None and (not rest or rest[0].text in ("include", "preset")):
        preset = values[0]
        if rest or not isinstance(preset, tree.Name):
            _reject_path(
                f"`replicas.{axis.text}` takes one of its settings, or a preset's name",
                path[-1],
                help=f"write a preset as in `replicas.{axis.text}=diloco`",
            )
        # Any setting that stayed would take precedence, and silently change the method.
        # `clients` does stay, since it is part of the data that methods are tried on.
        settings = (x for x in block.statements if isinstance(x, tree.Setting))
        kept = [x for x in settings if x.name.text == "clients"]
        include = tree.Include(preset, preset.span)
        new_block = replace(block, statements=(include, *kept))
        return replace(file, items=_replace_node(file.items, old_block, new_block))
    if form.body == "strategies":
        new_block = _set_strategy(file, block, rest, values[0])
    else:
        new_block = _set_statement(file, block, form, rest, values)
    file = replace(file, items=_replace_node(file.items, old_block, new_block))
    is_strategy = form.body == "strategies" and len(rest) == 1
    if is_strategy and isinstance(values[0], tree.Name) and values[0].text == REPLICAS:
        return replace_strategy_by_replicas(file, values[0].span)
    return file


def replace_strategy_by_replicas(file: tree.File, span: Span) -> tree.File:
    """Swaps the statement whose strategy is at `span` for `replicas over AXIS { }`."""
    items: list[tree.Let | tree.Block] = []
    for item in file.items:
        items.append(item)
        if not isinstance(item, tree.Block):
            continue
        for old in item.select(tree.StrategySetting):
            if old.strategy.span == span:
                others = tuple(node for node in item.statements if node is not old)
                items[-1] = replace(item, statements=others)
                items.append(
                    tree.Block(tree.Name(REPLICAS, span), None, old.axis, (), span)
                )
    return replace(file, items=tuple(items))


def _set_strategy(
    file: tree.File, block: tree.Block, path: Sequence[tree.Name], value: tree.Value
) -> tree.Block:
    """Edits the strategy over the axis `path[0]`, or the argument that follows it."""
    key, *rest = path
    statements = block.select(tree.StrategySetting)
    holders = [x for x in statements if key.text in list_statement_keys(x)]
    if not holders:
        names = dict.fromkeys(axis.text for x in statements for axis in x.axes)
        _reject_path(f"the scheme has no strategy over `{key.text}`", key, names)
    # The two strategies of a shared axis have no argument in common.
    argument = rest[0].text if rest else ""
    owners = (x for x in holders if find_argument(x.word, argument, "strategy"))
    old = next(owners, holders[0])
    strategy = _set_in_value(file, old.strategy, rest, value, "strategy")
    if not isinstance(strategy, tree.Name | tree.Call | tree.Auto):
        _reject_path("a strategy must be a name or a call", key)
    word = replace(old, strategy=strategy).word
    if same := next((x for x in holders if x.word == word), None):
        new = replace(same, strategy=strategy)
        return replace(block, statements=_replace_node(block.statements, same, new))
    # Another strategy takes this axis alone. A `zero` that shares it stays if it can.
    leaving = [x for x in holders if not may_share_axis([x.word, word])]
    if len(holders) == 1 or not leaving:
        leaving = holders
    edited: list[tree.Statement] = []
    for node in block.statements:
        if not (isinstance(node, tree.StrategySetting) and node in leaving):
            edited.append(node)
            continue
        if others := [axis for axis in node.axes if axis.text != key.text]:
            edited.append(replace(node, axis=others[0], more_axes=tuple(others[1:])))
        if node is leaving[0]:
            axis = next(axis for axis in node.axes if axis.text == key.text)
            edited.append(tree.StrategySetting(strategy, axis, node.span))
    return replace(block, statements=tuple(edited))


def _set_statement(
    file: tree.File,
    block: tree.Block,
    form: BlockForm,
    path: Sequence[tree.Name],
    values: tuple[tree.Value, ...],
) -> tree.Block:
    """Edits the statement named by `path[0]`. The rest selects a part of its value."""
    key, *rest = path
    statements = {get_statement_key(node): node for node in reversed(block.statements)}
    if form.body == "links" and find_field(Hardware, key.text):
        kind = tree.LinkSetting if means_link(file, path, values) else tree.Setting
        nodes = reversed(block.select(kind))
        statements = {get_statement_key(node): node for node in nodes}
    old = statements.get(key.text)
    field = find_setting_field(block, key.text)
    family = field.spec.family if field else None
    new: tree.Statement
    if isinstance(old, tree.LinkSetting):
        new = _set_in_link(old, rest, values)
    elif isinstance(old, tree.Setting):
        value = _set_in_value(file, old.value, rest, values[0], family)
        new = replace(old, value=value)
    elif field is not None and rest and has_unknown_preset(block):
        # The checker rejects the preset, without which the argument has no term.
        return block
    elif field is not None or form.body == "settings":
        # The file omits this setting, so start from its effective value.
        default = find_preset_value(block, key) or build_default_node(field, key)
        value = _set_in_value(file, default, rest, values[0], family)
        new = tree.Setting(key, value, key.span.to(value.span))
    elif form.body == "links" and not rest and _can_have_link(file, key.text):
        new = tree.LinkSetting(key, values, key.span.to(values[-1].span))
    else:
        # An override may add a setting or a whole link, but no axis.
        nouns = {"axes": "axis", "links": "link"}
        message = f"the scheme has no {nouns[form.body]} `{key.text}`"
        _reject_path(message, key, [name for name in statements if name])
    return replace(block, statements=_replace_node(block.statements, old, new))


def _can_have_link(file: tree.File, name: str) -> bool:
    mesh = file.find_block("mesh")
    axes = map(get_statement_key, mesh.statements if mesh else ())
    return name == COORDINATOR or name in axes


def _set_in_link(
    link: tree.LinkSetting, path: Sequence[tree.Name], values: tuple[tree.Value, ...]
) -> tree.LinkSetting:
    """Replaces the value of a link that `path` names, or all if `path` is empty."""
    if not path:
        return replace(link, values=values)
    names, key = [field.name for field in LINK_FIELDS], path[0]
    if len(path) > 1 or key.text not in names:
        _reject_path(f"a link has no `{path[-1].text}`", path[-1], names)
    named = {x.name.text: x for x in link.values if isinstance(x, tree.Setting)}
    unnamed = [x for x in link.values if not isinstance(x, tree.Setting)]
    if (index := names.index(key.text)) < len(unnamed):
        unnamed[index] = values[0]
    else:
        named[key.text] = tree.Setting(key, values[0], key.span.to(values[0].span))
    return replace(link, values=(*unnamed, *named.values()))


def _replace_node[T](nodes: tuple[T, ...], old: T | None, new: T) -> tuple[T, ...]:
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
    old = resolve_constant(file, old)
    if isinstance(old, tree.Schedule):
        index = _find_phase_index(file, old, path[0], family)
        phases = list(old.phases)
        value, length = phases[index]
        phases[index] = (_set_in_value(file, value, path, new, family), length)
        return replace(old, phases=tuple(phases))
    name, *rest = path
    if not isinstance(old, tree.Name | tree.Call):
        description = describe_value(old) if old else "a missing value"
        help_text = f"end the path before `.{name.text}`" if old else None
        message = f"{description} has no argument `{name.text}`"
        _reject_path(message, name, help=help_text)
    callee, arguments = tree.split_call(old)
    field = find_argument(callee.text, name.text, family)
    argument_family = field.spec.family if field else None
    existing = find_written_argument(old, name.text)
    current = existing.value if existing else build_default_node(field, name)
    value = _set_in_value(file, current, rest, new, argument_family)
    key = existing.name if existing else name
    argument = tree.Setting(key, value, name.span)
    return tree.Call(callee, _replace_node(arguments, existing, argument), old.span)


def _find_phase_index(
    file: tree.File, schedule: tree.Schedule, name: tree.Name, family: str | None
) -> int:
    """Returns the index of the phase whose term takes the argument `name`."""
    indices = []
    for index, (value, _) in enumerate(schedule.phases):
        term = resolve_constant(file, value)
        if not isinstance(term, tree.Name | tree.Call):
            continue
        callee, _ = tree.split_call(term)
        if find_argument(callee.text, name.text, family):
            indices.append(index)
    # The path does not select a phase, so exactly one must have this argument.
    if len(indices) != 1:
        subject = f"{len(indices)} phases" if indices else "no phase"
        message = f"{subject} of the schedule can take `{name.text}`"
        _reject_path(message, name, help="override the entire schedule instead")
    return indices[0]
