"""The TextMate grammar agrees with the real one."""

import json
import re
from pathlib import Path

import pytest

from diamond.dsl.diagnostics.source import Source
from diamond.dsl.syntax import tree
from diamond.dsl.syntax.grammar import load_parser
from diamond.dsl.syntax.lexer import lex
from diamond.dsl.syntax.parser import parse_value
from diamond.dsl.vocabulary.queries.block_forms import BLOCKS, SITE_BLOCK
from diamond.runtime.tools.editor.words import ANY_FAMILY, list_terms

FOLDER = Path("editors/vscode")
MANIFEST = json.loads((FOLDER / "package.json").read_text())
[ENTRY] = MANIFEST["contributes"]["grammars"]
GRAMMAR = json.loads((FOLDER / ENTRY["path"]).read_text())
# By the first two parts of the scope. They keep to what Python and Oniguruma share.
PATTERNS = {"_".join(x["name"].split(".")[:2]): x["match"] for x in GRAMMAR["patterns"]}
SCANNER = re.compile("|".join(f"(?P<{k}>{v})" for k, v in PATTERNS.items()), re.M)


def highlight(text):
    return [(match.lastgroup, match[0]) for match in SCANNER.finditer(text)]


def list_words(scope):
    return set(re.search(r"\(\?:(.*)\)", PATTERNS[scope])[1].split("|"))


def test_the_keywords_are_those_of_the_grammar():
    literals = [x.pattern.value for x in load_parser().terminals]
    assert list_words("keyword_control") == set(filter(str.isalpha, literals))
    kinds = {type(parse_value(word)) for word in list_words("constant_language")}
    assert kinds == {tree.Boolean, tree.Auto}


def test_every_block_term_and_argument_of_the_vocabulary_is_highlighted():
    for form in (*BLOCKS, SITE_BLOCK):
        assert highlight(form.example)[0] == ("storage_type", form.word)
    for term in list_terms(ANY_FAMILY):
        assert highlight(f"{term.text}()") == [("entity_name", term.text)]
        for field in term.fields:
            assert highlight(f"{field.name} =")[0] == ("variable_other", field.name)


@pytest.mark.parametrize(
    ("scope", "token_type"),
    [
        ("comment_line", "COMMENT"),
        ("string_quoted", "STRING"),
        ("constant_numeric", "NUMBER"),
    ],
)
def test_literals_are_found_as_by_the_lexer(scope, token_type):
    files = sorted(Path("examples").rglob("*.diamond"))
    text = "".join(path.read_text(encoding="utf-8") for path in files)
    text += 'let a = ["#", 1_000, -2.5e-3, 4k, 1..2] # "b" 3'
    expected = [str(x) for x in lex(Source("a", text)) if x.type == token_type]
    assert [word for name, word in highlight(text) if name == scope] == expected


def test_keywords_are_soft():
    assert highlight("replicas over a { link = log(); b = 1 log }") == [
        ("storage_type", "replicas"),
        ("keyword_control", "over"),
        ("variable_other", "link"),
        ("keyword_operator", "="),
        ("entity_name", "log"),
        ("variable_other", "b"),
        ("keyword_operator", "="),
        ("constant_numeric", "1"),
        ("keyword_control", "log"),
    ]
