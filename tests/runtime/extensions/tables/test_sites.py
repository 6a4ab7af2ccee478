"""Tables at sites: rows that stay where they are, and what the sites agree on."""

import functools
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet
import pytest

import diamond
from diamond.dsl.vocabulary import (
    BinaryCrossEntropy,
    ByColumn,
    CrossEntropy,
    Dirichlet,
    Even,
    Files,
    Labels,
    MeanSquaredError,
    Mlp,
    Replicas,
    Scheme,
    Table,
    Train,
)
from diamond.dsl.vocabulary.scheme import Axis
from diamond.runtime.assembly.data import open_scheme_data
from diamond.runtime.base.processes.peers import CoordinatedPeers, gather_results
from diamond.runtime.core.data import DataError
from diamond.runtime.core.data.sites.summaries import gather_site_metadata
from tests.runtime.base.processes.stores import Texts, in_threads

SITES, ROWS = 3, 40
CITIES = ("Bern", "Graz", "Ulm")
TERM = Table(
    files="site{site}/*.parquet",
    target="sick",
    inputs=("age",),
    categories=("ward",),
    batch=12,
    scale="standard",
    held_out=0.0,
    partition=Files(),
)
WHOLE = replace(TERM, files="site*/*.parquet", partition=None)


def scheme_of(term: Table, sites: int = SITES, loss: Any = None) -> Scheme:
    return Scheme(
        "sites",
        Mlp(width=4, layers=1),
        term,
        train=Train(loss=loss or CrossEntropy(), steps=4),
        mesh=(Axis("site", sites),),
        replicas=(Replicas("site"),),
    )


def write(path: Path, columns: dict[str, Any]) -> None:
    path.parent.mkdir(exist_ok=True)
    pa.parquet.write_table(pa.table(columns), path, row_group_size=7)


@pytest.fixture
def root(tmp_path: Path) -> Path:
    """Writes a table a site, each with other ages, wards and classes."""
    for site in range(SITES):
        columns = {
            "age": np.arange(ROWS) * (site + 1) + 1000.0 * site,
            "ward": [f"ward {site + i % 2}" for i in range(ROWS)],
            "sick": [("no", "maybe", "yes")[(site + i % 2) % 3] for i in range(ROWS)],
            "city": [CITIES[site]] * ROWS,
            "cost": np.arange(ROWS) % 3 + 1.0 * site,
            "none": pa.array([None] * ROWS, pa.string()),
        }
        write(tmp_path / f"site{site}" / "a.parquet", columns)
    return tmp_path


@pytest.fixture(params=["in memory", "streamed"])
def size(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "streamed":
        monkeypatch.setattr(
            "diamond.runtime.extensions.tables.open.MAX_IN_MEMORY_BYTES", 0
        )


def find_examples(data: Any) -> np.ndarray[Any, Any]:
    """Returns the different examples of 9 epochs, each of which may leave some out."""
    batches = [data.batch_at(step) for step in range(9 * SITES * ROWS // 12)]
    arrays = [np.concatenate([batch[name] for batch in batches]) for name in batches[0]]
    return np.unique(np.column_stack(arrays), axis=0)


def test_sites_agree_on_scale_categories_classes_and_weights(
    root: Path, size: None
) -> None:
    data = diamond.open_data(scheme_of(replace(TERM, weight="cost")), root)
    whole = diamond.open_data(scheme_of(replace(WHOLE, weight="cost")), root)
    np.testing.assert_allclose(find_examples(data), find_examples(whole), rtol=1e-5)
    assert data.num_classes == whole.num_classes == 3
    # Classes are `maybe`, `no` and `yes`.
    assert [site.by_class for site in data.counts] == [
        {0: 20, 1: 20},
        {0: 20, 2: 20},
        {1: 20, 2: 20},
    ]


def test_missing_numbers_become_the_mean_of_all_sites(root: Path) -> None:
    for site, ages in enumerate([[1.0, 3.0], [None, None], [5.0, 7.0]]):
        columns = {"age": pa.array(ages, pa.float64()), "y": [0.5, 1.5]}
        write(root / f"site{site}" / "a.parquet", columns)
    term = replace(TERM, target="y", categories=(), batch=3, scale="none")
    scheme = scheme_of(replace(term, missing="mean"), loss=MeanSquaredError())
    data = diamond.open_data(scheme, root)
    assert data.datasets[1].arrays["x"].tolist() == [[4.0], [4.0]]


@pytest.mark.parametrize("values", [("no", "yes"), (0, 1)])
def test_yes_and_no_are_counted(root: Path, size: None, values: Any) -> None:
    for site in range(SITES):
        columns = {"age": range(ROWS), "sick": np.repeat(values, [30, 10])}
        write(root / f"site{site}" / "a.parquet", columns)
    scheme = scheme_of(replace(TERM, categories=()), loss=BinaryCrossEntropy())
    assert diamond.open_data(scheme, root).counts[0].by_class == {0: 30, 1: 10}


def open_apart(root: Path, scheme: Scheme) -> list[Any]:
    """Opens the data in a process for each site, which has no files of others."""
    for site in range(SITES):
        shutil.copytree(root / f"site{site}", root / f"alone{site}" / f"site{site}")
    store = Texts()

    def open_site(rank: int) -> Any:
        peers = CoordinatedPeers(store, rank, SITES)
        gather = functools.partial(gather_results, peers)
        data = open_scheme_data(
            scheme, root / f"alone{rank}", rank, SITES, gather_results=gather
        )
        return gather_site_metadata(data, peers.all_gather)

    return in_threads(SITES, open_site)


def test_processes_open_the_tables_of_their_own_sites(root: Path, size: None) -> None:
    scheme = scheme_of(TERM)
    whole = diamond.open_data(scheme, root)
    for site, data in enumerate(open_apart(root, scheme)):
        # Only `weights = balanced` needs the counts of the classes.
        assert data.counts == tuple(c._replace(by_class={}) for c in whole.counts)
        assert data.num_classes == whole.num_classes
        rows = slice(4 * site, 4 * site + 4)
        for step in (0, 5, 20):
            for name, array in data.batch_at(step, rows).items():
                np.testing.assert_array_equal(array, whole.batch_at(step, rows)[name])


def test_a_site_that_fails_ends_all(root: Path) -> None:
    (root / "site1" / "a.parquet").write_bytes(b"PAR1")
    errors = open_apart(root, scheme_of(TERM))
    assert all(isinstance(error, DataError) for error in errors)
    assert "site 1, which has 1/3 of each batch" in str(errors[1])
    # The others learn who failed, and nothing about its files.
    for error in (errors[0], errors[2]):
        assert str(error).startswith("process 1 on ")
        assert "a.parquet" not in str(error)
    assert "a.parquet" in str(errors[1])


def test_sites_with_other_columns(root: Path) -> None:
    columns = {"age": [1] * 9, "ward": [1] * 9, "sick": [0] * 9}
    write(root / "site2" / "a.parquet", columns)
    with pytest.raises(
        DataError, match=r"site 2 differs in the column `sick`.* site 0"
    ):
        diamond.open_data(scheme_of(TERM), root)


def test_a_run_evaluates_each_site(root: Path, size: None) -> None:
    scheme = scheme_of(replace(TERM, held_out=0.25))
    result = diamond.run(scheme, root / "run", root)
    assert len(result.sites) == SITES
    assert all(np.isfinite(site["loss"]) for site in result.sites)


def test_each_site_has_the_rows_with_one_value(root: Path) -> None:
    term = replace(WHOLE, partition=ByColumn("city"), held_out=0.1)
    data = diamond.open_data(scheme_of(term), root)
    for site, part in data.datasets.items():
        rows = np.concatenate([part.train_rows, part.held_out_rows])
        assert sorted(rows) == list(range(site * ROWS, (site + 1) * ROWS))


def test_the_column_that_divides_the_rows_is_no_input(tmp_path: Path) -> None:
    columns = {"x": np.arange(30.0), "y": np.arange(30.0), "site": [10, 9, 100] * 10}
    write(tmp_path / "t.parquet", columns)
    term = Table(files="t.parquet", target="y", batch=3, partition=ByColumn("site"))
    data = diamond.open_data(scheme_of(term, loss=MeanSquaredError()), tmp_path)
    assert data.batch_at(0)["x"].shape == (3, 1)
    # Numbers are in their order: 9, 10, 100.
    assert [part.train_rows[0] % 3 for part in data.datasets.values()] == [1, 0, 2]


@pytest.mark.parametrize(
    ("column", "sites", "message"),
    [
        ("city", 4, r"`city` has 3 distinct values for 4 sites.* axis to 3"),
        ("cty", 3, r"`partition` names `cty`.*did you mean `city`"),
        ("none", 3, r"column `none` has missing values"),
    ],
)
def test_columns_that_cannot_divide_the_rows(
    root: Path, column: str, sites: int, message: str
) -> None:
    term = replace(WHOLE, partition=ByColumn(column))
    with pytest.raises(DataError, match=message):
        diamond.open_data(scheme_of(term, sites), root)


@pytest.mark.parametrize("partition", [Even(), Labels(classes=1), Dirichlet(alpha=1.0)])
def test_rows_in_memory_are_divided_and_streamed_ones_are_not(
    root: Path, partition: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    scheme = scheme_of(replace(WHOLE, partition=partition))
    data = diamond.open_data(scheme, root)
    rows = np.concatenate([part.train_rows for part in data.datasets.values()])
    assert sorted(rows) == list(range(SITES * ROWS))
    monkeypatch.setattr("diamond.runtime.extensions.tables.open.MAX_IN_MEMORY_BYTES", 0)
    with pytest.raises(DataError, match=r"to be streamed.* use `partition = files`"):
        diamond.open_data(scheme, root)
