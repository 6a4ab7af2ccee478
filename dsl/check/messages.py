"""The checker's messages about names and terms."""

import re
from collections.abc import Iterable, Sequence

from diamond.dsl.check.context import Context, SchemePath, Unreadable, Where
from diamond.dsl.check.presets import suggest_preset, suggest_term
from diamond.dsl.diagnostics.diagnostic import Label
from diamond.dsl.diagnostics.source import Span
from diamond.dsl.diagnostics.wording import SYNONYMS, did_you_mean, join_words, shorten
from diamond.dsl.records import record
from diamond.dsl.syntax import tree
from diamond.dsl.syntax.printer import format_node
from diamond.dsl.vocabulary.arguments import (
    Field,
    field_of,
    fields_of,
    find_name_violation,
    to_identifier,
)
from diamond.dsl.vocabulary.check_value import describe_expected
from diamond.dsl.vocabulary.optax.signatures import OPTIMIZERS
from diamond.dsl.vocabulary.tables import BLOCKS, FAMILIES, find_term

# What messages call a term of a family, if not by the family's name.
NOUNS = {
    "loss": "loss",
    "keep": "rule for keeping checkpoints",
    "stop": "rule for stopping early",
    "average": "average of parameters",
    "outer": "outer step",
    "strategy": "strategy",
    "redundancy": "code",
    "interruptions": "kind of interruption",
    "delays": "distribution of delays",
    "rope_scaling": "scaling of rotary positions",
}


@record
class Owner:
    """The term or block whose arguments are read.

    Attributes:
        word: Its name.
        path: Its path in the scheme.
        span: Where it was written.
        settings: Whether it is a block, whose arguments are called settings.
    """

    word: str
    path: SchemePath
    span: Span
    settings: bool = False

    @property
    def noun(self) -> str:
        """What one of its named values is called."""
        return "setting" if self.settings else "argument"


def split_term(
    node: tree.Name | tree.CallNode,
) -> tuple[tree.Name, tuple[tree.Setting, ...]]:
    """Returns the name and the arguments of a term; a bare word has none."""
    if isinstance(node, tree.Name):
        return node, ()
    return node.name, node.arguments


def read_name(node: tree.Name, owner: str, path: SchemePath, ctx: Context) -> str:
    """Returns the name of a part; reports a reserved word."""
    problem = find_name_violation(node.text)
    if problem:
        message = f"the name of {owner} {problem}"
        ctx.report("D009", message, node.span, expected="another name")
        ctx.unreadable.add(path)
    return to_identifier(node.text)


def list_term_names(family: str) -> list[str]:
    """Returns the names of a family's terms that the compiler implements."""
    return [row.name for row in FAMILIES[family] if row.is_implemented]


def family_noun(family: str) -> str:
    """Returns what a term of a family is called in messages."""
    return NOUNS.get(family, family)


def report_unknown_term(
    name: tree.Name,
    family: str,
    taker: str,
    ctx: Context,
    arguments: Sequence[tree.Setting] = (),
) -> Unreadable:
    """Reports a word that is not a term of the expected family.

    The help is the first suggestion that applies, the most certain ones first.
    """
    if name.text in ctx.lets:
        return report_early_use(name, ctx)
    words = [row.name for row in FAMILIES[family]]
    return ctx.report(
        "D023",
        f"{taker} cannot be `{name.text}`: there is no {family_noun(family)} with this "
        "name",
        name.span,
        expected=join_words(list_term_names(family)) or None,
        help=suggest_term(name.text, family, arguments)
        or _suggest_argument(name.text, family, arguments)
        or suggest_preset(name.text, family)
        or did_you_mean(name.text, [*words, *ctx.defined])
        or _suggest_other_family(name.text, family)
        or suggest_preset(name.text, family, or_similar=True),
    )


def _suggest_argument(
    word: str, family: str, arguments: Sequence[tree.Setting]
) -> str | None:
    """Suggests the family's only term, if the word is a value of its argument.

    For `delays = geometric`, suggests `delays(distribution = geometric)`.
    """
    if len(FAMILIES[family]) != 1:
        return None
    [row] = FAMILIES[family]
    for field in fields_of(row.term):
        if word in field.spec.choices:
            others = "".join(
                f", {o.name.text} = {format_node(o.value)}" for o in arguments
            )
            return f"write `{row.name}({field.name} = {word}{others})`"
    return None


def report_early_use(name: tree.Name, ctx: Context) -> Unreadable:
    """Reports a constant that is defined further down."""
    let = ctx.lets[name.text]
    inside = let.span.start <= name.span.start < let.span.stop
    return ctx.report(
        "D030",
        f"constant `{name.text}` is used before it is defined",
        name.span,
        help="a constant cannot be used in its own value"
        if inside
        else f"move `let {name.text} = ...` above this line",
        labels=() if inside else (Label(let.name.span, "defined here"),),
    )


def find_owner(word: str) -> str | None:
    """Names the block with a setting of this name, or of this name in other tools."""
    for name in (word, SYNONYMS.get(word.lower(), "")):
        for form in BLOCKS:
            terms = [form.term] if form.term else []
            if form.head == "term":
                terms = [row.term for row in FAMILIES[form.word]]
            if any(field_of(term, name) for term in terms):
                return f"`{name}` is a setting of `{form.word}`"
    parameters = [p for signature in OPTIMIZERS for p in signature.parameters]
    if any(word in (p.name, p.alias) for p in parameters):
        return (
            f"`{word}` is an argument of an optimizer: `optimizer = adamw(lr = 3e-4)`"
        )
    return None


def _suggest_other_family(word: str, family: str) -> str | None:
    for other in FAMILIES:
        if other != family and find_term(word, other):
            article = "an" if family_noun(other)[0] in "aeiou" else "a"
            return f"`{word}` is {article} {family_noun(other)}"
    if family in ("model", "data", "loss"):
        noun = "data" if family == "data" else f"a {family}"
        return f"{noun} of your own can be added with `--plugin FILE.py`, or in Python"
    return None


def report_no_term(
    node: tree.Value, family: str, where: Where, ctx: Context
) -> Unreadable:
    """Reports a value that is not a term where one is expected."""
    return ctx.report(
        "D024",
        f"{where} cannot be {describe_value(node)}",
        node.span,
        expected=join_words(list_term_names(family)) or None,
        help=suggest_without_quotes(node, [row.name for row in FAMILIES[family]]),
    )


def report_unbuilt_term(name: tree.Name, family: str, ctx: Context) -> Unreadable:
    """Reports a term that is part of the language, but not implemented yet."""
    implemented = list_term_names(family)
    return ctx.report(
        "D035",
        f"`{name.text}` is part of the language, but this release does not "
        "implement it",
        name.span,
        expected=join_words(implemented) or None,
        help=f"leave it out: no {family_noun(family)} is implemented yet"
        if not implemented
        else None,
    )


def report_unknown_argument(
    name: tree.Name, fields: Iterable[Field], owner: Owner, ctx: Context
) -> None:
    """Reports an argument or a setting that its owner does not have."""
    names = [field.name for field in fields]
    ctx.report(
        "D022" if owner.settings else "D021",
        f"`{owner.word}` has no {owner.noun} `{shorten(name.text)}`",
        name.span,
        expected=join_words(names) or f"no {owner.noun}s",
        help=did_you_mean(name.text, names)
        or (find_owner(name.text) if owner.settings else None),
    )


def report_missing(field: Field, owner: Owner, ctx: Context) -> Unreadable:
    """Reports a missing required value."""
    terms = field.spec.family and join_words(list_term_names(field.spec.family))
    return ctx.report(
        "D025",
        f"`{owner.word}` needs its {owner.noun} `{field.name}`",
        owner.span,
        expected=f"`{field.name} = ...`: {terms or describe_expected(field)}",
        help=f"`{field.name}`: {field.spec.doc}",
    )


def report_duplicate(
    description: str, duplicate: tree.Name, first: tree.Name, ctx: Context
) -> Unreadable:
    """Reports a duplicate name."""
    return ctx.report(
        "D026",
        f"{description} is given twice",
        duplicate.span,
        help="keep one of the two",
        labels=(Label(first.span, "given here first"),),
    )


def report_auto(
    span: Span, where: Where, expected: str | None, required: bool, ctx: Context
) -> Unreadable:
    """Reports the word `auto`, since there is no planner yet."""
    advice = "" if required else f", or leave `{where.name}` out for its default"
    return ctx.report(
        "D034",
        f"{where} is `auto`, but this release has no planner to choose a value",
        span,
        expected=expected,
        help=f"write a value{advice}",
    )


NUMBER = r"-?[0-9][0-9_]*(\.[0-9]+)?([eE][-+]?[0-9]+)?"


def describe_value(node: tree.Value) -> str:
    """Returns a value in words, such as "the number `3`".

    Example:
        >>> from diamond.dsl.diagnostics.source import Span
        >>> describe_value(tree.Boolean(True, Span(0, 4)))
        'the truth value `true`'
    """
    match node:
        case tree.Number():
            return f"the number `{format_node(node)}`"
        case tree.String():
            return f'the string "{shorten(node.value)}"'
        case tree.Boolean():
            return f"the truth value `{format_node(node)}`"
        case tree.AutoWord():
            return "`auto`"
        case tree.Name():
            return f"the word `{node.text}`"
        case tree.CallNode():
            return f"the call `{node.name.text}(...)`"
        case tree.ListNode():
            return "a list"
        case tree.ScheduleNode():
            return "a schedule"


def suggest_without_quotes(
    node: tree.Value, words: Sequence[str], numeric: bool = False
) -> str | None:
    """Returns the help line for a number or a word that was written in quotes.

    Args:
        node: The value.
        words: Words that are allowed here.
        numeric: Whether a number is allowed here.
    """
    if not isinstance(node, tree.String):
        return None
    fits = node.value in words or (numeric and re.fullmatch(NUMBER, node.value))
    return f"write `{node.value}` without quotes" if fits else None
