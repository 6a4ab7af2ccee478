"""Turns a diagnostic's help line into an edit, if it spells out what to write.

A *diagnostic* is an error or a warning that underlines some text, and its *help line*
gives advice, such as "did you mean `steps`?". That advice is written for people, and
what it quotes is not always a replacement for the underlined text. So only the phrases
that are listed here become edits. An edit is first tried on a copy of the text, and is
offered only if the diagnostic then goes away.
"""

import re
from dataclasses import replace

from diamond.dsl.diagnostics.diagnostic import Diagnostic, SchemeError
from diamond.dsl.diagnostics.source import Span
from diamond.dsl.records import record
from diamond.dsl.syntax.lexer import lex, prepare_tokens
from diamond.dsl.syntax.recovery import TOKEN_FIXES
from diamond.dsl.syntax.tree_builder import get_span
from diamond.dsl.vocabulary.base.units import QUANTITY_BY_UNIT
from diamond.runtime.tools.editor.document import Document

# These phrases of help give a replacement for exactly the text that is underlined.
SPELLINGS = (
    r"did you mean `([^`]+)`\?.*",
    r"put (?:a space before the unit|it in brackets): `([^`]+)`",
    r'put it in quotes: (".*")',
    r"if it is a text, write `([^`]+)`",
)
REWRITING = r"write `([^`]+)`(?: without quotes|, or `include .*)?"
# Under these diagnostic codes, `REWRITING` gives a replacement for the underlined text.
# Other diagnostics, about combinations of settings, also say "write ...", but show a
# call without the arguments that the user gave it. Pasting that call would delete those
# arguments, so their codes are not listed.
REWRITTEN_CODES = frozenset(
    {"D006", "D007", "D009", "D010", "D013", "D023", "D024", "D031", "D039"}
    | {"D180", "D190"}
)
OTHER_VALUE = r"(?:use|write) `((\w+) = [^`]+)`(?: in `\w+`)?(?:, .*)?"
# This matches advice that was shortened, or that leaves a part for the user to fill in.
# Such advice cannot be pasted, so it gives no edit.
PLACEHOLDER = re.compile(r"…|\.\.\.|^NAME = ")


@record
class Fix:
    """An edit that puts `text` in the place of `span`."""

    title: str
    span: Span
    text: str

    def apply(self, text: str) -> str:
        """Returns a document's text after the edit."""
        return text[: self.span.start] + self.text + text[self.span.stop :]


def find_fix(document: Document, diagnostic: Diagnostic) -> Fix | None:
    """Returns the edit that mends one of a document's diagnostics, if there is one.

    Example:
        >>> document = Document("a", "train { step = 9 }")
        >>> find_fix(document, document.diagnostics[0]).apply(document.text)
        'train { steps = 9 }'
    """
    errors = _list_syntax_errors(document)
    if errors is None or diagnostic.span is None:
        return None
    fix = _read_help(document, diagnostic, diagnostic.span)
    if fix is None or PLACEHOLDER.search(fix.text):
        return None
    mended = replace(document, text=fix.apply(document.text))
    start, stop = fix.span.start, fix.span.start + len(fix.text)
    remains = any(
        other.code == diagnostic.code
        and other.span is not None
        and start <= other.span.start < max(stop, start + 1)
        for other in mended.diagnostics
    )
    # A fix for a syntax error must remove that error, and no fix may add one.
    most_errors = len(errors) - (diagnostic in errors)
    left = _list_syntax_errors(mended)
    return None if remains or left is None or len(left) > most_errors else fix


def _list_syntax_errors(document: Document) -> tuple[Diagnostic, ...] | None:
    """Returns a document's syntax errors, or None if it has no syntax tree at all."""
    try:
        return document.parsed.errors
    except SchemeError:
        return None


def _read_help(document: Document, diagnostic: Diagnostic, span: Span) -> Fix | None:
    """Returns the edit that a diagnostic's help spells out, without trying it."""
    code, advice = diagnostic.code, diagnostic.help or ""
    if code in ("D004", "D012"):  # a forbidden character, or an unmatched bracket
        # No fix is offered if the faulty character is white space, such as a lone
        # carriage return. The user may have meant it to end a comment, and removing it
        # would make the next statement a part of that comment.
        is_gap = document.text[span.start : span.stop].isspace()
        return None if is_gap else Fix("Remove it", span, "")
    for token_fix in TOKEN_FIXES:
        if advice == token_fix.help_text:
            return _write(token_fix.replacement, span)
    if match := re.fullmatch(OTHER_VALUE, advice):
        # The advice is `name = value`, but only a value is underlined. That value may
        # belong to another setting, so the edit is made only if `name` precedes it.
        before = document.text[: span.start]
        if name := re.search(rf"\b{match[2]}[ \t]*=?[ \t]*\Z", before):
            return _write(match[1], Span(name.start(), span.stop))
    phrases = (*SPELLINGS, REWRITING) if code in REWRITTEN_CODES else SPELLINGS
    for phrase in phrases:
        if match := re.fullmatch(phrase, advice):
            return _write(match[1], _fit_span(document, span, match[1]))
    return None


def _write(text: str, span: Span) -> Fix:
    return Fix(f"Write `{text}`", span, text)


def _fit_span(document: Document, span: Span, new: str) -> Span:
    """Returns what `new` replaces, which may be more or less than is underlined."""
    old = document.text[span.start : span.stop]
    # In a number such as `20,000` only the comma is underlined, but the advice replaces
    # the whole number.
    if old == ",":
        numbers = re.finditer(r"-?[\d_]+(?:,\d{3})+(?:\.\d+)?", document.text)
        spans = (Span(*number.span()) for number in numbers)
        return next((each for each in spans if each.contains(span.start)), span)
    if new in QUANTITY_BY_UNIT and (amount := re.match(r"\S+[ \t]+", old)):
        return Span(span.start + amount.end(), span.stop)
    # The suggestion is a whole call, so it replaces the old call's arguments as well as
    # its name.
    if new.endswith(")"):
        stream, _ = prepare_tokens(lex(document.source), len(document.text))
        for opener, closer in stream.closing_brackets.items():
            is_call = stream.type_at(opener) == "LPAR"
            if is_call and get_span(stream.tokens[opener - 1]) == span:
                return span.to(get_span(stream.tokens[closer]))
    return span
