"""Turns a parser error into a diagnostic with a suggested fix.

The parser calls `explain_error` with the rejected token and the set of token types it
would have accepted. Each `_explain_*` function recognizes one common mistake and
otherwise returns None, and "unexpected token" is the fallback. Token types use Lark's
names: `RPAR` is `)`, `RSQB` is `]` and `RBRACE` is `}`.
"""

from lark import Token

from diamond.dsl.diagnostics.diagnostic import Diagnostic, Label
from diamond.dsl.diagnostics.source import Span
from diamond.dsl.diagnostics.wording import did_you_mean, shorten
from diamond.dsl.syntax.lexer import OPENER_OF, describe_character
from diamond.dsl.syntax.recovery import (
    ErrorState,
    find_token_fix,
    fix_thousands_separator,
    has_second_value,
    is_block_unclosed,
    lacks_phase_length,
)
from diamond.dsl.syntax.tree_builder import span_of
from diamond.dsl.vocabulary.arguments import fields_of
from diamond.dsl.vocabulary.optax.signatures import find_signature
from diamond.dsl.vocabulary.tables import FAMILIES, find_term

# Wording of the "expected ..." line. The first row whose token types are all accepted
# applies, so more specific rows come first.
EXPECTED = (
    ({"LET"}, "a block, `let` or `scheme`"),
    ({"LINK"}, "a setting or `}`"),
    ({"NEWLINE"}, "the end of the statement"),
    ({"STRING", "RSQB"}, "a value or `]`"),
    ({"NUMBER", "STRING"}, "a value"),
    ({"NUMBER"}, "a number of steps"),
    ({"COMMA", "RPAR"}, "`,` or `)`"),
    ({"COMMA", "RSQB"}, "`,` or `]`"),
    ({"COMMA"}, "`,` and `then`"),
    ({"THEN"}, "`then`"),
    ({"NAME", "RPAR"}, "an argument or `)`"),
    ({"LBRACE"}, "`{`"),
    ({"EQUAL"}, "`=`"),
    ({"OVER"}, "`over`"),
    ({"NAME"}, "a name"),
    ({"LPAR"}, "`(`"),
)

CLOSING_BRACKET = {"{": "}", "(": ")", "[": "]"}
VALUE_TOKENS = ("NAME", "NUMBER", "STRING")
NEEDS_LENGTH = "give each phase except the last a length: `X for 500 steps, then Y`"
NEEDS_LAST_VALUE = (
    "a schedule ends with a value without a length: `X for 500 steps, then Y`"
)


def explain_error(state: ErrorState) -> Diagnostic:
    """Returns the most specific diagnostic for a syntax error."""
    return (
        _explain_unclosed_bracket(state)
        or _explain_unclosed_block(state)
        or _explain_unopened_bracket(state)
        or _explain_unnamed_argument(state)
        or _explain_missing_length(state)
        or _explain_missing_link(state)
        or _explain_unexpected_token(state)
    )


def _explain_unclosed_block(state: ErrorState) -> Diagnostic | None:
    """Recognizes a block that lacks its `}`."""
    if state.open_brace is None or not is_block_unclosed(state):
        return None
    at_end = state.token.type == "$END"
    expected_at = span_of(state.token if at_end else state.first_token)
    return _unclosed_error(state.tokens.items[state.open_brace], expected_at)


def _explain_unclosed_bracket(state: ErrorState) -> Diagnostic | None:
    """Recognizes a `(` or `[` that is still open at a line end or another closer."""
    expected_closers = {"RPAR", "RSQB"} & state.accepts
    ends = ("NEWLINE", "RPAR", "RSQB", "RBRACE", "$END")
    if not expected_closers or state.token.type not in ends:
        return None
    open_brackets = [
        token
        for index, token in enumerate(state.preceding, state.statement_start)
        if token.type in {OPENER_OF[closer] for closer in expected_closers}
        and index not in state.tokens.closing_brackets
    ]
    if not open_brackets:
        return None
    return _unclosed_error(open_brackets[-1], span_of(state.token))


def _unclosed_error(bracket: Token, expected_at: Span) -> Diagnostic:
    """Returns the diagnostic for a bracket that should be closed by `expected_at`."""
    return Diagnostic(
        "D011",
        f"`{bracket}` is never closed",
        Span(expected_at.start, expected_at.start),
        expected=f"`{CLOSING_BRACKET[bracket]}`",
        labels=(Label(span_of(bracket), "opened here"),),
    )


def _explain_unopened_bracket(state: ErrorState) -> Diagnostic | None:
    """Recognizes a closing bracket without a partner."""
    partners = state.tokens.closing_brackets
    if state.token.type not in OPENER_OF or state.index in partners.values():
        return None
    message = f"`{state.token}` closes nothing"
    return Diagnostic("D012", message, span_of(state.token), help="remove it")


def _explain_unnamed_argument(state: ErrorState) -> Diagnostic | None:
    """Recognizes a positional argument, e.g. `local(50)` for `local(every = 50)`."""
    token_type, index = state.token.type, state.index
    if state.accepts == {"EQUAL"} and token_type in ("COMMA", "RPAR", "LPAR", "OVER"):
        index -= 1  # The value was a bare word, and got parsed as the argument's name.
    elif state.accepts != {"NAME", "RPAR"} or token_type not in ("NUMBER", "STRING"):
        return None
    value = state.tokens.items[index]
    text, name = shorten(value), None
    # The name can only be suggested for the first argument of a call.
    call = state.tokens.items[max(0, index - 2) : index]
    if [token.type for token in call] == ["NAME", "LPAR"]:
        name = _first_argument(call[0])
    return Diagnostic(
        "D013",
        f"argument `{text}` has no name",
        span_of(value),
        help=f"write `{name or 'NAME'} = {text}`",
    )


def _first_argument(word: str) -> str | None:
    """Returns the name of the first argument of the callable named `word`, if any."""
    signature = find_signature(word)
    if signature is not None:
        return next((parameter.short_name for parameter in signature.parameters), None)
    entries = (find_term(word, family) for family in FAMILIES)
    terms = (entry.term for entry in entries if entry)
    return next((field.name for term in terms for field in fields_of(term)), None)


def _explain_missing_length(state: ErrorState) -> Diagnostic | None:
    """Recognizes `X, then Y` written for `X for N steps, then Y`."""
    if not lacks_phase_length(state):
        return None
    return Diagnostic(
        "D010",
        "a phase before `then` has no length",
        span_of(state.token),
        expected="`for` and a number of steps",
        help=NEEDS_LENGTH,
    )


def _explain_missing_link(state: ErrorState) -> Diagnostic | None:
    """Recognizes `site = 1 Gbit/s, 30 ms` in `hardware` without the keyword `link`."""
    brace = state.open_brace
    in_hardware = brace is not None and state.tokens.items[brace - 1] == "hardware"
    if not (in_hardware and has_second_value(state)):
        return None
    name = shorten(state.first_token)
    message = f"`link` is missing before `{name}`"
    return Diagnostic(
        "D010", message, span_of(state.first_token), f"`link {name} = ...`"
    )


def _explain_unexpected_token(state: ErrorState) -> Diagnostic:
    fix = find_token_fix(state)
    descriptions = (text for types, text in EXPECTED if types <= state.accepts)
    return Diagnostic(
        "D005" if state.token.type == "UNKNOWN" else "D010",
        f"unexpected {_describe_token(state.token, state.noun)}",
        span_of(state.token),
        expected=f"`{fix.replacement}`" if fix else next(descriptions, None),
        help=fix.help_text if fix else _suggest_fix(state),
    )


def _describe_token(token: Token, noun: str) -> str:
    match token.type:
        case "NEWLINE":
            return "end of the line"
        case "$END":
            return f"end of the {noun}"
        case "UNKNOWN" if not token.isascii():
            return f"character {describe_character(token[0])}"
    return f"`{shorten(token)}`"


def _suggest_fix(state: ErrorState) -> str | None:
    """Returns a help line for an unexpected token, or None if the intent is unclear."""
    if state.token == "/" and state.tokens.items[state.index + 1] == "/":
        return "a comment starts with `#`"
    if state.open_brace is None and "LBRACE" in state.accepts:
        return _suggest_header(state)
    if number := fix_thousands_separator(state):
        return f"write `{number}`"
    if has_second_value(state):
        return "a setting has one value"
    previous = state.preceding[-1].type if state.preceding else None
    if state.token.type == "EQUAL" and previous == "INCLUDE":
        return "write `include NAME`, without `=`"
    # A comma is mandatory only after a phase's length, as part of `, then`.
    in_schedule = {"COMMA", "RPAR", "RSQB", "NEWLINE"} & state.accepts == {"COMMA"}
    if state.accepts == {"THEN"} or in_schedule:
        return NEEDS_LAST_VALUE
    if state.token.type == "LBRACE" and state.open_brace is not None:
        return "a block cannot be inside another block"
    if "EQUAL" in state.accepts and state.token.type in VALUE_TOKENS:
        return _suggest_equal(state)
    if state.token.type == "EQUAL" and "RPAR" in state.accepts:
        return f"put `,` before `{shorten(state.preceding[-1])}`"
    if {"COMMA", "RSQB"} <= state.accepts and state.token.type in VALUE_TOKENS:
        return f"put `,` before `{shorten(state.token)}`"
    if "NEWLINE" in state.accepts and state.token.type in ("NAME", "EQUAL"):
        return "put each statement on a line of its own, or `;` between them"
    return None


def _suggest_equal(state: ErrorState) -> str | None:
    """Returns the help line for a missing `=` before a value."""
    if state.preceding[-1].type == "THEN":
        return NEEDS_LENGTH
    key, token = shorten(state.preceding[-1]), shorten(state.token)
    if key == "shard" and state.token.type == "NAME":
        return f'write `shard "{token}" (...)`, with the pattern in quotes'
    # Three names in a row may be a misspelled `tensor over chip`.
    help_text = did_you_mean(token, ["over"]) if state.peek() == "NAME" else None
    return help_text or f"write `{key} = {token}`"


def _suggest_header(state: ErrorState) -> str | None:
    """Returns the help line for an invalid header of a block."""
    word = shorten(state.first_token)
    if state.token.type == "NEWLINE" and state.peek() == "LBRACE":
        return "put `{` on the line of the block's name"
    if word == "include":
        return "put `include` first in a block `replicas over`"
    if state.token.type != "EQUAL":
        return None
    if state.peek() == "LBRACE":
        return "a block has no `=`"
    if len(state.preceding) == 1:
        return f"put settings in a block, or name a constant: `let {word} = ...`"
    if word == "link":
        return "put `link` in the block `hardware`"
    return did_you_mean(word, ["let"])
