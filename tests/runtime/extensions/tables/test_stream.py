"""Streamed tables: the same batches for any number of processes, from any step on."""

import itertools
import multiprocessing
import os
import random
import signal
import time
import zlib
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet
import pytest

from diamond.dsl.vocabulary import (
    BinaryCrossEntropy,
    CrossEntropy,
    MeanSquaredError,
    Table,
)
from diamond.runtime.assembly.sources import open_data
from diamond.runtime.core.data import DataError, LocalDataset
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.extensions.tables import open as table
from diamond.runtime.extensions.tables.files import convert, source
from diamond.runtime.extensions.tables.rows import order

FILES, ROWS = 5, 200
TERM = Table(files="*.parquet", target="y", batch=16, held_out=0.0)
KILLED = Table(files="t.csv", target="y", batch=16, scale="standard")


@pytest.fixture(autouse=True)
def large(monkeypatch: pytest.MonkeyPatch) -> None:
    """Has every table count as large."""
    monkeypatch.setattr("diamond.runtime.extensions.tables.open.MAX_IN_MEMORY_BYTES", 0)
    monkeypatch.setattr(
        "diamond.runtime.extensions.tables.rows.order.SHUFFLE_BYTES", 2**14
    )


@pytest.fixture
def root(tmp_path: Path) -> Path:
    for file in range(FILES):
        write(tmp_path / f"{file}.parquet", file * ROWS)
    return tmp_path


def write(path: Path, start: int) -> None:
    number = np.arange(start, start + ROWS)
    table = pa.table({"x": number * 1.0, "y": number * 2.0})
    pa.parquet.write_table(table, path, row_group_size=30)


def opened(root: Path, term: Table = TERM, seed: int = 0) -> Any:
    return open_data(term, ReadOptions(root, seed=seed, loss=MeanSquaredError()))


def test_rows_stay_together_and_come_once_an_epoch(root: Path) -> None:
    data = opened(root)
    steps = FILES * ROWS // 16
    for epoch in (0, 1):
        batches = [data.batch_at(epoch * steps + step) for step in range(steps)]
        x = np.concatenate([batch["x"][:, 0] for batch in batches])
        y = np.concatenate([batch["y"] for batch in batches])
        np.testing.assert_array_equal(2 * x, y)
        assert len(set(x.tolist())) == steps * 16


def test_binary_labels_of_text_have_the_announced_dtype(tmp_path: Path) -> None:
    rows = pa.table({"x": np.arange(32.0), "y": ["no", "yes"] * 16})
    pa.parquet.write_table(rows, tmp_path / "t.parquet")
    data = open_data(TERM, ReadOptions(tmp_path, loss=BinaryCrossEntropy()))
    assert data.example_shapes()["y"].dtype == data.batch_at(0)["y"].dtype


def test_any_step_can_be_the_first(root: Path) -> None:
    data = opened(root)
    batches = [data.batch_at(step) for step in range(130)]
    for step in (0, 61, 62, 124, 7):
        again = opened(root).batch_at(step)
        for name, array in again.items():
            np.testing.assert_array_equal(array, batches[step][name])


@pytest.mark.fast_cases("4")
@pytest.mark.parametrize("hosts", [2, 4, 8, 16])
def test_hosts_see_the_same_batches(root: Path, hosts: int) -> None:
    whole, rows = opened(root), 16 // hosts
    parts = [
        LocalDataset(opened(root), slice(host * rows, (host + 1) * rows))
        for host in range(hosts)
    ]
    for step in (0, 1, 40, 90):
        batch = np.concatenate([part.batch_at(step)["x"] for part in parts])
        np.testing.assert_array_equal(batch, whole.batch_at(step)["x"])


def test_a_host_reads_only_its_lanes(root: Path) -> None:
    """Of 8 hosts, each reads about an eighth of the blocks."""
    data = opened(root)
    for step in range(FILES * ROWS // 16):
        data.batch_at(step, slice(2, 4))
    checksums = [file.checksums for file in data.fingerprint.files.values()]
    num_read = np.count_nonzero(np.concatenate(checksums))
    # The portions of the next epoch are read ahead.
    assert num_read < len(np.concatenate(checksums)) / 2


def test_held_out_rows_are_never_trained_on(root: Path) -> None:
    term = Table(files="*.parquet", target="y", batch=16, held_out=0.25)
    data = opened(root, term)
    held_out = set(data.held_out()["y"].tolist())
    assert len(held_out) == 250
    seen = [data.batch_at(step)["y"].tolist() for step in range(750 // 16)]
    assert not held_out & set(itertools.chain(*seen))


def test_a_file_that_changes_is_named(root: Path) -> None:
    data = opened(root)
    for step in range(62):
        data.batch_at(step)
    write(root / "2.parquet", start=0)
    with pytest.raises(
        DataError, match=r"2.parquet has changed since this run opened it"
    ):
        for step in range(62, 200):
            data.batch_at(step)
    (root / "2.parquet").write_bytes(b"PAR1")
    with pytest.raises(DataError, match=r"2.parquet cannot be read"):
        opened(root)


def test_the_survey_is_kept(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    term = Table(files="*.parquet", target="y", batch=16, scale="standard")
    first = opened(root, term).batch_at(3)["x"]

    def fail(*args: Any) -> None:
        raise AssertionError("it should be read from `.diamond`")

    monkeypatch.setattr("diamond.runtime.extensions.tables.open.scan_rows", fail)
    np.testing.assert_array_equal(opened(root, term).batch_at(3)["x"], first)


def test_large_text_is_converted_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "diamond.runtime.extensions.tables.files.convert.PART_BYTES", 500
    )
    monkeypatch.setattr(
        "diamond.runtime.extensions.tables.files.source.MAX_UNCACHED_BYTES", 0
    )
    lines = [f'{i},"a\n{i % 3}",{i % 2}' for i in range(300)]
    (tmp_path / "t.csv").write_text("\n".join(["x,c,y", *lines]) + "\n")
    term = Table(files="t.csv", target="y", categories=("c",), batch=8, held_out=0.0)
    notes: list[str] = []
    data = open_data(term, ReadOptions(tmp_path, loss=CrossEntropy(), log=notes.append))
    assert "converting 0 MB of t.csv to Arrow (first run only)" in notes
    rows = np.concatenate([data.batch_at(step)["x"] for step in range(37)])
    assert len({row[0] for row in rows.tolist()}) == 37 * 8
    np.testing.assert_array_equal(rows[:, 1:].argmax(1), rows[:, 0] % 3)
    parts = sorted(tmp_path.glob(".diamond/*/*.arrow"))
    assert len(parts) > 5
    # Only what is missing or damaged is converted again.
    times = {part: part.stat().st_mtime_ns for part in parts}
    parts[2].unlink()
    os.truncate(parts[4], 100)
    again = open_data(term, ReadOptions(tmp_path, loss=CrossEntropy()))
    np.testing.assert_array_equal(again.batch_at(0)["x"], data.batch_at(0)["x"])
    changed = [part for part in parts if part.stat().st_mtime_ns != times[part]]
    assert changed == [parts[2], parts[4]]


SHARES = 8  # of a batch, whose digests are compared, so that hosts may come and go


def digest_batch(parts: Sequence[Any], step: int) -> str:
    """Returns digests of the shares of a batch, of which each part reads some rows."""
    digests, size = [], TERM.batch // SHARES
    for part in parts:
        batch = part.batch_at(step)
        for start in range(0, len(batch["y"]), size):
            rows = [array[start : start + size].tobytes() for array in batch.values()]
            digests.append(f"{zlib.crc32(b''.join(rows)):08x}")
    return " ".join(digests)


def follow_batches(root: Path, log: Path, hosts: int) -> None:
    """Goes on where the log ends, as several hosts, and adds a line a step."""
    order.SHUFFLE_BYTES, convert.PART_BYTES = 2**14, 500
    table.MAX_IN_MEMORY_BYTES = source.MAX_UNCACHED_BYTES = 0
    size = TERM.batch // hosts
    parts = [
        LocalDataset(opened(root, KILLED), slice(host * size, (host + 1) * size))
        for host in range(hosts)
    ]
    text = log.read_bytes()
    with log.open("r+b") as file:
        file.truncate(text.rfind(b"\n") + 1)  # a kill may have cut the last line
        file.seek(0, os.SEEK_END)
        for step in itertools.count(text.count(b"\n")):
            file.write(f"{digest_batch(parts, step)}\n".encode())
            file.flush()


@pytest.mark.slow
def test_the_same_batches_after_100_kills(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Killed while it converts, surveys and reads, with other hosts each time."""
    lines = [f"{i},{i % 7}" for i in range(2000)]
    (tmp_path / "t.csv").write_text("\n".join(["x,y", *lines]) + "\n")
    log, draw, kills = tmp_path / "log", random.Random(0), 100
    log.touch()
    # Processes are forked from one that has imported all, which saves most of the time.
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([__name__])
    ends = []
    for _ in range(kills):
        hosts = draw.choice([1, 2, 4, 8])
        process = context.Process(target=follow_batches, args=(tmp_path, log, hosts))
        process.start()
        if draw.random() < 0.8:  # else it may not have reached its first step
            while process.is_alive() and log.stat().st_size == (ends or [0])[-1]:
                time.sleep(0.001)
        time.sleep(draw.uniform(0, 0.1))
        process.kill()
        process.join()
        assert process.exitcode == -signal.SIGKILL
        ends.append(log.stat().st_size)
    assert len(set(ends)) > kills / 2
    monkeypatch.setattr(source, "MAX_UNCACHED_BYTES", 0)
    monkeypatch.setattr(convert, "PART_BYTES", 500)
    calm = [opened(tmp_path, KILLED)]
    *found, _ = log.read_text().split("\n")
    for step, line in enumerate(found):
        assert line == digest_batch(calm, step), step
