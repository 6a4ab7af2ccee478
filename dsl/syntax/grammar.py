"""Loads Lark's LALR parser for `grammar/diamond.lark`, and feeds it token by token.

Lark's `parse` stops at the first error. To recover from errors, `parser` instead feeds
tokens to an `IncrementalParser`, queries which tokens are acceptable, and unwinds the
stack. That requires some of Lark's internals, whose use is confined to this module.
"""

from collections.abc import Iterator
from copy import copy
from functools import cache
from pathlib import Path

import lark
from lark import Lark, Token
from lark.exceptions import UnexpectedToken

from diamond.dsl.syntax import tree
from diamond.dsl.syntax.tree_builder import TreeBuilder
from diamond.grammar import tables


class _KeepAllTokens:
    """A no-op Lark postlexer that retains comments and error tokens.

    Lark drops terminals that no rule uses, unless they are listed in `always_accept`.
    """

    always_accept = ("COMMENT", "BAD_NUMBER", "BAD_STRING", "BAD_NAME", "UNKNOWN")

    def process(self, stream: Iterator[Token]) -> Iterator[Token]:
        """Returns the token stream unchanged."""
        return stream


def build_parser() -> Lark:
    """Compiles the grammar from scratch. `load_parser` is the fast equivalent."""
    grammar = Path(tables.__file__).with_name("diamond.lark")
    return Lark(
        grammar.read_text(encoding="utf-8"),
        parser="lalr",
        lexer="basic",
        start="file",
        keep_all_tokens=True,
        maybe_placeholders=False,
        postlex=_KeepAllTokens(),
        transformer=TreeBuilder(),
    )


@cache
def load_parser() -> Lark:
    """Returns the shared parser, loaded from precomputed tables if possible.

    Compiling the grammar takes longer than checking a typical file.

    Example:
        >>> load_parser().options.parser
        'lalr'
    """
    # The serialized tables are specific to the Lark version that generated them.
    if lark.__version__ != tables.LARK:
        return build_parser()
    # Lark's standalone parsers load their tables this way. There is no public API.
    return Lark._load_from_dict(  # type: ignore[no-any-return, no-untyped-call]
        tables.DATA, tables.MEMO, postlex=_KeepAllTokens(), transformer=TreeBuilder()
    )


def iter_raw_tokens(text: str) -> Iterator[Token]:
    """Yields all tokens except spaces, including comments and error tokens.

    Example:
        >>> [token.type for token in iter_raw_tokens("a = ?")]
        ['NAME', 'EQUAL', 'UNKNOWN']
    """
    parser = load_parser().parse_interactive(text)
    yield from parser.lexer_thread.lex(  # type: ignore[no-untyped-call]
        parser.parser_state
    )


class IncrementalParser:
    """An LALR parser that consumes one token at a time.

    Example:
        >>> parser = IncrementalParser()
        >>> parser.feed(Token("SCHEME", "scheme"))
        >>> parser.accepted_types()
        frozenset({'NAME'})
    """

    def __init__(self) -> None:
        self._parser = load_parser().parse_interactive()
        # Without callbacks, the trial parses in `accepts_token` build no syntax nodes.
        self._dry_run_config = copy(self._parser.parser_state.parse_conf)
        self._dry_run_config.callbacks = {}

    def feed(self, token: Token) -> tree.File | None:
        """Consumes a token. Returns the syntax tree for `$END`, and None otherwise.

        Raises:
            lark.UnexpectedToken: If the grammar does not allow the token here.
        """
        file: tree.File | None = self._parser.feed_token(token)
        return file

    def accepts_token(self, token_type: str) -> bool:
        """Whether a type of token would be accepted here."""
        if not self._has_action(token_type):
            return False
        # LALR merges states, so an action may be a reduction after which the token is
        # rejected after all. Feed the token to a copy of the parser to find out.
        trial = self._parser.copy(  # type: ignore[no-untyped-call]
            deepcopy_values=False
        )
        trial.parser_state.parse_conf = self._dry_run_config
        try:
            trial.feed_token(Token(token_type, ""))
        except UnexpectedToken:
            return False
        return True

    def accepted_types(self) -> frozenset[str]:
        """Returns the types of tokens that would be accepted here."""
        return frozenset(self._parser.accepts())  # type: ignore[no-untyped-call]

    def discard_statement(self) -> None:
        """Pops the stack until the parser can start a new statement."""
        state = self._parser.parser_state
        # `let` starts a statement at the top level, and `link` starts one in a block.
        while not (self._has_action("LET") or self._has_action("LINK")):
            state.state_stack.pop()
            state.value_stack.pop()

    def _has_action(self, token_type: str) -> bool:
        return token_type in self._parser.choices()  # type: ignore[no-untyped-call]
