"""An incremental parser for the grammar, and the nodes that it builds."""

import math
from collections.abc import Iterator, Sequence
from copy import copy
from functools import cache
from pathlib import Path
from typing import Any

import lark
from lark import Lark, Token, Transformer
from lark.exceptions import UnexpectedToken

from diamond.dsl.diagnostics.source import Span
from diamond.dsl.syntax.tree import (
    AutoWord,
    Block,
    Boolean,
    CallNode,
    File,
    Include,
    Length,
    Let,
    LinkSetting,
    ListNode,
    Measured,
    Name,
    Number,
    ScheduleNode,
    Setting,
    ShardRule,
    StrategySetting,
    String,
    Value,
)
from diamond.grammar import tables


class _KeepAllTokens:
    """Makes Lark keep tokens that no rule uses, for error messages."""

    always_accept = ("COMMENT", "BAD_NUMBER", "BAD_STRING", "BAD_NAME", "UNKNOWN")

    def process(self, stream: Iterator[Token]) -> Iterator[Token]:
        """Passes the tokens on."""
        return stream


def build_parser() -> Lark:
    """Builds the parser of `grammar/diamond.lark`."""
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
    """Returns the parser of the language.

    Building it takes longer than checking a scheme, so the package includes the tables.
    They only work with the version of Lark that built them; other versions build their
    own. They are loaded like those of Lark's standalone parsers, for which there is no
    public function.

    Example:
        >>> load_parser().options.parser
        'lalr'
    """
    if lark.__version__ != tables.LARK:
        return build_parser()
    return Lark._load_from_dict(  # type: ignore[no-any-return, no-untyped-call]
        tables.DATA,
        tables.MEMO,
        postlex=_KeepAllTokens(),
        transformer=TreeBuilder(),
    )


def raw_tokens(text: str) -> Iterator[Token]:
    """Yields the tokens of a text, including those that the language does not use.

    Example:
        >>> [token.type for token in raw_tokens("a = ?")]
        ['NAME', 'EQUAL', 'UNKNOWN']
    """
    parser = load_parser().parse_interactive(text)
    yield from parser.lexer_thread.lex(  # type: ignore[no-untyped-call]
        parser.parser_state
    )


class IncrementalParser:
    """An LALR parser that gets one token at a time.

    Example:
        >>> parser = IncrementalParser()
        >>> parser.feed(Token("SCHEME", "scheme"))
        >>> parser.accepts()
        frozenset({'NAME'})
    """

    def __init__(self) -> None:
        self._parser = load_parser().parse_interactive()
        self._no_trees = copy(self._parser.parser_state.parse_conf)
        self._no_trees.callbacks = {}

    def feed(self, token: Token) -> File | None:
        """Processes a token; after the last one, `$END`, returns the tree.

        Raises:
            lark.UnexpectedToken: If the grammar does not accept it here.
        """
        file: File | None = self._parser.feed_token(token)
        return file

    def accepts_token(self, kind: str) -> bool:
        """Whether a type of token would be accepted here."""
        if not self._has_entry(kind):
            return False
        # LALR merges states, so an entry of the table may only lead to reductions after
        # which the token is an error. So this tries the token in a copy of the parser.
        trial = self._parser.copy(  # type: ignore[no-untyped-call]
            deepcopy_values=False
        )
        trial.parser_state.parse_conf = self._no_trees
        try:
            trial.feed_token(Token(kind, ""))
        except UnexpectedToken:
            return False
        return True

    def accepts(self) -> frozenset[str]:
        """Returns the types of tokens that would be accepted here."""
        return frozenset(self._parser.accepts())  # type: ignore[no-untyped-call]

    def cut_back(self) -> None:
        """Discards the current statement, back to a state where one can start."""
        state = self._parser.parser_state
        # `let` can start a statement of a file, and `link` one of a block.
        while not (self._has_entry("LET") or self._has_entry("LINK")):
            state.state_stack.pop()
            state.value_stack.pop()

    def _has_entry(self, kind: str) -> bool:
        return kind in self._parser.choices()  # type: ignore[no-untyped-call]


Child = Any
WORDS = {"true": True, "false": False}


def span_of(child: Child) -> Span:
    """Returns the span of a token or a node."""
    if isinstance(child, Token):
        assert child.start_pos is not None and child.end_pos is not None
        return Span(child.start_pos, child.end_pos)
    return child.span  # type: ignore[no-any-return]


def _cover(children: Sequence[Child]) -> Span:
    if not children:
        return Span(0, 0)
    return span_of(children[0]).to(span_of(children[-1]))


def _name(token: Token) -> Name:
    return Name(str(token), span_of(token))


def _nodes(children: Sequence[Child]) -> tuple[Child, ...]:
    return tuple(child for child in children if not isinstance(child, Token))


class TreeBuilder(Transformer[Token, File]):
    """Builds the syntax tree, with a method for each rule of the grammar."""

    def file(self, children: list[Child]) -> File:
        """Builds the root; the name is that of the first `scheme` line."""
        nodes = _nodes(children)
        names = [node for node in nodes if isinstance(node, Name)]
        items = tuple(node for node in nodes if not isinstance(node, Name))
        return File(names[0] if names else None, items, _cover(children))

    def scheme(self, children: list[Child]) -> Name:
        """`scheme NAME`."""
        return _name(children[1])

    def let(self, children: list[Child]) -> Let:
        """`let NAME = value`."""
        return Let(_name(children[1]), children[3], _cover(children))

    def block(self, children: list[Child]) -> Block:
        """`WORD [NAME | over NAME] { statements }`."""
        types = [c.type if isinstance(c, Token) else "" for c in children]
        head = types.index("LBRACE")
        label = _name(children[1]) if head == 2 else None
        over = _name(children[2]) if head == 3 else None
        statements = _nodes(children[head:])
        return Block(_name(children[0]), label, over, statements, _cover(children))

    def setting(self, children: list[Child]) -> Setting:
        """`NAME = value`."""
        return Setting(_name(children[0]), children[2], _cover(children))

    def include(self, children: list[Child]) -> Include:
        """`include NAME`."""
        return Include(_name(children[1]), _cover(children))

    def link(self, children: list[Child]) -> LinkSetting:
        """`link NAME = value, value`."""
        return LinkSetting(_name(children[1]), _nodes(children[3:]), _cover(children))

    def strategy(self, children: list[Child]) -> StrategySetting:
        """`strategy over NAME`."""
        head = children[0]
        strategy = _name(head) if isinstance(head, Token) else head
        return StrategySetting(strategy, _name(children[2]), _cover(children))

    def shard(self, children: list[Child]) -> ShardRule:
        """`shard "pattern" (NAME, ...)`."""
        tokens = [child for child in children[3:] if isinstance(child, Token)]
        dims = tuple(_name(token) for token in tokens if token.type == "NAME")
        return ShardRule(children[1], dims, _cover(children))

    def schedule(self, children: list[Child]) -> ScheduleNode:
        """`X for N steps, then Y`."""
        phases = (*children[:-1], (children[-1], None))
        return ScheduleNode(phases, phases[0][0].span.to(children[-1].span))

    def phase(self, children: list[Child]) -> tuple[Value, Length]:
        """`X for N steps, then`."""
        return children[0], children[2]

    def measured(self, children: list[Child]) -> Measured:
        """`NAME unit`."""
        return Measured(_name(children[0]), _name(children[1]), _cover(children))

    def number(self, children: list[Child]) -> Number:
        """`NUMBER [unit]`; the parts of a unit are joined."""
        text = str(children[0])
        unit = "".join(children[1:]) or None
        return Number(read_number(text), unit, text, _cover(children))

    def string(self, children: list[Child]) -> String:
        """A string, without escape sequences."""
        return String(str(children[0])[1:-1], _cover(children))

    def name(self, children: list[Child]) -> Name | Boolean | AutoWord:
        """A name, or one of the words for values."""
        word = _name(children[0])
        if word.text in WORDS:
            return Boolean(WORDS[word.text], word.span)
        return AutoWord(word.span) if word.text == "auto" else word

    def call(self, children: list[Child]) -> CallNode:
        """`NAME(arguments)`."""
        return CallNode(_name(children[0]), _nodes(children), _cover(children))

    def items(self, children: list[Child]) -> ListNode:
        """`[value, value]`."""
        return ListNode(_nodes(children), _cover(children))

    argument = setting


SUFFIXES = {"k": 10**3, "M": 10**6, "G": 10**9, "T": 10**12}
MAX_DIGITS = 400  # converting a longer number takes quadratic time


def read_number(text: str) -> int | float:
    """Returns the value of a literal of the grammar's NUMBER.

    It is an int where the text has neither a point nor an exponent.

    Raises:
        ValueError: With the reason, if the value does not fit 64 bits.

    Example:
        >>> read_number("20_000"), read_number("10M"), read_number("3e-4")
        (20000, 10000000, 0.0003)
    """
    factor = SUFFIXES.get(text[-1], 1)
    digits = text.rstrip("kMGT").replace("_", "")
    if len(digits) > MAX_DIGITS:
        raise ValueError(f"more than {MAX_DIGITS} digits")
    if digits.lstrip("-").isdigit():
        integer = int(digits) * factor
        if not -(2**63) <= integer < 2**63:
            raise ValueError("does not fit a 64-bit integer")
        return integer
    value = float(digits) * factor
    if not math.isfinite(value):
        raise ValueError("too large for a 64-bit float")
    mantissa = digits.lower().split("e")[0]
    if value == 0 and mantissa.strip("-0."):
        raise ValueError("too small for a 64-bit float")
    return value
