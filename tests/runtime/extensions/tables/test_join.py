"""Columns that lie at several parties, joined by a key."""

import functools
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
from pyarrow import csv

import diamond
from diamond.dsl.vocabulary import Features, Mlp, Parallel, Scheme, Table, Train
from diamond.dsl.vocabulary.scheme import Axis
from diamond.runtime.assembly.data import open_scheme_data
from diamond.runtime.assembly.session import open_session
from diamond.runtime.base.processes.peers import CoordinatedPeers, gather_results
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.core.data import DataError
from diamond.runtime.inference.new_examples import read_new_examples
from diamond.runtime.inference.trained_run import TrainedRun
from diamond.runtime.tools.explanation.sections import explain_session
from tests.runtime.base.processes.stores import Texts, in_threads

ROWS = 60
TERM = Table(
    files="party{party}/*.csv",
    target="sick",
    inputs=("a", "b", "c", "d"),
    batch=8,
    scale="standard",
    key="patient",
)
JOINED = replace(TERM, files="joined.csv", key=None)


def scheme_of(term: Table, parties: int = 2) -> Scheme:
    return Scheme(
        "parties",
        Mlp(width=4, layers=1),
        term,
        train=Train(steps=4),
        mesh=(Axis("party", parties),),
        parallelism=(Parallel(Features(), "party"),),
    )


def write(path: Path, columns: dict[str, Any]) -> None:
    path.parent.mkdir(exist_ok=True)
    csv.write_csv(pa.table(columns), path)


@pytest.fixture
def root(tmp_path: Path) -> Path:
    """Writes the columns of two parties in other orders, and both in one file.

    Party 0 lacks the patients from 50 on, and party 1 those below 10.
    """
    random = np.random.default_rng(0)
    patients = np.arange(ROWS)
    columns = {name: random.normal(size=ROWS).round(3) for name in ("a", "b", "c", "d")}
    columns["sick"] = random.integers(3, size=ROWS)
    columns["cost"] = random.integers(1, 5, size=ROWS)
    here, there = random.permutation(patients[:50]), random.permutation(patients[10:])
    for number, rows in enumerate(np.split(here, [20])):
        own = {name: columns[name][rows] for name in ("a", "b")}
        write(tmp_path / "party0" / f"{number}.csv", {**own, "patient": rows})
    own = {name: columns[name][there] for name in ("c", "d", "sick", "cost")}
    write(tmp_path / "party1" / "all.csv", {"patient": there, **own})
    both = there[there < 50]
    write(tmp_path / "joined.csv", {name: x[both] for name, x in columns.items()})
    return tmp_path


@pytest.mark.parametrize(
    "settings",
    [{}, {"weight": "cost"}, {"group": "cost"}, {"time": "cost", "missing": "mean"}],
)
def test_it_is_one_table_with_all_columns(root: Path, settings: dict[str, Any]) -> None:
    data, whole = (
        diamond.open_data(scheme_of(replace(term, **settings)), root)
        for term in (TERM, JOINED)
    )
    for own, expected in (
        (data.held_out(), whole.held_out()),
        *((data.batch_at(step), whole.batch_at(step)) for step in (0, 9)),
    ):
        assert set(own) == set(expected)
        for name, array in own.items():
            np.testing.assert_array_equal(array, expected[name])


def test_each_process_opens_the_files_of_its_party(root: Path) -> None:
    whole = diamond.open_data(scheme_of(TERM), root)
    for party in range(2):
        shutil.copytree(root / f"party{party}", root / f"alone{party}/party{party}")
    store = Texts()

    def open_party(rank: int) -> Any:
        gather = functools.partial(gather_results, CoordinatedPeers(store, rank, 2))
        folder = root / f"alone{rank}"
        return open_scheme_data(scheme_of(TERM), folder, rank, 2, gather_results=gather)

    for party, data in enumerate(in_threads(2, open_party)):
        assert data.fingerprint.digests == whole.fingerprint.digests
        own, expected = data.batch_at(3), whole.batch_at(3)
        np.testing.assert_array_equal(own["y"], expected["y"])
        columns = slice(2 * party, 2 * party + 2)
        np.testing.assert_array_equal(own["x"][:, columns], expected["x"][:, columns])
        assert not np.delete(own["x"], columns, axis=1).any()


@pytest.mark.parametrize(
    ("processes", "scale"), [(1, "standard"), (2, "none"), (2, "standard")]
)
def test_new_rows_have_all_columns(root: Path, processes: int, scale: str) -> None:
    scheme, store = scheme_of(replace(TERM, inputs=(), scale=scale)), Texts()

    def open_party(rank: int) -> Any:
        peers = CoordinatedPeers(store, rank, processes)
        gather = functools.partial(gather_results, peers)
        return open_scheme_data(scheme, root, rank, processes, gather_results=gather)

    made = in_threads(processes, open_party)[0].fingerprint.preprocessing
    RunDirectory(root).write_inputs(made)
    run = TrainedRun(root, scheme, 0, {}, has_user_loss=False)
    if (processes, scale) == (2, "standard"):
        assert "survey" not in repr(made)
        with pytest.raises(DataError, match=r"copy party0-\w+.json and party1-"):
            read_new_examples(run, root / "joined.csv")
        shutil.copytree(root / ".diamond", root, dirs_exist_ok=True)
    found = read_new_examples(run, root / "joined.csv").read(slice(None))
    np.testing.assert_array_equal(found, diamond.open_data(scheme, root).arrays["x"])
    with pytest.raises(DataError, match="expects 3 scaled inputs per party"):
        read_new_examples(run, np.zeros((1, 5)))


def test_a_party_with_fewer_columns_gets_zeros(root: Path) -> None:
    term = replace(TERM, inputs=())  # all: `cost` of party 1, too
    x = diamond.open_data(scheme_of(term), root).batch_at(0)["x"]
    assert x.any(axis=0).tolist() == [True, True, False, True, True, True]


def test_what_a_party_tells_is_explained(root: Path) -> None:
    term = replace(TERM, weight="cost")
    text = explain_session(open_session(scheme_of(term), root, engine=None))
    assert "sums the products of each party's columns and the first layer" in text
    assert "a digest of each `patient`" in text
    assert "all of `sick` and `cost`, if it has this column" in text


def test_rows_that_not_all_parties_have_are_reported(root: Path) -> None:
    notes: list[str] = []
    open_scheme_data(scheme_of(TERM), root, log=notes.append)
    assert notes[0].startswith("party 0 skips 10 rows of 50, whose `patient` is")
    assert notes[1].startswith("party 1 skips 10 rows of 50, whose `patient` is")
    named = notes[0].partition("parties: ")[2].partition(" and others")[0].split(", ")
    assert len(named) == 5
    assert all(int(patient) < 10 for patient in named)


@pytest.mark.parametrize(
    ("columns", "message"),
    [
        (
            {"patient": [5, 6, 5], "a": [1, 2, 3]},
            r"party 0: row 1 of \S*more.csv and row 3 of \S*more.csv have the same",
        ),
        ({"patient": [1, None, 3], "a": [1, 2, 3]}, r"party 0: row 2 of .* has no `p"),
        ({"a": [1, 2]}, r"party 0: .*more.csv has no column `patient`"),
        ({"patient": [99], "a": [1]}, r"no `patient` is common to all parties: keys"),
        (
            {"patient": [12, 13], "sick": [0, 1]},
            r"parties 0 and 1 have a column `sick`, so `target` is ambiguous",
        ),
    ],
)
def test_tables_that_cannot_be_joined(
    root: Path, columns: dict[str, Any], message: str
) -> None:
    for number in range(2):
        (root / "party0" / f"{number}.csv").unlink()
    if "patient" not in columns:
        write(root / "party0" / "a.csv", {"patient": [10], "a": [1]})
    write(root / "party0" / "more.csv", columns)
    with pytest.raises(DataError, match=message):
        diamond.open_data(scheme_of(TERM), root)


def test_a_missing_number_is_found_among_the_joined_rows(root: Path) -> None:
    patients = [*range(10, 50)]
    ages = [1.0 if patient != 12 else None for patient in patients]
    for number in range(2):
        (root / "party0" / f"{number}.csv").unlink()
    write(root / "party0" / "a.csv", {"patient": patients, "a": ages})
    lines = (root / "party1" / "all.csv").read_text().split()
    there = [int(line.split(",")[0]) for line in lines[1:]]
    row = [patient for patient in there if patient < 50].index(12)
    message = rf"party 0 \(rows numbered in target order\): .*, row {row + 1}: column"
    with pytest.raises(DataError, match=message):
        diamond.open_data(scheme_of(replace(TERM, inputs=("a", "c"))), root)


def test_a_large_table_is_not_joined(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "diamond.runtime.extensions.tables.sites.join.MAX_IN_MEMORY_BYTES", 100
    )
    with pytest.raises(DataError, match=r"party 1: 50 rows of .* too large to join"):
        diamond.open_data(scheme_of(TERM), root)


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("e", "`inputs` names `e`"),
        ("c", r"party 0 \(.*\): no input columns"),
    ],
)
def test_inputs_that_a_party_lacks(root: Path, name: str, message: str) -> None:
    with pytest.raises(DataError, match=message):
        diamond.open_data(scheme_of(replace(TERM, inputs=(name,))), root)


@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize("kind", ["few_keys", "alike"])
def test_a_likely_mistake_has_to_be_allowed(tmp_path: Path, kind: str) -> None:
    rows = np.arange(40)
    keys = rows + (25 if kind == "few_keys" else 0)
    wards = np.where(rows % 2, "a", "A" if kind == "alike" else "b")
    write(tmp_path / "party0/a.csv", {"patient": rows, "a": rows % 3, "sick": rows % 2})
    write(tmp_path / "party1/a.csv", {"patient": keys, "ward": wards})
    term = replace(TERM, inputs=("a",), categories=("ward",))
    with pytest.raises(DataError, match=rf"`allow = \[{kind}\]`"):
        diamond.run(scheme_of(term), tmp_path / "run", tmp_path, progress=False)
    allowed = scheme_of(replace(term, allow=(kind,)))
    assert diamond.run(allowed, tmp_path / "run", tmp_path, progress=False).steps == 4
