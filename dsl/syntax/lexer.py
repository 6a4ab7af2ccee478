"""Splits text into tokens for the parser, and reports invalid characters."""

import re
import unicodedata
from collections.abc import Sequence
from itertools import islice, zip_longest
from pathlib import PurePath

from lark import Token

from diamond.dsl.diagnostics.diagnostic import Diagnostic, DiagnosticError
from diamond.dsl.diagnostics.source import Source, Span
from diamond.dsl.diagnostics.wording import shorten
from diamond.dsl.records import record
from diamond.dsl.syntax.grammar import raw_tokens, read_number, span_of
from diamond.dsl.vocabulary.arguments import to_identifier
from diamond.dsl.vocabulary.units import canonical_unit

MAX_BYTES = 2**20
MAX_TOKENS = 100_000
MAX_DEPTH = 64
MAX_ERRORS = 100

FORBIDDEN = re.compile(
    "[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f"  # control characters
    "\u061c\u200e\u200f\u202a-\u202e\u2066-\u2069"  # direction of text
    "\u2028\u2029\ud800-\udfff]"  # line breaks of other tools, halves of characters
    "|\r(?!\n)"
)
# A line break after these does not end a statement.
SWALLOW_BREAKS = frozenset({"COMMA", "LPAR", "LSQB", "NEWLINE"})
CLOSERS = {"RPAR": "LPAR", "RSQB": "LSQB", "RBRACE": "LBRACE"}


@record
class Tokens:
    """The tokens of a file, and what the parser needs to recover from errors.

    Attributes:
        items: Tokens that the grammar uses, and UNKNOWN ones; the last is `$END`.
        closing_brackets: Index of each opening bracket in `items` -> index of its
            closing one.
        unclosed_strings: Offsets of strings without an end, which may include the
            tokens after them.
    """

    items: tuple[Token, ...]
    closing_brackets: dict[int, int]
    unclosed_strings: frozenset[int]


def lex(source: Source) -> list[Token]:
    """Returns every token of a source, including comments and invalid ones.

    Raises:
        DiagnosticError: If there are too many tokens, or too many bytes.

    Example:
        >>> [token.type for token in lex(Source("a", "mesh {} # none"))]
        ['NAME', 'LBRACE', 'RBRACE', 'COMMENT']
    """
    check_size(len(source.text.encode("utf-8", "surrogatepass")))
    # Replaced by spaces, to keep all offsets; `find_forbidden_characters` reports them.
    text = FORBIDDEN.sub(" ", source.text)
    if text.startswith("\ufeff"):
        text = " " + text[1:]
    tokens = []
    for token in raw_tokens(text):
        tokens.append(token)
        if len(tokens) > MAX_TOKENS:
            message = f"more than {MAX_TOKENS:,} tokens"
            raise DiagnosticError(Diagnostic("D015", message, span_of(token)))
    return tokens


def check_size(num_bytes: int) -> None:
    """Refuses a text that is too large."""
    if num_bytes > MAX_BYTES:
        message = f"the text has more than {MAX_BYTES:,} bytes"
        raise DiagnosticError(Diagnostic("D002", message))


def find_forbidden_characters(source: Source) -> list[Diagnostic]:
    r"""Reports control characters, also in comments and strings.

    Returns `MAX_ERRORS + 1` at most, so the parser can tell that some were omitted.

    Example:
        >>> find_forbidden_characters(Source("a", "# \0"))[0].message
        'forbidden character U+0000'
    """
    return [
        Diagnostic(
            "D004",
            f"forbidden character {describe_character(match[0])}",
            Span(*match.span()),
            help="remove it",
        )
        for match in islice(FORBIDDEN.finditer(source.text), MAX_ERRORS + 1)
    ]


def describe_character(character: str) -> str:
    """Describes a character by its number, and its name if it has one."""
    name = unicodedata.name(character, "").lower()
    number = f"U+{ord(character):04X}"
    return f"{number} ({name})" if name else number


def prepare_tokens(raw: Sequence[Token], end: int) -> tuple[Tokens, list[Diagnostic]]:
    """Prepares tokens for the parser, and reports invalid ones.

    Removes comments, and line breaks that do not end a statement. Replaces an invalid
    token by a valid one of the intended type, so that the parser does not report it
    again.

    Raises:
        DiagnosticError: If brackets nest too deeply.
    """
    problems: list[Diagnostic] = []
    items: list[Token] = []
    unclosed_strings = set()
    for token, following in zip_longest(raw, raw[1:]):
        if token.type == "COMMENT":
            continue
        is_value = bool(items) and items[-1].type in ("EQUAL", "LSQB")
        is_call = following is not None and following.type == "LPAR"
        problem = find_problem(token, is_value and not is_call)
        items.append(_replace_bad_token(token) if problem else token)
        if problem:
            problems.append(problem)
        if token.type == "BAD_STRING" and not _is_closed(token):
            unclosed_strings.add(span_of(token).start)
    items = _drop_inner_breaks(items)
    items.append(Token("$END", "", start_pos=end, end_pos=end))
    tokens = Tokens(tuple(items), pair_brackets(items), frozenset(unclosed_strings))
    return tokens, problems


def find_problem(token: Token, is_value: bool) -> Diagnostic | None:
    """Returns the error of a single token, or None.

    Args:
        token: The token.
        is_value: Whether it is a whole value, which may be a file name without quotes.
    """
    match token.type:
        case "NUMBER":
            try:
                read_number(token)
            except ValueError as reason:
                message = f"number out of range: {reason}"
                return Diagnostic("D008", message, span_of(token))
        case "BAD_NUMBER":
            return _explain_bad_number(token)
        case "BAD_STRING":
            return _explain_bad_string(token)
        case "BAD_NAME":
            return _explain_bad_name(token, is_value)
    return None


def _explain_bad_number(token: Token) -> Diagnostic:
    message = f"`{shorten(token)}` is not a number"
    unit = re.fullmatch(r"(-?[0-9]+(?:\.[0-9]+)?)([A-Za-z]+(?:/s)?)", token[:40])
    point = re.fullmatch(r"(-?)([0-9]*)\.([0-9]*)", token[:40])
    advice = "write digits, then a fraction or an exponent: `20_000`, `0.5`, `3e-4`"
    if unit:
        name = canonical_unit(unit[2])
        advice = f"put a space before a unit: `{unit[1]} {name}`"
    elif point:
        advice = f"write `{point[1]}{point[2] or 0}.{point[3] or 0}`"
    return Diagnostic("D007", message, span_of(token), help=advice)


def _explain_bad_string(token: Token) -> Diagnostic:
    if not _is_closed(token):
        advice = 'close it with `"` on the same line'
        return Diagnostic("D006", "the string has no end", span_of(token), help=advice)
    kind = "single" if token[0] == "'" else "typographic"
    advice = f'write `"{shorten(token[1:-1])}"`'
    message = f"a string in {kind} quotes"
    return Diagnostic("D006", message, span_of(token), '`"`', advice)


# They distinguish a file name without quotes from a name such as `optax.adamw`.
FILE_ENDINGS = {".csv", ".json", ".md", ".npy", ".npz", ".parquet", ".py", ".txt"}


def _explain_bad_name(token: Token, is_value: bool) -> Diagnostic:
    if is_value and PurePath(token).suffix in FILE_ENDINGS:
        message = f"`{shorten(token)}` is not a name, and a string needs quotes"
        advice = f'put it in quotes: "{shorten(token)}"'
        return Diagnostic("D009", message, span_of(token), help=advice)
    character = re.sub(r"\w", "", token, flags=re.ASCII)[0]  # the first that is wrong
    description = f"`{character}`"
    if not character.isascii():
        description = describe_character(character)
    name = re.sub(r"[-.]", "_", token)
    return Diagnostic(
        "D009",
        f"a name cannot have {description} in it",
        span_of(token),
        "letters a-z, digits and `_`",
        f"write `{shorten(name)}`" if name.isascii() else None,
    )


def _replace_bad_token(token: Token) -> Token:
    """Returns the valid token that replaces an invalid one."""
    match token.type:
        case "BAD_NUMBER" | "NUMBER":
            return token.update("NUMBER", "0")
        case "BAD_STRING":
            return token.update("STRING", f'"{token[1:-1]}"')
    return token.update("NAME", to_identifier(token))


def _is_closed(token: Token) -> bool:
    """Whether an invalid string has an end, so that only its quotes are wrong."""
    ends = "'\u2018\u2019" if token[0] in "'\u2018\u2019" else '"\u201c\u201d\u201e'
    return len(token) > 1 and token[0] != '"' and token[-1] in ends


def _drop_inner_breaks(tokens: list[Token]) -> list[Token]:
    """Drops blank lines, and line breaks in brackets and after commas.

    Line breaks after an unclosed bracket stay, or the rest of the file would be in it.
    """
    closing = pair_brackets(tokens)
    result: list[Token] = []
    bracket_end = 0
    for index, token in enumerate(tokens):
        if token.type in ("LPAR", "LSQB"):
            bracket_end = max(bracket_end, closing.get(index, 0))
        ends_nothing = index < bracket_end or (
            bool(result) and result[-1].type in SWALLOW_BREAKS
        )
        if token.type != "NEWLINE" or not ends_nothing:
            result.append(token)
    return result


def pair_brackets(tokens: list[Token]) -> dict[int, int]:
    """Returns the index of the closing bracket for that of each opening one.

    A bracket that is still open when an outer one closes gets no partner.

    Raises:
        DiagnosticError: If brackets nest too deeply.
    """
    open_brackets: list[int] = []
    partners = {}
    for index, token in enumerate(tokens):
        if token.type in CLOSERS.values():
            open_brackets.append(index)
            if len(open_brackets) > MAX_DEPTH:
                message = f"brackets nested more than {MAX_DEPTH} deep"
                raise DiagnosticError(Diagnostic("D016", message, span_of(token)))
        if token.type in CLOSERS:
            del open_brackets[_count_left_open(open_brackets, token.type, tokens) :]
        if open_brackets and tokens[open_brackets[-1]].type == CLOSERS.get(token.type):
            partners[open_brackets.pop()] = index
    return partners


def _count_left_open(
    open_brackets: Sequence[int], closer: str, tokens: list[Token]
) -> int:
    """Returns how many brackets a closing one leaves open, including its partner.

    Brackets inside its partner are dropped. Without a partner all stay open, unless it
    is a brace, which ends the statement with all of its brackets.
    """
    count, ends = len(open_brackets), (CLOSERS[closer], "LBRACE")
    while count and tokens[open_brackets[count - 1]].type not in ends:
        count -= 1
    has_partner = count and tokens[open_brackets[count - 1]].type == CLOSERS[closer]
    return count if has_partner or closer == "RBRACE" else len(open_brackets)
