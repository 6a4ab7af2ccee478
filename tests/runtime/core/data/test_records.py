"""Records, in the formats in which data sets are published."""

import gzip
import io
import json

import pyarrow as pa
import pyarrow.csv
import pyarrow.parquet as pq
import pytest

from diamond.runtime.core.data import DataError
from diamond.runtime.core.data.readers.records import iter_records

RECORDS = [{"text": f'Grüße, "{i}"]\n' * 9 * i, "id": f"r{i}"} for i in range(1, 70)]
LINES = "".join(json.dumps(x, ensure_ascii=False) + "\n" for x in RECORDS)


def write_table(write):
    buffer = io.BytesIO()
    write(pa.Table.from_pylist(RECORDS), buffer)
    return buffer.getvalue()


def write_arrow(new_writer):
    def write(table, file):
        with new_writer(file, table.schema) as writer:
            writer.write_table(table, max_chunksize=30)

    return write_table(write)


def compress(text):
    return pa.compress(text.encode(), "zstd", asbytes=True)


FORMS = {
    "a.jsonl": LINES.encode(),
    "windows.jsonl": LINES.replace("\n", "\r\n\r\n").encode("utf-8-sig"),
    "mac.jsonl": LINES.replace("\n", "\r").encode(),
    "wide.jsonl": LINES.encode("utf-16"),
    "a.json.gz": gzip.compress(LINES.encode()),
    "frames.jsonl.zst": compress(LINES[:999]) + compress(LINES[999:]),
    "array.json": ("\n " + json.dumps(RECORDS, indent=2) + "\n").encode(),
    "a.parquet": write_table(pq.write_table),
    "file.arrow": write_arrow(pa.ipc.new_file),
    "stream.arrow": write_arrow(pa.ipc.new_stream),
    "a.csv": write_table(pyarrow.csv.write_csv),
}


@pytest.mark.parametrize("name", FORMS)
def test_every_form_gives_the_same_records(tmp_path, name):
    (tmp_path / name).write_bytes(FORMS[name])
    assert [record for _, record in iter_records(tmp_path / name)] == RECORDS


@pytest.mark.parametrize("name", [x for x in FORMS if not x.endswith("jsonl")])
def test_a_file_that_was_cut_is_refused(tmp_path, name):
    (tmp_path / name).write_bytes(FORMS[name][:-99])
    with pytest.raises(DataError, match=name):
        list(iter_records(tmp_path / name))


def test_reading_goes_on_after_a_broken_line(tmp_path):
    (tmp_path / "a").write_text('{"a": 1}\n\n{"a": \n{"a": 3}')
    places, values = zip(*iter_records(tmp_path / "a"), strict=True)
    assert places == ("line 1", "line 3", "line 4")
    assert "it is not JSON" in str(values[1])
    assert values[2] == {"a": 3}


def test_lines_of_blanks_and_impossible_times_are_no_crash(tmp_path):
    (tmp_path / "a.csv").write_text("id,text\n1,a\n  \n2,b\n")
    assert [x["text"] for _, x in iter_records(tmp_path / "a.csv")] == ["a", "b"]
    times = pa.array([0, 2**62], pa.timestamp("us"))
    pq.write_table(pa.table({"time": times}), tmp_path / "a")
    [(_, good), (_, bad)] = iter_records(tmp_path / "a")
    assert [*good] == ["time"] and "cannot be read" in str(bad)
