import dataclasses

import pytest

from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.core.checkpoints import manifest
from diamond.runtime.core.checkpoints.manifest import (
    CorruptCheckpointError,
    FileRecord,
    LeafRecord,
    Manifest,
)
from diamond.runtime.failures import RunError

CONTENT = Manifest(
    step=7,
    meta={"fields": {"model": "mlp(width = 8)"}, "mesh": {"host": 2}},
    leaves=(LeafRecord("params/head/kernel", "float32", (8, 10)),),
    files=(FileRecord("state/d/0", 12, "ab" * 32),),
)


@pytest.fixture
def folder(tmp_path):
    manifest.write_manifest(CONTENT, tmp_path)
    return tmp_path


def test_a_manifest_reads_back_equal(folder):
    assert manifest.read_manifest(folder) == CONTENT
    assert [each.name for each in folder.iterdir()] == ["MANIFEST.json"]


def test_a_flipped_bit_in_any_byte_of_a_manifest_is_found(folder):
    path = folder / "MANIFEST.json"
    data = path.read_bytes()
    for place in range(len(data)):
        changed = bytearray(data)
        changed[place] ^= 1 << place % 8
        path.write_bytes(changed)
        with pytest.raises(CorruptCheckpointError):
            manifest.read_manifest(folder)


def test_a_manifest_that_was_written_anew_by_hand_is_refused(folder):
    path = folder / "MANIFEST.json"
    path.write_text(path.read_text().replace('"step": 7', '"step": 8'))
    with pytest.raises(
        CorruptCheckpointError, match=r"MANIFEST\.json: the manifest has been mod"
    ):
        manifest.read_manifest(folder)


@pytest.mark.parametrize("name", ["../secret", "/etc/passwd", "state/../../secret"])
def test_a_manifest_that_names_a_file_elsewhere_is_refused(folder, name):
    strange = dataclasses.replace(CONTENT, files=(FileRecord(name, 1, "00" * 32),))
    with pytest.raises(CorruptCheckpointError, match="outside the checkpoint"):
        manifest.check_files(strange, folder)


def test_a_file_that_is_missing_is_named(folder):
    with pytest.raises(CorruptCheckpointError, match="state/d/0: no such file"):
        manifest.check_files(CONTENT, folder)


def test_a_manifest_that_could_not_be_read_back_is_not_written(tmp_path, monkeypatch):
    monkeypatch.setattr(manifest, "MAX_MANIFEST_BYTES", 100)
    with pytest.raises(RunError, match="too many files"):
        manifest.write_manifest(CONTENT, tmp_path)
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_the_manifest_of_a_table_that_was_stored_row_by_row_is_read(tmp_path):
    names = (f"state/state/params.table/c/{row}/0" for row in range(450_001))
    records = tuple(FileRecord(name, 73, "ab" * 32) for name in names)
    content, run = dataclasses.replace(CONTENT, files=records), RunDirectory(tmp_path)
    (folder := run.checkpoints / "step-00000007").mkdir(parents=True)
    manifest.write_manifest(content, folder)
    assert (folder / "MANIFEST.json").stat().st_size > 2**26
    assert manifest.read_manifest(folder) == content
    assert run.peek_at_meta(7) == CONTENT.meta
