"""A run of format 1 gets the batches and the inputs that its release gave it."""

import json
from pathlib import Path

import pytest

from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import Scheme, Table
from diamond.runtime.assembly.sources import open_data
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.upgrade.runs import Origin
from tests.releases import record_readings as cases
from tests.releases.archives import read_release

RECORDED = json.loads(read_release("bfcea373")[Path("readings.json")])
# A run on text goes on by today's reading instead.
KEPT = [name for name, (block, _) in cases.CASES.items() if block != cases.TEXT]


def open_case(name, root):
    scheme, _ = load_text(f"data {cases.CASES[name][0]}")
    return cases.open_case(name, root, print, rules=Origin(1).choose_rules(scheme))


@pytest.mark.parametrize("name", KEPT)
def test_batches(name, tmp_path):
    _, data = open_case(name, tmp_path)
    assert cases.checksum_batches(data) == RECORDED[name]["batches"]


@pytest.mark.parametrize("name", [n for n in RECORDED if "inputs" in RECORDED[n]])
def test_new_rows(name, tmp_path):
    scheme, _ = open_case(name, tmp_path)
    found = cases.checksum_new_rows(scheme, tmp_path, RECORDED[name]["inputs"])
    assert found == RECORDED[name]["new rows"]


def test_a_later_setting_ends_the_old_rules(tmp_path):
    (tmp_path / "a.csv").write_text("Title\n,x,y\n0,5,0\n1,6,1\n")
    table = Table("a.csv", "y", 1, held_out=0.0, header=2)
    rules = Origin(1).choose_rules(Scheme("a", data=table))
    data = open_data(table, ReadOptions(tmp_path, rules=rules))
    assert data.arrays["x"].tolist() == [[5], [6]]
