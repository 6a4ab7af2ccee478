"""The syntax tree: the parsed text with its places, before it is checked.

file      = [scheme NAME] item*
item      = let | block
block     = WORD [NAME | over NAME] { statement* }
statement = NAME = value | include NAME | link NAME = value, value | call over NAME
value     = number [unit] | "string" | true | false | auto | name | call
| [value, ...] | value for length, then value
length    = number [unit] | name [unit]
"""

from diamond.dsl.diagnostics.source import Span
from diamond.dsl.records import record


@record
class Name:
    """An identifier: a word of the language, a constant, or an axis."""

    text: str
    span: Span


@record
class Number:
    """A number as written; `unit` is the unit's text, such as `Gbit/s`, or None.

    `value` is an int where the text has neither a point nor an exponent, with the
    suffixes k, M, G, T (`10M`) already multiplied in and underscores removed.
    """

    value: int | float
    unit: str | None
    text: str
    span: Span


@record
class String:
    """A string, without its quotes."""

    value: str
    span: Span


@record
class Boolean:
    """`true` or `false`."""

    value: bool
    span: Span


@record
class AutoWord:
    """The word `auto`."""

    span: Span


@record
class Setting:
    """`name = value`: a setting of a block, or an argument of a call."""

    name: Name
    value: "Value"
    span: Span


@record
class CallNode:
    """A term with its arguments in parentheses, `local(every = 50)`."""

    name: Name
    arguments: tuple[Setting, ...]
    span: Span


@record
class ListNode:
    """Values in brackets, `["*norm*", "head/*"]`."""

    items: tuple["Value", ...]
    span: Span


@record
class Measured:
    """A constant with a unit, `n steps`, as the length of a phase."""

    name: Name
    unit: Name
    span: Span


Length = Number | Name | Measured


@record
class ScheduleNode:
    """`X for N steps, then Y`: values with their lengths; the last length is None."""

    phases: tuple[tuple["Value", Length | None], ...]
    span: Span


Value = Number | String | Boolean | AutoWord | Name | CallNode | ListNode | ScheduleNode


@record
class Let:
    """`let name = value`: a constant for the rest of the file."""

    name: Name
    value: Value
    span: Span


@record
class Include:
    """`include preset`: the settings of a preset, which the block can override."""

    name: Name
    span: Span


@record
class LinkSetting:
    """`link axis = bandwidth[, latency]` in `hardware`."""

    axis: Name
    values: tuple[Value, ...]
    span: Span


@record
class StrategySetting:
    """`strategy over axis` in `parallelism`."""

    strategy: Name | CallNode
    axis: Name
    span: Span


@record
class ShardRule:
    """`shard "pattern" (name, ...)` in `parallelism`."""

    pattern: String
    dims: tuple[Name, ...]
    span: Span


Statement = Setting | Include | LinkSetting | StrategySetting | ShardRule


@record
class Block:
    """A block; `label` is the name after the word, `over` the axis after `over`."""

    word: Name
    label: Name | None
    over: Name | None
    statements: tuple[Statement, ...]
    span: Span


@record
class File:
    """A whole file. The formatter keeps the comments; the tree does not."""

    name: Name | None
    items: tuple[Let | Block, ...]
    span: Span
