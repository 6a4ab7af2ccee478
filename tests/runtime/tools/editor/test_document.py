"""Positions, diagnostics and formatting of a buffer."""

import pytest

from diamond.runtime.tools.editor.document import Document

WIDE = 'let a = "é\U0001f48e"; x'


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize(
    ("encoding", "column"), [("utf-8", 18), ("utf-16", 15), ("utf-32", 14)]
)
def test_a_column_counts_the_editors_units(encoding, column, end):
    # U+2028 ends a line for Python, and not for an editor.
    document = Document("a", f"\ufeff# \u2028{end}{WIDE}{end}", encoding)
    offset = document.text.index("x")
    assert document.to_position(offset) == (1, column)
    assert document.to_offset(1, column) == offset
    assert document.to_offset(1, 99) == offset + 1
    assert document.to_offset(9, 0) == len(document.text)
    assert document.to_position(len(document.text)) == (2, 0)


def test_a_byte_order_mark_that_is_sent_takes_a_column():
    document = Document("a", "\ufefftrain { step = 1 }")
    [diagnostic] = document.diagnostics
    assert document.to_position(diagnostic.span.start) == (0, 9)


@pytest.mark.parametrize("mark", ["", "\ufeff"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_formatting_keeps_the_line_ends_and_the_mark(end, mark):
    formatted = f"{mark}# é{end}mesh {{ a = 2 }}{end}"
    assert Document("a", f"{mark}# é{end}mesh{{a=2}}").format() == formatted
    assert Document("a", formatted).format() == formatted


def test_a_text_with_syntax_errors_is_not_formatted():
    assert Document("a", "mesh{a=").format() == "mesh{a="


def test_a_sites_description_is_checked_as_one():
    assert Document("a", 'site { files = "a.csv" }').diagnostics == ()
    [diagnostic] = Document("a", 'site { file = "a.csv" }').diagnostics
    assert diagnostic.help == "did you mean `files`?"


def underline(document):
    return [document.text[x.span.start : x.span.stop] for x in document.diagnostics]


def test_what_a_preset_causes_is_shown_at_its_include():
    text = "mesh { a = 2 }\nreplicas over a { include onebit_adam; consistency = %s }"
    assert "onebit_adam" in underline(Document("a", text % "local(every = 2)"))


def test_an_error_in_a_config_is_shown_at_pretrained(tmp_path):
    (tmp_path / "base").mkdir()
    (tmp_path / "base" / "config.json").write_text("{")
    text = 'model transformer { }\ndata text { }\ntrain { pretrained = "base" }'
    assert underline(Document(str(tmp_path / "a.diamond"), text)) == ['"base"']
