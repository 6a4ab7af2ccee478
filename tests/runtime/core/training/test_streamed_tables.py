"""Runs on streamed tables: stopped, killed and resumed, on the same examples."""

import multiprocessing
import os
import random
import signal
import sys
import time
from multiprocessing.context import ForkServerProcess
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet
import pytest

from diamond.dsl.load import load_scheme
from diamond.dsl.vocabulary import MeanSquaredError, Table
from diamond.runtime.assembly.session import open_session
from diamond.runtime.assembly.sources import open_data
from diamond.runtime.cli import main
from diamond.runtime.core.checkpoints import CheckpointStore
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.training.loop import TrainingSchedule
from diamond.runtime.extensions.tables import open as table
from diamond.runtime.failures import RunError
from tests.helpers.launching import same_bits
from tests.runtime.core.training.test_loop import params_of, run

ROWS, FILES = 300, 4
TERM = Table(files="*.parquet", target="y", batch=8)
SCHEME = """
scheme line
model mlp {{ width = 8; layers = 1 }}
data table {{ files = "*.parquet"; target = y; batch = 8; scale = standard }}
train {{ loss = mean_squared_error; steps = {steps}; checkpoint = 50 }}
mesh {{ host = 2 }}
replicas over host {{ }}
"""


@pytest.fixture
def root(tmp_path: Path) -> Path:
    for file in range(FILES):
        write(tmp_path / f"{file}.parquet", file)
    return tmp_path


def write(path: Path, seed: int, changed: float = 0.0) -> None:
    x = np.random.default_rng(seed).normal(size=ROWS)
    x[ROWS // 2] += changed
    columns = pa.table({"x": x, "y": 2 * x})
    # Without statistics and compression, a changed number leaves size and footer alone.
    pa.parquet.write_table(
        columns,
        path,
        row_group_size=50,
        write_statistics=False,
        compression="none",
        use_dictionary=False,
    )


def trained(root: Path, steps: int, out: str = "run") -> bytes:
    data = open_data(TERM, ReadOptions(root, loss=MeanSquaredError()))
    schedule = TrainingSchedule(steps, checkpoint_every=10)
    run(root / out, schedule, data=data)
    return params_of(root / out, steps).tobytes()


@pytest.fixture
def large(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("diamond.runtime.extensions.tables.open.MAX_IN_MEMORY_BYTES", 0)


def test_a_run_goes_on_with_the_same_examples(root: Path, large: None) -> None:
    for steps in (7, 90, 200):
        end = trained(root, steps)
    assert end == trained(root, 200, out="calm")


def test_a_number_that_changes_is_found_where_it_is_read(
    root: Path, large: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "diamond.runtime.extensions.tables.files.digests.HASHED_BYTES", 100
    )
    trained(root, 140)  # an epoch: every block was read
    write(root / "2.parquet", 2, changed=1.0)
    with pytest.raises(
        RunError, match=r"2\.parquet has changed .* block 3 of its rows"
    ):
        trained(root, 400)


def run_command(root: Path, out: str) -> None:
    """Runs `line.diamond` as the command does, but every table is large."""
    os.chdir(root)
    table.MAX_IN_MEMORY_BYTES = 0
    sys.argv = ["diamondc", "run", "line.diamond", "--out", out]
    main()


@pytest.mark.slow
def test_a_run_that_is_killed_again_and_again(root: Path) -> None:
    """A run that is killed at any moment ends with the same bits."""
    kills, steps = 5, 3000  # more steps than are taken between the kills
    (root / "line.diamond").write_text(SCHEME.format(steps=steps))
    draw = random.Random(kills)
    # Processes are forked from one that has imported all, which saves most of the time.
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([__name__])

    def start(out: str) -> ForkServerProcess:
        process = context.Process(target=run_command, args=(root, out))
        process.start()
        return process

    def newest() -> int:
        folder = root / "run" / "checkpoints"
        saved = CheckpointStore(folder).all_steps() if folder.exists() else []
        return saved[-1] if saved else 0

    for _ in range(kills):
        process, before = start("run"), newest()
        if draw.random() < 0.8:  # else it may not have reached its first step
            while process.is_alive() and newest() == before:
                time.sleep(0.01)
        time.sleep(draw.uniform(0, 0.3))
        process.kill()
        process.join()
        assert process.exitcode == -signal.SIGKILL
        assert newest() >= before
    assert 0 < newest() < steps
    for process in (start("run"), start("calm")):
        process.join()
        assert process.exitcode == 0
    scheme, _ = load_scheme(root / "line.diamond")
    abstract = open_session(scheme, root).program.abstract_state
    states = [
        CheckpointStore(root / out / "checkpoints").restore(steps, abstract)
        for out in ("run", "calm")
    ]
    assert same_bits(*states)
