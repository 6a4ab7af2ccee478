"""Batches in the user's structure and types, map-style datasets, and padding."""

import collections
import sys
import warnings

import jax
import jax.numpy as jnp
import numpy as np
import pyarrow as pa
import pytest

import diamond
from diamond.compiler.step.batch_tree import make_template
from diamond.runtime.base.console.hazards import HazardLog
from diamond.runtime.core.data.python import user_rows
from diamond.runtime.core.data.python.user_datasets import flatten_dataset
from diamond.runtime.core.data.rules import Rules
from diamond.runtime.failures import DataError

X, Y = np.arange(24.0, dtype=np.float32).reshape(8, 3), np.arange(8, dtype=np.int32)
Pair = collections.namedtuple("Pair", "left right")
TREES = {
    "pair": (X, Y),
    "triple": (X, Y, Y > 3),
    "nested": {"text": {"ids": X, "mask": X > 5}, "y": Y},
    "views": {"views": (X, X + 1)},
    "named": Pair(X, {"y": Y}),
    "bare": X,
}


class Rows:
    """A map-style dataset that is nothing else, and notes what it is asked for."""

    def __init__(self, get, count=8):
        self.get, self.count, self.asked = get, count, []

    def __len__(self):
        return self.count

    def __getitem__(self, row):
        assert type(row) is int
        self.asked.append(row)
        return self.get(row)


def rows_of(tree):
    return Rows(lambda row: jax.tree.map(lambda x: x[row], tree))


def assert_same(found, expected):
    assert jax.tree.structure(found) == jax.tree.structure(expected)
    for a, b in zip(jax.tree.leaves(found), jax.tree.leaves(expected), strict=True):
        np.testing.assert_array_equal(a, b, strict=True)


@pytest.mark.parametrize("name", TREES)
def test_arrays_examples_and_a_function_give_the_same_tree(name):
    tree = TREES[name]
    order = diamond.dataset({"y": Y}, batch=4, held_out=0.25)
    for source in (tree, rows_of(tree)):
        data = diamond.dataset(source, batch=4, held_out=0.25)
        assert data.num_examples == 6
        for step in range(3):
            rows = order.batch_at(step)["y"]
            assert_same(data.batch_at(step), jax.tree.map(lambda x, r=rows: x[r], tree))
        rows = order.held_out()["y"]
        assert_same(data.held_out(), jax.tree.map(lambda x, r=rows: x[r], tree))
    function = diamond.dataset(lambda step: tree, held_out=rows_of(tree))
    assert_same(function.batch_at(1), tree)
    assert_same(function.held_out(), tree)


@pytest.mark.parametrize("dtype", [bool, np.uint8, np.int16, np.float16, jnp.bfloat16])
def test_a_type_is_kept(dtype):
    arrays = {"x": X.astype(dtype)}
    for source in (arrays, rows_of(arrays)):
        data = diamond.dataset(source, batch=4, held_out=arrays)
        flat, _ = flatten_dataset(data, "fp32")
        for batch in (data.batch_at(0), flat.held_out(), flat.example_shapes()):
            assert batch["x"].dtype == dtype


def test_64_bits_are_kept_only_for_fp64():
    data = diamond.dataset({"x": np.full((4, 1), 0.1), "y": np.arange(4)}, batch=4)
    assert data.batch_at(0)["x"].dtype == np.float32
    assert flatten_dataset(data, "fp64")[0].batch_at(0)["x"].tolist() == [[0.1]] * 4
    with jax.enable_x64(True):
        data = diamond.dataset({"x": np.ones(4), "id": np.full(4, 2**40)}, batch=4)
        batch = flatten_dataset(data, "fp32")[0].batch_at(0)
    assert (batch["x"].dtype, batch["id"][0]) == (np.float32, 2**40)


def test_tables_and_other_mappings_are_dicts():
    columns = {"b": Y, "a": Y > 3}
    for source in (pa.table(columns), collections.UserDict(columns)):
        batch = diamond.dataset(source, batch=8).batch_at(0)
        assert list(batch) == ["b", "a"]
        np.testing.assert_array_equal(batch["a"], batch["b"] > 3, strict=True)


@pytest.mark.parametrize(
    ("batch", "template"),
    [
        ({"x": tuple(X), "y": tuple(Y)}, {"x": "x", "y": "y"}),  # from `zip(*pairs)`
        ({"x": list(X), "y": list(X)}, {"x": "x", "y": "y"}),
        ({"x": X.tolist()}, {"x": "x"}),
        ({"x": [X, X], "y": Y}, {"x": ["x/0", "x/1"], "y": "y"}),  # collated by PyTorch
        (((X[:2], X[:2]), Y[:2]), (("x/0", "x/1"), "y")),
        ([X, Y], ["x", "y"]),
    ],
)
def test_a_sequence_is_one_array_if_it_has_an_entry_per_example(batch, template):
    assert make_template(batch) == template


def test_sequences_are_padded_with_a_mask():
    lists = [[1, 2], [], [3, 4, 5], [6]]
    sources = (
        {"ids": lists, "y": Y[:4]},
        pa.table({"ids": lists, "y": Y[:4]}),
        [{"ids": ids, "y": row} for row, ids in enumerate(lists)],
    )
    for source in sources:
        data = diamond.dataset(source, batch=4, held_out=source, pad_to={"ids": 3})
        for batch in (data.batch_at(1), data.held_out()):
            values, mask = batch["ids"]
            assert (values.dtype, mask.dtype, values.shape) == (np.int32, bool, (4, 3))
            assert not values[~mask].any()
            for row, ids, is_real in zip(batch["y"], values, mask, strict=True):
                assert ids[is_real].tolist() == lists[row]
    pairs = diamond.dataset([(X[:2], 0), (X[:1], 1)], batch=2, pad_to={0: 5})
    assert pairs.batch_at(0)[0].values.shape == (2, 5, 3)


def test_a_batch_of_empty_sequences_has_the_dims_of_the_others():
    data = diamond.dataset([{"s": []}, {"s": [[1.0, 2.0]]}], batch=1, pad_to={"s": 3})
    assert {data.batch_at(step)["s"].values.shape for step in (0, 1)} == {(1, 3, 2)}


def test_held_out_columns_are_matched_by_name():
    table = pa.table({"a": X[:, 0], "b": X[:, 1]})
    data = diamond.dataset((table, Y), batch=4, held_out=(table.select([1, 0]), Y))
    np.testing.assert_array_equal(data.held_out()[0], X[:, :2])


def test_a_run_of_format_1_keeps_its_32_bits():
    data = diamond.dataset({"x": X.astype(np.uint8)}, batch=4)
    flat, _ = flatten_dataset(data, "fp32", rules=Rules(widens_integers=True))
    assert flat.batch_at(0)["x"].dtype == np.int32
    assert flat.fingerprint.digests == data.fingerprint.digests


def test_a_process_reads_only_its_rows_and_a_restart_the_same_ones():
    source = rows_of({"y": Y})
    data = diamond.dataset(source, batch=4, seed=3)
    source.asked.clear()
    assert data.batch_at(5, slice(2, 4))["y"].tolist() == source.asked
    again = diamond.dataset(rows_of({"y": Y}), batch=4, seed=3)
    assert again.batch_at(5)["y"][2:].tolist() == source.asked
    assert again.fingerprint.digests == data.fingerprint.digests
    for other in (rows_of({"y": Y + 1}), Rows(source.get, 7)):
        changed = diamond.dataset(other, batch=4, seed=3).fingerprint
        assert changed.digests != data.fingerprint.digests


def test_random_examples_are_announced_and_can_resume():
    rng = np.random.default_rng(0)
    source = Rows(lambda row: {"x": rng.random(2), "y": row})
    with pytest.warns(UserWarning, match="`x` of an example differs each time"):
        one, other = [diamond.dataset(source, batch=4).fingerprint for _ in range(2)]
    assert one.digests == other.digests


def test_a_fault_beyond_the_sample_is_an_error_of_the_data(monkeypatch):
    monkeypatch.setattr(user_rows, "MAX_SCANNED_EXAMPLES", 2)
    values = {}
    data = diamond.dataset(Rows(lambda row: {"y": values.get(row, 0)}), batch=8)
    for value, words in (
        (0.5, "0.5, which int32"),
        ([1], "in example 5"),
        ("a", "'a'"),
    ):
        values[5] = value
        with pytest.raises(DataError, match=f"step 0.*{words}"):
            data.batch_at(0)


class Loader:
    dataset = Rows(int)


@pytest.mark.parametrize(
    ("source", "others", "words"),
    [
        ({"time": np.full(8, 1700000000000)}, {}, "`time` has the value 17.*int32"),
        ({"x": np.full(8, 1e300)}, {}, r"`x` has the value 1e\+300.*float32"),
        (Rows(lambda row: {"id": row << 30}), {}, "`id` has the value"),
        ({"a": {"text": list("abcd")}}, {}, "`a/text` of example 0 is 'a'.*encode"),
        ({"y": [1, None, 3, 4]}, {}, "`y` of example 1 is None.*missing"),
        ({"t": np.zeros(4, "M8[s]")}, {}, "`t` of example 0 is datetime"),
        ({"ids": [[1], [2, 3]] * 2}, {}, r'example 1: .*`pad_to={"ids": 2}`'),
        (Rows(lambda row: np.ones(1 + row // 7)), {}, r'example 7: .*"x": 2'),
        ({"ids": [[1], [2, 3]] * 2}, {"pad_to": {"ids": 1}}, "1 has length 2.*least 2"),
        ({"ids": X}, {"pad_to": {"id": 4}}, "names `id`, but the data has `ids`"),
        ({"ids": X}, {"pad_to": 4}, 'write `pad_to={"ids": 4}`'),
        (Rows(lambda row: {"ab"[row // 7]: 0}), {}, r"example 7 of the data has \['b"),
        (
            Rows(lambda row: None if row == 7 else 0),
            {},
            "example 7 of the data is None",
        ),
        (Rows(int, sys.maxsize), {}, "the data is endless"),
        (Rows(int, sys.maxsize // 48 + 1), {}, "the data is endless: leave repeating"),
        (Rows(lambda row: 1 / (7 - row)), {}, "example 7 of the data raises ZeroDiv"),
        (Loader(), {}, "pass its `dataset`"),
        (iter([]), {}, "arrays, a dataset with `__len__`"),
        ({"train": rows_of({"x": X})}, {}, "`train` of the data holds whole examples"),
        ({"x": X}, {"held_out": {"x": X[:, :2]}}, r"`held_out` has `x` of shape \(2,"),
        ({"y": Y}, {"held_out": {"y": Y + 0.5}}, "`y` of `held_out` has the value 0.5"),
        ((X, Y), {"held_out": (X, Y, Y)}, "`held_out` has a sequence of 3"),
        ({"x": X}, {"held_out": 20}, "a fraction below 1"),
    ],
)
def test_what_would_change_or_vary_is_refused_by_name(source, others, words):
    with pytest.raises(ValueError, match=words):
        diamond.dataset(source, batch=4, **others)


def test_missing_values_are_announced():
    with pytest.warns(UserWarning, match="`y` has missing values"):
        diamond.dataset(pa.table({"y": [1.0, None]}), batch=2)


@pytest.mark.parametrize(
    ("column", "precision", "num_warnings", "num_hazards"),
    [
        (1.7e9 + np.arange(4), "fp32", 1, 1),
        (1.7e9 + np.arange(4) / 3, "fp32", 1, 1),
        (1.7e9 + np.arange(4), "fp64", 1, 0),
        (1.7e9 * np.arange(4) + 1, "fp32", 1, 0),
        (np.array([1e9 + 9, *range(9)]), "fp32", 1, 0),
        (1.7e6 * np.arange(4) + 0.1, "fp32", 0, 0),
        (np.array([0, *(1.7e9 + 99 * np.arange(9))]), "fp32", 1, 1),
    ],
)
def test_numbers_that_float32_rounds(column, precision, num_warnings, num_hazards):
    table, log = pa.table({"t": column, "f": column % 1}), HazardLog(print, ())
    with warnings.catch_warnings(record=True, action="always") as caught:
        data = diamond.dataset((table, column % 1), batch=4)
    with jax.enable_x64(precision == "fp64"):
        flatten_dataset(data, precision, log)
    assert (len(caught), len(log.found)) == (num_warnings, num_hazards)


def test_files_keep_boolean_inputs(tmp_path):
    scheme = diamond.Scheme("a", data=diamond.Arrays(file="a.npz", batch=4))
    np.savez(tmp_path / "a.npz", x=X > 5, y=Y % 2)
    assert diamond.open_data(scheme, tmp_path).batch_at(0)["x"].dtype == bool
