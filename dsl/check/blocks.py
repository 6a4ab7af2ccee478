"""Checks the top-level blocks of a file and adds their contents to the scheme.

The checker calls `read_block` once per block, such as `mesh { host = 4 }`, to build up
a `Scheme`. The grammar accepts any header and any statement in any block, so this
module enforces the syntax that each block's `BlockForm` declares.

Errors are added to the `Context` rather than raised. The affected part of the scheme is
recorded in `ctx.invalid_paths`, which suppresses follow-on errors about it.
"""

import re
from dataclasses import replace
from itertools import pairwise
from typing import Any

from diamond.dsl.check.auto import report_auto
from diamond.dsl.check.context import INVALID, Context, Owner, SchemePath, Target
from diamond.dsl.check.include import apply_preset_defaults
from diamond.dsl.check.messages import check_unique
from diamond.dsl.check.suggestions import suggest_owner
from diamond.dsl.check.terms import read_arguments, read_term, read_value
from diamond.dsl.diagnostics.diagnostic import Diagnostic, Label
from diamond.dsl.diagnostics.source import Span
from diamond.dsl.diagnostics.wording import did_you_mean, join_words, shorten
from diamond.dsl.legality.limits import MAX_AXES
from diamond.dsl.legality.mesh import check_added_strategy
from diamond.dsl.syntax import tree
from diamond.dsl.syntax.printer import format_node
from diamond.dsl.syntax.syntax_errors import UPLOAD_HELP
from diamond.dsl.vocabulary.base.arguments import find_field, list_fields
from diamond.dsl.vocabulary.base.constraints import find_name_violation, to_identifier
from diamond.dsl.vocabulary.hardware import Hardware
from diamond.dsl.vocabulary.queries.block_forms import (
    BLOCK_NAMES,
    SITE_BLOCK,
    BlockForm,
    find_block_form,
)
from diamond.dsl.vocabulary.scheme import (
    LINK_FIELDS,
    Axis,
    Link,
    Parallel,
    Replicas,
    Scheme,
    Shard,
)

# For each `BlockForm.body`: the allowed statement types, and their description in
# errors.
ALLOWED_STATEMENTS: dict[str, tuple[tuple[type, ...], str]] = {
    "settings": ((tree.Setting,), "settings, `name = value`"),
    "axes": ((tree.Setting,), "axes with their sizes, `site = 2`"),
    "links": ((tree.LinkSetting,), "links, `link site = 1 Gbit/s, 30 ms`"),
    "domains": ((tree.Setting,), "paths with their values, `model.width = 8 .. 64`"),
    "strategies": (
        (tree.StrategySetting, tree.ShardRule),
        'strategies, `tensor over chip`, and rules, `shard "*/kernel" (embed, mlp)`',
    ),
}
MISPLACED_HELP: dict[type, str] = {
    tree.Include: "`include` belongs in `replicas over`",
    tree.LinkSetting: "links belong in `hardware`",
    tree.StrategySetting: "strategies belong in `parallelism`",
    tree.ShardRule: "`shard` belongs in `parallelism`",
}


def read_block(block: tree.Block, scheme: Scheme, ctx: Context) -> Scheme:
    """Returns `scheme` updated with the contents of one block.

    A block that is unknown, has a malformed header or repeats an earlier block is
    reported and leaves the scheme unchanged.
    """
    word = block.word.text
    # An empty name comes from the parser's error recovery and is already reported.
    if not word:
        return scheme
    form = find_block_form(word)
    if form is None:
        advice = did_you_mean(word, BLOCK_NAMES) or suggest_owner(word)
        if word == SITE_BLOCK.word:
            advice = "move it to a file of its own, and pass that with --site-data"
        ctx.report(
            "D020",
            f"unknown block `{shorten(word)}`",
            block.word.span,
            expected=join_words(BLOCK_NAMES),
            help=advice,
        )
        return scheme
    if not check_header(block, form, ctx):
        ctx.invalid_paths.add((form.word,))
        return scheme
    header = " over ".join(f"`{name}`" for name in block.path)
    if not check_unique(header, block.over or block.word, ctx.top_level_names, ctx):
        return scheme
    # Errors about the entire block point at the last word of its header.
    ctx.spans[block.path] = (block.over or block.label or block.word).span
    report_misplaced_statements(block, form, ctx)
    return replace(scheme, **_read_body(block, form, scheme, ctx))


def _read_body(
    block: tree.Block, form: BlockForm, scheme: Scheme, ctx: Context
) -> dict[str, Any]:
    """Returns the new values of the attributes of `scheme` that a block sets."""
    if form.body == "domains":
        return {}  # `dsl.domains` reads them last, against all other blocks.
    if form.body == "axes":
        return {"mesh": _read_axes(block, ctx)}
    if form.body == "strategies":
        strategies = _read_strategies(block, ctx)
        return {"parallelism": strategies, "shards": _read_shard_rules(block, ctx)}
    settings = block.select(tree.Setting)
    if block.label is not None:
        # `model mlp { width = 8 }` is read like the call `mlp(width = 8)`.
        call = tree.Call(block.label, tuple(settings), block.span)
        target = Target(form.word, form.word, block.path)
        term = read_term(call, form.word, target, ctx, is_block=True)
        if term is INVALID:
            ctx.invalid_paths.add(block.path)
            return {}
        return {form.word: term}
    owner = Owner(form.word, block.path, ctx.spans[block.path], is_block=True)
    if form.body == "links":
        links = _read_links(block, ctx)
        settings = [setting for setting in settings if _is_hardware_setting(setting)]
        # The settings of `hardware` are stored directly on the scheme.
        values = read_arguments(settings, list_fields(Hardware), owner, ctx)
        return {"hardware": links, **values}
    if block.over is not None:
        values = read_arguments(settings, apply_preset_defaults(block, ctx), owner, ctx)
        axis = read_name(block.over, "an axis", ("replicas",), ctx)
        return {"replicas": (*scheme.replicas, Replicas(axis, **values))}
    assert form.term is not None
    values = read_arguments(settings, list_fields(form.term), owner, ctx)
    return {form.word: form.term(**values)}


def check_header(block: tree.Block, form: BlockForm, ctx: Context) -> bool:
    """Validates the words before `{`. Reports an error and returns False if invalid."""
    has_label, has_axis = block.label is not None, block.over is not None
    if has_label == (form.header == "term") and has_axis == (form.header == "axis"):
        return True
    descriptions = {"term": "a name", "axis": "`over` and an axis", "nothing": "`{`"}
    message = f"expected {descriptions[form.header]} after `{form.word}`"
    span = block.word.span
    if unexpected := block.label or block.over:
        message += f", found `{unexpected.text}`"
        span = unexpected.span
    ctx.report("D038", message, span, expected=f"a block such as `{form.example}`")
    return False


def report_misplaced_statements(
    block: tree.Block, form: BlockForm, ctx: Context
) -> None:
    """Reports each statement whose type is not allowed in this block."""
    allowed_types, expected = ALLOWED_STATEMENTS[form.body]
    for statement in block.statements:
        is_preset = isinstance(statement, tree.Include) and form.header == "axis"
        is_setting = form.body == "links" and _is_hardware_setting(statement)
        if not (isinstance(statement, allowed_types) or is_preset or is_setting):
            ctx.report(
                "D039",
                f"this statement does not belong in `{form.word}`",
                statement.span,
                expected=expected,
                help=_suggest_fix(statement, form),
            )
            ctx.invalid_paths.add(block.path)


def _is_hardware_setting(statement: tree.Statement) -> bool:
    """Whether a statement is a `hardware` setting rather than a link without `link`."""
    # A link's value is never a call, so a call indicates a setting even if its name is
    # misspelled.
    return isinstance(statement, tree.Setting) and (
        find_field(Hardware, statement.name.text) is not None
        or isinstance(statement.value, tree.Call)
    )


def _suggest_fix(statement: tree.Statement, form: BlockForm) -> str | None:
    """Suggests the right block or the right syntax for a misplaced statement."""
    match statement:
        case tree.Setting(name, tree.Name(word)) if form.body == "strategies":
            return f"write `{word} over {name.text}`"
        case tree.Setting(name, tree.Call(word)) if form.body == "strategies":
            return f"write `{word.text}(...) over {name.text}`"
        case tree.Setting(name) if form.body == "links":
            return f"write `link {name.text} = ...`"
    return MISPLACED_HELP.get(type(statement))


def _read_axes(block: tree.Block, ctx: Context) -> tuple[Axis, ...]:
    """Reads the `name = size` statements of `mesh`."""
    axes = []
    seen_names: dict[str, tree.Name] = {}
    _, size_field = list_fields(Axis)
    for statement in block.select(tree.Setting):
        name = statement.name.text
        path = ("mesh", name)
        if not check_unique(f"axis `{name}`", statement.name, seen_names, ctx):
            continue
        target = Target("mesh", name, path, f"the size of axis `{name}`")
        size = read_value(statement.value, size_field, target, ctx)
        if size is INVALID:
            ctx.invalid_paths.add(path)
            # Keep the axis declared, so that its uses are not reported as well.
            size = 1
        axes.append(Axis(read_name(statement.name, "an axis", ("mesh",), ctx), size))
    return tuple(axes)


def _read_links(block: tree.Block, ctx: Context) -> tuple[Link, ...]:
    """Reads the `link axis = bandwidth, latency` statements of `hardware`."""
    links: list[Link] = []
    seen_names: dict[str, tree.Name] = {}
    for statement in block.select(tree.LinkSetting):
        axis = statement.axis.text
        if not check_unique(f"`link {axis}`", statement.axis, seen_names, ctx):
            continue
        path = ("hardware", axis)
        ctx.spans[path] = statement.axis.span
        if error := _diagnose_link_spelling(statement):
            ctx.add(error, error.span or statement.span)
            ctx.invalid_paths.add(("hardware",))
            continue
        named = [x for x in statement.values if isinstance(x, tree.Setting)]
        unnamed = [x for x in statement.values if not isinstance(x, tree.Setting)]
        for extra in unnamed[2:]:
            ctx.report(
                "D039",
                f"`link {axis}` takes only a bandwidth, a latency and `down = ...`",
                extra.span,
                expected="a link such as `link site = 1 Gbit/s, 30 ms`",
            )
        pairs = zip(LINK_FIELDS, unnamed[:2], strict=False)
        arguments = [tree.Setting(tree.Name(f.name, x.span), x) for f, x in pairs]
        owner = Owner(f"link {axis}", path, statement.axis.span, is_block=False)
        values = read_arguments([*arguments, *named], LINK_FIELDS, owner, ctx)
        if values["bandwidth"] is INVALID:
            # Keep the link declared, so that its absence is not reported as well.
            values["bandwidth"] = 1
        name = read_name(statement.axis, "an axis", ("hardware",), ctx)
        links.append(Link(name, **values))
    return tuple(links)


def _diagnose_link_spelling(link: tree.LinkSetting) -> Diagnostic | None:
    """Recognizes `up = ...` and `1,000 Mbit/s`, which misplace the other values too."""
    for item in link.values:
        if isinstance(item, tree.Setting) and item.name.text in ("up", "upload"):
            message = f"`link {link.axis.text}` has no argument `{item.name.text}`"
            return Diagnostic("D021", message, item.name.span, help=UPLOAD_HELP)
    values = [x.value if isinstance(x, tree.Setting) else x for x in link.values]
    for left, right in pairwise(values):
        if not (isinstance(left, tree.Number) and isinstance(right, tree.Number)):
            continue
        text = f"{format_node(left)}_{format_node(right)}"
        is_adjacent = left.span.stop + 1 == right.span.start
        if is_adjacent and re.fullmatch(r"\d{1,3}_\d{3} \w+/s", text):
            span = left.span.to(right.span)
            return Diagnostic(
                "D010", "a number cannot contain `,`", span, help=f"write `{text}`"
            )
    return None


def _read_strategies(block: tree.Block, ctx: Context) -> tuple[Parallel, ...]:
    """Reads the `strategy over axis, axis` statements of `parallelism`."""
    strategies: list[Parallel] = []
    uses: dict[str, dict[str, Span]] = {}  # Where each axis is named, by strategy.
    for statement in block.select(tree.StrategySetting):
        # One axis beyond the limit is enough for the legality rules to report it.
        for axis in statement.axes[: MAX_AXES + 1]:
            earlier = uses.setdefault(axis.text, {})
            # A duplicate is discarded, but errors in its arguments are reported.
            strategy = _read_strategy(statement, axis.text, ctx)
            if finding := check_added_strategy(axis.text, [*earlier], statement.word):
                other = earlier.get(statement.word) or [*earlier.values()][-1]
                caption = (
                    "first use" if statement.word in earlier else "the other strategy"
                )
                label = Label(other, caption)
                ctx.add(finding.to_diagnostic(labels=(label,)), axis.span)
                continue
            earlier[statement.word] = axis.span
            if strategy is INVALID:
                ctx.invalid_paths.add(("parallelism", axis.text))
            else:
                name = read_name(axis, "an axis", ("parallelism",), ctx)
                strategies.append(Parallel(strategy, name))
    for name, spans in uses.items():
        # These are the paths of `timeline.locate_strategy`.
        if len(spans) > 1:
            ctx.spans["parallelism", name, "zero"] = spans.pop("zero")
        [ctx.spans["parallelism", name]] = spans.values()
    return tuple(strategies)


def _read_strategy(statement: tree.StrategySetting, axis: str, ctx: Context) -> Any:
    """Reads a statement's strategy for one of its axes.

    Like a constant, it is read at each use. Its arguments thus have a path under every
    axis, while an error or an `auto` among them still counts once.
    """
    node, target = (
        statement.strategy,
        Target("parallelism", axis, ("parallelism", axis)),
    )
    if not isinstance(node, tree.Auto):
        return read_term(node, "strategy", target, ctx)
    if statement.more_axes:
        return ctx.report(
            "D090",
            "`auto` chooses the strategy of one axis, not of several",
            node.span,
            help="give each axis an `auto` of its own, or write `zero(stage = auto)`",
        )
    target = replace(target, description=f"the strategy over `{axis}`")
    field, _ = list_fields(Parallel)
    return report_auto(node.span, field, target, ctx)


def _read_shard_rules(block: tree.Block, ctx: Context) -> tuple[Shard, ...]:
    """Reads the `shard "pattern" (dims)` statements of `parallelism`."""
    rules: list[Shard] = []
    pattern_field, _ = list_fields(Shard)
    for index, statement in enumerate(block.select(tree.ShardRule)):
        path = ("shards", str(index))
        ctx.spans[path] = statement.pattern.span
        for dim_index, name in enumerate(statement.dims):
            ctx.spans[(*path, str(dim_index))] = name.span
        dims = tuple(name.text for name in statement.dims)
        target = Target("shard", "pattern", path)
        pattern = read_value(statement.pattern, pattern_field, target, ctx)
        if pattern is INVALID:
            ctx.invalid_paths.add(path)
            # Rules are identified by index, so an invalid one needs a placeholder.
            pattern = "*"
        rules.append(Shard(pattern, dims))
    return tuple(rules)


def read_name(node: tree.Name, subject: str, path: SchemePath, ctx: Context) -> str:
    """Validates a user-chosen name and returns an identifier that is safe to use.

    An invalid name, such as a reserved word, is reported as "the name of {subject}" and
    marks `path` as invalid.
    """
    violation = find_name_violation(node.text)
    if violation:
        message = f"the name of {subject} {violation}"
        ctx.report("D009", message, node.span, expected="another name")
        ctx.invalid_paths.add(path)
    return to_identifier(node.text)
