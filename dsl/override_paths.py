"""Looks up what the path of a `--set path=value` override refers to.

Overrides edit the syntax tree before it is checked (see `overrides`), so the tree may
be invalid and constants, presets and defaults are still unresolved. These read-only
helpers resolve just enough to follow a dotted path such as `train.optimizer.lr`. They
never report errors. A `Field` is the declaration of a setting or argument.
"""

from collections.abc import Sequence

from diamond.dsl.check.presets import load_preset
from diamond.dsl.diagnostics.wording import join_words
from diamond.dsl.syntax import tree
from diamond.dsl.syntax.printer import build_node
from diamond.dsl.syntax.spans import replace_spans
from diamond.dsl.vocabulary.base.arguments import Field, find_field
from diamond.dsl.vocabulary.hardware import find_currency
from diamond.dsl.vocabulary.optax.signatures import OPTIMIZERS, find_signature
from diamond.dsl.vocabulary.queries.block_forms import find_block_form
from diamond.dsl.vocabulary.registry import find_argument
from diamond.dsl.vocabulary.scheme import LINK_FIELDS
from diamond.dsl.vocabulary.training import Train

type NamePath = tuple[tree.Name, ...]
MAX_PATHS_SHOWN = 3


def collect_constants(file: tree.File) -> dict[str, tree.Value]:
    """Returns the unevaluated value of each `let` constant, by name."""
    return {let.name.text: let.value for let in file.constants}


def get_statement_key(statement: tree.Statement) -> str | None:
    """Returns the path component that selects a statement, or None if it has none."""
    match statement:
        case tree.Setting(name):
            return name.text
        case tree.LinkSetting(axis):
            return axis.text
    return None


def list_statement_keys(statement: tree.Statement) -> list[str | None]:
    """Like `get_statement_key`, but also for a strategy, whose keys are its axes."""
    if isinstance(statement, tree.StrategySetting):
        return [axis.text for axis in statement.axes]
    return [get_statement_key(statement)]


def has_link(file: tree.File, axis: str) -> bool:
    """Whether `hardware` has a link for an axis."""
    block = file.find_block("hardware")
    links = block.select(tree.LinkSetting) if block else []
    return any(link.axis.text == axis for link in links)


def means_link(
    file: tree.File, path: Sequence[tree.Name], values: Sequence[tree.Value]
) -> bool:
    """Whether `hardware.PATH=VALUES` means a link rather than a setting of its name.

    An axis may be called `device` or `price`, and then the value tells which is meant.
    """
    key, *rest = path
    if not has_link(file, key.text):
        return False
    if rest:
        return any(field.name == rest[0].text for field in LINK_FIELDS)
    value = resolve_constant(file, values[0])
    is_bandwidth = isinstance(value, tree.Number) and not find_currency(value.unit)
    return is_bandwidth or len(values) > 1


def find_preset_value(block: tree.Block, name: tree.Name) -> tree.Value | None:
    """Returns the value of a setting in the preset that a block includes, if any."""
    includes = block.select(tree.Include)
    preset = load_preset(includes[0].name.text) if includes else None
    if preset is None:
        return None
    for setting in preset.select(tree.Setting):
        if setting.name.text == name.text:
            # The preset's spans index another file, so point at the override instead.
            return replace_spans(setting.value, name.span)
    return None


def has_unknown_preset(block: tree.Block) -> bool:
    """Returns whether a block includes a preset that does not exist."""
    return any(load_preset(x.name.text) is None for x in block.select(tree.Include)[:1])


def build_default_node(field: Field | None, name: tree.Name) -> tree.Value | None:
    """Returns a field's default as a syntax node, or None if it has no default value.

    The node gets the span of `name`, so that errors point at the override's path.
    """
    if field is None or field.is_required or field.default is None:
        return None
    return replace_spans(build_node(field.default, field), name.span)


def resolve_constant(file: tree.File, value: tree.Value | None) -> tree.Value | None:
    """Follows references to constants. Any other value is returned unchanged."""
    constants = collect_constants(file)
    # The loop is bounded because the definitions may be cyclic.
    for _ in constants:
        if isinstance(value, tree.Name) and value.text in constants:
            value = constants[value.text]
    return value


def find_written_argument(
    call: tree.Name | tree.Call, name: str
) -> tree.Setting | None:
    """Returns the argument `name` of a call, or None if the call omits it."""
    callee, arguments = tree.split_call(call)
    # An optax argument may be written under its alias, e.g. `lr` for `learning_rate`.
    signature = find_signature(callee.text)
    parameter = signature.find_parameter(name) if signature else None
    spellings = {parameter.name, parameter.alias} if parameter else {name}
    return next((x for x in arguments if x.name.text in spellings), None)


def find_setting_field(block: tree.Block, name: str) -> Field | None:
    """Returns the declaration of a block's setting, if the block has that setting."""
    # In `model mlp { ... }`, the settings are the arguments of `mlp`.
    if block.label is not None:
        return find_argument(block.label.text, name, block.word.text)
    form = find_block_form(block.word.text)
    return find_field(form.term, name) if form and form.term else None


def takes_string(file: tree.File, path: NamePath) -> bool:
    """Whether a path leads to a setting or a constant that takes a string."""
    root, *rest = path
    if not rest:
        return isinstance(collect_constants(file).get(root.text), tree.String)
    block = file.find_block(root.text)
    if block is None or len(rest) > 1:
        return False
    field = find_setting_field(block, rest[0].text)
    if field is None or field.spec.choices:
        return False
    # A setting that also takes numbers needs quotes, or `0.1` would become a string.
    return str in field.scalar_types and float not in field.scalar_types


def suggest_path(file: tree.File, word: str) -> str | None:
    """Suggests full paths that end in `word`, or returns None if there are none.

    Example:
        >>> from diamond.dsl.diagnostics.source import Source
        >>> from diamond.dsl.syntax.parser import parse
        >>> suggest_path(parse(Source("a", "mesh { site = 2 }"))[0], "site")
        'did you mean `mesh.site`?'
    """
    # Deferred, since only a faulty override needs the table.
    from diamond.dsl.foreign.lookup import find_synonym

    synonym = find_synonym(word) or word
    paths = _find_paths(file, word) or _find_paths(file, synonym)
    return f"did you mean {join_words(paths[:MAX_PATHS_SHOWN])}?" if paths else None


def _find_paths(file: tree.File, name: str) -> list[str]:
    """Returns the dotted paths of the settings and axes called `name`."""
    paths = []
    for block in file.blocks:
        form = find_block_form(block.word.text)
        is_keyed_by_axis = form is not None and form.body not in ("settings", "domains")
        keys = [key for node in block.statements for key in list_statement_keys(node)]
        if find_setting_field(block, name) or (is_keyed_by_axis and name in keys):
            paths.append(".".join([*block.path, name]))
    # The settings of `train` can be overridden even if the file omits the block.
    if find_field(Train, name) and file.find_block("train") is None:
        paths.append(f"train.{name}")
    if not paths and any(signature.find_parameter(name) for signature in OPTIMIZERS):
        paths.append(f"train.optimizer.{name}")
    return paths
