"""The quick ways through a large CSV file give what the careful ones give."""

import itertools
import os
import re
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.csv
import pytest

from diamond.dsl.vocabulary import MeanSquaredError, Table
from diamond.runtime.assembly.sources import open_data
from diamond.runtime.core.data import DataError
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.extensions.tables.files import cells, convert, source, text
from diamond.runtime.extensions.tables.files.dialect import Dialect
from diamond.runtime.extensions.tables.open import scan_table
from diamond.runtime.extensions.tables.rows import inputs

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


@pytest.mark.parametrize("odd", ["", " a", "a\t", "\x1fa", "a\xa0", "e\u0301", None])
def test_only_names_that_need_no_cleaning_skip_it(odd):
    names = pa.array(["a", odd, "b", "NA"])
    careful = cells.ColumnType("names", missing_values=("unused",))
    for start, stop in itertools.combinations(range(5), 2):
        column = pa.chunked_array([["c"], [], names[start:stop]], pa.string())
        assert cells.is_bare(column) == (not start <= 1 < stop)
        assert cells.ColumnType("names").convert(column) == careful.convert(column)


@pytest.mark.parametrize("chunk_bytes", [1, 5, 100])
def test_parts_have_every_record_once_and_know_their_place(chunk_bytes):
    mark, header = "\ufeff".encode(), b"a long header\n"
    rows = [b"1,2\r\n", b'"a long\nvalue",3\n', mark + b"4,5,6\n", b"7,8"]
    data = header + b"".join(rows)
    dialect = Dialect("utf-8", ",", quotes="double", first_line=2, start=len(header))
    chunks = (data[i : i + chunk_bytes] for i in range(0, len(data), chunk_bytes))
    parts = list(text.split_records(Path(), dialect, chunks, 10))
    assert [(span, part.data, part.first_line) for span, part in parts] == [
        (range(19), rows[0], 2),
        (range(19, 36), rows[1], 3),
        (range(36, 45), b"4,5,6\n", 5),
        (range(45, 48), rows[3], 6),
    ]


def test_categories_are_expanded_alike_in_slabs(tmp_path, monkeypatch):
    write(tmp_path, COLUMNS)
    monkeypatch.setattr(inputs, "EXPANDED_ROWS", 7)
    rows = read(tmp_path)
    assert rows[:, 1].tolist() == list(range(60))
    np.testing.assert_array_equal(rows[:, 4:7], np.tile(np.eye(3), (20, 1)))


@pytest.mark.parametrize("width", [1, 2, 9])
def test_statistics_keep_their_last_bit(tmp_path, width):
    # A run stores its statistics, so a faster way to add must round as `sum` does.
    random = np.random.default_rng(0)
    x = random.normal(size=(300, width)) * 10.0 ** random.uniform(-9, 9, (300, 1))
    x = x.astype(np.float32).astype(np.float64)
    columns = {f"x{i}": x[:, i] for i in range(width)}
    pyarrow.csv.write_csv(pa.table(columns | {"y": x[:, 0]}), tmp_path / "t.csv")
    term = Table("t.csv", "y", 4, scale="standard", held_out=0.0)
    stats = scan_table(term, ReadOptions(tmp_path, loss=MeanSquaredError())).stats
    means = x.sum(axis=0) / len(x)
    assert stats.means == tuple(means)
    assert stats.sum_squares == tuple(((x - means) ** 2).sum(axis=0))


def test_a_line_end_counts_once_wherever_the_text_is_cut(monkeypatch):
    monkeypatch.setattr(text, "COUNTED_BYTES", 2)
    for characters in itertools.product(b"a\r\n", repeat=5):
        data = bytes(characters)
        assert text.count_lines(data) == len((data + b"a").splitlines()) - 1, data
