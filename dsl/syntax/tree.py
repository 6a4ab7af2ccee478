"""The syntax tree of a `.diamond` file.

The parser produces these immutable nodes, and the checker and the formatter consume
them. Names are not yet resolved or validated. Every node has a `span` of source offsets
for diagnostics. In outline (see `grammar/diamond.lark` for the details):

    file      = [scheme NAME] [extends "path"] (let | block)*
    block     = WORD [NAME | over NAME] { statement* }
    statement = NAME = value | include NAME | link NAME = value, value
              | call over NAME, ... | shard "pattern" (NAME, ...)
    value     = number [unit] | "string" | true | false | auto | name | call
              | [value, ...] | value for length, then value | low .. high [log]
              | value + value | value * value | -value | (value) [unit] | ...
    length    = number [unit] | name [unit] | arithmetic [unit]

Renaming a class or a field affects the JSON of `diamondc compile --emit ast`.
"""

from collections.abc import Iterable, Iterator, Sequence

from diamond.dsl.diagnostics.source import Span
from diamond.dsl.records import record

# The span of nodes without source text.
NO_SPAN = Span(0, 0)


@record
class Name:
    """An identifier: a built-in name, a constant or a mesh axis."""

    text: str
    span: Span = NO_SPAN


@record
class Number:
    """A numeric literal with an optional unit.

    Attributes:
        value: The number with any suffix applied (`10k` is 10000), but not the unit. It
            is an int unless the literal has a decimal point or an exponent.
        unit: The unit as written, e.g. `Gbit/s`, or None.
        text: The literal as written, which the formatter preserves.
    """

    value: int | float
    unit: str | None
    text: str
    span: Span = NO_SPAN


@record
class Result(Number):
    """The number that stands in the place of an `Expression` once it is computed.

    Attributes:
        constants: The names that the expression used.
    """

    constants: tuple[Name, ...] = ()


@record
class Arithmetic:
    """A sum or a product, `a + b - c`, with an operator between each two operands."""

    operands: tuple[Value, ...]
    operators: tuple[str, ...]
    span: Span = NO_SPAN


@record
class Negation:
    """`-name` or `-(...)`. The sign of a literal is part of its `Number`."""

    operand: Value
    span: Span = NO_SPAN


@record
class Group:
    """Arithmetic in parentheses, which a unit may follow: `(n + 2) steps`."""

    inner: Value
    unit: str | None
    span: Span = NO_SPAN


Expression = Arithmetic | Negation | Group


@record
class String:
    """A string, without its quotes."""

    value: str
    span: Span = NO_SPAN


@record
class Boolean:
    """`true` or `false`."""

    value: bool
    span: Span = NO_SPAN


@record
class Auto:
    """The word `auto`."""

    span: Span = NO_SPAN


@record
class Setting:
    """`name = value`: a setting of a block, or an argument of a call."""

    name: Name
    value: Value
    span: Span = NO_SPAN


@record
class Call:
    """A call with keyword arguments, e.g. `local(every = 50)`."""

    name: Name
    arguments: tuple[Setting, ...]
    span: Span = NO_SPAN


@record
class List:
    """Values in brackets, `["*norm*", "head/*"]`."""

    items: tuple[Value, ...]
    span: Span = NO_SPAN


@record
class NameWithUnit:
    """A constant with a unit, `n steps`, as the length of a phase."""

    name: Name
    unit: Name
    span: Span = NO_SPAN


Length = Number | Name | NameWithUnit | Expression


@record
class Schedule:
    """`X for N steps, then Y` as `(value, length)` pairs. The last length is None."""

    phases: tuple[tuple[Value, Length | None], ...]
    span: Span = NO_SPAN


@record
class Range:
    """`low .. high`, with an optional `log`: the numbers that `vary` may choose."""

    low: Value
    high: Value
    is_log: bool
    span: Span = NO_SPAN


Value = (
    Number
    | String
    | Boolean
    | Auto
    | Name
    | Call
    | List
    | Schedule
    | Range
    | Expression
)


@record
class Let:
    """`let name = value`: a constant for the rest of the file."""

    name: Name
    value: Value
    span: Span = NO_SPAN


@record
class Include:
    """`include preset`: the settings of a preset, which the block can override."""

    name: Name
    span: Span = NO_SPAN


@record
class LinkSetting:
    """`link axis = bandwidth[, latency][, down = bandwidth]` in `hardware`."""

    axis: Name
    values: tuple[Value | Setting, ...]
    span: Span = NO_SPAN


@record
class StrategySetting:
    """`strategy over axis[, axis]` in `parallelism`."""

    strategy: Name | Call | Auto
    axis: Name
    span: Span = NO_SPAN
    more_axes: tuple[Name, ...] = ()

    @property
    def axes(self) -> tuple[Name, ...]:
        """All axes of the statement, in source order."""
        return self.axis, *self.more_axes

    @property
    def word(self) -> str:
        """The name of the strategy, or `auto`."""
        if isinstance(self.strategy, Auto):
            return "auto"
        return split_call(self.strategy)[0].text


@record
class ShardRule:
    """`shard "pattern" (name, ...)` in `parallelism`."""

    pattern: String
    dims: tuple[Name, ...]
    span: Span = NO_SPAN


Statement = Setting | Include | LinkSetting | StrategySetting | ShardRule


@record
class Block:
    """A top-level block, e.g. `model mlp { ... }` or `replicas over site { ... }`.

    Attributes:
        word: The opening word: `model` or `replicas` in the examples.
        label: The name after the opening word (`mlp`), or None.
        over: The mesh axis after `over` (`site`), or None.
        statements: The body, in source order.
    """

    word: Name
    label: Name | None
    over: Name | None
    statements: tuple[Statement, ...]
    span: Span = NO_SPAN

    @property
    def path(self) -> tuple[str, ...]:
        """The words that identify the block: `("mesh",)` or `("replicas", "site")`."""
        return (self.word.text, self.over.text) if self.over else (self.word.text,)

    def select[StatementT: Statement](self, cls: type[StatementT]) -> list[StatementT]:
        """Returns the statements of one type, in source order."""
        return [node for node in self.statements if isinstance(node, cls)]


@record
class File:
    """The root node. Comments are not represented in the tree.

    Attributes:
        name: The name declared by `scheme NAME`, or None.
        items: Constants and blocks, in source order.
        base: The path after `extends`, or None.
    """

    name: Name | None
    items: tuple[Let | Block, ...]
    span: Span = NO_SPAN
    base: String | None = None

    @property
    def blocks(self) -> list[Block]:
        """The items that are blocks, in source order."""
        return [item for item in self.items if isinstance(item, Block)]

    @property
    def constants(self) -> list[Let]:
        """The items that are `let` statements, in source order."""
        return [item for item in self.items if isinstance(item, Let)]

    def find_block(self, word: str) -> Block | None:
        """Returns the first block that opens with `word`, or None."""
        return next((block for block in self.blocks if block.word.text == word), None)


Node = Value | Length | Statement | Let | Block


def split_call(node: Name | Call) -> tuple[Name, tuple[Setting, ...]]:
    """Returns a call's name and arguments. A bare `int8` is short for `int8()`."""
    if isinstance(node, Name):
        return node, ()
    return node.name, node.arguments


def list_children(node: Node) -> Sequence[Node]:
    """Returns the statements or values directly inside a node, without its own name."""
    match node:
        case Block(statements=statements) | Call(arguments=statements):
            return statements
        case LinkSetting(values=values) | List(items=values):
            return values
        case Schedule(phases):
            return [child for phase in phases for child in phase if child]
        case Range(low, high):
            return [low, high]
        case Let(value=value) | Setting(value=value) | StrategySetting(strategy=value):
            return [value]
        case Arithmetic(operands=operands) | Result(constants=operands):
            return operands
        case Negation(value) | Group(value):
            return [value]
        case NameWithUnit(name):
            return [name]
    return []


def walk(nodes: Iterable[Node]) -> Iterator[Node]:
    """Yields some nodes and all that are inside them, level by level."""
    pending = list(nodes)
    for node in pending:
        yield node
        pending += list_children(node)
