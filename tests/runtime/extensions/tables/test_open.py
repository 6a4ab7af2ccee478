"""Tables: their formats, their columns, and what is held out."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import jax
import numpy as np
import pyarrow as pa
import pyarrow.csv
import pyarrow.parquet
import pytest

from diamond.dsl.vocabulary import (
    BinaryCrossEntropy,
    CrossEntropy,
    MeanSquaredError,
    Mlp,
    Scheme,
    Table,
)
from diamond.dsl.vocabulary.plugins import PluginLoss
from diamond.runtime.assembly.sources import open_data
from diamond.runtime.core.data import DataError
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.tasks.task import make_task

ROWS = 40
COLUMNS = {
    "x1": np.arange(ROWS, dtype=np.float64) / 4,
    "x2": np.arange(ROWS) * 3,
    "city": np.array(["Bern", "Ulm", "Graz"])[np.arange(ROWS) % 3],
    "label": np.arange(ROWS) % 4,
}
CLASSES = CrossEntropy()
PLUGIN = PluginLoss()
TERM = Table(files="t.*", target="label", inputs=("x*",), batch=8)


def write(path: Path, columns: dict[str, Any] = COLUMNS) -> None:
    """Writes a table in the format that the file's name says."""
    table = pa.table(columns)
    path.parent.mkdir(parents=True, exist_ok=True)
    match path.suffix:
        case ".parquet":
            pa.parquet.write_table(table, path, row_group_size=7)
        case ".arrow":
            with pa.ipc.new_file(path, table.schema) as writer:
                writer.write_table(table, max_chunksize=7)
        case ".csv":
            pa.csv.write_csv(table, path)
        case ".jsonl":
            rows = (json.dumps(row) for row in table.to_pylist())
            path.write_text("\n".join(rows) + "\n")
        case ".libsvm":
            from sklearn.datasets import dump_svmlight_file

            x = np.stack([columns["x1"], columns["x2"]], 1)
            dump_svmlight_file(x, columns["label"], str(path), zero_based=False)


def opened(root: Path, term: Table = TERM, loss: Any = CLASSES) -> Any:
    return open_data(term, ReadOptions(root, loss=loss))


def all_rows(data: Any) -> Any:
    """Returns all examples, in the order of the files."""
    return data.arrays["x"], data.arrays["y"]


@pytest.mark.parametrize("suffix", ["parquet", "arrow", "csv", "jsonl", "libsvm"])
def test_all_formats_give_the_same_examples(tmp_path: Path, suffix: str) -> None:
    write(tmp_path / f"t.{suffix}")
    term = TERM if suffix != "libsvm" else replace(TERM, inputs=("features",))
    data = opened(tmp_path, term)
    x, y = all_rows(data)
    np.testing.assert_array_equal(x, np.stack([COLUMNS["x1"], COLUMNS["x2"]], 1))
    np.testing.assert_array_equal(y, COLUMNS["label"])
    assert (x.dtype, y.dtype, data.num_classes) == (np.float32, np.int32, 4)
    assert len(data.held_out()["y"]) == 4


def test_days_in_the_names_of_folders_are_times(tmp_path: Path) -> None:
    for day in range(1, 6):
        path = tmp_path / "log" / f"day=2024-05-{day:02}" / "a.parquet"
        write(path, {"x": [1.0 * day] * 4, "label": [0] * 4})
    term = Table(files="log", target="label", time="day", held_out=0.2, batch=2)
    assert opened(tmp_path, term).held_out()["x"].tolist() == [[5.0]] * 4


def test_a_folder_as_spark_writes_it(tmp_path: Path) -> None:
    for hospital in (3, 12):
        folder = tmp_path / "out" / f"hospital={hospital}"
        write(folder / "part-0.parquet", {"x": [1.0 * hospital] * 5, "label": [0] * 5})
        (folder / ".part-0.parquet.crc").write_bytes(b"crc")
    (tmp_path / "out" / "_SUCCESS").touch()
    term = Table(files="out", target="label", categories=("hospital",), batch=2)
    x, _ = all_rows(opened(tmp_path, term))
    assert x[0].tolist() == [12, 1, 0]
    assert x[-1].tolist() == [3, 0, 1]


def test_vectors_of_spark_are_dense_or_sparse(tmp_path: Path) -> None:
    vectors = [
        {"type": 1, "size": None, "indices": None, "values": [1.0, 2.0, 3.0]},
        {"type": 0, "size": 3, "indices": [2], "values": [5.0]},
        {"type": 0, "size": 3, "indices": [], "values": []},
    ]
    kind = pa.struct(
        [
            ("type", pa.int8()),
            ("size", pa.int32()),
            ("indices", pa.list_(pa.int32())),
            ("values", pa.list_(pa.float64())),
        ]
    )
    columns = {"features": pa.array(vectors, kind), "label": [0, 1, 1]}
    write(tmp_path / "t.parquet", columns)
    x, _ = all_rows(opened(tmp_path, Table(files="t.*", target="label", batch=1)))
    assert x.tolist() == [[1, 2, 3], [0, 0, 5], [0, 0, 0]]


def test_categories_are_one_hot_after_the_numbers(tmp_path: Path) -> None:
    write(tmp_path / "t.csv")
    term = replace(TERM, inputs=("x1",), categories=("city",))
    x, _ = all_rows(opened(tmp_path, term))
    assert x[1].tolist() == [0.25, 0, 0, 1]  # Bern, Graz, Ulm


def test_inputs_are_scaled_by_the_examples_to_train_on(tmp_path: Path) -> None:
    write(tmp_path / "t.parquet")
    data = opened(tmp_path, replace(TERM, scale="standard"))
    train = data.arrays["x"][data.train_rows]
    np.testing.assert_allclose(train.mean(axis=0), 0, atol=1e-6)
    np.testing.assert_allclose(train.std(axis=0), 1, atol=1e-6)


def test_missing_numbers_are_refused_or_become_the_mean(tmp_path: Path) -> None:
    write(tmp_path / "t.parquet", {"x1": [1.0, None, 3.0], "label": [0, 1, 0]})
    term = replace(TERM, batch=1, held_out=0.0)
    with pytest.raises(
        DataError, match=r"t.parquet, row 2: column `x1` has a missing value"
    ):
        opened(tmp_path, term)
    x, _ = all_rows(opened(tmp_path, replace(term, missing="mean")))
    assert x.tolist() == [[1], [2], [3]]


@pytest.mark.parametrize(
    ("targets", "loss", "expected", "classes"),
    [
        (["no", "yes", "no"], CrossEntropy(), [0, 1, 0], 2),
        ([-1, 1, 1], CrossEntropy(), [0, 1, 1], 2),
        ([-100, 1, 0], CrossEntropy(ignore=-100), [-100, 1, 0], 2),
        ([True, False, True], CrossEntropy(), [1, 0, 1], 2),
        ([-1.0, 1.0, 1.0], BinaryCrossEntropy(), [0, 1, 1], None),
        (["no", "yes", "no"], BinaryCrossEntropy(), [0, 1, 0], None),
        ([0.5, 2.5, 1.0], MeanSquaredError(), [0.5, 2.5, 1.0], None),
        ([0.5, 2.5, 1.0], PLUGIN, [0.5, 2.5, 1.0], None),
        ([-1, 1, 1], PLUGIN, [-1, 1, 1], None),
        ([70, 30, 50], PLUGIN, [70, 30, 50], None),
        ([0.0, 2.0, 1.0], PLUGIN, [0, 2, 1], 3),
        (["no", "yes", "no"], PLUGIN, [0, 1, 0], 2),
    ],
)
def test_targets(
    tmp_path: Path, targets: Any, loss: Any, expected: Any, classes: int | None
) -> None:
    write(tmp_path / "t.parquet", {"x1": [1.0, 2.0, 3.0], "label": targets})
    data = opened(tmp_path, replace(TERM, batch=1), loss)
    assert all_rows(data)[1].tolist() == expected
    assert data.num_classes == classes


def test_whole_groups_are_held_out(tmp_path: Path) -> None:
    patient = np.arange(ROWS) % 10
    write(tmp_path / "t.parquet", {**COLUMNS, "patient": patient})
    data = opened(tmp_path, replace(TERM, held_out=0.3, group="patient"))
    held_out = set(patient[data.held_out_rows])
    assert len(held_out) == 3
    assert not held_out & set(patient[data.train_rows])


def test_the_latest_rows_are_held_out(tmp_path: Path) -> None:
    days = np.datetime64("2024-01-01") + np.random.default_rng(0).permutation(ROWS)
    write(tmp_path / "t.parquet", {**COLUMNS, "day": days})
    data = opened(tmp_path, replace(TERM, held_out=0.25, time="day"))
    assert len(data.held_out_rows) == 10
    assert days[data.held_out_rows].min() > days[data.train_rows].max()


def test_files_are_held_out(tmp_path: Path) -> None:
    write(tmp_path / "t.csv")
    write(
        tmp_path / "last.parquet",
        {"x1": [7.0], "x2": [8], "city": ["Ulm"], "label": [3]},
    )
    data = opened(tmp_path, replace(TERM, held_out="last.parquet"))
    assert data.held_out()["x"].tolist() == [[7, 8]]
    assert len(data.train_rows) == ROWS
    with pytest.raises(DataError, match=r"t.csv is in both `files` and `held_out`"):
        opened(tmp_path, replace(TERM, held_out="t.csv"))


def test_columns_without_numbers_or_with_too_many_values(tmp_path: Path) -> None:
    nothing = pa.array([None] * 10_001, pa.float64())
    columns = {"x1": nothing, "id": np.arange(10_001), "label": np.zeros(10_001, int)}
    pa.parquet.write_table(pa.table(columns), tmp_path / "t.parquet")
    with pytest.raises(
        DataError, match="column `x1` has no finite values in the training rows"
    ):
        opened(tmp_path, replace(TERM, missing="mean"))
    with pytest.raises(DataError, match="`id` has more than 10,000 distinct values"):
        opened(tmp_path, replace(TERM, inputs=(), categories=("id",)))


@pytest.mark.parametrize(
    ("changes", "loss", "message"),
    [
        (
            {"target": "labl"},
            CrossEntropy(),
            "`target` names `labl`.*did you mean `label`",
        ),
        ({"inputs": ("z*",)}, CrossEntropy(), "it has `x1`, `x2`, `city` and `label`"),
        ({"inputs": ()}, CrossEntropy(), "column `city` contains text.*`categories`"),
        (
            {"inputs": ("label",)},
            CrossEntropy(),
            "both the target and one of the `inputs`",
        ),
        ({"target": "city"}, MeanSquaredError(), "target `city` contains text"),
        (
            {"target": "x1", "inputs": ("x2",)},
            CrossEntropy(),
            "0.25, which is not a class index",
        ),
        ({"batch": 99}, CrossEntropy(), "exceeds the 36 training examples"),
        ({"group": "x", "inputs": ("x1",)}, CrossEntropy(), "`group` names `x`"),
    ],
)
def test_columns_that_cannot_be_used(
    tmp_path: Path, changes: Any, loss: Any, message: str
) -> None:
    write(tmp_path / "t.parquet")
    with pytest.raises(DataError, match=message):
        opened(tmp_path, replace(TERM, **changes), loss)


def test_files_that_cannot_be_used(tmp_path: Path) -> None:
    write(tmp_path / "a.parquet")
    write(tmp_path / "b.parquet")
    term = replace(TERM, files="*.parquet")
    whole = (tmp_path / "b.parquet").read_bytes()
    (tmp_path / "b.parquet").write_bytes(whole[:-100])
    with pytest.raises(DataError, match=r"b.parquet cannot be read as parquet"):
        opened(tmp_path, term)
    write(tmp_path / "b.parquet", {"x1": [1.0], "label": [0]})
    with pytest.raises(DataError, match=r"b.parquet has no column `x2`"):
        opened(tmp_path, term)
    (tmp_path / "c.docx").touch()
    with pytest.raises(DataError, match=r"c.docx is not a supported table"):
        opened(tmp_path, replace(term, files="c.*"))


def test_weights_have_mean_one_and_weigh_the_loss(tmp_path: Path) -> None:
    cost = np.arange(ROWS) % 5 + 1.0
    write(tmp_path / "t.parquet", {**COLUMNS, "cost": cost})
    term = replace(TERM, weight="cost", inputs=("x1",), scale="standard")
    data = opened(tmp_path, term)
    batch = data.batch_at(0)
    train = data.arrays["w"][data.train_rows]
    np.testing.assert_allclose(
        train, cost[data.train_rows] / cost[data.train_rows].mean()
    )
    scheme = Scheme("t", Mlp(width=4), term)
    task = make_task(scheme, data)
    params = task.init(jax.random.key(0))
    ones = {**batch, "w": np.ones(8, np.float32)}
    each = task.measure(params, ones)["loss"]
    np.testing.assert_allclose(
        task.loss(params, batch), (each * batch["w"]).mean(), rtol=1e-6
    )


def test_an_infinite_value_is_blamed_on_its_own_column(tmp_path: Path) -> None:
    x1, x2 = np.ones((2, ROWS))
    x1[0], x2[1] = np.nan, np.inf
    write(tmp_path / "t.parquet", COLUMNS | {"x1": x1, "x2": x2})
    with pytest.raises(DataError, match="`x2` contains a value that is not finite"):
        opened(tmp_path, replace(TERM, missing="mean"))
