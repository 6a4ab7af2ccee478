"""Messages for syntax errors: what was found, what was expected, and how to fix it.

A wrong token whose intended meaning is clear gets a `TokenFix`, so that the parser can
continue as if the right one had been written.
"""

from lark import Token

from diamond.dsl.diagnostics.diagnostic import Diagnostic, Label
from diamond.dsl.diagnostics.source import Span
from diamond.dsl.diagnostics.wording import did_you_mean, shorten
from diamond.dsl.records import record
from diamond.dsl.syntax.grammar import span_of
from diamond.dsl.syntax.lexer import CLOSERS, Tokens, describe_character
from diamond.dsl.vocabulary.arguments import fields_of
from diamond.dsl.vocabulary.optax.signatures import find_signature
from diamond.dsl.vocabulary.tables import FAMILIES, find_block_form, find_term

END = Token("$END", "")


@record
class ParserState:
    """The state of the parser at an error.

    Attributes:
        tokens: The tokens of the file.
        index: The index of the token that was not accepted.
        statement: The index of the first token of its statement.
        open_brace: The index of the brace of the block being read, if any.
        accepts: The types of tokens that would have been accepted.
        noun: What messages call the source: `file` or `override`.
    """

    tokens: Tokens
    index: int
    statement: int
    open_brace: int | None
    accepts: frozenset[str]
    noun: str

    @property
    def got(self) -> Token:
        """The token that was not accepted."""
        return self.tokens.items[self.index]

    @property
    def words(self) -> tuple[Token, ...]:
        """The tokens of the statement before the wrong one."""
        return self.tokens.items[self.statement : self.index]

    @property
    def start(self) -> Token:
        """The first token of the statement."""
        return self.tokens.items[self.statement]

    @property
    def kinds_ahead(self) -> tuple[str, str]:
        """The types of the two tokens after the wrong one."""
        first, second, *_ = (
            *self.tokens.items[self.index + 1 : self.index + 3],
            END,
            END,
        )
        return first.type, second.type


# What was expected: the text of the first row whose token types are all accepted.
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

CLOSES = {"{": "}", "(": ")", "[": "]"}
VALUES = ("NAME", "NUMBER", "STRING")
NEEDS_LENGTH = "give each phase except the last a length: `X for 500 steps, then Y`"
NEEDS_LAST_VALUE = (
    "a schedule ends with a value without a length: `X for 500 steps, then Y`"
)


def explain_error(state: ParserState) -> Diagnostic:
    """Returns the most specific diagnostic for a syntax error."""
    return (
        _report_unclosed_bracket(state)
        or _report_unclosed_block(state)
        or _report_unopened_bracket(state)
        or _report_unnamed_argument(state)
        or _report_missing_length(state)
        or _report_missing_link(state)
        or _report_unexpected_token(state)
    )


def is_block_unclosed(state: ParserState) -> bool:
    """Whether the open block should have been closed before this statement.

    This is the case at the end of the file, or before something that no block can
    contain.
    """
    brace = state.open_brace
    if brace is None or brace in state.tokens.closing_brackets:
        return False
    if state.got.type == "$END":
        return not {"RPAR", "RSQB"} & state.accepts
    if state.start in ("let", "scheme"):
        return True
    # `data digits {`: the parser stops at the name or at the brace of a block's head.
    kinds = [token.type for token in state.words]
    if state.got.type == "LBRACE":
        return kinds in (["NAME"], ["NAME", "NAME"], ["NAME", "OVER", "NAME"])
    is_name = kinds == ["NAME"] and state.got.type == "NAME"
    is_block = is_name and find_block_form(state.start) is not None
    return is_block and state.kinds_ahead[0] == "LBRACE"


def _report_unclosed_block(state: ParserState) -> Diagnostic | None:
    if state.open_brace is None or not is_block_unclosed(state):
        return None
    at_end = state.got.type == "$END"
    expected_at = span_of(state.got if at_end else state.start)
    return _explain_unclosed(state.tokens.items[state.open_brace], expected_at)


def _report_unclosed_bracket(state: ParserState) -> Diagnostic | None:
    """Reports a `(` or a `[` that is still open where something else ends."""
    expected_closers = {"RPAR", "RSQB"} & state.accepts
    ends = ("NEWLINE", "RPAR", "RSQB", "RBRACE", "$END")
    if not expected_closers or state.got.type not in ends:
        return None
    open_brackets = [
        token
        for index, token in enumerate(state.words, state.statement)
        if token.type in {CLOSERS[closer] for closer in expected_closers}
        and index not in state.tokens.closing_brackets
    ]
    if not open_brackets:
        return None
    return _explain_unclosed(open_brackets[-1], span_of(state.got))


def _explain_unclosed(bracket: Token, expected_at: Span) -> Diagnostic:
    """Returns the diagnostic about a bracket that should be closed before a place."""
    return Diagnostic(
        "D011",
        f"`{bracket}` is never closed",
        Span(expected_at.start, expected_at.start),
        expected=f"`{CLOSES[bracket]}`",
        labels=(Label(span_of(bracket), "opened here"),),
    )


def _report_unopened_bracket(state: ParserState) -> Diagnostic | None:
    partners = state.tokens.closing_brackets
    if state.got.type not in CLOSERS or state.index in partners.values():
        return None
    message = f"`{state.got}` closes nothing"
    return Diagnostic("D012", message, span_of(state.got), help="remove it")


def _report_unnamed_argument(state: ParserState) -> Diagnostic | None:
    """Reports `local(50)`, since arguments have names: `local(every = 50)`."""
    kind, index = state.got.type, state.index
    if state.accepts == {"EQUAL"} and kind in ("COMMA", "RPAR", "LPAR", "OVER"):
        index -= 1  # a word was read as the argument's name, but is its value
    elif state.accepts != {"NAME", "RPAR"} or kind not in ("NUMBER", "STRING"):
        return None
    value = state.tokens.items[index]
    text, name = shorten(value), None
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
    """Returns the first argument of a term or an optimizer, if it has any."""
    signature = find_signature(word)
    if signature is not None:
        return next((parameter.short_name for parameter in signature.parameters), None)
    entries = (find_term(word, family) for family in FAMILIES)
    terms = (entry.term for entry in entries if entry)
    return next((field.name for term in terms for field in fields_of(term)), None)


def _report_missing_length(state: ParserState) -> Diagnostic | None:
    if not lacks_length(state):
        return None
    return Diagnostic(
        "D010",
        "a phase before `then` has no length",
        span_of(state.got),
        expected="`for` and a number of steps",
        help=NEEDS_LENGTH,
    )


def _report_missing_link(state: ParserState) -> Diagnostic | None:
    """Reports `site = 1 Gbit/s, 30 ms` in `hardware`, which lacks the word `link`."""
    brace = state.open_brace
    in_hardware = brace is not None and state.tokens.items[brace - 1] == "hardware"
    if not (in_hardware and has_second_value(state)):
        return None
    name = shorten(state.start)
    message = f"`link` is missing before `{name}`"
    return Diagnostic("D010", message, span_of(state.start), f"`link {name} = ...`")


def _report_unexpected_token(state: ParserState) -> Diagnostic:
    fix = find_token_fix(state)
    rows = (words for types, words in EXPECTED if types <= state.accepts)
    return Diagnostic(
        "D005" if state.got.type == "UNKNOWN" else "D010",
        f"unexpected {_describe_token(state.got, state.noun)}",
        span_of(state.got),
        expected=f"`{fix.meant}`" if fix else next(rows, None),
        help=fix.advice if fix else _suggest_fix(state),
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


def _suggest_fix(state: ParserState) -> str | None:
    """Returns the help line, if the intended meaning is clear."""
    if state.got == "/" and state.tokens.items[state.index + 1] == "/":
        return "a comment starts with `#`"
    if state.open_brace is None and "LBRACE" in state.accepts:
        return _suggest_header(state)
    if number := join_thousands(state):
        return f"write `{number}`"
    if has_second_value(state):
        return "a setting has one value"
    previous = state.words[-1].type if state.words else None
    if state.got.type == "EQUAL" and previous == "INCLUDE":
        return "write `include NAME`, without `=`"
    # Only `, then` can follow a phase with its length.
    in_schedule = "COMMA" in state.accepts and not (
        {"RPAR", "RSQB", "NEWLINE"} & state.accepts
    )
    if state.accepts == {"THEN"} or in_schedule:
        return NEEDS_LAST_VALUE
    if state.got.type == "LBRACE" and state.open_brace is not None:
        return "a block cannot be inside another block"
    if "EQUAL" in state.accepts and state.got.type in ("NAME", "NUMBER", "STRING"):
        return _suggest_equal(state)
    if state.got.type == "EQUAL" and "RPAR" in state.accepts:
        return f"put `,` before `{shorten(state.words[-1])}`"
    if {"COMMA", "RSQB"} <= state.accepts and state.got.type in VALUES:
        return f"put `,` before `{shorten(state.got)}`"
    if "NEWLINE" in state.accepts and state.got.type in ("NAME", "EQUAL"):
        return "put each statement on a line of its own, or `;` between them"
    return None


def _suggest_equal(state: ParserState) -> str | None:
    """Returns the help line for a missing `=` before a value."""
    if state.words[-1].type == "THEN":
        return NEEDS_LENGTH
    key, got = shorten(state.words[-1]), shorten(state.got)
    if key == "shard" and state.got.type == "NAME":
        return f'write `shard "{got}" (...)`, with the pattern in quotes'
    has_name_after = state.tokens.items[state.index + 1].type == "NAME"
    advice = did_you_mean(got, ["over"]) if has_name_after else None
    return advice or f"write `{key} = {got}`"


def _suggest_header(state: ParserState) -> str | None:
    """Returns the help line for an invalid header of a block."""
    word, items = shorten(state.start), state.tokens.items
    if state.got.type == "NEWLINE" and items[state.index + 1].type == "LBRACE":
        return "put `{` on the line of the block's name"
    if word == "include":
        return "put `include` first in a block `replicas over`"
    if state.got.type != "EQUAL":
        return None
    if items[state.index + 1].type == "LBRACE":
        return "a block has no `=`"
    if len(state.words) == 1:
        return f"put settings in a block, or name a constant: `let {word} = ...`"
    if word == "link":
        return "put `link` in the block `hardware`"
    return did_you_mean(word, ["let"])


@record
class TokenFix:
    """A wrong token that clearly stands for another one.

    Attributes:
        got: The text of the wrong token.
        meant: The text of the right one.
        kind: The type of the right one.
        accepted: Types of tokens that must all be accepted for the meaning to be clear.
        advice: How to fix it.
    """

    got: str
    meant: str
    kind: str
    accepted: frozenset[str]
    advice: str


_USE_EQUAL = "write `=` between a name and its value"
TOKEN_FIXES = (
    TokenFix(":", "=", "EQUAL", frozenset({"EQUAL"}), _USE_EQUAL),
    TokenFix(":=", "=", "EQUAL", frozenset({"EQUAL"}), _USE_EQUAL),
    TokenFix(
        ",",
        ";",
        "SEMICOLON",
        frozenset({"SEMICOLON"}),
        "end a statement with `;` or a new line",
    ),
    TokenFix(
        ";",
        ",",
        "COMMA",
        frozenset({"COMMA", "RPAR"}),
        "separate arguments with `,`",
    ),
    TokenFix(
        ";",
        ",",
        "COMMA",
        frozenset({"COMMA", "RSQB"}),
        "separate the items of a list with `,`",
    ),
)

ENDS = ("NEWLINE", "SEMICOLON", "RBRACE", "COMMA", "$END")


def find_token_fix(state: ParserState) -> TokenFix | None:
    """Returns the fix for the token that was not accepted, if its meaning is clear."""
    # These commas are not wrong separators, as the table assumes.
    if join_thousands(state) or lacks_length(state) or has_second_value(state):
        return None
    rows = (row for row in TOKEN_FIXES if row.got == state.got)
    return next((row for row in rows if row.accepted <= state.accepts), None)


def join_thousands(state: ParserState) -> str | None:
    """Returns `20_000` where `20,000` was written."""
    parts = state.tokens.items[state.index - 1 : state.index + 2]
    if [part.type for part in parts] != ["NUMBER", "COMMA", "NUMBER"]:
        return None
    is_spaced = parts[0].end_pos != parts[1].start_pos or len(parts[2]) != 3
    return None if is_spaced else f"{parts[0]}_{parts[2]}"


def lacks_length(state: ParserState) -> bool:
    """Whether a phase of a schedule has no length: `X, then Y`."""
    then, after_then = state.kinds_ahead
    return _ends_value(state) and then == "THEN" and after_then != "EQUAL"


def has_second_value(state: ParserState) -> bool:
    """Whether a setting has two values, which is only valid for a link."""
    value, after = state.kinds_ahead
    is_value = value in ("NUMBER", "STRING") or (value == "NAME" and after in ENDS)
    return _ends_value(state) and is_value


def _ends_value(state: ParserState) -> bool:
    """Whether the wrong token is a comma after the value of a statement."""
    kinds = [token.type for token in state.words]
    is_after_value = "SEMICOLON" in state.accepts and "EQUAL" in kinds
    return is_after_value and state.got.type == "COMMA"
