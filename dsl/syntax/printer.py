"""Terms as nodes of the syntax tree, and nodes as text on a single line."""

from diamond.dsl.diagnostics.source import Span
from diamond.dsl.syntax.tree import (
    AutoWord,
    Block,
    Boolean,
    CallNode,
    Include,
    Length,
    LinkSetting,
    ListNode,
    Measured,
    Name,
    Number,
    ScheduleNode,
    Setting,
    ShardRule,
    Statement,
    StrategySetting,
    String,
    Value,
)
from diamond.dsl.vocabulary.arguments import Field, fields_of
from diamond.dsl.vocabulary.optax.signatures import find_signature
from diamond.dsl.vocabulary.phases import Auto, Epochs, Scheduled
from diamond.dsl.vocabulary.tables import term_name
from diamond.dsl.vocabulary.training import Call
from diamond.dsl.vocabulary.units import MEASURES, format_quantity

# The span of nodes without source text.
NOWHERE = Span(0, 0)


def format_term(term: object, with_defaults: bool = False) -> str:
    """Formats a term, a schedule of terms, an optimizer, or a plain value.

    Args:
        term: The term.
        with_defaults: Whether to include default values.

    Example:
        >>> from diamond.dsl.vocabulary import Local
        >>> from diamond.dsl.vocabulary import Nesterov
        >>> format_term(Local(every=50, outer=Nesterov(lr=0.4)))
        'local(every = 50, outer = nesterov(lr = 0.4))'
        >>> format_term(Call("adam", (("learning_rate", 1e-3),)))
        'adam(lr = 0.001)'
    """
    return format_node(build_node(term, with_defaults=with_defaults))


def build_node(
    value: object,
    field: Field | None = None,
    *,
    with_defaults: bool = False,
    span: Span = NOWHERE,
) -> Value:
    """Returns the syntax node of a value; the inverse of the checker.

    Args:
        value: A term, a schedule of terms, an optimizer, or a plain value.
        field: The argument of the value, which decides whether a string is written as a
            word or in quotes.
        with_defaults: Whether to include default values.
        span: The span of all nodes.

    Example:
        >>> from diamond.dsl.vocabulary import Cast
        >>> [format_node(build_node(f.default, f)) for f in fields_of(Cast)]
        ['bf16', 'false', '[]']
    """
    match value:
        case bool():
            return Boolean(value, span)
        case Epochs():
            unit = "epoch" if value == Epochs(1) else "epochs"
            return Number(int(value), unit, str(int(value)), span)
        case int() | float():
            kind = field.spec.unit if field else None
            if kind and not MEASURES[kind].is_optional:
                text, _, unit = format_quantity(value, kind).partition(" ")
                return Number(
                    int(text) if text.isdigit() else float(text), unit, text, span
                )
            return Number(value, None, repr(value), span)
        case str():
            takes_words = field is not None and (
                field.spec.choices or field.spec.identifier
            )
            return Name(value, span) if takes_words else String(value, span)
        case tuple():
            items = (
                build_node(item, with_defaults=with_defaults, span=span)
                for item in value
            )
            return ListNode(tuple(items), span)
        case Auto():
            return AutoWord(span)
        case Scheduled(phases):
            return ScheduleNode(
                tuple(
                    (
                        build_node(phase, with_defaults=with_defaults, span=span),
                        Number(length, "steps", str(length), span) if length else None,
                    )
                    for phase, length in phases
                ),
                span,
            )
    name = Name(value.name if isinstance(value, Call) else term_name(value), span)
    settings = build_settings(value, with_defaults=with_defaults, span=span)
    return CallNode(name, settings, span) if settings else name


def build_settings(
    term: object, *, with_defaults: bool = False, span: Span = NOWHERE
) -> tuple[Setting, ...]:
    """Returns the arguments of a term as settings.

    `with_defaults` adds defaults, except None, which the language cannot express.
    """
    values: list[tuple[str, object, Field | None]]
    if isinstance(term, Call):
        signature = find_signature(term.name)
        arguments: dict[str, object] = dict(term.arguments)
        if with_defaults and signature:
            defaults = {p.name: p.default for p in signature.parameters}
            arguments = {**defaults, **arguments}
        parameters = {n: signature and signature.parameter(n) for n in arguments}
        values = [
            (parameter.short_name if parameter else name, arguments[name], None)
            for name, parameter in parameters.items()
            if arguments[name] is not None
        ]
    else:
        values = [
            (field.name, getattr(term, field.name), field)
            for field in fields_of(type(term))
            if getattr(term, field.name) != (None if with_defaults else field.default)
        ]
    return tuple(
        Setting(
            Name(name, span),
            build_node(value, field, with_defaults=with_defaults, span=span),
            span,
        )
        for name, value, field in values
    )


def format_node(value: Value | Length) -> str:
    """Returns the text of a value in a scheme.

    Example:
        >>> from diamond.dsl.diagnostics.source import Span
        >>> format_node(Number(30, "ms", "30", Span(0, 5)))
        '30 ms'
    """
    match value:
        case Name():
            return value.text
        case Number():
            return f"{value.text} {value.unit}" if value.unit else value.text
        case Measured():
            return f"{value.name.text} {value.unit.text}"
        case String():
            return f'"{value.value}"'
        case Boolean():
            return "true" if value.value else "false"
        case AutoWord():
            return "auto"
        case CallNode():
            arguments = (
                f"{a.name.text} = {format_node(a.value)}" for a in value.arguments
            )
            return f"{value.name.text}({', '.join(arguments)})"
        case ListNode():
            return f"[{', '.join(format_node(item) for item in value.items)}]"
        case ScheduleNode():
            return ", then ".join(format_phase(*phase) for phase in value.phases)


def format_phase(value: Value, length: Length | None) -> str:
    """Returns a phase of a schedule, without the `, then` after it."""
    return format_node(value) + (f" for {format_node(length)}" if length else "")


def format_key(statement: Statement) -> str:
    """Returns the part of a statement before its `=`, which the formatter aligns."""
    match statement:
        case Setting():
            return statement.name.text
        case Include():
            return f"include {statement.name.text}"
        case LinkSetting():
            return f"link {statement.axis.text}"
        case StrategySetting():
            return format_node(statement.strategy)
        case ShardRule():
            return f"shard {format_node(statement.pattern)}"


def format_after_key(statement: Statement) -> str:
    """Returns the part of a statement after that of `format_key`."""
    match statement:
        case Include():
            return ""
        case Setting():
            return f"= {format_node(statement.value)}"
        case LinkSetting():
            return f"= {', '.join(format_node(value) for value in statement.values)}"
        case StrategySetting():
            return f"over {statement.axis.text}"
        case ShardRule():
            return f"({', '.join(name.text for name in statement.dims)})"


def format_header(block: Block) -> str:
    """Returns the words of a block before its `{`."""
    label = f" {block.label.text}" if block.label else ""
    over = f" over {block.over.text}" if block.over else ""
    return f"{block.word.text}{label}{over}"


def format_block(block: Block) -> str:
    """Returns a block on one line."""
    statements = (
        f"{format_key(s)} {format_after_key(s)}".rstrip() for s in block.statements
    )
    inner = "; ".join(statements)
    return (
        f"{format_header(block)} {{ {inner} }}"
        if inner
        else f"{format_header(block)} {{ }}"
    )
