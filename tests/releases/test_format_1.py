"""A run of format 1 gets the batches and the inputs that its release gave it."""

import json
from pathlib import Path

import pytest

from diamond.dsl.vocabulary import Table
from diamond.runtime.assembly.sources import open_data
from diamond.runtime.core.data.old_formats import FORMAT_1
from diamond.runtime.core.data.options import ReadOptions
from tests.releases import record_readings as cases
from tests.releases.archives import read_release

RECORDED = json.loads(read_release("bfcea373")[Path("readings.json")])
WARNINGS = {
    "row numbers": "row numbers is an input",
    "empty texts": "an empty text counts as a name",
    "codes": "`c` has 3 values instead of 4",
    "padded": "`c` has 3 values instead of 2",
    "stray quote": "a quote does not close",
    "units of time": "other rows than the latest",
    "parties": "row numbers is an input",
    "deep": "cut to 8 bits",
    "transparent": "transparency",
    "splits": "count as classes",
    "compressed": "raw bytes",
    "hidden": ".a.txt.swp",
    "UTF-16": "raw bytes",
}


@pytest.mark.parametrize("name", cases.CASES)
def test_batches(name, tmp_path):
    notes = []
    _, data = cases.open_case(name, tmp_path, notes.append, rules=FORMAT_1)
    assert cases.checksum_batches(data) == RECORDED[name]["batches"]
    assert data.fingerprint.preprocessing["format"] == 1
    if name in WARNINGS:
        assert WARNINGS[name] in "".join(note for note in notes if "0.1.0" in note)


@pytest.mark.parametrize("name", [n for n in RECORDED if "inputs" in RECORDED[n]])
def test_new_rows(name, tmp_path):
    scheme, _ = cases.open_case(name, tmp_path, print, rules=FORMAT_1)
    found = cases.checksum_new_rows(scheme, tmp_path, RECORDED[name]["inputs"])
    assert found == RECORDED[name]["new rows"]


def test_a_later_setting_ends_the_old_rules(tmp_path):
    (tmp_path / "a.csv").write_text("Title\n,x,y\n0,5,0\n1,6,1\n")
    data = open_data(
        Table("a.csv", "y", 1, held_out=0.0, header=2),
        ReadOptions(tmp_path, rules=FORMAT_1),
    )
    assert data.arrays["x"].tolist() == [[5], [6]]
    assert "format" not in data.fingerprint.preprocessing
