"""Numbers are scaled before they are rounded, and a run in fp64 rounds none."""

import numpy as np
import pyarrow as pa
import pytest
from pyarrow import csv, parquet

import diamond
from diamond.runtime.extensions.tables import open as table_module

OFFSET, STEPS = 1_700_000_000, np.arange(100)


def open_table(folder, x, settings, y=STEPS % 2, train="", name="t.csv"):
    write = csv.write_csv if name.endswith("csv") else parquet.write_table
    write(pa.table({"x": x, "y": y}), folder / name)
    scheme = diamond.loads(f"""
        model mlp {{ }}; train {{ {train} }}
        data table {{
          files = "{name}"; target = y; batch = 100; held_out = 0; {settings}
        }}
    """)
    return diamond.open_data(scheme, folder).batch_at(0)


@pytest.mark.parametrize("name", ["t.csv", "t.parquet"])
@pytest.mark.parametrize("is_streamed", [False, True])
def test_a_constant_added_to_a_scaled_column(name, is_streamed, tmp_path, monkeypatch):
    if is_streamed:
        monkeypatch.setattr(table_module, "MAX_IN_MEMORY_BYTES", 0)
    x = open_table(tmp_path, OFFSET + STEPS, "scale = standard", name=name)["x"]
    assert x.dtype == np.float32
    right = (STEPS - STEPS.mean()) / STEPS.std()
    np.testing.assert_allclose(np.sort(x[:, 0]), right, atol=1e-6)


def test_limits_far_from_zero(tmp_path):
    known = f"within(column = x, minimum = {OFFSET}, maximum = {OFFSET + 99})"
    x = open_table(tmp_path, OFFSET + STEPS, f"scale = limits; known = [{known}]")["x"]
    np.testing.assert_allclose(np.sort(x[:, 0]), np.linspace(-1, 1, 100), atol=1e-6)


def test_a_constant_column_becomes_zero(tmp_path):
    assert not open_table(tmp_path, np.full(100, 0.1), "scale = standard")["x"].any()


def test_a_scheme_may_ask_for_the_rounding(tmp_path):
    x = open_table(tmp_path, OFFSET + STEPS, "scale = standard; read_as = fp32")["x"]
    assert len(np.unique(x)) == 2


def test_classes_that_differ_in_their_last_digit(tmp_path):
    loss = "loss = binary_cross_entropy"
    batch = open_table(tmp_path, STEPS % 2, "", y=OFFSET + STEPS % 2, train=loss)
    np.testing.assert_array_equal(batch["y"], batch["x"][:, 0])


def test_fp64_keeps_inputs_and_targets(tmp_path):
    values, train = OFFSET + STEPS + 0.1, "precision = fp64; loss = mean_squared_error"
    np.savez(tmp_path / "a.npz", x=values[:, None], y=values)
    arrays = diamond.loads(f"""
        model mlp {{ }}; train {{ {train} }}
        data arrays {{ file = "a.npz"; batch = 100; held_out = 0 }}
    """)
    for batch in (
        open_table(tmp_path, values, "", y=values, train=train),
        diamond.open_data(arrays, tmp_path).batch_at(0),
    ):
        np.testing.assert_array_equal(np.sort(batch["x"][:, 0]), values)
        np.testing.assert_array_equal(np.sort(batch["y"]), values)


def test_predictions_tell_close_rows_apart(tmp_path):
    late = STEPS >= 50
    csv.write_csv(pa.table({"x": OFFSET + STEPS, "y": late}), tmp_path / "t.csv")
    scheme = diamond.loads("""
        model mlp { width = 4; layers = 1 }
        data table { files = "t.csv"; target = y; batch = 50; scale = standard }
        train { steps = 40; optimizer = adam(lr = 0.1) }
    """)
    diamond.run(scheme, tmp_path / "run", tmp_path, progress=False)
    predicted = diamond.predict(tmp_path / "run", tmp_path / "t.csv")["probabilities"]
    assert (predicted.argmax(axis=1) == late).mean() > 0.9
