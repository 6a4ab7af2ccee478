"""The formatter: a canonical layout, which keeps comments and blank lines."""

import bisect
from collections.abc import Iterator, Sequence

from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.diagnostics.source import Source, Span
from diamond.dsl.records import record
from diamond.dsl.syntax.grammar import span_of
from diamond.dsl.syntax.lexer import lex
from diamond.dsl.syntax.parser import parse
from diamond.dsl.syntax.printer import (
    format_after_key,
    format_block,
    format_header,
    format_key,
    format_node,
)
from diamond.dsl.syntax.tree import (
    Block,
    CallNode,
    File,
    Include,
    Let,
    LinkSetting,
    ListNode,
    ScheduleNode,
    Setting,
    ShardRule,
    Statement,
    StrategySetting,
    Value,
)

WIDTH = 88
INDENT = 2


def format_text(source: Source) -> str:
    """Returns the text of a scheme in canonical layout.

    Raises:
        SchemeError: With the syntax errors of the text.

    Example:
        >>> print(format_text(Source("a.diamond", "mesh{site=2;host=4}")), end="")
        mesh { site = 2; host = 4 }
    """
    file, problems = parse(source)
    if file is None or problems:
        raise SchemeError(problems, source)
    lines = _Layout(source).file(file)
    return "".join(f"{line}\n" for line in lines)


def format_tree(file: File) -> str:
    """Returns the text of a tree without source, such as that of a scheme from Python.

    Each statement gets its own line, with blank lines between blocks.
    """
    layout = _Layout(Source("", ""))
    parts = [[f"scheme {file.name.text}"]] if file.name else []
    for item in file.items:
        if isinstance(item, Block) and item.statements:
            parts.append(layout.block(item))
        else:
            parts.append(layout.item(item).lines)
    return "\n".join("".join(f"{line}\n" for line in part) for part in parts)


@record
class _Child:
    """The lines of a node, which include the comments in the spans `owned`."""

    span: Span
    owned: tuple[Span, ...]
    lines: list[str]


@record
class _Piece:
    """Lines of output, and the range of source lines that they come from.

    `attaches` marks a comment that stays at the end of a line.
    """

    first: int
    last: int
    lines: list[str]
    attaches: bool = False


class _Layout:
    """Formats the nodes of one source as indented lines.

    A comment at the end of a line stays there; any other gets its own line. A call or a
    list with a comment inside is split over several lines; any other comment within a
    statement moves above it.
    """

    def __init__(self, source: Source) -> None:
        self.source = source
        comments = [token for token in lex(source) if token.type == "COMMENT"]
        self.starts = [span_of(token).start for token in comments]
        self.texts = [token.rstrip() for token in comments]

    def file(self, file: File) -> list[str]:
        """Formats a whole file."""
        children = []
        if file.name:
            line = f"scheme {file.name.text}"
            children.append(_Child(file.name.span, (), [line]))
        children += [self.item(item) for item in file.items]
        whole = Span(0, len(self.source.text))
        return _stack_lines([], 0, self.pieces(children, whole, 0))

    def item(self, item: Let | Block) -> _Child:
        """Formats a constant or a block."""
        if isinstance(item, Let):
            lines = self.value_after(f"let {item.name.text} = ", item.value, 0, 0)
            return _Child(item.span, _bracket_spans(item.value), lines)
        first, last = self.lines_of(item.span)
        text = format_block(item)
        is_empty = not item.statements and not self.comments(item.span)
        if is_empty or (first == last and len(text) <= WIDTH):
            return _Child(item.span, (item.span,), [text])
        return _Child(item.span, (item.span,), self.block(item))

    def block(self, block: Block) -> list[str]:
        """Formats a block over several lines."""
        gaps = [
            self.has_blank(before.span.stop, after.span.start)
            for before, after in zip(
                block.statements[:-1], block.statements[1:], strict=True
            )
        ]
        widths = key_widths(block.statements, gaps)
        children = [
            self.statement(statement, width)
            for statement, width in zip(block.statements, widths, strict=True)
        ]
        pieces = self.pieces(children, block.span, INDENT)
        head = [f"{format_header(block)} {{"]
        return [*_stack_lines(head, self.line_at(block.span.start), pieces), "}"]

    def statement(self, statement: Statement, width: int) -> _Child:
        """Formats a statement of a block, with its key padded to a width."""
        margin = " " * INDENT
        key = f"{margin}{format_key(statement):<{width}}"
        match statement:
            case StrategySetting():
                over = f" over {statement.axis.text}"
                lines = self.value(statement.strategy, INDENT, INDENT, len(over))
                lines[0] = margin + lines[0]
                lines = [key] if len(lines) == 1 else lines
                lines[-1] += over
                owned = _bracket_spans(statement.strategy)
            case Include():
                lines, owned = [key.rstrip()], ()
            case ShardRule():
                lines, owned = [f"{key} {format_after_key(statement)}"], ()
            case LinkSetting():
                lines = self.values(f"{key} = ", statement.values)
                owned = tuple(s for v in statement.values for s in _bracket_spans(v))
            case _:
                lines = self.value_after(f"{key} = ", statement.value, INDENT, 0)
                owned = _bracket_spans(statement.value)
        return _Child(statement.span, owned, lines)

    def values(self, head: str, values: Sequence[Value]) -> list[str]:
        """Formats values after a prefix, separated by commas."""
        lines = [head]
        for index, value in enumerate(values):
            is_followed = int(index < len(values) - 1)
            head = lines.pop()
            lines += self.value_after(head, value, INDENT, is_followed)
            lines[-1] += ", " if is_followed else ""
        return lines

    def value_after(self, head: str, value: Value, indent: int, tail: int) -> list[str]:
        """Formats a value on the line of a prefix, which includes the indentation."""
        lines = self.value(value, indent, len(head), tail)
        return [head + lines[0], *lines[1:]]

    def value(self, value: Value, indent: int, column: int, tail: int) -> list[str]:
        """Formats a value.

        Args:
            value: The value.
            indent: The indentation of the statement that it is part of.
            column: The column at which its first line starts; this line is not indented
                here.
            tail: Number of columns needed after its last line.
        """
        text = format_node(value)
        has_comments = any(self.comments(span) for span in _bracket_spans(value))
        if not has_comments and column + len(text) + tail <= WIDTH:
            return [text]
        match value:
            case ScheduleNode():
                return self.schedule(value, indent, column, tail)
            case CallNode() if has_comments or value.arguments:
                return self.call(value, indent)
            case ListNode() if has_comments or value.items:
                return self.items(value, indent)
        return [text]

    def schedule(
        self, schedule: ScheduleNode, indent: int, column: int, tail: int
    ) -> list[str]:
        """Formats a schedule, with at least one line per phase."""
        lines: list[str] = []
        for value, length in schedule.phases:
            length_text = f" for {format_node(length)}," if length else ""
            room = len(length_text) or tail
            if lines:
                head = " " * (indent + INDENT) + "then "
                lines += self.value_after(head, value, indent + INDENT, room)
            else:
                lines += self.value(value, indent, column, room)
            lines[-1] += length_text
        return lines

    def call(self, call: CallNode, indent: int) -> list[str]:
        """Formats a call over several lines, with at least one argument per line."""
        inner = indent + INDENT
        children = [self.argument(argument, inner) for argument in call.arguments]
        pieces = self.pieces(children, call.span, inner)
        head = [f"{call.name.text}("]
        lines = _stack_lines(head, self.line_at(call.span.start), pieces)
        return [*lines, f"{' ' * indent})"]

    def items(self, items: ListNode, indent: int) -> list[str]:
        """Formats a list over several lines, with at least one item per line."""
        inner = indent + INDENT
        children = [self.item_of_list(item, inner) for item in items.items]
        pieces = self.pieces(children, items.span, inner)
        lines = _stack_lines(["["], self.line_at(items.span.start), pieces)
        return [*lines, f"{' ' * indent}]"]

    def item_of_list(self, item: Value, indent: int) -> _Child:
        """Formats an item with the comma after it."""
        lines = self.value_after(" " * indent, item, indent, 1)
        lines[-1] += ","
        return _Child(item.span, _bracket_spans(item), lines)

    def argument(self, argument: Setting, indent: int) -> _Child:
        """Formats an argument with the comma after it."""
        head = f"{' ' * indent}{argument.name.text} = "
        lines = self.value_after(head, argument.value, indent, 1)
        lines[-1] += ","
        return _Child(argument.span, _bracket_spans(argument.value), lines)

    def pieces(
        self, children: Sequence[_Child], region: Span, indent: int
    ) -> Iterator[_Piece]:
        """Yields the lines of some nodes and of the comments around them, in order."""
        offset = region.start
        for child in children:
            yield from self.comment_pieces(Span(offset, child.span.start), indent)
            first, last = self.lines_of(child.span)
            loose_comments = self.loose_comments(child, indent)
            yield from (_Piece(first, first, [line]) for line in loose_comments)
            yield _Piece(first, last, child.lines)
            offset = child.span.stop
        yield from self.comment_pieces(Span(offset, region.stop), indent)

    def comment_pieces(self, span: Span, indent: int) -> Iterator[_Piece]:
        """Yields the comments of a span."""
        for index in self.comments(span):
            line = self.line_at(self.starts[index])
            text = " " * indent + self.texts[index]
            yield _Piece(line, line, [text], attaches=True)

    def loose_comments(self, child: _Child, indent: int) -> list[str]:
        """Returns the comments within a node that do not fit into its lines.

        They are placed above it.
        """
        laid_out = {index for span in child.owned for index in self.comments(span)}
        indices = (i for i in self.comments(child.span) if i not in laid_out)
        return [" " * indent + self.texts[index] for index in indices]

    def comments(self, span: Span) -> range:
        """Returns the indices of the comments that start in a span."""
        first = bisect.bisect_left(self.starts, span.start)
        return range(first, bisect.bisect_left(self.starts, span.stop))

    def has_blank(self, start: int, stop: int) -> bool:
        """Whether there is a blank line between two offsets, next to any comments."""
        first, last = self.lines_of(Span(start, stop))
        own = {self.line_at(self.starts[p]) for p in self.comments(Span(start, stop))}
        return last - first - 1 > len(own - {first})

    def line_at(self, offset: int) -> int:
        """Returns the number of the line of an offset."""
        return self.source.locate(offset)[0]

    def lines_of(self, span: Span) -> tuple[int, int]:
        """Returns the numbers of the first and the last line of a span."""
        return self.line_at(span.start), self.line_at(span.stop)


def _bracket_spans(value: Value) -> tuple[Span, ...]:
    """Returns the spans of the outermost calls and lists of a value."""
    match value:
        case CallNode() | ListNode():
            return (value.span,)
        case ScheduleNode():
            return tuple(s for p, _ in value.phases for s in _bracket_spans(p))
    return ()


def _stack_lines(head: list[str], line: int, pieces: Iterator[_Piece]) -> list[str]:
    """Places pieces below a head, whose last line in the source is `line`.

    A comment at the end of a source line is appended to that line. Several blank lines
    become one, and there is none after the head.
    """
    lines, may_attach = head, bool(head)
    for index, piece in enumerate(pieces):
        if may_attach and piece.attaches and piece.first == line:
            lines[-1] += f"  {piece.lines[0].lstrip()}"
            may_attach = False
        else:
            has_blank = index > 0 and piece.first - line > 1
            lines += [*([""] if has_blank else []), *piece.lines]
            may_attach = not piece.attaches
        line = piece.last
    return lines


# Longer keys are not aligned: they would push all values to the right.
MAX_ALIGNED_KEY = 32


def key_widths(statements: Sequence[Statement], gaps: Sequence[bool]) -> list[int]:
    """Returns the padded width of each statement's key.

    Statements of one kind are aligned, up to the next blank line.

    Args:
        statements: The statements of a block.
        gaps: Whether a blank line follows each statement but the last.
    """
    widths: list[int] = []
    start = 0
    for stop in range(1, len(statements) + 1):
        ends_group = (
            stop == len(statements)
            or gaps[stop - 1]
            or type(statements[stop]) is not type(statements[stop - 1])
        )
        if ends_group:
            lengths = [len(format_key(item)) for item in statements[start:stop]]
            aligned = [length for length in lengths if length <= MAX_ALIGNED_KEY]
            widths += [max([length, *aligned]) for length in lengths]
            start = stop
    return widths
