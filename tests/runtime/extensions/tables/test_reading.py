"""Tables as people and programs save them give the arrays of a clean file."""

import csv
import datetime
import gzip
import io
import json
import random
import tracemalloc

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from diamond.dsl.vocabulary import CrossEntropy, Mlp, Scheme, Table
from diamond.runtime.assembly.session import open_session
from diamond.runtime.assembly.sources import open_data
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.core.data import DataError
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.extensions.tables.files import dialect, formats
from diamond.runtime.inference.new_examples import read_new_examples
from diamond.runtime.inference.trained_run import TrainedRun
from diamond.runtime.tools.explanation.sections import explain_session

XY = [[1, 0], [2, 1], [3, 0]]


def write(root, files):
    (root / "d").mkdir(parents=True, exist_ok=True)
    for name, content in files.items():
        path = root / "d" / name
        if isinstance(content, dict):
            pq.write_table(pa.table(content), path)
        else:
            path.write_bytes(content.encode() if isinstance(content, str) else content)


def make_table(**settings):
    return Table(
        **{"files": "d", "target": "y", "batch": 1, "held_out": 0.0} | settings
    )


def read(root, files, log=lambda text: None, **settings):
    write(root, files)
    return open_data(
        make_table(**settings), ReadOptions(root, loss=CrossEntropy(), log=log)
    )


def list_rows(data):
    return np.c_[data.arrays["x"], data.arrays["y"]].tolist()


def convert_in_parts(monkeypatch, part_bytes):
    monkeypatch.setattr(
        "diamond.runtime.extensions.tables.files.source.MAX_UNCACHED_BYTES", 0
    )
    monkeypatch.setattr(
        "diamond.runtime.extensions.tables.files.convert.PART_BYTES", part_bytes
    )


@pytest.fixture(params=["in memory", "converted"])
def root(request, tmp_path, monkeypatch):
    if request.param == "converted":
        convert_in_parts(monkeypatch, 64)
    return tmp_path


def write_stream(columns):
    file, table = io.BytesIO(), pa.table(columns)
    with pa.ipc.new_stream(file, table.schema) as writer:
        writer.write_table(table, max_chunksize=2)
    return file.getvalue()


X = {"inputs": ("x",)}
FORMS = {
    "inches": ({"a.csv": 'x,y,n\n1,0,24" a\n2,1,b\n3,0,c'}, X),
    "quoted words": ({"a.tsv": 'x\ty\tn\n1\t0\t"a" b\n2\t1\tb\n3\t0\tc\n'}, X),
    "no quoting": (
        {"a.tsv": 'x\ty\tn\n1\t0\t"a\n2\t1\tb\n3\t0\tc\n'},
        X | {"quotes": "none"},
    ),
    "spark": ({"a.csv": 'x,n,y\n1,"a \\"b\\", c",0\n2,b,1\n3,c,0\n', "b.csv": ""}, X),
    "pandas": ({"a.csv": ",Unnamed: 0,x,y\n0,0,1,0\n1,1,2,1\n2,2,3,0\n"}, {}),
    "write.table": (
        {"a.txt": '"x" "y"\n"1" 1 0\n"2" 2 1\n"3" 3 0\n'},
        {"separator": " "},
    ),
    "comment": ({"a.csv": "# by a, b, c\nx,y\n1,0\n2,1\n3,0\n"}, {}),
    "concatenated": ({"a.csv": "x,y\n1,0\nx,y\n2,1\n3,0\n"}, {}),
    "last separator": ({"a.csv": "x,y\n1,0,\n2,1,\n3,0,\n"}, {}),
    "commas in names": ({"A.TSV": "a, b, c\ty\n1\t0\n2\t1\n3\t0\n"}, {}),
    "no header": ({"a.csv": "\ufeff1,0\n2,1\n3,0\n"}, {"header": 0, "target": "c2"}),
    "header given": ({"a.csv": "y,a,b\nx,y\n1,0\n2,1\n3,0\n"}, {"header": 2}),
    "formats": ({"a.csv": 'x,y\n100%,0\n$2.00,1\n"3 €",0\n'}, {}),
    "decimal given": (
        {"a.csv": "x;y\n1,000;0\n2,000;1\n3,000;0\n"},
        {"decimal": "comma"},
    ),
    "cyrillic": (
        {"a.csv": "вес,y\n1,0\n2,1\n3,0\n".encode("cp1251")},
        {"encoding": "cp1251", "inputs": ("вес",)},
    ),
    "missing word": (
        {"a.csv": "x,y\n1,0\n?,1\n3,0\n"},
        {"missing": "mean", "missing_values": ("?",)},
    ),
    "missing number": (
        {"a.csv": "x,y\n1.0,0\n-99.0,1\n3.0,0\n"},
        {"missing": "mean", "missing_values": ("-99",)},
    ),
    "stored missing number": (
        {"a.parquet": {"x": np.float32([1, -9.9, 3]), "y": [0, 1, 0]}},
        {"missing": "mean", "missing_values": ("?", "-9.9")},
    ),
    "long row": ({"a.csv": f"x,n,y\n1,{'a' * 200},0\n2,b,1\n3,c,0\n"}, X),
    "json": (
        {
            "a.jsonl": '{"x": 1, "y": 0}\n{"x": NaN, "y": 1}\n',
            "b.json": '[{"x": "3", "y": 0, "n": 1}]',
        },
        X | {"missing": "mean"},
    ),
    "datasets": (
        {"a.arrow": write_stream({"x": [1, 2, 3], "y": [0, 1, 0]}), "state.json": "{}"},
        {},
    ),
}


@pytest.mark.parametrize("form", FORMS)
def test_an_ordinary_form_gives_the_clean_rows(root, form):
    files, settings = FORMS[form]
    assert list_rows(read(root, files, **settings)) == XY


MANY = "x,y,n\n" + "1,0,a\n" * 30
DAYS = "x,y,t\n1,0,03/04/2024\n2,1,04/03/2024\n"
TIME = {"time": "t", "held_out": 0.5}
REFUSALS = [
    (MANY + '1,0,"so\n2,1,a\n', X, "line 32: a quote does not close.*`quotes = none`"),
    ('x,y,n\n1,0,"so\n2,1,a\n3,0,"good\n', X, "line 2: a quote does not close"),
    ('x,y,n\n1,0,"so\n2,1,a\n3,0,24"\n', X, "line 2: a quote encloses 3 rows"),
    (MANY + "\n1,0\n", X, "line 33: the row '1,0' has 2 values"),
    (
        MANY + '\n1,0,"a\nb"\n?,0,a\n',
        X,
        r"line 35: column `x` .* `\?`.*`missing_values`",
    ),
    (
        "n,x,y\na,1,0\nb,2,1\nTotal,3,1\nMean,1,1\n",
        X,
        "line 4: `Total` begins a row of totals",
    ),
    ("x;y\n1,234;0\n", {}, "line 2: `1,234` in column `x` .* `decimal = comma`"),
    ("x;y\n1.234;0\n", {}, "line 2: `1.234` in column `x` .* `decimal = comma`"),
    ("x;y\n1.5;0\n1,5;0\n", {}, "line 3: column `x` has `1,5`, .* in one way"),
    (DAYS, TIME, "line 2: `03/04/2024` in column `t` .* `dates = day_first`"),
    (DAYS + "3,0,31/02/2024\n", TIME, "line 4: column `t` .* `31/02/2024`"),
    (
        "x,y,t\n1,0,2024-03-01 09:00\n2,1,14:30\n",
        TIME,
        "line 3: column `t` has `14:30`, a time of day, among dates",
    ),
    ("x,y\n1,0\nx,y\n2,1\n?,0\n", {}, "line 5: column `x` contains text"),
    ("x,y\n1,a\n2,\n", {}, "line 3: target `y` has missing values"),
    (
        "c,y\na,0\n,1\n",
        {"categories": ("c",)},
        "line 3: column `c` has a missing category",
    ),
    (
        '"c","y"\n"NA",0\nNA,1\n',
        {"categories": ("c",)},
        "line 3: column `c` has a missing",
    ),
    ("x,x,y\n1,2,0\n", {}, "has several columns `x`"),
    (
        "x,y\n1,a\n1,вес\n".encode("cp1251"),
        {},
        "line 3: the text is not UTF-8.*`encoding",
    ),
]


@pytest.mark.parametrize(("text", "settings", "message"), REFUSALS)
def test_a_refusal_names_place_and_cause(root, text, settings, message):
    with pytest.raises(DataError, match=rf"a\.csv,? {message}"):
        read(root, {"a.csv": text}, **settings)


def test_a_row_past_the_limit_is_refused(tmp_path, monkeypatch):
    convert_in_parts(monkeypatch, 64)
    monkeypatch.setattr(
        "diamond.runtime.extensions.tables.files.text.MAX_ROW_BYTES", 128
    )
    with pytest.raises(DataError, match="line 32: a row is longer than"):
        read(tmp_path, {"a.csv": f"{MANY}1,0,{'a' * 300}\n"}, **X)


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("name", ["a.csv", "a.csv.gz"])
def test_a_line_is_read_up_to_the_limit(tmp_path, monkeypatch, name, end):
    monkeypatch.setattr(dialect, "CHUNK_BYTES", 7)
    monkeypatch.setattr(dialect, "MAX_ROW_BYTES", 32)

    def read_line(size):
        lines = ["x,y,z", "1,0,a", "2,1,".ljust(size, "a"), "3,0,a"]
        data = end.join(lines).encode()
        content = gzip.compress(data) if name.endswith(".gz") else data
        return read(tmp_path, {name: content}, **X)

    assert list_rows(read_line(32)) == XY
    with pytest.raises(DataError, match="line 3: a row is longer than"):
        read_line(33)


@pytest.mark.parametrize("name", ["a.csv", "a.jsonl", "a.parquet"])
def test_columns_are_read_up_to_the_limit(tmp_path, monkeypatch, name):
    monkeypatch.setattr(dialect, "MAX_COLUMNS", 4)

    def read_columns(*names):
        # Separators and colons within a value make no columns.
        rows = [dict.fromkeys(names, '"k":,' * 9) | {"x": x, "y": y} for x, y in XY]
        table, text = pa.Table.from_pylist(rows), io.StringIO()
        csv.writer(text).writerows([rows[0], *(row.values() for row in rows)])
        contents = {
            "a.csv": text.getvalue(),
            "a.jsonl": "\n".join(map(json.dumps, rows)),
            "a.parquet": table.to_pydict(),
        }
        return read(tmp_path, {name: contents[name]}, **X)

    assert list_rows(read_columns("a", "b")) == XY
    # Text is refused before pyarrow makes its columns.
    monkeypatch.delattr("pyarrow.csv.read_csv")
    monkeypatch.delattr("pyarrow.json.read_json")
    with pytest.raises(DataError, match=f"{name} has more than 4 columns"):
        read_columns("a", "b", "c")


def test_a_very_wide_parquet_file_is_refused_by_its_footer(tmp_path, monkeypatch):
    monkeypatch.setattr(formats, "MAX_FOOTER_ITEMS", 8)
    columns = {name: [0, 1] for name in "abcdefghxy"}
    with pytest.raises(DataError, match="more than 65,536 columns or 8 row groups"):
        read(tmp_path, {"a.parquet": columns})


def test_a_very_wide_line_is_not_split_to_its_end(tmp_path, monkeypatch):
    monkeypatch.setattr(dialect, "MAX_COLUMNS", 4)
    monkeypatch.setattr(dialect, "MAX_SNIFFED_SEPARATORS", 64)
    line = "ab," * 100_000 + "y\n"
    tracemalloc.start()
    try:
        with pytest.raises(DataError, match="more than 4 columns"):
            read(tmp_path, {"a.csv": line})
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 15 * len(line)


@pytest.mark.parametrize(("order", "latest"), [("day_first", 1), ("month_first", 2)])
def test_a_setting_decides_the_order_of_dates(tmp_path, order, latest):
    data = read(tmp_path, {"a.csv": DAYS}, dates=order, **TIME)
    assert data.held_out()["x"].tolist() == [[latest]]


def test_times_of_all_units_are_compared(tmp_path):
    def year(number, dtype):
        times = pa.array([datetime.datetime(number, 1, 1)]).cast(dtype)
        return {"x": [number], "t": times, "y": [0]}

    files = {
        "a.parquet": year(2021, pa.timestamp("ns")),
        "b.parquet": year(2022, pa.timestamp("ms")),
        "c.parquet": year(2024, pa.date32()),
        "d.csv": "x,t,y\n2023,2023-01-01T10:00:00+02:00,0\n",
    }
    assert read(tmp_path, files, **TIME).held_out()["x"].tolist() == [[2024], [2023]]
    with pytest.raises(DataError, match="times that cannot be compared"):
        read(tmp_path, {"e.parquet": {"x": [1], "t": [5], "y": [0]}}, **TIME)


def test_names_stay_as_written_in_every_file(root):
    files = {
        "a.csv": "c,y\n250.1,01\n250.10,1\n042,1\n",
        "b.csv": "c,y\n042,01\n2A,1\n",
    }
    data = read(root, files, categories=("c",))
    assert data.arrays["x"].argmax(1).tolist() == [1, 2, 0, 0, 3]
    assert data.fingerprint.preprocessing["classes"] == ("01", "1")


@pytest.mark.parametrize(
    "files",
    [
        {"a.csv": 'c,"b, kg",y\n"a, ""b""",1,0\n"a,""b""",1,0\nc,1,0\n'},
        {"a.parquet": {"c": [b"a", b"b", b"c"], "y": [0, 0, 0]}},
        {"a.jsonl": "".join(f'{{"c": {10**20 + i}, "y": 0}}\n' for i in range(3))},
        {"a.parquet": {"c": ["01", "1"], "y": [0, 0]}, "b.jsonl": '{"c": 2, "y": 0}'},
    ],
)
def test_names_of_other_formats_stay_apart(tmp_path, files):
    data = read(tmp_path, files, categories=("c",))
    np.testing.assert_array_equal(data.arrays["x"][:, -3:], np.eye(3))


def test_text_takes_the_type_that_another_file_stores(tmp_path):
    files = {"a.csv": "c,y\nTrue,0\n", "b.parquet": {"c": [True, False], "y": [0, 1]}}
    assert read(tmp_path, files, categories=("c",)).arrays["x"].argmax(1).tolist() == [
        1,
        1,
        0,
    ]


def test_doubtful_names_are_warned_of(tmp_path):
    files = {
        "a.csv": "index,c,y\n0,North,low\n1,north,high\n2,?,low\n",
        "b.csv": "index,c,y\n0,north,low.\n",
    }
    notes = []
    write(tmp_path, files)
    table = make_table(files="d/a.csv", held_out="d/b.csv", categories=("c",))
    open_data(table, ReadOptions(tmp_path, loss=CrossEntropy(), log=notes.append))
    for words in (
        "`index` seems to number",
        "`North` and `north`",
        "`?` in column `c`",
        "`low.` only in held-out",
    ):
        assert words in "\n".join(notes)


def make_run(root, text, **settings):
    data = read(root, {"a.csv": text}, categories=("c",), **settings)
    RunDirectory(root).write_inputs(data.fingerprint.preprocessing)
    scheme = Scheme("t", Mlp(width=4), make_table(categories=("c",), **settings))
    return TrainedRun(root, scheme, 0, {}, has_user_loss=False)


def test_new_rows_keep_the_setting_for_quotes(tmp_path):
    run = make_run(tmp_path, 'c,y\n"a,0\nb,1\nc",0\n', quotes="none")
    examples = read_new_examples(run, tmp_path / "d/a.csv")
    np.testing.assert_array_equal(examples.read(slice(None)), np.eye(3))


def test_new_rows_are_read_as_in_training(tmp_path):
    run = make_run(tmp_path, "x;c;y\n0,5;01;0\n1;02;1\n1;2A;1\n")
    (tmp_path / "new.csv").write_text("Report\nid;C;x\n007;01;1,250\n008;1;2\n")
    examples = read_new_examples(run, tmp_path / "new.csv", ids=("id",))
    assert examples.read(slice(None)).tolist() == [[1.25, 1, 0, 0], [2, 0, 0, 0]]
    assert (examples.ids, examples.unseen) == ({"id": ["007", "008"]}, {"c": 1})
    report = explain_session(open_session(run.scheme, tmp_path, engine=None))
    assert 'separator = ";"; header = 1' in report
    assert "numbers, decimal = comma: `x`" in report


@pytest.mark.parametrize("limit", [2**20, 0], ids=["in memory", "streamed"])
def test_categories_are_one_hot_only_in_a_batch(tmp_path, monkeypatch, limit):
    monkeypatch.setattr(
        "diamond.runtime.extensions.tables.open.MAX_IN_MEMORY_BYTES", limit
    )
    monkeypatch.setattr(
        "diamond.runtime.extensions.tables.rows.stream.MAX_ONE_HOT_BYTES", 400_000
    )
    codes = np.arange(20_000) % 1000
    files = {"a.parquet": {"c": [f"{code:03}" for code in codes], "y": codes}}
    tracemalloc.start()
    try:
        data = read(tmp_path, files, categories=("c",), batch=8, held_out=0.1)
        batches = data.batch_at(0), data.held_out()
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 40e6  # half of all one-hot rows
    assert [len(batch["y"]) for batch in batches] == [8, 100]
    for batch in batches:
        np.testing.assert_array_equal(batch["x"], np.eye(1000)[batch["y"]])


def draw_table(draw):
    names = draw.sample(
        ["01", "1", "1.0", "süd", "a, b", 'c "d"', "e;f", "g\nh", "NA"], 4
    )
    days = draw.sample(range(700), draw.randint(8, 30))
    rows = [
        {
            "dose": round(draw.uniform(-5000, 5000), 2),
            "count": draw.randrange(5000),
            "ward": draw.choice(names),
            "day": datetime.date(2023, 1, 1) + datetime.timedelta(day),
            "y": draw.choice(["no", "yes", "größer"]),
        }
        for day in days
    ]
    rows[-1]["day"] = datetime.date(2022, 1, 31)  # tells days from months
    return rows


def draw_writer(draw):
    """Returns a function that writes rows in one random form, and its file ending."""
    separator = draw.choice(",;\t|")
    marks = draw.choice([",.", ".,", "\xa0,", "'."])
    has_thousands = draw.random() < 0.5
    date = draw.choice(
        ["%Y-%m-%d", "%d.%m.%Y", "%m/%d/%Y", "%d/%m/%y 00:00", "%d %b %Y"]
    )
    newline = draw.choice(["\n", "\r\n", "\r"])
    encoding = draw.choice(["utf-8", "utf-8-sig", "utf-16", "cp1252"])
    quoting = draw.choice([csv.QUOTE_MINIMAL, csv.QUOTE_ALL])
    case = draw.choice([str, str.upper, str.title])
    above = draw.choice(["", f"Report{newline * 2}", f"sep={separator}{newline}"])
    first = draw.choice([[], [""]])
    ending = draw.choice([".csv", ".CSV", ".txt", ".csv.gz", ".jsonl"])

    def format_cell(value):
        if isinstance(value, datetime.date):
            return value.strftime(date)
        if isinstance(value, str):
            return value + draw.choice(["", " "])
        text = format(
            value,
            ("," if has_thousands else "")
            + (".2f" if isinstance(value, float) else ""),
        )
        return text.translate(str.maketrans(",.", marks))

    def write_rows(rows):
        if ending == ".jsonl":
            return "".join(json.dumps(row, default=format_cell) + "\n" for row in rows)
        file, names = io.StringIO(), draw.sample(list(rows[0]), 5)
        # The writer quotes only the line breaks that are in its own line end.
        writer = csv.writer(file, delimiter=separator, quoting=quoting)
        writer.writerow([*first, *map(case, names)])
        for index, row in enumerate(rows):
            writer.writerow([index] * len(first) + [format_cell(row[n]) for n in names])
            if draw.random() < 0.1:
                file.write(draw.choice(["", "  ", separator * 4]) + "\r\n")
        data = (above + file.getvalue().replace("\r\n", newline)).encode(encoding)
        return gzip.compress(data) if ending.endswith(".gz") else data

    return write_rows, ending


@pytest.mark.sweep(count=300, fixed=range(20))
def test_a_random_form_gives_the_clean_arrays(tmp_path, monkeypatch, seed):
    settings = {
        "inputs": ("dose", "count"),
        "categories": ("ward",),
        "time": "day",
        "held_out": 0.25,
    }
    draw = random.Random(seed)
    rows = draw_table(draw)
    columns = pa.Table.from_pylist(rows).to_pydict()
    clean = read(tmp_path / "clean", {"a.parquet": columns}, **settings)
    write_rows, ending = draw_writer(draw)
    cuts = [0, *sorted(draw.sample(range(1, len(rows)), draw.randrange(4))), None]
    files = {
        f"{i}{ending}": write_rows(rows[cuts[i] : cuts[i + 1]])
        for i in range(len(cuts) - 1)
    }
    if draw.random() < 0.3:
        convert_in_parts(monkeypatch, 200)
    data = read(tmp_path / "drawn", files, **settings)
    assert list_rows(data) == list_rows(clean)
    assert data.held_out_rows.tolist() == clean.held_out_rows.tolist()
