"""`clicks` trains on hashed categories, resumes on other devices, and predicts."""

from pathlib import Path

import jax
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from flax import nnx

import diamond
from diamond.runtime.cli.command import diamondc
from diamond.runtime.extensions.tables import open as table_open
from diamond.runtime.failures import RunError, SetupError
from tests.helpers.launching import launch

SCHEME = """
model clicks { rows = 4096; dim = 2; width = 4; layers = 1 }
data table {
  files = "train.parquet"; held_out = "test.parquet"; batch = 32
  target = click; categories = [user, ad]
}
train { optimizer = adam(lr = 0.1); loss = binary_cross_entropy; steps = 6 }
mesh { host = 2 }
parallelism { rows over host }
"""


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """A log with more users than one-hot encoding takes, most of them seen once."""
    rng = np.random.default_rng(0)
    ad = rng.integers(4, size=12_064)
    users = [f"user {n}" for n in range(len(ad))]
    log = pa.table({"user": users, "ad": ad, "x": rng.random(len(ad)), "click": ad % 2})
    pq.write_table(log[64:], tmp_path / "train.parquet")
    pq.write_table(log[:64], tmp_path / "test.parquet")
    (tmp_path / "clicks.diamond").write_text(SCHEME)
    return tmp_path


def load(folder: Path, *overrides: str) -> diamond.Scheme:
    return diamond.load(folder / "clicks.diamond", overrides)


def run(folder: Path, name: str, *overrides: str, **options) -> diamond.TrainingResult:
    scheme = load(folder, *overrides)
    return diamond.run(scheme, folder / name, folder, progress=False, **options)


@pytest.mark.parametrize("is_streamed", [False, True])
def test_hashes_are_fixed_and_differ_by_column(
    folder, is_streamed, monkeypatch
) -> None:
    if is_streamed:
        monkeypatch.setattr(table_open, "MAX_IN_MEMORY_BYTES", 1000)
    log = pa.table({"user": ["7", "8"], "ad": [7, 7], "x": [0.5, 2], "click": [0, 1]})
    pq.write_table(log, folder / "test.parquet")
    first, second = diamond.open_data(load(folder), folder).held_out()["x"].tolist()
    # Trained tables depend on these bytes, so they must never change.
    assert first == [0.5, 65, 150, 36, 73, 80, 173, 215, 98]
    assert first[1:5] != first[5:] == second[5:]


@pytest.mark.slow
def test_a_run_resumes_on_other_devices_and_predicts(folder) -> None:
    whole = run(folder, "whole")
    run(folder, "parts", "train.steps=2")
    run(folder, "parts", "train.steps=4", "mesh.host=1", "parallelism.host.store=host")
    parts = run(folder, "parts", "mesh.host=4", "parallelism.host.capacity=90 %")
    weights = [nnx.state(result.load_model()) for result in (whole, parts)]
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, atol=1e-5), *weights)
    reference = run(folder, "reference", engine="reference")
    assert reference.metrics["loss"] == pytest.approx(whole.metrics["loss"], abs=1e-5)

    log = pq.read_table(folder / "test.parquet")
    chances = diamond.predict(folder / "parts", folder / "test.parquet")[
        "probabilities"
    ]
    chances = np.where(
        log["click"], chances.reshape(64, -1)[:, -1], 1 - chances.reshape(64, -1)[:, -1]
    )
    assert -np.log(chances).mean() == pytest.approx(parts.metrics["loss"], abs=1e-5)
    # Dense Adam is another optimizer than lazy Adam.
    with pytest.raises(SetupError, match="rows"):
        run(folder, "parts", "train.steps=8", "parallelism.host=zero")


@pytest.mark.slow
def test_a_time_has_one_hash_in_any_file(folder) -> None:
    times = pa.array(np.array(["2024-01-02", "2024-01-02T10:00:00.5"] * 32, "M8[us]"))
    log = pa.table({"user": times, "ad": [1] * 64, "click": [0, 1] * 32})
    for name in ("train", "test"):
        pq.write_table(log, folder / f"{name}.parquet")
    loss = run(folder, "run", "mesh.host=1").metrics["loss"]
    (folder / "new.csv").write_text("user,ad\n2024-01-02,1\n2024-01-02 10:00:00.5,1\n")
    for name in ("test.parquet", "new.csv"):
        chances = diamond.predict(folder / "run", folder / name)["probabilities"]
        no, yes = chances[:2].reshape(2, -1)[:, -1]
        assert -np.log((1 - no) * yes) / 2 == pytest.approx(loss, abs=1e-5)


@pytest.mark.slow
def test_two_processes_train_as_the_dense_table_does(folder) -> None:
    text = SCHEME.replace("adam", "adagrad")
    (folder / "clicks.diamond").write_text(text)
    process = launch(folder / "clicks.diamond", folder / "run")
    _, errors = process.communicate(timeout=300)
    assert process.returncode == 0, errors
    # Under Adagrad, the run may also go on without `rows`.
    results = [
        run(folder, x, "train.steps=8", "parallelism.host=zero")
        for x in ("run", "dense")
    ]
    weights = [nnx.state(result.load_model()) for result in results]
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, atol=1e-6), *weights)


@pytest.mark.slow
def test_an_overflow_saves_the_steps_before_it(folder) -> None:
    settings = "train.steps=200", "parallelism.host.capacity=44 %"
    with pytest.raises(
        RunError, match=r"in step (\d+), .* raise `capacity`"
    ) as failure:
        run(folder, "run", *settings)
    step = int(str(failure.value).split()[2].rstrip(","))
    assert f"the checkpoint of step {step - 1} is kept" in str(failure.value)
    assert run(folder, "run", settings[0]).steps == 200


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rows", "choice"), [(2**24, "rows"), (10**9, "rows(store = host)")]
)
def test_the_planner_chooses_rows(folder, rows, choice, capsys) -> None:
    text = SCHEME.replace("rows over", "auto over").replace("adam", "adagrad")
    text = text.replace("rows = 4096; dim = 2", f"rows = {rows}; dim = 64")
    (folder / "auto.diamond").write_text(
        text + "hardware { device = a100; link host = 100 Gbit/s, 10 us }"
    )
    diamondc(["plan", str(folder / "auto.diamond")], standalone_mode=False)
    assert f"{choice} over host" in capsys.readouterr().out.split("\n\n")[0]
