"""Parses the `vary` block into the search space of each hyperparameter.

The block has no declarations of its own. Each end of a range and each item of a list is
put in its place as by `--set`, and the file is read again: what that reports anew is
wrong with the path or the value. Legality rules are not applied, since whether values
go together is only known once all are chosen.
"""

import contextlib
from dataclasses import replace

from diamond.dsl.check.checker import read_unchecked
from diamond.dsl.check.context import Context, ErrorLimitError
from diamond.dsl.check.messages import check_unique, describe_value
from diamond.dsl.diagnostics.diagnostic import Diagnostic, SchemeError
from diamond.dsl.diagnostics.source import Span
from diamond.dsl.diagnostics.wording import join_words
from diamond.dsl.override_paths import collect_constants, resolve_constant, suggest_path
from diamond.dsl.overrides import set_path, split_path
from diamond.dsl.syntax import tree
from diamond.dsl.syntax.printer import format_node
from diamond.dsl.vocabulary.base import units
from diamond.dsl.vocabulary.training import Call
from diamond.dsl.vocabulary.vary import Choice, Domain, Range, shorten_path

# Each value costs a reading of the file.
MAX_VALUES = 256
EXPECTED = "a range, `1e-4 .. 1e-1 log`, or a list, `[64, 128]`"
FIXED_BLOCKS = {
    "hardware": "it does not change what is learned",
    "policy": "it states limits",
    "vary": "it is the search itself",
}


def read_domains(file: tree.File, ctx: Context) -> tuple[Domain, ...]:
    """Returns the valid domains of a file, and reports the others."""
    block = file.find_block("vary")
    if block is None:
        return ()
    settings = block.select(tree.Setting)
    values = [resolve_constant(file, setting.value) for setting in settings]
    if sum(len(tree.list_children(x)) or 1 for x in values if x) > MAX_VALUES:
        message = f"`vary` has more than {MAX_VALUES} values"
        ctx.report("D190", message, block.word.span, help="use ranges for numbers")
        settings = []
    reader = _DomainReader(file, ctx)
    domains: list[Domain] = []
    seen: dict[str, tree.Name] = {}
    with contextlib.suppress(ErrorLimitError):
        for setting in settings:
            name = setting.name
            key = shorten_path(name.text)
            if check_unique(f"`{key}`", name, seen, ctx):
                ctx.spans["vary", name.text] = name.span
                try:
                    domains.append(reader.read_domain(setting))
                except SchemeError as error:
                    for diagnostic in error.diagnostics:
                        ctx.add(diagnostic, diagnostic.span or name.span)
    if len(domains) < len(block.statements):
        ctx.invalid_paths.add(("vary",))
    return tuple(domains)


class _DomainReader:
    """Tries values in a copy of the file that has no `vary` block.

    A line that is no domain raises a `SchemeError`.
    """

    def __init__(self, file: tree.File, ctx: Context) -> None:
        others = [
            item
            for item in file.items
            if isinstance(item, tree.Let) or item.word.text != "vary"
        ]
        self.file, self.ctx = replace(file, items=tuple(others)), ctx
        self.constants = collect_constants(file)
        self.scheme, plain = read_unchecked(self.file)
        self.known = {(d.code, d.span) for d in plain.diagnostics}

    def read_domain(self, setting: tree.Setting) -> Domain:
        name = setting.name
        path = split_path(name.text, name.span.start)
        if len(path) == 1:
            raise self.explain_undotted(name)
        if reason := FIXED_BLOCKS.get(path[0].text):
            raise _make_error(f"`{path[0].text}` cannot vary: {reason}", path[0].span)
        node = resolve_constant(self.file, setting.value) or setting.value
        if isinstance(node, tree.Range):
            return self.read_range(name, node)
        if isinstance(node, tree.List):
            return self.read_choice(name, node)
        message = f"`{name.text}` cannot vary over {describe_value(node)}"
        raise _make_error(message, setting.value.span, expected=EXPECTED)

    def read_choice(self, name: tree.Name, node: tree.List) -> Choice:
        if not node.items:
            raise _make_error("this list is empty", node.span, expected=EXPECTED)
        self.check_values(name, node.items)
        texts = [format_node(self.inline(item)) for item in node.items]
        return Choice(name.text, tuple(dict.fromkeys(texts)))

    def read_range(self, name: tree.Name, node: tree.Range) -> Range:
        low, high = (resolve_constant(self.file, end) for end in (node.low, node.high))
        if not isinstance(low, tree.Number) or not isinstance(high, tree.Number):
            end = node.high if isinstance(low, tree.Number) else node.low
            message = f"a range cannot end at {describe_value(end)}"
            help_text = "list other values than numbers in brackets: `[a, b]`"
            raise _make_error(message, end.span, expected="a number", help=help_text)
        if _measure_unit(low.unit) != _measure_unit(high.unit):
            message = "the ends of this range have different units"
            raise _make_error(message, node.span, help="write the same after both")
        if low.value == high.value:
            help_text = f"write `[{format_node(low)}]`"
            raise _make_error("this range has one value", node.span, help=help_text)
        if low.value > high.value:
            swapped = format_node(replace(node, low=node.high, high=node.low))
            raise _make_error(
                "this range is empty", node.span, help=f"write `{swapped}`"
            )
        if node.is_log and low.value <= 0:
            message = f"a `log` range cannot start at {format_node(low)}"
            help_text = "start above 0, or remove `log`"
            raise _make_error(message, node.low.span, help=help_text)
        self.check_values(name, (node.low, node.high))
        # The setting takes only whole numbers if it refuses one that lies in between.
        inside = replace(low, value=low.value + min(0.5, (high.value - low.value) / 2))
        is_whole = _has_error(self.try_value(name, inside))
        has_fraction = bool(low.value % 1 or high.value % 1)
        # Epochs may be fractions, but a range between whole ones has only whole ones.
        is_whole |= high.unit in ("epoch", "epochs") and not has_fraction
        if is_whole and has_fraction:
            message = f"`{name.text}` does not take every number of this range"
            raise _make_error(message, node.span, help="list the values in brackets")
        kind = int if is_whole else float
        return Range(
            name.text, kind(low.value), kind(high.value), node.is_log, high.unit
        )

    def check_values(self, name: tree.Name, values: tuple[tree.Value, ...]) -> None:
        """Raises the errors of values at a path, or else reports their warnings."""
        found = [d for value in values for d in self.try_value(name, value)]
        if _has_error(found):
            raise SchemeError(tuple(found))
        for warning in found:
            self.ctx.add(warning, warning.span or name.span)
        self.warn_of_lost_schedule(name, values)

    def try_value(self, name: tree.Name, value: tree.Value) -> list[Diagnostic]:
        path = split_path(name.text, name.span.start)
        try:
            found = read_unchecked(set_path(self.file, path, value))[1]
        except SchemeError as error:
            return list(error.diagnostics)
        # A constant whose only use has been replaced is no fault of the file.
        new = (d for d in found.diagnostics if (d.code, d.span) not in self.known)
        return [d for d in new if d.code != "D060"]

    def warn_of_lost_schedule(
        self, name: tree.Name, values: tuple[tree.Value, ...]
    ) -> None:
        rate = dict(self.scheme.train.optimizer.arguments).get("learning_rate")
        is_rate = shorten_path(name.text) == "train.optimizer.lr"
        nodes = [resolve_constant(self.file, value) for value in values]
        is_constant = all(isinstance(node, tree.Number) for node in nodes)
        if is_rate and is_constant and isinstance(rate, Call) and rate.arguments:
            self.ctx.report(
                "D191",
                f"these rates replace the schedule `{rate.name}` by a constant",
                name.span,
                help=f"to keep it, vary `{name.text}.{rate.arguments[0][0]}`",
                severity="warning",
            )

    def explain_undotted(self, name: tree.Name) -> SchemeError:
        # A stored scheme has no constants, so only their uses can be named. An `auto`
        # in the place of the constant finds those.
        try:
            opened = set_path(self.file, (name,), tree.Auto(name.span))
        except SchemeError:
            help_text = suggest_path(self.file, name.text)
        else:
            holes = read_unchecked(opened)[1].holes
            uses = [shorten_path(hole.path) for hole in holes if hole.span == name.span]
            help_text = f"vary what uses it: {join_words(uses)}" if uses else None
        return _make_error(
            f"`{name.text}` is not the path of a setting",
            name.span,
            expected="a path as for `--set`, such as `train.optimizer.lr`",
            help=help_text,
        )

    def inline(self, node: tree.Value, outer: tuple[str, ...] = ()) -> tree.Value:
        """Returns a valid value with its constants written out."""
        match node:
            case tree.Name(text) if text in self.constants and text not in outer:
                return self.inline(self.constants[text], (*outer, text))
            case tree.Call(arguments=arguments):
                new = [replace(a, value=self.inline(a.value, outer)) for a in arguments]
                return replace(node, arguments=tuple(new))
            case tree.List(items):
                return replace(node, items=tuple(self.inline(x, outer) for x in items))
        return node


def _make_error(
    message: str, span: Span, *, expected: str | None = None, help: str | None = None
) -> SchemeError:
    return SchemeError((Diagnostic("D190", message, span, expected, help),))


def _measure_unit(unit: str | None) -> object:
    """Returns what the spellings of one unit share. A bare number counts steps."""
    quantity = units.QUANTITY_BY_UNIT.get(unit or "steps")
    return (quantity, units.UNITS[quantity][unit or "steps"]) if quantity else unit


def _has_error(diagnostics: list[Diagnostic]) -> bool:
    return any(diagnostic.severity == "error" for diagnostic in diagnostics)
