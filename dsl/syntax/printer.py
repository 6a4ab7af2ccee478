"""Converts Python values to syntax nodes, and syntax nodes to single-line text.

The `build_*` functions invert the checker: they turn a term (a vocabulary dataclass
such as `Local(every=50)`) back into a syntax tree. The `format_*` functions print nodes
without line breaks, for diagnostics and plans. `formatter` adds line wrapping and
comments on top of them.
"""

from functools import partial

from diamond.dsl.diagnostics.source import Span
from diamond.dsl.syntax import tree
from diamond.dsl.vocabulary.arguments import Field, list_fields
from diamond.dsl.vocabulary.constraints import Quantity
from diamond.dsl.vocabulary.optax.signatures import find_signature
from diamond.dsl.vocabulary.phases import Auto, Epochs, Scheduled
from diamond.dsl.vocabulary.tables import term_name
from diamond.dsl.vocabulary.training import Call
from diamond.dsl.vocabulary.units import QUANTITIES, format_quantity

# The span of nodes without source text.
NO_SPAN = Span(0, 0)


def format_term(term: object, with_defaults: bool = False) -> str:
    """Formats a value as it would be written in a `.diamond` file.

    Args:
        term: A term, a `Scheduled` of terms, an optax `Call`, a tuple or a scalar.
        with_defaults: Also write arguments that have their default value.

    Example:
        >>> from diamond.dsl.vocabulary import Local, Nesterov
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
    span: Span = NO_SPAN,
) -> tree.Value:
    """Returns a syntax node that the checker would evaluate to `value`.

    Args:
        value: A term, a `Scheduled` of terms, an optax `Call`, a tuple or a scalar.
        field: Declaration of the argument that holds `value`. It determines a number's
            unit and whether a string is quoted.
        with_defaults: Also include arguments that have their default value.
        span: The span to give to every new node.

    Example:
        >>> from diamond.dsl.vocabulary import Cast
        >>> [format_node(build_node(f.default, f)) for f in list_fields(Cast)]
        ['bf16', 'false', '[]']
    """
    build_child = partial(build_node, with_defaults=with_defaults, span=span)
    # `bool` is a subclass of `int`, so it must be matched first.
    match value:
        case bool():
            return tree.Boolean(value, span)
        case int() | float():
            return _build_number(value, field.spec.unit if field else None, span)
        case str() if field and field.spec.is_unquoted:
            return tree.Name(value, span)
        case str():
            return tree.String(value, span)
        case tuple():
            return tree.ListNode(tuple(map(build_child, value)), span)
        case Auto():
            return tree.AutoWord(span)
        case Scheduled(phases):
            nodes = []
            for term, num_steps in phases:
                length = None
                if num_steps is not None:
                    length = tree.Number(num_steps, "steps", str(num_steps), span)
                nodes.append((build_child(term), length))
            return tree.ScheduleNode(tuple(nodes), span)
    name = tree.Name(value.name if isinstance(value, Call) else term_name(value), span)
    settings = build_settings(value, with_defaults=with_defaults, span=span)
    return tree.CallNode(name, settings, span) if settings else name


def _build_number(value: float, quantity: Quantity | None, span: Span) -> tree.Number:
    if isinstance(value, Epochs):
        unit = "epoch" if value == Epochs(1) else "epochs"
        return tree.Number(int(value), unit, str(int(value)), span)
    if quantity is None or QUANTITIES[quantity].allows_bare_number:
        return tree.Number(value, None, repr(value), span)
    # Times, sizes and bandwidths only parse back if they have a unit.
    text, unit = format_quantity(value, quantity).split()
    return tree.Number(int(text) if text.isdigit() else float(text), unit, text, span)


def build_settings(
    term: object, *, with_defaults: bool = False, span: Span = NO_SPAN
) -> tuple[tree.Setting, ...]:
    """Returns the arguments of a term or optax `Call` as `name = value` nodes.

    Defaults are omitted unless `with_defaults` is set. A default of None is always
    omitted, because the language has no literal for it.
    """
    if isinstance(term, Call):
        fields, values = {}, _collect_optax_arguments(term, with_defaults)
    else:
        fields = {field.name: field for field in list_fields(type(term))}
        values = {name: getattr(term, name) for name in fields}
    settings = []
    for name, value in values.items():
        field = fields.get(name)
        omitted_value = field.default if field and not with_defaults else None
        if value != omitted_value:
            node = build_node(value, field, with_defaults=with_defaults, span=span)
            settings.append(tree.Setting(tree.Name(name, span), node, span))
    return tuple(settings)


def _collect_optax_arguments(call: Call, with_defaults: bool) -> dict[str, object]:
    """Returns a call's arguments under the language's names, such as `lr`."""
    # An optax call stores only its explicit arguments, under optax's names.
    signature = find_signature(call.name)
    parameters = signature.parameters if signature else ()
    short_names = {p.name: p.short_name for p in parameters}
    defaults = {p.name: p.default for p in parameters} if with_defaults else {}
    arguments = defaults | dict(call.arguments)
    return {short_names.get(name, name): value for name, value in arguments.items()}


def format_node(node: tree.Value | tree.Length) -> str:
    """Formats a value node on one line, preserving the spelling of numbers.

    Example:
        >>> format_node(tree.Number(30, "ms", "30", Span(0, 5)))
        '30 ms'
    """
    match node:
        case tree.Name():
            return node.text
        case tree.Number():
            return f"{node.text} {node.unit}" if node.unit else node.text
        case tree.NameWithUnit():
            return f"{node.name.text} {node.unit.text}"
        case tree.String():
            return f'"{node.value}"'
        case tree.Boolean():
            return "true" if node.value else "false"
        case tree.AutoWord():
            return "auto"
        case tree.CallNode():
            arguments = map(format_argument, node.arguments)
            return f"{node.name.text}({', '.join(arguments)})"
        case tree.ListNode():
            return f"[{', '.join(format_node(item) for item in node.items)}]"
        case tree.ScheduleNode():
            return ", then ".join(format_phase(*phase) for phase in node.phases)


def format_argument(argument: tree.Setting) -> str:
    """Formats an argument of a call as `name = value`."""
    return f"{argument.name.text} = {format_node(argument.value)}"


def format_phase(value: tree.Value, length: tree.Length | None) -> str:
    """Formats one phase of a schedule, without the `, then` after it."""
    return format_node(value) + (f" for {format_node(length)}" if length else "")


def format_key(statement: tree.Statement) -> str:
    """Formats a statement's left-hand side, which the formatter pads for alignment."""
    match statement:
        case tree.Setting():
            return statement.name.text
        case tree.Include():
            return f"include {statement.name.text}"
        case tree.LinkSetting():
            return f"link {statement.axis.text}"
        case tree.StrategySetting():
            return format_node(statement.strategy)
        case tree.ShardRule():
            return f"shard {format_node(statement.pattern)}"


def format_after_key(statement: tree.Statement) -> str:
    """Formats the remainder of a statement, e.g. `= 4` or `over host`."""
    match statement:
        case tree.Include():
            return ""
        case tree.Setting():
            return f"= {format_node(statement.value)}"
        case tree.LinkSetting():
            return f"= {', '.join(format_node(value) for value in statement.values)}"
        case tree.StrategySetting():
            return f"over {statement.axis.text}"
        case tree.ShardRule():
            return f"({', '.join(name.text for name in statement.dims)})"


def format_header(block: tree.Block) -> str:
    """Returns the words of a block before its `{`."""
    label = f" {block.label.text}" if block.label else ""
    over = f" over {block.over.text}" if block.over else ""
    return f"{block.word.text}{label}{over}"


def format_block(block: tree.Block) -> str:
    """Returns a block on one line."""
    body = "; ".join(
        f"{format_key(statement)} {format_after_key(statement)}".rstrip()
        for statement in block.statements
    )
    return format_header(block) + (f" {{ {body} }}" if body else " { }")
