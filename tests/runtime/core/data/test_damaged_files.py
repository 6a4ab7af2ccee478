"""Files that are cut short, changed or missing: never does a run go on with other data.

Whatever happens to a file, it is named by an error, or it was in memory already; and a
later start finds other contents, which a checkpoint is held against.
"""

import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.feather
import pyarrow.parquet
import pytest
import tokenizers
from PIL import Image

from diamond.dsl.vocabulary import Arrays, CrossEntropy, Images, Table, Text
from diamond.runtime.assembly.sources import open_data
from diamond.runtime.core.data import DataError, Dataset
from diamond.runtime.core.data.options import ReadOptions

ROWS, BATCH = 160, 16
TABLE = Table(files="t*.*", target="y", batch=BATCH)
WORDS = ["one", "two", "six", "ten", "<unk>"]


def write_table(folder: Path, suffix: str, seed: int) -> Path:
    """Writes three files of a table, of which the second depends on the seed."""
    for number in range(3):
        draw = np.random.default_rng([number, seed if number == 1 else 0])
        x, y = draw.integers(100, 999, ROWS), np.arange(ROWS) % 2
        path = folder / f"t{number}.{suffix}"
        table = pa.table({"x": x, "y": y})
        rows = zip(x.tolist(), y.tolist(), strict=True)
        if suffix == "parquet":
            pa.parquet.write_table(
                table, path, row_group_size=10, compression="none", use_dictionary=False
            )
        elif suffix == "arrow":
            pa.feather.write_feather(table, path, chunksize=10, compression=None)
        elif suffix == "csv":
            lines = ["y,x", *(f'{b},"{a}"' for a, b in rows)]
            path.write_text("\n".join(lines) + "\n")
        elif suffix == "jsonl":
            path.write_text("".join(f'{{"y": {b}, "x": {a}}}\n' for a, b in rows))
        else:
            path.write_text("".join(f"{b} 1:{a}\n" for a, b in rows))
    return folder / f"t1.{suffix}"


def write_images(folder: Path, seed: int) -> Path:
    for number in range(20):
        (folder / f"photos/{number % 2}").mkdir(parents=True, exist_ok=True)
        draw = np.random.default_rng([number, seed if number == 7 else 0])
        pixels = draw.integers(256, size=(9, 9, 3)).astype(np.uint8)
        Image.fromarray(pixels).save(folder / f"photos/{number % 2}/{number}.bmp")
    return folder / "photos/1/7.bmp"


def write_text(folder: Path, seed: int) -> Path:
    for number in range(3):
        draw = np.random.default_rng([number, seed if number == 1 else 0])
        text = " ".join(np.array(WORDS[:4])[draw.integers(4, size=ROWS)])
        (folder / f"{number}.txt").write_text(text)
    return folder / "1.txt"


def write_tokenizer(folder: Path, seed: int) -> Path:
    write_text(folder, 0)
    vocabulary = {word: (i + seed) % len(WORDS) for i, word in enumerate(WORDS)}
    model = tokenizers.models.WordLevel(vocabulary, unk_token="<unk>")
    tokenizer = tokenizers.Tokenizer(model)
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    tokenizer.save(str(folder / "tokenizer.json"))
    return folder / "tokenizer.json"


def write_arrays(folder: Path, suffix: str, seed: int) -> Path:
    x = np.random.default_rng(seed).normal(size=(ROWS, 3))
    y = np.arange(ROWS) % 2
    if suffix == "npz":
        np.savez(folder / "x.npz", x=x, y=y)
    else:
        np.save(folder / "x.npy", x)
        np.save(folder / "y.npy", y)
    return folder / f"x.{suffix}"


SOURCES: dict[str, tuple[Any, Callable[[Path, int], Path]]] = {
    **{
        suffix: (TABLE, lambda folder, seed, s=suffix: write_table(folder, s, seed))
        for suffix in ("parquet", "arrow", "csv", "jsonl")
    },
    "libsvm": (
        replace(TABLE, target="label"),
        lambda folder, seed: write_table(folder, "libsvm", seed),
    ),
    "images": (Images(files="photos", size=(8, 8), batch=BATCH), write_images),
    "text": (Text(files="*.txt", batch=BATCH), write_text),
    "tokenizer": (
        Text(files="*.txt", tokenizer="tokenizer.json", batch=BATCH),
        write_tokenizer,
    ),
    "npz": (
        Arrays(file="x.npz", batch=BATCH),
        lambda folder, seed: write_arrays(folder, "npz", seed),
    ),
    "npy": (
        Arrays(file="x.npy", targets="y.npy", batch=BATCH),
        lambda folder, seed: write_arrays(folder, "npy", seed),
    ),
}
# Of these, any beginning is a whole file.
WITHOUT_END = ("libsvm", "text")


@pytest.fixture(params=["in memory", "streamed"])
def size(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Has all data count as small, or as large."""
    if request.param == "streamed":
        for name in (
            "extensions.tables.open.MAX_IN_MEMORY_BYTES",
            "extensions.tables.files.source.MAX_UNCACHED_BYTES",
            "core.data.readers.arrays.MAX_EAGER_BYTES",
            "core.data.readers.images.MAX_EAGER_BYTES",
            # With this, step 1 reads only some blocks.
            "extensions.tables.rows.order.SHUFFLE_BYTES",
        ):
            monkeypatch.setattr(f"diamond.runtime.{name}", 0)
        monkeypatch.setattr("diamond.runtime.core.data.blocks.BLOCK_BYTES", 240)
        monkeypatch.setattr("diamond.runtime.core.data.blocks.CACHE_BYTES", 0)


def damage(path: Path, fault: str, changed: Path) -> None:
    if fault == "missing":
        path.unlink()
    elif fault == "cut short":
        os.truncate(path, path.stat().st_size // 2 - 3)
    else:
        path.write_bytes(changed.read_bytes())


def read_steps(data: Dataset) -> Iterator[bytes]:
    """Yields the batches of two epochs."""
    for step in range(2 * 3 * ROWS // BATCH):
        yield b"".join(array.tobytes() for array in data.batch_at(step).values())


@pytest.mark.pairwise
@pytest.mark.parametrize("fault", ["cut short", "changed", "missing"])
@pytest.mark.parametrize("name", SOURCES)
def test_no_other_data_are_trained_on(
    tmp_path: Path, size: None, name: str, fault: str
) -> None:
    term, write = SOURCES[name]
    folder, other = tmp_path / "data", tmp_path / "other"
    folder.mkdir()
    other.mkdir()
    path, changed = write(folder, 0), write(other, 1)
    calm = list(read_steps(open_data(term, ReadOptions(folder, loss=CrossEntropy()))))
    data = open_data(term, ReadOptions(folder, loss=CrossEntropy()))
    steps = read_steps(data)
    assert next(steps) == calm[0]
    damage(path, fault, changed)
    # This run goes on with the same data, or names the file.
    try:
        for batch, expected in zip(steps, calm[1:], strict=True):
            assert batch == expected
    except DataError as error:
        assert path.name in str(error)
    # A later start names the file, or finds contents that no checkpoint fits.
    try:
        again = open_data(term, ReadOptions(folder, loss=CrossEntropy()))
    except DataError as error:
        assert path.name in str(error)
        return
    assert fault != "cut short" or name in WITHOUT_END
    before, after = data.fingerprint, again.fingerprint
    if (before.digests, before.checksums) == (after.digests, after.checksums):
        with pytest.raises(DataError, match=path.name):
            for file, checksums in before.files.items():
                after.files[file].expect(checksums.checksums)
            list(read_steps(again))


def print_refusals(folder: Path) -> None:
    """Prints why each source cannot be opened, or nothing where it can."""
    for name, (term, _) in SOURCES.items():
        try:
            open_data(term, ReadOptions(folder / name, loss=CrossEntropy()))
            print()
        except DataError as error:
            print(error)


@pytest.mark.slow
def test_files_that_may_not_be_read_are_named(tmp_path: Path) -> None:
    paths = []
    for name, (_, write) in SOURCES.items():
        (tmp_path / name).mkdir()
        paths.append(write(tmp_path / name, 0))
        paths[-1].chmod(0)
    command = [sys.executable, "-c"]
    command += [f"import {__name__} as t; t.print_refusals(t.Path({str(tmp_path)!r}))"]
    if os.geteuid() == 0:  # may read all, unless this is taken away
        if shutil.which("setpriv") is None:
            pytest.skip("needs setpriv: root may read all files")
        rights = "--bounding-set=-dac_override,-dac_read_search"
        command = ["setpriv", rights, *command]
    result = subprocess.run(command, capture_output=True, text=True, check=True)
    refusals = result.stdout.splitlines()
    for path, refusal in zip(paths, refusals, strict=True):
        assert str(path) in refusal
        assert "permission denied" in refusal.lower()
