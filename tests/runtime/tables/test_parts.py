"""The quick ways through a large CSV file give what the careful ones give."""

import itertools
import os
import re
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest

from diamond.dsl.vocabulary import MeanSquaredError, Table
from diamond.runtime.assembly.sources import open_data
from diamond.runtime.data import DataError
from diamond.runtime.data.options import ReadOptions
from diamond.runtime.tables.files import cells, convert, source, text
from diamond.runtime.tables.files.dialect import Dialect

COLUMNS = {
    "plain": lambda i: f"{i / 7:.5f}",
    "whole": str,
    "gaps": lambda i: ("NA", "", " 2.5", "nan", "1e3")[i % 5],
    "late": lambda i: "$3" if i == 50 else "1.25",
    "code": lambda i: ("01", "1", "1.0")[i % 3],
    "y": lambda i: f"{i}.5",
}
TERM = Table("t.csv", "y", 4, categories=("code",), missing="mean", held_out=0.0)


def write(root, columns, separator=","):
    rows = [columns, *([cell(i) for cell in columns.values()] for i in range(60))]
    (root / "t.csv").write_text("".join(f"{separator.join(x)}\n" for x in rows))


def read(root, term=TERM):
    data = open_data(term, ReadOptions(root, loss=MeanSquaredError()))
    return np.c_[data.arrays["x"], data.arrays["y"]]


def convert_in_parts(monkeypatch):
    monkeypatch.setattr(source, "MAX_UNCACHED_BYTES", 0)
    monkeypatch.setattr(convert, "PART_BYTES", 400)


def test_cached_numbers_are_those_of_the_text(tmp_path, monkeypatch):
    write(tmp_path, COLUMNS)
    expected = read(tmp_path)
    convert_in_parts(monkeypatch)
    np.testing.assert_array_equal(read(tmp_path), expected)
    # A cache without the numbers, as an earlier release wrote it, still serves.
    first, second, *_ = sorted(tmp_path.glob(".diamond/*/*.numbers"))
    first.unlink()
    os.truncate(second, 100)
    np.testing.assert_array_equal(read(tmp_path), expected)


def test_plain_numbers_are_parsed_only_once(tmp_path, monkeypatch):
    write(tmp_path, {name: x for name, x in COLUMNS.items() if name != "late"})
    convert_in_parts(monkeypatch)
    read(tmp_path)
    converted, convert_text = set(), cells.ColumnType.convert

    def record(self, column):
        converted.update(column.to_pylist())
        return convert_text(self, column)

    monkeypatch.setattr(cells.ColumnType, "convert", record)
    read(tmp_path)
    assert "01" in converted
    assert COLUMNS["plain"](1) not in converted


def test_plain_numbers_may_still_have_separators_of_thousands(tmp_path, monkeypatch):
    convert_in_parts(monkeypatch)
    term = Table("t.csv", "y", 4, held_out=0.0)
    late = {"x": lambda i: "1.234" if i > 50 else "7", "pad": lambda i: "1" * 9}
    write(tmp_path, late | {"y": str}, ";")
    with pytest.raises(DataError, match=r"line 53.*`1\.234`"):
        read(tmp_path, term)
    write(tmp_path, late | {"y": lambda i: f"{i},5"}, ";")
    assert set(read(tmp_path, term)[:, 0]) == {7, 1234}


@pytest.mark.parametrize("values", [["1", "x"], ["1,5"], ["1"] * 100 + ["5 %"]])
def test_other_text_is_left_to_the_reader(values):
    assert cells.parse_plain_numbers(pa.chunked_array([values])) is None


@pytest.mark.parametrize("is_padded", [False, True])
def test_plain_quotes_are_those_that_the_full_grammar_closes(is_padded):
    dialect = Dialect("utf-8", ",", quotes="double", is_padded=is_padded)
    closed = re.compile(text._match_text(dialect).encode())
    records = re.compile(text.repeat(text._match_text(dialect, "\n") + "\n").encode())
    num_plain = 0
    for characters in itertools.product(b'",\n ', repeat=6):
        part = text.Part(Path(), dialect, data := bytes(characters), 1)
        if text._has_plain_quotes(part, len(data)):
            assert closed.fullmatch(data), data
            num_plain += b'"' in data
        assert text._find_last_record_end(part) == records.match(data).end(), data
    assert num_plain > 300
