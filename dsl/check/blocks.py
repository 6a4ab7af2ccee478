"""Reading blocks: their heads, settings, axes, links and strategies."""

from collections.abc import Sequence
from dataclasses import replace

from diamond.dsl.check.context import UNREADABLE, Context, SchemePath, Unreadable, Where
from diamond.dsl.check.include import fields_with_preset
from diamond.dsl.check.messages import (
    Owner,
    find_owner,
    read_name,
    report_duplicate,
    report_unknown_term,
)
from diamond.dsl.check.terms import build_term, read_arguments, read_term, read_value
from diamond.dsl.diagnostics.diagnostic import Label
from diamond.dsl.diagnostics.wording import did_you_mean, join_words, shorten
from diamond.dsl.syntax import tree
from diamond.dsl.vocabulary.arguments import field_of, fields_of
from diamond.dsl.vocabulary.hardware import Hardware
from diamond.dsl.vocabulary.scheme import (
    Axis,
    Link,
    Parallel,
    Replicas,
    Scheme,
    Shard,
)
from diamond.dsl.vocabulary.tables import BLOCKS, BlockForm, find_block_form, find_term


def read_block(block: tree.Block, scheme: Scheme, ctx: Context) -> Scheme:
    """Returns the scheme with what a block declares, and reports its errors."""
    form = find_form(block, ctx)
    if form is None:
        return scheme
    if not check_head(block, form, ctx):
        ctx.unreadable.add((form.word,))
        return scheme
    path = block_path(block)
    first = ctx.blocks.setdefault(path, block)
    if first is not block:
        description = " over ".join(f"`{word}`" for word in path)
        repeated, original = block.over or block.word, first.over or first.word
        report_duplicate(description, repeated, original, ctx)
        return scheme
    ctx.spans[path] = (block.over or block.label or block.word).span
    _report_misplaced_statements(block, form, ctx)
    settings = [s for s in block.statements if isinstance(s, tree.Setting)]
    match form.body:
        case "axes":
            return replace(scheme, mesh=tuple(read_axes(settings, ctx)))
        case "links":
            links = [s for s in block.statements if isinstance(s, tree.LinkSetting)]
            scheme = replace(scheme, hardware=tuple(read_links(links, ctx)))
            settings = [s for s in settings if _is_hardware_setting(s)]
        case "strategies":
            laid = [s for s in block.statements if isinstance(s, tree.StrategySetting)]
            rules = [s for s in block.statements if isinstance(s, tree.ShardRule)]
            return replace(
                scheme,
                parallelism=tuple(read_strategies(laid, ctx)),
                shards=tuple(read_rules(rules, ctx)),
            )
    if block.label is not None:
        entry = find_term(block.label.text, form.word)
        if entry is None:
            taker = f"`{form.word}`"
            value = report_unknown_term(block.label, form.word, taker, ctx)
        else:
            value = build_term(
                entry, form.word, block.label, settings, path, ctx, settings=True
            )
        if value is UNREADABLE:
            ctx.unreadable.add(path)
            return scheme
        return replace(scheme, **{form.word: value})
    assert form.term is not None
    fields = tuple(fields_of(form.term))
    owner = Owner(form.word, path, (block.over or block.word).span, settings=True)
    if block.over is not None:
        fields = fields_with_preset(block, path, ctx)
    values = read_arguments(settings, fields, owner, ctx)
    assert not isinstance(values, Unreadable), "every setting of a block has a default"
    if block.over is not None:
        axis = read_name(block.over, "an axis", path[:1], ctx)
        replicas = Replicas(axis, **values)
        return replace(scheme, replicas=(*scheme.replicas, replicas))
    if form.body == "links":
        return replace(scheme, **values)
    return replace(scheme, **{form.word: form.term(**values)})


# The kinds of statements in each body, and how they look.
BODIES: dict[str, tuple[tuple[type, ...], str]] = {
    "settings": ((tree.Setting,), "settings, `name = value`"),
    "axes": ((tree.Setting,), "axes with their sizes, `site = 2`"),
    "links": ((tree.LinkSetting,), "links, `link site = 1 Gbit/s, 30 ms`"),
    "strategies": (
        (tree.StrategySetting, tree.ShardRule),
        'strategies, `tensor over chip`, and rules, `shard "*/kernel" (embed, mlp)`',
    ),
}


def find_form(block: tree.Block, ctx: Context) -> BlockForm | None:
    """Returns the form of a block, or reports that the block does not exist."""
    word = block.word.text
    form = find_block_form(word)
    if form is None and word:  # the parser has reported a brace without a word
        words = [known.word for known in BLOCKS]
        ctx.report(
            "D020",
            f"there is no block `{shorten(word)}`",
            block.word.span,
            expected=join_words(words),
            help=did_you_mean(word, words) or find_owner(word),
        )
    return form


def check_head(block: tree.Block, form: BlockForm, ctx: Context) -> bool:
    """Whether a block has the head that its form needs; reports any other."""
    head_words = {"term": block.label, "axis": block.over}
    extra = [name for head, name in head_words.items() if name and head != form.head]
    is_missing = form.head != "nothing" and head_words[form.head] is None
    if not extra and not is_missing:
        return True
    expected_head = {
        "term": f"the name of a {form.word}",
        "axis": "`over` and the name of an axis",
        "nothing": "nothing",
    }[form.head]
    message = f"`{form.word}` needs {expected_head} before its brace"
    if extra:
        message = f"`{form.word}` takes {expected_head} before its brace, not "
        message += f"`{extra[0].text}`"
    span = extra[0].span if extra else block.word.span
    ctx.report("D038", message, span, expected=f"a block such as `{form.example}`")
    return False


def block_path(block: tree.Block) -> SchemePath:
    """Returns the path of a block: its word, and the axis where it is over one."""
    return (block.word.text, *([block.over.text] if block.over else []))


def _report_misplaced_statements(
    block: tree.Block, form: BlockForm, ctx: Context
) -> None:
    kinds, expected = BODIES[form.body]
    for statement in block.statements:
        is_preset = isinstance(statement, tree.Include) and form.head == "axis"
        is_setting = form.body == "links" and _is_hardware_setting(statement)
        if not (isinstance(statement, kinds) or is_preset or is_setting):
            ctx.report(
                "D039",
                f"this statement does not belong in `{form.word}`",
                statement.span,
                expected=expected,
                help=_suggest_place(statement, form),
            )
            ctx.unreadable.add(block_path(block))


def _is_hardware_setting(statement: tree.Statement) -> bool:
    """Tells a setting of `hardware`, even if misspelt, from a link without `link`."""
    return isinstance(statement, tree.Setting) and (
        field_of(Hardware, statement.name.text) is not None
        or isinstance(statement.value, tree.CallNode)
    )


def _suggest_place(statement: tree.Statement, form: BlockForm) -> str | None:
    """Says where a statement belongs, or how it is written in this block."""
    match statement:
        case tree.Include():
            return "`include` belongs in `replicas over`"
        case tree.LinkSetting():
            return "links belong in `hardware`"
        case tree.StrategySetting():
            return "strategies belong in `parallelism`"
        case tree.ShardRule():
            return "`shard` belongs in `parallelism`"
        case tree.Setting(name, tree.Name(word)) if form.body == "strategies":
            return f"write `{word} over {name.text}`"
        case tree.Setting(name, tree.CallNode(word)) if form.body == "strategies":
            return f"write `{word.text}(...) over {name.text}`"
        case tree.Setting(name) if form.body == "links":
            return f"write `link {name.text} = ...`"
    return None


def read_axes(items: Sequence[tree.Setting], ctx: Context) -> list[Axis]:
    """Reads the axes of `mesh`, with their sizes."""
    axes: dict[str, Axis] = {}
    names: dict[str, tree.Name] = {}
    _, size = fields_of(Axis)
    for item in items:
        name, path = item.name.text, ("mesh", item.name.text)
        if name in axes:
            report_duplicate(f"axis `{name}`", item.name, names[name], ctx)
            continue
        names[name] = item.name
        where = Where("mesh", name, path, f"the size of axis `{name}`")
        value = read_value(item.value, size, where, ctx)
        if value is UNREADABLE:
            ctx.unreadable.add(path)
        # Where the size is wrong the axis still counts as declared.
        axes[name] = Axis(
            read_name(item.name, "an axis", path[:1], ctx),
            1 if value is UNREADABLE else value,
        )
    return list(axes.values())


def read_links(items: Sequence[tree.LinkSetting], ctx: Context) -> list[Link]:
    """Reads the links of `hardware`."""
    fields = [field for field in fields_of(Link) if field.name != "axis"]
    links: list[Link] = []
    names: dict[str, tree.Name] = {}
    for item in items:
        axis = item.axis.text
        if axis in names:
            report_duplicate(f"`link {axis}`", item.axis, names[axis], ctx)
            continue
        names[axis] = item.axis
        path = ("hardware", axis)
        ctx.spans[path] = item.axis.span
        for extra in item.values[len(fields) :]:
            ctx.report(
                "D039",
                f"`link {axis}` takes a bandwidth and a latency only",
                extra.span,
                expected="a link such as `link site = 1 Gbit/s, 30 ms`",
            )
        values = {}
        for field, node in zip(fields, item.values, strict=False):
            where = Where(f"link {axis}", field.name, (*path, field.name))
            values[field.name] = read_value(node, field, where, ctx)
        if UNREADABLE not in values.values():
            name = read_name(item.axis, "an axis", ("hardware",), ctx)
            links.append(Link(name, **values))
    return links


def read_strategies(
    items: Sequence[tree.StrategySetting], ctx: Context
) -> list[Parallel]:
    """Reads the strategies of `parallelism`."""
    strategies: list[Parallel] = []
    names: dict[str, tree.Name] = {}
    for item in items:
        axis = item.axis.text
        path = ("parallelism", axis)
        where = Where("parallelism", axis, path)
        if axis in names:
            ctx.report(
                "D041",
                f"axis `{axis}` has two strategies",
                item.axis.span,
                help="give each strategy an axis of its own",
                labels=(Label(names[axis].span, "the other strategy"),),
            )
            read_term(item.strategy, "strategy", where, ctx)  # reports its errors
            continue
        names[axis] = item.axis
        ctx.spans[path] = item.axis.span
        value = read_term(item.strategy, "strategy", where, ctx)
        if value is UNREADABLE:
            ctx.unreadable.add(path)
        else:
            name = read_name(item.axis, "an axis", path[:1], ctx)
            strategies.append(Parallel(value, name))
    return strategies


def read_rules(items: Sequence[tree.ShardRule], ctx: Context) -> list[Shard]:
    """Reads the rules of `parallelism` that name the dims of parameters."""
    rules: list[Shard] = []
    pattern, _ = fields_of(Shard)
    for index, item in enumerate(items):
        path = ("shards", str(index))
        ctx.spans[path] = item.pattern.span
        for dim, name in enumerate(item.dims):
            ctx.spans[(*path, str(dim))] = name.span
        dims = tuple(name.text for name in item.dims)
        where = Where("shard", "pattern", path)
        text = read_value(item.pattern, pattern, where, ctx)
        if text is UNREADABLE:
            ctx.unreadable.add(path)
        rules.append(Shard("*" if text is UNREADABLE else text, dims))
    return rules
