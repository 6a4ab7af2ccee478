"""The cache beside the data says what it holds, and is no more open than the data."""

import os
import shutil

import pytest
from PIL import Image

from diamond.dsl.vocabulary import Images, Table, Text, Transformer
from diamond.runtime.assembly.sources import open_data
from diamond.runtime.cli.command import diamondc
from diamond.runtime.cli.guard import run_guarded
from diamond.runtime.data.options import ReadOptions
from diamond.runtime.data.paths import restrict_access
from diamond.runtime.tables.files import source

TERMS = {
    "t.csv": Table("t.csv", "y", 2),
    "t.jsonl": Text(files="t.jsonl", batch=2),
    "photos/b/0.png": Images(files="photos", size=(2, 2), batch=2, held_out=0.0),
}


@pytest.fixture
def root(tmp_path, monkeypatch):
    monkeypatch.setattr(source, "MAX_UNCACHED_BYTES", 0)
    umask = os.umask(0o022)
    (tmp_path / "t.csv").write_text("x,y\n" + "0.5,0\n0.25,1\n" * 9)
    (tmp_path / "t.jsonl").write_text('{"text": "some words"}\n' * 999)
    for name in "ab":
        (tmp_path / "photos" / name).mkdir(parents=True)
        Image.new("L", (2, 2)).save(tmp_path / "photos" / name / "0.png")
    yield tmp_path
    os.umask(umask)


def find_readers(root, name):
    """Opens the data, and returns the group's and the others' bit to read its copy."""
    open_data(TERMS[name], ReadOptions(root, model=Transformer(context=8)))
    [copy] = (x for x in root.rglob("*") if x.suffix in (".arrow", ".tokens", ".npy"))
    return copy.stat().st_mode & copy.parent.stat().st_mode & 0o044


@pytest.mark.parametrize("name", TERMS)
@pytest.mark.parametrize("modes", [(0o644, 0o640, 0o600), (0o600,)])
def test_who_may_not_read_a_file_may_not_read_its_copy(root, name, modes):
    for mode in modes:
        (root / name).chmod(mode)
        assert find_readers(root, name) == mode & 0o044
    # Colleagues still need the cache for other files.
    assert (root / ".diamond").stat().st_mode & 0o777 == 0o755


def test_the_files_of_a_private_folder_get_a_private_copy(root):
    (root / "photos").chmod(0o700)
    assert find_readers(root, "photos/b/0.png") == 0


@pytest.mark.parametrize("link", [".diamond", ".diamond/tokens"])
def test_a_link_in_the_cache_changes_no_mode_elsewhere(root, link):
    (other := root / "other/.diamond/tokens").mkdir(parents=True)
    (root / link).parent.mkdir(exist_ok=True)
    (root / link).symlink_to(root / "other" / link)
    (root / "t.jsonl").chmod(0o600)
    restrict_access(root / ".diamond/tokens", [root / "t.jsonl"])
    assert other.stat().st_mode & 0o777 == 0o755


def test_the_copy_of_a_changed_table_is_named_until_it_is_deleted(root):
    def list_warnings(mtime):
        notes = []
        os.utime(root / "t.csv", (mtime, mtime))
        open_data(TERMS["t.csv"], ReadOptions(root, log=notes.append))
        return [note for note in notes if note.startswith("warning")]

    assert not list_warnings(1)
    [first] = {path.parent for path in root.glob(".diamond/*/*.arrow")}
    for mtime in (2, 3):
        [warning] = list_warnings(mtime)
        assert str(first) in warning
    shutil.rmtree(first)
    [warning] = list_warnings(4)
    assert str(first) not in warning
    assert warning.count(".diamond") == 2


def test_explain_says_why_its_first_start_is_slow(root, capsys):
    (root / "s.diamond").write_text(
        'model mlp {}\ndata table { files = "t.csv"; target = y; batch = 2 }\n'
    )
    assert run_guarded(diamondc, ["explain", str(root / "s.diamond")]) == 0
    assert "converting 0 MB of t.csv" in capsys.readouterr().err
