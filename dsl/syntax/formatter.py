"""The code formatter for `.diamond` files (`diamondc fmt`).

A value stays on one line if it fits in `LINE_WIDTH`, and is otherwise split into one
element per line. The `=` signs of consecutive settings are aligned.

The syntax tree has no comments or blank lines. To preserve them, the formatter lexes
the source again and interleaves the comments with the formatted nodes by position.
"""

import bisect
from collections.abc import Iterator, Sequence
from itertools import pairwise
from operator import attrgetter

from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.diagnostics.source import Source, Span
from diamond.dsl.records import record
from diamond.dsl.syntax import tree
from diamond.dsl.syntax.lexer import lex
from diamond.dsl.syntax.parser import parse
from diamond.dsl.syntax.printer import (
    format_after_key,
    format_block,
    format_header,
    format_key,
    format_node,
)
from diamond.dsl.syntax.tree_builder import get_span

LINE_WIDTH = 88
INDENT = 2
# Longer keys are not aligned, since they would push all values far to the right.
MAX_ALIGNED_KEY_WIDTH = 32


def format_text(source: Source) -> str:
    """Returns the source in canonical layout. Formatting is idempotent.

    Raises:
        SchemeError: If the source has syntax errors.

    Example:
        >>> print(format_text(Source("a.diamond", "mesh{site=2;host=4}")), end="")
        mesh { site = 2; host = 4 }
    """
    file, errors = parse(source)
    if file is None or errors:
        raise SchemeError(errors, source)
    lines = _Formatter(source).format_file(file)
    return "".join(f"{line}\n" for line in lines)


def format_tree(file: tree.File) -> str:
    """Formats a synthesized tree, which has no source text or comments.

    Each statement is put on a separate line, with blank lines between blocks.
    """
    formatter = _Formatter(Source("", ""))
    sections = [[f"scheme {file.name.text}"]] if file.name else []
    for item in file.items:
        if isinstance(item, tree.Block) and item.statements:
            sections.append(formatter.expand_block(item))
        else:
            sections.append(formatter.format_item(item).lines)
    return "\n".join("\n".join(lines) + "\n" for lines in sections)


@record
class _Comment:
    """A comment's offset in the source, and its text including the `#`."""

    start: int
    text: str


@record
class _FormattedNode:
    """The output for one syntax node.

    Attributes:
        span: The node's position in the source.
        covered_spans: The parts of `span` whose comments are already in `lines`.
        lines: Indented output lines.
    """

    span: Span
    covered_spans: tuple[Span, ...]
    lines: list[str]


@record
class _Chunk:
    """The output for a node or a comment, with its original line numbers.

    Attributes:
        first_line: Source line on which the chunk starts.
        last_line: Source line on which the chunk ends.
        lines: Indented output lines.
        may_trail: Whether this is a comment that can be appended to the previous line.
    """

    first_line: int
    last_line: int
    lines: list[str]
    may_trail: bool = False


class _Formatter:
    """Formats the nodes of one source as lists of indented lines.

    Trailing comments stay at the end of their line. A call or list that contains a
    comment is always split, and other comments inside a statement move above it.

    Attributes:
        source: The text that the nodes were parsed from.
        comments: All comments, in source order.
    """

    def __init__(self, source: Source) -> None:
        self.source = source
        self.comments = [
            _Comment(get_span(token).start, token.rstrip())
            for token in lex(source)
            if token.type == "COMMENT"
        ]

    def format_file(self, file: tree.File) -> list[str]:
        """Formats a whole file."""
        children = []
        if file.name:
            line = f"scheme {file.name.text}"
            children.append(_FormattedNode(file.name.span, (), [line]))
        children += [self.format_item(item) for item in file.items]
        file_span = Span(0, len(self.source.text))
        return _join_chunks([], 0, self.interleave_comments(children, file_span, 0))

    def format_item(self, item: tree.Let | tree.Block) -> _FormattedNode:
        """Formats a constant or a block."""
        if isinstance(item, tree.Let):
            lines = self.format_value(f"let {item.name.text} = ", item.value, "", 0)
            return _FormattedNode(item.span, _find_bracket_spans(item.value), lines)
        first, last = self.line_range(item.span)
        text = format_block(item)
        is_empty = not item.statements and not self.find_comments(item.span)
        # A non-empty block is only kept on one line if the user wrote it that way.
        if is_empty or (first == last and len(text) <= LINE_WIDTH):
            return _FormattedNode(item.span, (item.span,), [text])
        return _FormattedNode(item.span, (item.span,), self.expand_block(item))

    def expand_block(self, block: tree.Block) -> list[str]:
        """Formats a block over several lines."""
        # Align the keys within each run of same-type statements without blank lines.
        groups = [list(block.statements[:1])]
        for previous, current in pairwise(block.statements):
            gap = Span(previous.span.stop, current.span.start)
            if type(current) is not type(previous) or self.has_blank_line(gap):
                groups.append([])
            groups[-1].append(current)
        children = []
        for group in groups:
            lengths = [len(format_key(statement)) for statement in group]
            width = max((n for n in lengths if n <= MAX_ALIGNED_KEY_WIDTH), default=0)
            children += [self.format_statement(statement, width) for statement in group]
        chunks = self.interleave_comments(children, block.span, INDENT)
        head = [f"{format_header(block)} {{"]
        return [*_join_chunks(head, self.line_at(block.span.start), chunks), "}"]

    def format_statement(self, statement: tree.Statement, width: int) -> _FormattedNode:
        """Formats a statement of a block, with its key padded to `width` columns."""
        margin = " " * INDENT
        key = f"{margin}{format_key(statement):<{width}}"
        match statement:
            case tree.Setting(value=value):
                lines = self.format_value(f"{key} = ", value, "", INDENT)
                covered_spans = _find_bracket_spans(value)
            case tree.StrategySetting(strategy, axis):
                over = f" over {axis.text}"
                lines = self.format_value(margin, strategy, over, INDENT)
                # The strategy is itself the key, and is only padded if it is one line.
                if len(lines) == 1:
                    lines = [key + over]
                covered_spans = _find_bracket_spans(strategy)
            case tree.LinkSetting(values=values):
                lines = [f"{key} ="]
                for value in values:
                    comma = "" if value is values[-1] else ","
                    # Each value continues the last line of the previous one.
                    prefix = f"{lines.pop()} "
                    lines += self.format_value(prefix, value, comma, INDENT)
                covered_spans = _find_bracket_spans(*values)
            case _:
                lines = [f"{key} {format_after_key(statement)}".rstrip()]
                covered_spans = ()
        return _FormattedNode(statement.span, covered_spans, lines)

    def format_value(
        self, prefix: str, node: tree.Value, suffix: str, indent: int
    ) -> list[str]:
        """Formats a value, splitting it if it is too long or contains comments.

        Args:
            prefix: Text before the value on its first line, including indentation.
            node: The value's syntax tree.
            suffix: Text after the value on its last line.
            indent: Indentation of the enclosing statement or argument.
        """
        line = prefix + format_node(node) + suffix
        has_comments = any(
            self.find_comments(span) for span in _find_bracket_spans(node)
        )
        if not has_comments and len(line) <= LINE_WIDTH:
            return [line]
        match node:
            case tree.CallNode(arguments=()) | tree.ListNode(()) if not has_comments:
                return [line]
            case tree.CallNode() | tree.ListNode():
                first, *middle, last = self.expand_brackets(node, indent)
                return [prefix + first, *middle, last + suffix]
            case tree.ScheduleNode():
                return self.expand_schedule(prefix, node, suffix, indent)
        return [line]

    def expand_schedule(
        self, prefix: str, node: tree.ScheduleNode, suffix: str, indent: int
    ) -> list[str]:
        """Starts each phase after the first on an indented `then` line."""
        lines = []
        phase_indent = indent
        for value, length in node.phases:
            ending = f" for {format_node(length)}," if length else suffix
            lines += self.format_value(prefix, value, ending, phase_indent)
            phase_indent = indent + INDENT
            prefix = " " * phase_indent + "then "
        return lines

    def expand_brackets(
        self, node: tree.CallNode | tree.ListNode, indent: int
    ) -> list[str]:
        """Formats a call or a list with one element per line and trailing commas."""
        inner_indent = indent + INDENT
        elements: Sequence[tree.Setting | tree.Value]
        if isinstance(node, tree.CallNode):
            opener, elements, closer = f"{node.name.text}(", node.arguments, ")"
        else:
            opener, elements, closer = "[", node.items, "]"
        children = [self.format_element(element, inner_indent) for element in elements]
        chunks = self.interleave_comments(children, node.span, inner_indent)
        lines = _join_chunks([opener], self.line_at(node.span.start), chunks)
        return [*lines, " " * indent + closer]

    def format_element(
        self, element: tree.Setting | tree.Value, indent: int
    ) -> _FormattedNode:
        """Formats an argument of a call or an item of a list, with its comma."""
        if isinstance(element, tree.Setting):
            key, value = f"{element.name.text} = ", element.value
        else:
            key, value = "", element
        lines = self.format_value(" " * indent + key, value, ",", indent)
        return _FormattedNode(element.span, _find_bracket_spans(value), lines)

    def interleave_comments(
        self, children: Sequence[_FormattedNode], region: Span, indent: int
    ) -> Iterator[_Chunk]:
        """Yields `children` and the other comments in `region`, in source order."""
        offset = region.start
        for child in children:
            yield from self.format_comments(Span(offset, child.span.start), indent)
            first, last = self.line_range(child.span)
            # Move comments that have no position in the node's lines above the node.
            for comment in self.find_comments(child.span):
                if not any(
                    span.contains(comment.start) for span in child.covered_spans
                ):
                    yield _Chunk(first, first, [" " * indent + comment.text])
            yield _Chunk(first, last, child.lines)
            offset = child.span.stop
        yield from self.format_comments(Span(offset, region.stop), indent)

    def format_comments(self, span: Span, indent: int) -> Iterator[_Chunk]:
        """Yields one chunk for each comment in `span`."""
        for comment in self.find_comments(span):
            line = self.line_at(comment.start)
            yield _Chunk(line, line, [" " * indent + comment.text], may_trail=True)

    def find_comments(self, span: Span) -> list[_Comment]:
        """Returns the comments that start in a span."""
        start = bisect.bisect_left(self.comments, span.start, key=attrgetter("start"))
        stop = bisect.bisect_left(self.comments, span.stop, key=attrgetter("start"))
        return self.comments[start:stop]

    def has_blank_line(self, gap: Span) -> bool:
        """Whether the gap between two statements contains a blank line."""
        first, last = self.line_range(gap)
        inner_lines = (
            self.source.get_line(number) for number in range(first + 1, last)
        )
        # Between statements, a line without a comment has only spaces and separators.
        return any("#" not in line for line in inner_lines)

    def line_at(self, offset: int) -> int:
        """Returns the source line number of an offset."""
        return self.source.locate(offset)[0]

    def line_range(self, span: Span) -> tuple[int, int]:
        """Returns the numbers of the first and the last line of a span."""
        return self.line_at(span.start), self.line_at(span.stop)


def _find_bracket_spans(*values: tree.Value) -> tuple[Span, ...]:
    """Returns the spans of the outermost calls and lists in `values`."""
    spans = []
    for value in values:
        if isinstance(value, tree.CallNode | tree.ListNode):
            spans.append(value.span)
        elif isinstance(value, tree.ScheduleNode):
            spans += _find_bracket_spans(*(phase for phase, _ in value.phases))
    return tuple(spans)


def _join_chunks(
    head: list[str], previous_line: int, chunks: Iterator[_Chunk]
) -> list[str]:
    """Appends chunks to `head`, which ends on source line `previous_line`.

    Trailing comments are reattached to their line. Runs of blank lines collapse to one,
    and blank lines directly after `head` are removed.
    """
    lines = list(head)
    for index, chunk in enumerate(chunks):
        if chunk.may_trail and chunk.first_line == previous_line:
            lines[-1] += f"  {chunk.lines[0].lstrip()}"
        elif index > 0 and chunk.first_line - previous_line > 1:
            lines += ["", *chunk.lines]
        else:
            lines += chunk.lines
        previous_line = chunk.last_line
    return lines
