"""Heuristics that guess what the user meant when the parser rejects a token.

The parser uses these guesses to decide how to continue, and `syntax_errors` uses them
to pick the message, so that the two always agree. Token types use Lark's names: `RPAR`
is `)`, `RSQB` is `]` and `RBRACE` is `}`.
"""

import re
from itertools import pairwise

from lark import Token

from diamond.dsl.records import record
from diamond.dsl.syntax.lexer import TokenStream
from diamond.dsl.vocabulary.queries.block_forms import find_block_form


@record
class ErrorState:
    """A snapshot of the parser at a syntax error.

    Attributes:
        stream: All tokens of the file.
        index: Index of the rejected token.
        statement_start: Index of the first token of the current statement.
        brace_index: Index of the enclosing block's `{`, or None at the top level.
        accepted_types: Token types that the grammar would have accepted.
        source_kind: The source's description in messages: "file" or "override".
    """

    stream: TokenStream
    index: int
    statement_start: int
    brace_index: int | None
    accepted_types: frozenset[str]
    source_kind: str

    @property
    def token(self) -> Token:
        """The rejected token."""
        return self.stream.tokens[self.index]

    @property
    def preceding(self) -> tuple[Token, ...]:
        """The statement's tokens before the rejected one."""
        return self.stream.tokens[self.statement_start : self.index]

    @property
    def first_token(self) -> Token:
        """The first token of the statement."""
        return self.stream.tokens[self.statement_start]

    def peek(self, distance: int) -> str | None:
        """Returns the type of a token after the rejected one, or None past `$END`."""
        return self.stream.type_at(self.index + distance)

    def accepts(self, *token_types: str) -> bool:
        """Whether the grammar would have accepted any of the token types."""
        return any(token_type in self.accepted_types for token_type in token_types)


def is_block_unclosed(state: ErrorState) -> bool:
    """Whether the error is due to a missing `}` before the current statement.

    That is assumed if the block's `{` is unmatched and the parser has reached the end
    of the file or a construct that is only valid at the top level.
    """
    if state.brace_index is None or state.brace_index in state.stream.closing_brackets:
        return False
    if state.token.type == "$END":
        # An unclosed `(` or `[` is the more specific error.
        return not state.accepts("RPAR", "RSQB")
    if state.first_token in ("let", "scheme"):
        return True
    # `data digits {`: the parser stops at the name or at the brace of the header.
    token_types = [token.type for token in state.preceding]
    if state.token.type == "LBRACE":
        return token_types in (["NAME"], ["NAME", "NAME"], ["NAME", "OVER", "NAME"])
    is_name = token_types == ["NAME"] and state.token.type == "NAME"
    is_block = is_name and find_block_form(state.first_token) is not None
    return is_block and state.peek(1) == "LBRACE"


@record
class TokenFix:
    """A substitution for a commonly mistyped token.

    Attributes:
        typo: Text of the mistyped token.
        replacement: Text of the intended token.
        token_type: Type of the intended token, which the grammar must accept here.
        help_text: The diagnostic's help line.
        closer: If set, the fix only applies if this closing bracket is accepted too.
    """

    typo: str
    replacement: str
    token_type: str
    help_text: str
    closer: str | None = None


_USE_EQUAL = "write `=` between a name and its value"
_USE_SEMICOLON = "end a statement with `;` or a new line"
TOKEN_FIXES = (
    TokenFix(":", "=", "EQUAL", _USE_EQUAL),
    TokenFix(":=", "=", "EQUAL", _USE_EQUAL),
    TokenFix(",", ";", "SEMICOLON", _USE_SEMICOLON),
    TokenFix(";", ",", "COMMA", "separate arguments with `,`", closer="RPAR"),
    TokenFix(";", ",", "COMMA", "separate the items of a list with `,`", closer="RSQB"),
)

# A name followed by one of these is a value, not the start of another statement.
VALUE_ENDS = ("NEWLINE", "SEMICOLON", "RBRACE", "COMMA", "$END")


def find_token_fix(state: ErrorState) -> TokenFix | None:
    """Returns a substitution for the rejected token, or None if none is obvious."""
    # In these cases a comma is not a mistyped `;`, and a better message exists.
    if (
        respell_grouped_number(state)
        or lacks_phase_length(state)
        or has_second_value(state)
    ):
        return None
    for fix in TOKEN_FIXES:
        is_in_context = fix.closer is None or state.accepts(fix.closer)
        if fix.typo == state.token and state.accepts(fix.token_type) and is_in_context:
            return fix
    return None


def respell_grouped_number(state: ErrorState) -> str | None:
    """Returns `"20_000"` if the error is the comma in `20,000`, and None otherwise."""
    text = ""
    for token, next_token in pairwise(state.stream.tokens[state.index - 1 :]):
        text += token
        is_adjacent = token.end_pos == next_token.start_pos
        if not is_adjacent or next_token.type not in ("NUMBER", "COMMA"):
            break
    match = re.fullmatch(r"(-?[1-9]\d*(?:,\d{3})+(?:\.\d+)?),?", text)
    return match[1].replace(",", "_") if match else None


def lacks_phase_length(state: ErrorState) -> bool:
    """Whether a phase of a schedule has no length: `X, then Y`."""
    # `then = ...` would be a setting that happens to be called `then`.
    is_before_then = state.peek(1) == "THEN" and state.peek(2) != "EQUAL"
    return _is_comma_after_value(state) and is_before_then


def has_second_value(state: ErrorState) -> bool:
    """Whether a setting has two values, which is only valid for a link."""
    is_bare_name = state.peek(1) == "NAME" and state.peek(2) in VALUE_ENDS
    is_value = is_bare_name or state.peek(1) in ("NUMBER", "STRING")
    return _is_comma_after_value(state) and is_value


def _is_comma_after_value(state: ErrorState) -> bool:
    """Whether the rejected token is a comma after a complete `name = value`."""
    token_types = [token.type for token in state.preceding]
    is_after_value = state.accepts("SEMICOLON") and "EQUAL" in token_types
    return is_after_value and state.token.type == "COMMA"
