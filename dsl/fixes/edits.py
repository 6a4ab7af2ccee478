"""Edits of a scheme's text, which leave all other characters as they are."""

import re
from collections.abc import Iterable

from diamond.dsl.diagnostics.source import Span
from diamond.dsl.records import record
from diamond.dsl.syntax import tree


@record
class Edit:
    """Puts `text` in the place of `span`."""

    span: Span
    text: str

    def touches(self, other: Edit) -> bool:
        """Whether two edits overlap or meet, so that their order could matter."""
        return self.span.start <= other.span.stop and other.span.start <= self.span.stop


@record
class Fix:
    """The edits that mend one diagnostic.

    Attributes:
        title: What they do, such as "write `width`".
        edits: Edits that do not overlap.
        is_certain: Whether the user can have meant nothing else.
        is_likely: Whether the edits are a good enough guess to check the rest of the
            scheme with, as `transformer` is for `gpt`.
    """

    title: str
    edits: tuple[Edit, ...]
    is_certain: bool = False
    is_likely: bool = False


def apply_edits(text: str, edits: Iterable[Edit]) -> str:
    """Returns a text after edits that do not overlap.

    Example:
        >>> apply_edits("a = 1", [Edit(Span(4, 5), "2"), Edit(Span(0, 1), "bb")])
        'bb = 2'
    """
    parts, position = [], 0
    for edit in sorted(edits, key=lambda edit: edit.span):
        parts += [text[position : edit.span.start], edit.text]
        position = edit.span.stop
    return "".join([*parts, text[position:]])


def get_text(text: str, span: Span) -> str:
    """Returns the part of a text that a span covers."""
    return text[span.start : span.stop]


def remove_statement(text: str, span: Span) -> Edit:
    """Removes a statement or an argument with one separator, or with its empty line."""
    line_start = text.rfind("\n", 0, span.start) + 1
    before = text[line_start : span.start]
    after = re.compile(r"[ \t]*([;,][ \t]*)?(\r?\n)?").match(text, span.stop)
    assert after is not None
    separator, line_end = after.groups()
    if line_end and not before.strip():
        return Edit(Span(line_start, after.end()), "")
    if not separator and before.rstrip().endswith((";", ",")):
        return Edit(Span(line_start + len(before.rstrip()) - 1, span.stop), "")
    return Edit(Span(span.start, after.start(2) if line_end else after.end()), "")


def add_setting(text: str, owner: tree.Block | tree.Call | tree.Name, new: str) -> Edit:
    """Adds `name = value` at the end of a block or of a call's arguments."""
    end = owner.span.stop
    if isinstance(owner, tree.Name):
        return _insert(end, f"({new})")
    if isinstance(owner, tree.Call):
        if not owner.arguments:
            return _insert(end - 1, new)
        return _insert(owner.arguments[-1].span.stop, f", {new}")
    line_start = text.rfind("\n", 0, end) + 1
    last_line = text[line_start : end - 1].rstrip()
    if last_line:
        separator = " " if last_line.endswith(("{", ";")) else "; "
        return _insert(line_start + len(last_line), separator + new)
    indent = re.search(r"\n([ \t]+)\S", get_text(text, owner.span))
    return _insert(line_start, (indent[1] if indent else "  ") + new + _line_end(text))


def add_block(text: str, previous: tree.Block, new: str) -> Edit:
    """Adds a block after another one, and after any comment on that one's last line."""
    rest = re.compile(r"([ \t]*#[^\r\n]*)?").match(text, previous.span.stop)
    assert rest is not None
    return _insert(rest.end(), _line_end(text) + new)


def _insert(offset: int, text: str) -> Edit:
    return Edit(Span(offset, offset), text)


def _line_end(text: str) -> str:
    return "\r\n" if "\r\n" in text else "\n"
