"""The parser that is loaded is the one that the grammar makes."""

from collections.abc import Callable
from pathlib import Path

import lark

from diamond.dsl.syntax.grammar import build_parser, load_parser
from diamond.grammar import tables
from docs.generate.parser_tables import grammar_digest, parser_tables

ROOT = Path(__file__).parents[3]
TABLES = ROOT / "grammar" / "tables.py"


def test_the_tables_are_those_of_the_grammar(
    golden: Callable[[Path, str], None],
) -> None:
    is_current = (lark.__version__, grammar_digest()) == (tables.LARK, tables.SHA256)
    golden(TABLES, TABLES.read_text() if is_current else parser_tables())


def test_both_parsers_read_the_same() -> None:
    built, loaded = build_parser(), load_parser()
    assert lark.__version__ == tables.LARK, "the tables are of another Lark"
    for example in (ROOT / "examples").glob("*.diamond"):
        text = example.read_text().replace(",\n", ",")
        assert _tokens(built, text) == _tokens(loaded, text)
    text = "scheme a\nmesh { host = 2; chip = 4 }\nreplicas over host { }"
    assert built.parse(text) == loaded.parse(text)


def _tokens(parser: lark.Lark, text: str) -> list[lark.Token]:
    reading = parser.parse_interactive(text)
    return list(reading.lexer_thread.lex(reading.parser_state))
