"""Workbooks and the files of Stata, SPSS and SAS give the columns of a clean CSV."""

import datetime
import re
import zipfile
from types import SimpleNamespace

import pytest

from diamond.dsl.vocabulary import CrossEntropy, Table
from diamond.runtime.base.system.extras import format_extra_command
from diamond.runtime.core.data import DataError
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.extensions.tables.files import foreign, foreign_process
from diamond.runtime.extensions.tables.files.columns import read_strings
from diamond.runtime.extensions.tables.files.dialect import Hints
from diamond.runtime.extensions.tables.files.reading import (
    Reading,
    open_new_rows,
    open_table,
)

WRITERS = {
    ".dta": "write_dta",
    ".sav": "write_sav",
    ".zsav": "write_sav",
    ".xpt": "write_xport",
}
ENDINGS = [".xlsx", *WRITERS]
DAY = datetime.datetime(2024, 3, 4)


def write_sheets(path, **sheets):
    import openpyxl

    workbook = openpyxl.Workbook()  # Its first sheet stays empty.
    for name, rows in sheets.items():
        sheet = workbook.create_sheet(name)
        for row in rows:
            sheet.append(row)
    workbook.save(path)


def write(path, columns, **options):
    import pandas as pd
    import pyreadstat

    if path.suffix == ".xlsx":
        return write_sheets(path, a=[[*columns], *zip(*columns.values(), strict=True)])
    options |= {"compress": True} if path.suffix == ".zsav" else {}
    return getattr(pyreadstat, WRITERS[path.suffix])(
        pd.DataFrame(columns), path, **options
    )


def read(root, log=print, **settings):
    config = Table(**{"files": "a.*", "target": "y", "inputs": ("x",)} | settings)
    (block,), _ = open_table(config, ReadOptions(root, loss=CrossEntropy(), log=log))
    return block


@pytest.mark.slow
@pytest.mark.parametrize("ending", ENDINGS)
def test_formats_agree_on_numbers_levels_and_dates(tmp_path, ending):
    x = [1 / 3, -1.234e-30, None, 1e22]
    columns = {
        "X": x,
        "y": [0, 1, 0, 1],
        "c": [1.0, None, 2.0, 1e12],
        "s": ["é", "", "01", "NA"],
        "t": [DAY] * 4,
    }
    write(tmp_path / f"a{ending}", columns)
    block = read(tmp_path, categories=("c", "s"), time="t")
    assert block.read(["x", "s", "t"]).to_pydict() == {
        "x": x,
        "s": ["é", None, "01", "NA"],
        "t": [DAY] * 4,
    }
    assert read_strings(block.read_column("c")).to_pylist() == [
        "1",
        None,
        "2",
        str(10**12),
    ]


@pytest.mark.slow
@pytest.mark.parametrize("ending", [".dta", ".sav"])
def test_the_role_chooses_between_labels_and_codes(tmp_path, ending):
    labels = {
        "x": {99: "99 or more"},
        "y": {0: "well", 1: "ill"},
        "c": {10: "high", 2: "low", 11: "other", 12: "other"},
    }
    columns = {"x": [30, 99, 40], "y": [1, 0, 1], "c": [10, 2, 5]}
    write(tmp_path / f"a{ending}", columns, variable_value_labels=labels)
    named = {"x": [30, 99, 40], "c": ["high", "low", "5"]}
    block = read(tmp_path, categories=("c",))
    assert block.read("xyc").to_pydict() == named | {"y": ["ill", "well", "ill"]}
    (new,), _ = open_new_rows(Table("a"), tmp_path, "a.*", ["x"], ["c"], Reading())
    assert new.read("xc").to_pydict() == named
    assert (
        read(tmp_path, inputs=("x", "c"), event_class=1).read("xyc").to_pydict()
        == columns
    )
    block = read(tmp_path, categories=("c",), missing_values=("10", "99 or more"))
    assert block.read("xc").to_pydict() == {
        "x": [30, None, 40],
        "c": [None, "low", "5"],
    }
    stored = block.file.reader.read(0, ["c"])["c"].chunk(0)
    assert stored.type.ordered
    assert stored.dictionary.to_pylist() == [
        "low",
        "5",
        "high",
        "other (11)",
        "other (12)",
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "code", "option"),
    [("a.sav", 9, "missing_ranges"), ("a.dta", "b", "missing_user_values")],
)
def test_declared_missing_codes_are_missing(tmp_path, name, code, option):
    labels = {"y": {1: "yes", code: "refused"}}
    options = {option: {"x": [code], "y": [code]}, "variable_value_labels": labels}
    write(tmp_path / name, {"x": [1, code], "y": [1, code]}, **options)
    assert read(tmp_path).read("xy").to_pydict() == {"x": [1, None], "y": ["yes", None]}


def test_any_date_format_of_stata_is_a_date(tmp_path):
    columns = {"x": [1], "y": [1], "t": [1]}
    write(tmp_path / "a.dta", columns, variable_format={"t": "%tdDD/NN/CCYY"})
    assert read(tmp_path, time="t").read_column("t").to_pylist() == [
        datetime.date(1960, 1, 2)
    ]


@pytest.mark.slow
@pytest.mark.parametrize("catalog", ["a.sas7bcat", "formats.sas7bcat"])
def test_sas_takes_labels_from_its_catalog(tmp_path, monkeypatch, catalog):
    import pyreadstat

    # pyreadstat writes neither kind of file, so a transport file and a stub stand in.
    write(tmp_path / "a.xpt", {"x": [1], "y": [1]}, variable_format={"y": "ILL6."})
    (tmp_path / "a.xpt").rename(tmp_path / "a.sas7bdat")
    (tmp_path / catalog).touch()
    labels = SimpleNamespace(value_labels={"ILL.": {1.0: "ill", "A": "refused"}})
    monkeypatch.setattr(pyreadstat, "read_sas7bdat", pyreadstat.read_xport)
    monkeypatch.setattr(pyreadstat, "read_sas7bcat", lambda *_, **__: ({}, labels))
    monkeypatch.setattr(
        foreign,
        "_call_library",
        lambda _, path, **options: foreign_process.read_variables(str(path), **options),
    )
    assert read(tmp_path).read_column("y").to_pylist() == ["ill"]


def test_an_untidy_sheet_reads_like_a_clean_csv(tmp_path):
    cells = [[None, x, 1] for x in (1.234, " 2,5", "NA", "#DIV/0!", -0.001)]
    header = [None, " X", "y"]
    rows = [[], ["Study\nof 2024"], header, *cells[:2], [], header, *cells[2:]]
    write_sheets(tmp_path / "a.xlsx", data=rows)
    block = read(tmp_path)
    assert block.read_column("x").to_pylist() == [1.234, 2.5, None, None, -0.001]
    assert block.locate(2).endswith("a.xlsx, row 8")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cell", "message"),
    [
        ("<5", "row 5: column `x` contains text"),
        (DAY, "row 5: .* `2024-03-04"),
        ("Total", "line 5: `Total`"),
    ],
)
def test_a_bad_cell_has_its_row(tmp_path, cell, message):
    write_sheets(
        tmp_path / "a.xlsx", a=[["x", "y"], [1, "a\nb"], [], [2, 0], [cell, 1]]
    )
    with pytest.raises(DataError, match=message):
        read(tmp_path)


def test_no_sheet_is_chosen_in_silence(tmp_path):
    path, messages = tmp_path / "a.xlsx", []
    write_sheets(path, codes=[["x", "age"], ["y", "ill"]], old=[["x", "y"], [1, 0]])
    read(tmp_path, messages.append)
    assert messages == [f"{path}: reading only the sheet `old`"]
    with pytest.raises(DataError, match="save one alone"):
        open_new_rows(Table("a"), tmp_path, "a.*", ["x", "y"], [], Reading())
    with pytest.raises(DataError, match="`codes` and `old`: set `sheet`"):
        read(tmp_path, sheet="new")
    write_sheets(path, old=[["x", "y"], [1, 0]], new=[["x", "y"], [2, 0]])
    with pytest.raises(DataError, match="`old` and `new`: set `sheet`"):
        read(tmp_path)
    assert read(tmp_path, sheet="new").read_column("x").to_pylist() == [2]


@pytest.mark.slow
@pytest.mark.parametrize("ending", ENDINGS)
def test_a_truncated_file_is_refused(tmp_path, ending):
    write(path := tmp_path / f"a{ending}", {"x": range(500), "y": range(500)})
    path.write_bytes(path.read_bytes()[:-416])
    with pytest.raises(DataError, match=f"a{ending} cannot be read"):
        read(tmp_path)


def test_a_library_that_dies_or_is_missing_is_an_error(tmp_path, monkeypatch):
    (tmp_path / "a.sas7bdat").touch()
    (tmp_path / "a.sas7bcat").touch()  # matches `a.*`, but is no table
    (tmp_path / "die.py").write_text("import os; os.kill(os.getpid(), 9)")
    monkeypatch.setattr(foreign_process, "__file__", str(tmp_path / "die.py"))
    with pytest.raises(DataError, match="as sas7bdat: it is damaged"):
        read(tmp_path)
    monkeypatch.setattr(foreign, "find_spec", lambda name: None)
    with pytest.raises(
        DataError,
        match=f"needs pyreadstat: .*{re.escape(format_extra_command('statistics'))}",
    ):
        read(tmp_path)


@pytest.mark.parametrize("separator", [":", " ", ";"])
def test_new_rows_follow_the_separator_of_the_scheme(tmp_path, separator):
    (tmp_path / "a.csv").write_text("x_z\n1,5_2\n".replace("_", separator))
    config = Table("a", separator=separator)
    (block,), _ = open_new_rows(config, tmp_path, "a.csv", ["x"], [], Reading())
    assert block.read_column("x").to_pylist() == [1.5]


def test_a_label_among_measurements_is_doubted_until_it_is_listed(tmp_path):
    columns, log = {"x": [3, 99, 4, 5], "y": [1, 0, 1, 0]}, []
    write(tmp_path / "a.sav", columns, variable_value_labels={"x": {99: "unknown"}})
    read(tmp_path, log.append, missing_values=("unknown",))
    assert not log
    read(tmp_path, log.append)
    assert "`x` takes the codes of `unknown` as numbers" in "".join(log)


def write_stray_cell(path, sheet, row, column, state="visible"):
    """Writes the sheets `data` and `notes`, and a letter far out on one of them."""
    sheets = {"data": [["x", "y"], [1, 0], [2, 1]], "notes": [["checked"]]}
    if path.suffix == ".xlsx":
        import openpyxl

        write_sheets(path, **sheets)
        workbook = openpyxl.load_workbook(path)
        workbook[sheet].cell(row, column, "z")
        workbook["notes"].sheet_state = state
        return workbook.save(path)
    cell = '<t:table-cell office:value-type="string"><text:p>{}</text:p></t:table-cell>'
    content = ""
    for name, rows in sheets.items():
        content += f'<t:table t:name="{name}">'
        for cells in rows:
            content += f"<t:table-row>{''.join(map(cell.format, cells))}</t:table-row>"
        if name == sheet:
            content += f"""<t:table-row t:number-rows-repeated="{row - len(rows) - 1}"
                ><t:table-cell/></t:table-row><t:table-row
                ><t:table-cell t:number-columns-repeated="{column - 1}"
                />{cell.format("z")}</t:table-row>"""
        content += "</t:table>"
    with zipfile.ZipFile(path, "w") as file:
        file.writestr("mimetype", "application/vnd.oasis.opendocument.spreadsheet")
        file.writestr("META-INF/manifest.xml", "<manifest/>")
        content = re.sub(r"\bt:", "table:", content)
        return file.writestr("content.xml", f"<document>{content}</document>")


@pytest.mark.parametrize(
    ("name", "state"), [("a.xlsx", "visible"), ("a.xlsx", "hidden"), ("a.ods", "")]
)
def test_a_stray_cell_on_an_unused_sheet_does_not_matter(tmp_path, name, state):
    write_stray_cell(tmp_path / name, "notes", 2**20, 2**14, state)
    named, detected = [], []
    for log, settings in ((named, {"sheet": "data"}), (detected, {})):
        block = read(tmp_path, log.append, **settings)
        assert block.read_column("x").to_pylist() == [1, 2]
    assert not named
    assert "the sheet `notes` " in detected[0]
    assert "reading only the sheet `data`" in detected[1]


@pytest.mark.parametrize(
    ("name", "reach"),
    [("a.xlsx", "reaches to XFD1048576"), ("a.ods", "spans 17,179,")],
)
def test_a_sheet_that_is_needed_and_too_large_is_named(tmp_path, name, reach):
    write_stray_cell(tmp_path / name, "data", 2**20, 2**14)
    for settings in ({"sheet": "data"}, {}):
        with pytest.raises(DataError, match=f"the sheet `data` {reach}.*: delete"):
            read(tmp_path, **settings)


def test_the_empty_cells_before_a_stray_one_are_not_kept(tmp_path):
    write_stray_cell(path := tmp_path / "a.xlsx", "data", 900, 700)
    reader, _, rows = foreign.open_file(path, Hints(sheet="data"), print)
    assert (reader.schema.names, rows) == (["x", "y", ""], [2, 3, 900])
    write_sheets(path, data=[[None, 1, None, 2]])
    reader, _, _ = foreign.open_file(path, Hints(header=0), print)
    assert reader.schema.names == ["c1", "c2", "c3", "c4"]
