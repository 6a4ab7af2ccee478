"""Measurements that skip their text give what a small file of the same rows gives."""

from dataclasses import replace
from unittest.mock import Mock

import numpy as np
import pyarrow as pa
import pytest

from diamond.dsl.vocabulary import CrossEntropy, MeanSquaredError, Table
from diamond.runtime.core.data import DataError
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.extensions.tables.files import convert, source
from diamond.runtime.extensions.tables.open import scan_table

TERM = Table("t.csv", "y", 4, categories=("c",), missing="mean", held_out=0.0)
ROWS = [f"{'ab'[i % 2]},{i % 7 / 4:.2f},{i},{i % 3}.0" for i in range(80)]


def write(root, rows, header="c,x,n,y"):
    (root / "t.csv").write_text("\n".join([header, *rows, ""]))


def read(root, term=TERM, loss=MeanSquaredError):
    """Returns all that a run gets from the table, or the error."""
    try:
        table = scan_table(term, ReadOptions(root, loss=loss()))
        arrays = table.open(print).arrays
    except DataError as error:
        return str(error)
    hashes = list(map(table.make_row_reader(), range(table.stats.num_rows)))
    return arrays, hashes, table.doubts, table.reading.kinds, table.reading.forms


def read_in_parts(*arguments):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(source, "MAX_UNCACHED_BYTES", 0)
        patch.setattr(convert, "PART_BYTES", 330)
        return read(*arguments)


def list_stored_text(root):
    """Returns the names of the text columns of each cached part, joined."""
    schemas = (pa.ipc.open_file(x).schema for x in root.glob(".diamond/*/*.arrow"))
    return sorted("".join(x.name for x in s if x.type == pa.string()) for s in schemas)


@pytest.mark.parametrize("gap", ["", "NA", '""', "nan"])
def test_only_the_outer_parts_keep_the_text_of_measurements(tmp_path, gap):
    write(tmp_path, [*ROWS[:40], f"a,{gap},1,2.0", *ROWS[40:]])
    np.testing.assert_equal(read_in_parts(tmp_path), read(tmp_path))
    assert list_stored_text(tmp_path) == ["cn", "cn", "cxny", "cxny"]


@pytest.mark.parametrize(
    "row",
    [
        *(f"a,{x},1,2.0" for x in (" 2.5", " nan", "inf", "$3", '"1,5"', "?", "-0")),
        "NA,1.5,1,2.0",
        ",,,",
        " ,, ,",
        ",NA,,NA",
        "c,x,n,y",
        "a,1.5,1",
        '"a,1.5,1,2.0\nb",1.5,1,2.0',
    ],
)
def test_an_odd_row_in_a_later_part_is_read_or_refused_alike(tmp_path, row):
    write(tmp_path, [*ROWS[:35], row, *ROWS[35:]])
    np.testing.assert_equal(read_in_parts(tmp_path), read(tmp_path))


@pytest.mark.parametrize("row", ["NA,Mean,2.0", ",Mean,2.0", ",Total,2.0"])
def test_a_closing_row_is_read_or_refused_alike(tmp_path, row):
    write(tmp_path, [*(f"{i}.25,P{i % 2},2.0" for i in range(90)), row], "x,c,y")
    np.testing.assert_equal(read_in_parts(tmp_path), read(tmp_path))


def test_a_name_that_stands_twice_is_refused_alike(tmp_path):
    write(tmp_path, [f"{row},a" for row in ROWS], "c,x,n,y,x")
    assert "several columns `x`" in read_in_parts(tmp_path)


def test_a_repeated_header_of_numbers_is_no_row(tmp_path):
    write(tmp_path, [*ROWS[:35], "c,0,n,1", *ROWS[35:]], "c,0,n,1")
    arrays, *_ = read_in_parts(tmp_path, replace(TERM, target="1"))
    assert len(arrays["y"]) == len(ROWS)


def test_other_schemes_get_the_text_from_one_further_conversion(tmp_path):
    write(tmp_path, [*ROWS[:35], "a,0.5,1,01", *ROWS[35:]])
    for other in [
        (TERM,),
        (replace(TERM, categories=("c", "X*")),),
        (replace(TERM, inputs=("n",)),),
        (TERM, CrossEntropy),
    ]:
        np.testing.assert_equal(read_in_parts(tmp_path, *other), read(tmp_path, *other))
    assert list_stored_text(tmp_path) == ["cn"] * 2 + ["cxny"] * 4


@pytest.mark.parametrize(
    ("settings", "loss", "text"),
    [
        ({"categories": ("c", "X*")}, MeanSquaredError, "cxn"),
        ({"inputs": ("n",)}, MeanSquaredError, "cxn"),
        ({"inputs": ("X*",)}, MeanSquaredError, "cxn"),
        ({"group": "X"}, MeanSquaredError, "cxn"),
        ({"missing_values": ("?",)}, MeanSquaredError, "cxny"),
        ({}, CrossEntropy, "cny"),
    ],
)
def test_a_column_with_another_use_keeps_its_text(tmp_path, settings, loss, text):
    write(tmp_path, ROWS)
    arguments = tmp_path, replace(TERM, **settings), loss
    np.testing.assert_equal(read_in_parts(*arguments), read(*arguments))
    assert list_stored_text(tmp_path) == sorted([text, text, "cxny", "cxny"])


def test_a_file_with_odd_rows_throughout_is_not_parsed_twice(tmp_path, monkeypatch):
    write(tmp_path, [*ROWS[:9], '"two\nlines",1.5,1,2.0'] * 20)
    monkeypatch.setattr(convert.os, "cpu_count", lambda: 1)
    monkeypatch.setattr(convert, "parse_measured", Mock(wraps=convert.parse_measured))
    read_in_parts(tmp_path)
    assert len(list_stored_text(tmp_path)) > 8
    assert convert.parse_measured.call_count == 2
