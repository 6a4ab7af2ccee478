"""Turns a diagnostic's help line into an edit, if it spells out what to write.

Help such as "did you mean `steps`?" is written for people, and what it quotes is not
always a replacement for the underlined text. So only the phrases that are listed here
become edits, and few of those are certain.
"""

import re
from dataclasses import replace

from diamond.dsl.diagnostics.diagnostic import Diagnostic
from diamond.dsl.diagnostics.source import Source, Span
from diamond.dsl.fixes.edits import Edit, Fix, get_text
from diamond.dsl.foreign.lookup import find_unit
from diamond.dsl.syntax.lexer import lex, prepare_tokens
from diamond.dsl.syntax.recovery import TOKEN_FIXES
from diamond.dsl.syntax.tree_builder import get_span
from diamond.dsl.vocabulary.base.units import QUANTITY_BY_UNIT

TUPLE_HELP = "write a list in square brackets"
NESTING_HELP = "blocks cannot be nested"
HUB_NAME_HELP = "write `model transformer { }`"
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
    {"D006", "D007", "D009", "D010", "D013", "D023", "D024", "D031", "D039", "D190"}
)
OTHER_VALUE = r"(?:use|write) `((\w+) = [^`]+)`(?: in `\w+`)?(?:, .*)?"
# This matches advice that was shortened, or that leaves a part for the user to fill in.
# Such advice cannot be pasted, so it gives no edit.
PLACEHOLDER = re.compile(r"…|\.\.\.|^NAME = ")


def read_help(source: Source, diagnostic: Diagnostic) -> Fix | None:
    """Returns the edit that a diagnostic's help spells out, without trying it.

    Example:
        >>> error = Diagnostic("D007", "", Span(0, 2), help="write `0.5`")
        >>> fix = read_help(Source("a", ".5"), error)
        >>> fix.edits[0].text, fix.is_certain
        ('0.5', True)
    """
    code, advice, span = diagnostic.code, diagnostic.help or "", diagnostic.span
    if span is None:
        return None
    if advice.startswith(TUPLE_HELP):
        return _bracket_tuple(source, span)
    if advice.startswith(NESTING_HELP):
        return _unnest_block(source, span)
    if advice.startswith(HUB_NAME_HELP):
        edit = Edit(span, "transformer")
        return Fix("write `transformer`", (edit,), is_likely=True)
    if code in ("D004", "D012"):  # a forbidden character, or an unmatched bracket
        # No fix is offered if the faulty character is white space, such as a lone
        # carriage return. The user may have meant it to end a comment, and removing it
        # would make the next statement a part of that comment.
        is_gap = source.text[span.start : span.stop].isspace()
        return None if is_gap else Fix("remove it", (Edit(span, ""),))
    for token_fix in TOKEN_FIXES:
        if advice == token_fix.help_text:
            new = token_fix.replacement
            lacks_space = new == "=" and not source.text[span.start - 1].isspace()
            edit = Edit(span, f" {new}" if lacks_space else new)
            return Fix(f"write `{new}`", (edit,), is_certain=True)
    if match := re.fullmatch(OTHER_VALUE, advice):
        # The advice is `name = value`, but only a value is underlined. That value may
        # belong to another setting, so the edit is made only if `name` precedes it.
        before = source.text[: span.start]
        if name := re.search(rf"\b{match[2]}[ \t]*=?[ \t]*\Z", before):
            return _write(match[1], Span(name.start(), span.stop))
    phrases = (*SPELLINGS, REWRITING) if code in REWRITTEN_CODES else SPELLINGS
    for phrase in phrases:
        if match := re.fullmatch(phrase, advice):
            span = _fit_span(source, span, match[1])
            fix = _write(match[1], span)
            is_certain = _is_certain(diagnostic, get_text(source.text, span), match[1])
            # A wrong guess at a unit would make the number look wrong too.
            is_likely = code not in ("D007", "D027")
            return fix and replace(fix, is_certain=is_certain, is_likely=is_likely)
    return None


def _write(text: str, span: Span) -> Fix | None:
    if PLACEHOLDER.search(text):
        return None
    return Fix(f"write `{text}`", (Edit(span, text),))


def _is_certain(diagnostic: Diagnostic, old: str, new: str) -> bool:
    """Whether `new` only spells `old` as the language does."""
    if diagnostic.labels:  # The text is that of a constant, which has other uses too.
        return False
    match diagnostic.code:
        case "D006":  # Other quotes.
            return new == f'"{old[1:-1]}"' and new.count('"') == 2
        case "D007":  # `.5`, or a unit without a space.
            unit = new.partition(" ")[2]
            return not unit or _is_same_unit(old.lstrip("-.0123456789"), unit)
        case "D024":  # Needless quotes, or missing brackets.
            return old == f'"{new}"' or new == f"[{old}]"
        case "D027":
            return _is_same_unit(old, new)
    return False


def _is_same_unit(old: str, new: str) -> bool:
    if row := find_unit(old) if old != new else None:
        return row.is_certain and row.text == new
    return old == new and new in QUANTITY_BY_UNIT


def _bracket_tuple(source: Source, span: Span) -> Fix | None:
    """Turns the parentheses of the tuple around an error into square brackets."""
    stream, _ = prepare_tokens(lex(source), len(source.text))
    for opener, closer in stream.closing_brackets.items():
        left, right = get_span(stream.tokens[opener]), get_span(stream.tokens[closer])
        is_value = (
            stream.tokens[opener - 1] in ("=", ":") and stream.tokens[opener] == "("
        )
        if is_value and left.to(right).contains(span.start):
            edits = Edit(left, "["), Edit(right, "]")
            # Between two numbers, a comma without a space may be a part of one number.
            is_list = not re.search(
                r"\d,\d{3}\b", get_text(source.text, left.to(right))
            )
            return Fix("write square brackets", edits, is_certain=is_list)
    return None


def _unnest_block(source: Source, brace: Span) -> Fix | None:
    """Makes a call of `zero over dp { stage = 2 }` or of `a = b { c = 1 }`."""
    line_start = source.text.rfind("\n", 0, brace.start) + 1
    before = source.text[line_start : brace.start]
    header = re.search(r"(?:^|[;{])\s*(?:\w+ *= *\w+|\w+( over \w+))( *)$", before)
    # Comments, strings and brackets could hide the separators of the settings.
    body = re.compile(r'\{([^{}#"\[(]*)\}').match(source.text, brace.start)
    if header is None or body is None:
        return None
    settings = [part.strip() for part in re.split(r"[;\n]", body[1]) if part.strip()]
    new = f"({', '.join(x.removesuffix(',') for x in settings)}){header[1] or ''}"
    start = line_start + header.start(1 if header[1] else 2)
    edit = Edit(Span(start, body.end()), new)
    is_call = all(re.match(r"\w+ *=", setting) for setting in settings)
    return Fix(f"write `{new}`", (edit,), is_certain=is_call, is_likely=True)


def _fit_span(source: Source, span: Span, new: str) -> Span:
    """Returns what `new` replaces, which may be more or less than is underlined."""
    old = source.text[span.start : span.stop]
    # In a number such as `20,000` only the comma is underlined, but the advice replaces
    # the whole number.
    if old == ",":
        numbers = re.finditer(r"-?[\d_]+(?:,\d{3})+(?:\.\d+)?", source.text)
        spans = (Span(*number.span()) for number in numbers)
        return next((each for each in spans if each.contains(span.start)), span)
    if new in QUANTITY_BY_UNIT and (amount := re.match(r"\S+[ \t]+", old)):
        return Span(span.start + amount.end(), span.stop)
    # The suggestion is a whole call, so it replaces the old call's arguments as well as
    # its name.
    if new.endswith(")"):
        stream, _ = prepare_tokens(lex(source), len(source.text))
        for opener, closer in stream.closing_brackets.items():
            is_call = stream.type_at(opener) == "LPAR"
            if is_call and get_span(stream.tokens[opener - 1]) == span:
                return span.to(get_span(stream.tokens[closer]))
    return span
