"""Builds the checker's diagnostics for unknown, missing and mistyped values.

A term is a named construct of the language, such as `local(every = 50)`, and a family
is the set of terms that one setting accepts, such as `"consistency"`.

The `report_*` functions add a diagnostic to the checker's `Context`. Most return the
`INVALID` placeholder, so callers can write `return report_...(...)`. The `suggest_*`
functions return the text of a help line, or None if they have no suggestion.
"""

import re
from collections.abc import Sequence

from diamond.dsl.check.context import Context, Invalid, SchemePath, Target
from diamond.dsl.check.presets import suggest_preset, suggest_term
from diamond.dsl.diagnostics.diagnostic import Label
from diamond.dsl.diagnostics.source import Span
from diamond.dsl.diagnostics.wording import SYNONYMS, did_you_mean, join_words, shorten
from diamond.dsl.records import record
from diamond.dsl.syntax import tree
from diamond.dsl.syntax.printer import format_argument, format_node
from diamond.dsl.vocabulary.arguments import Field, find_field, list_fields
from diamond.dsl.vocabulary.block_forms import BLOCKS
from diamond.dsl.vocabulary.check_value import describe_expected
from diamond.dsl.vocabulary.constraints import find_name_violation, to_identifier
from diamond.dsl.vocabulary.optax.check_call import EXPECTED_OPTIMIZER
from diamond.dsl.vocabulary.optax.signatures import OPTIMIZERS
from diamond.dsl.vocabulary.tables import FAMILIES, find_term

NUMBER_PATTERN = r"-?[0-9][0-9_]*(\.[0-9]+)?([eE][-+]?[0-9]+)?"
# Display names for the families whose key would read badly in a message.
FAMILY_NOUNS = {
    "data": "data source",
    "keep": "checkpoint rule",
    "stop": "early stopping rule",
    "average": "parameter average",
    "outer": "outer optimizer",
    "redundancy": "redundancy method",
    "interruptions": "failure model",
    "delays": "delay distribution",
    "rope_scaling": "RoPE scaling",
}


@record
class Owner:
    """The call or block that a list of `name = value` pairs belongs to.

    Attributes:
        word: Name of the term or block, e.g. `local` or `train`.
        path: Location of the owner in the scheme.
        span: Position at which missing arguments are reported.
        is_block: Whether the owner is a block rather than a call.
    """

    word: str
    path: SchemePath
    span: Span
    is_block: bool = False

    @property
    def noun(self) -> str:
        """The word that messages use for one `name = value` pair."""
        return "setting" if self.is_block else "argument"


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


def list_term_names(family: str) -> list[str]:
    """Returns the names of a family's terms that the compiler implements."""
    return [entry.name for entry in FAMILIES[family] if entry.is_implemented]


def describe_family(family: str) -> str:
    """Returns a family's display name, e.g. "outer optimizer" for `outer`."""
    return FAMILY_NOUNS.get(family, family)


def describe_allowed(field: Field) -> str:
    """Describes the values of any field: a scalar, an optimizer or a term."""
    if field.spec.family is None:
        return describe_expected(field)
    if field.spec.family == "optimizer":
        return EXPECTED_OPTIMIZER
    return join_words(list_term_names(field.spec.family))


def report_unknown_term(
    name: tree.Name, family: str, ctx: Context, arguments: Sequence[tree.Setting]
) -> Invalid:
    """Reports a name that is not a term of the expected family.

    Args:
        name: The unknown name.
        family: The key in `FAMILIES` of the valid terms.
        ctx: The checker's state.
        arguments: The user's arguments, which are carried over into suggestions.
    """
    if name.text in ctx.constants:
        return report_early_use(name, ctx)
    term_names = [entry.name for entry in FAMILIES[family]]
    # Use the first suggestion that applies, from most to least reliable.
    help_text = (
        suggest_term(name.text, family, arguments)
        or _suggest_argument(name.text, family, arguments)
        or suggest_preset(name.text, family)
        or did_you_mean(name.text, [*term_names, *ctx.defined_constants])
        or _suggest_other_family(name.text, family)
        or suggest_preset(name.text, family, fuzzy=True)
    )
    message = f"unknown {describe_family(family)} `{name.text}`"
    expected = join_words(list_term_names(family)) or None
    return ctx.report("D023", message, name.span, expected=expected, help=help_text)


def _suggest_argument(
    word: str, family: str, arguments: Sequence[tree.Setting]
) -> str | None:
    """Suggests the family's only term, if the word is a value of its argument.

    For `delays = geometric`, suggests `delays(distribution = geometric)`.
    """
    if len(FAMILIES[family]) != 1:
        return None
    [entry] = FAMILIES[family]
    for field in list_fields(entry.term):
        if word in field.spec.choices:
            others = [f", {format_argument(argument)}" for argument in arguments]
            return f"write `{entry.name}({field.name} = {word}{''.join(others)})`"
    return None


def report_early_use(name: tree.Name, ctx: Context) -> Invalid:
    """Reports a constant that is used before or inside its definition."""
    let = ctx.constants[name.text]
    message = f"constant `{name.text}` is used before it is defined"
    if let.span.contains(name.span.start):
        help_text = "a constant cannot refer to itself"
        return ctx.report("D030", message, name.span, help=help_text)
    help_text = f"move `let {name.text} = ...` above this line"
    labels = (Label(let.name.span, "defined here"),)
    return ctx.report("D030", message, name.span, help=help_text, labels=labels)


def suggest_owner(word: str) -> str | None:
    """Points to the block or optimizer that accepts a misplaced setting."""
    for name in (word, SYNONYMS.get(word.lower(), "")):
        for form in BLOCKS:
            terms = [form.term] if form.term else []
            # The settings of `model` and `data` depend on the term in the header.
            if form.head == "term":
                terms = [entry.term for entry in FAMILIES[form.word]]
            if any(find_field(term, name) for term in terms):
                return f"`{name}` is a setting of `{form.word}`"
    if any(signature.find_parameter(word) for signature in OPTIMIZERS):
        return f"`{word}` is an optimizer argument: `optimizer = adamw(lr = 3e-4)`"
    return None


def _suggest_other_family(word: str, family: str) -> str | None:
    """Names the family that `word` does belong to, or suggests writing a plugin."""
    for other in FAMILIES:
        if other != family and find_term(word, other):
            article = "an" if describe_family(other)[0] in "aeiou" else "a"
            return f"`{word}` is {article} {describe_family(other)}"
    if family in ("model", "data", "loss"):
        return f"to add your own {family}, use `--plugin FILE.py` or the Python API"
    return None


def report_type_mismatch(
    node: tree.Value, target: Target, expected: str, help: str | None, ctx: Context
) -> Invalid:
    """Reports a value of the wrong type, with a description of the expected values."""
    message = f"{target} cannot be {describe_value(node)}"
    return ctx.report("D024", message, node.span, expected=expected or None, help=help)


def report_unimplemented_term(name: tree.Name, family: str, ctx: Context) -> Invalid:
    """Reports a term that is part of the language, but not implemented yet."""
    implemented = list_term_names(family)
    omit_hint = f"remove it: no {describe_family(family)} is implemented yet"
    return ctx.report(
        "D035",
        f"`{name.text}` is part of the language, but this release does not "
        "implement it",
        name.span,
        expected=join_words(implemented) or None,
        help=None if implemented else omit_hint,
    )


def report_unknown_argument(
    name: tree.Name, valid_names: Sequence[str], owner: Owner, ctx: Context
) -> None:
    """Reports an argument or a setting that its owner does not have."""
    help_text = did_you_mean(name.text, valid_names)
    if help_text is None and owner.is_block:
        help_text = suggest_owner(name.text)
    code = "D022" if owner.is_block else "D021"
    message = f"`{owner.word}` has no {owner.noun} `{shorten(name.text)}`"
    expected = join_words(valid_names) if valid_names else f"no {owner.noun}s"
    ctx.report(code, message, name.span, expected=expected, help=help_text)


def report_missing(field: Field, owner: Owner, ctx: Context) -> Invalid:
    """Reports a missing required value."""
    return ctx.report(
        "D025",
        f"`{owner.word}` is missing the required {owner.noun} `{field.name}`",
        owner.span,
        expected=f"`{field.name} = ...`: {describe_allowed(field)}",
        help=f"`{field.name}`: {field.spec.doc}",
    )


def report_duplicate(
    description: str, duplicate: tree.Name, first: tree.Name, ctx: Context
) -> Invalid:
    """Reports the second occurrence of a name, with a label at the first."""
    return ctx.report(
        "D026",
        f"{description} is specified more than once",
        duplicate.span,
        help="remove one of them",
        labels=(Label(first.span, "first specified here"),),
    )


def report_auto(
    span: Span, target: Target, expected: str | None, required: bool, ctx: Context
) -> Invalid:
    """Rejects the value `auto`, which is reserved for a future planner."""
    alternative = "" if required else f", or omit `{target.name}` to use its default"
    return ctx.report(
        "D034",
        f"{target} is `auto`, but this release has no planner to choose a value",
        span,
        expected=expected,
        help=f"write a value{alternative}",
    )


def describe_value(node: tree.Value) -> str:
    """Describes a syntax node for an error message.

    Example:
        >>> describe_value(tree.Boolean(True, Span(0, 4)))
        'the boolean `true`'
    """
    match node:
        case tree.Number():
            return f"the number `{format_node(node)}`"
        case tree.String():
            return f'the string "{shorten(node.value)}"'
        case tree.Boolean():
            return f"the boolean `{format_node(node)}`"
        case tree.AutoWord():
            return "`auto`"
        case tree.Name():
            return f"the name `{node.text}`"
        case tree.CallNode():
            return f"the call `{node.name.text}(...)`"
        case tree.ListNode():
            return "a list"
        case tree.ScheduleNode():
            return "a schedule"


def suggest_without_quotes(
    node: tree.Value, words: Sequence[str], numeric: bool = False
) -> str | None:
    """Suggests removing the quotes from a string that would be valid without them.

    Args:
        node: The rejected value. Anything but a string gives None.
        words: The bare names that are valid in this position.
        numeric: Whether a number is valid in this position.
    """
    if not isinstance(node, tree.String):
        return None
    is_number = numeric and re.fullmatch(NUMBER_PATTERN, node.value)
    is_valid = is_number or node.value in words
    return f"write `{node.value}` without quotes" if is_valid else None
