"""A cache serves no replaced or damaged data, and is no more open than the data."""

import hashlib
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from diamond.dsl.vocabulary import Images, Table, Text, Transformer
from diamond.runtime.assembly.sources import open_data
from diamond.runtime.base.storage import files
from diamond.runtime.base.storage.caches import inventory, marks, rule, seals
from diamond.runtime.base.storage.caches.rule import restrict_access
from diamond.runtime.cli.command import diamondc
from diamond.runtime.cli.guard import run_guarded
from diamond.runtime.core.data.corpus import default_text
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.data.paths import stat_file
from diamond.runtime.core.data.readers import images
from diamond.runtime.extensions.tables.files import source
from diamond.runtime.extensions.tables.sites import join
from diamond.runtime.failures import DataError
from diamond.runtime.federation.site import compilation_cache
from diamond.runtime.tools.comparison import identity
from tests.helpers.chats import make_byte_tokenizer

TERMS = {
    "t.csv": Table("t.csv", "y", 2),
    "t.jsonl": Text(files="t.jsonl", batch=2),
    "photos/b/0.png": Images(files="photos", size=(2, 2), batch=2, held_out=0.0),
}


@pytest.fixture
def root(tmp_path, monkeypatch):
    monkeypatch.setattr(source, "MAX_UNCACHED_BYTES", 0)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "home"))
    umask = os.umask(0o022)
    (tmp_path / "t.csv").write_text("x,y\n" + "0.5,0\n0.25,1\n" * 9)
    (tmp_path / "t.jsonl").write_text('{"text": "some words"}\n' * 999)
    for name in "ab":
        (tmp_path / "photos" / name).mkdir(parents=True)
        Image.new("L", (2, 2), ord(name)).save(
            tmp_path / "photos" / name / "0.png", compress_level=0
        )
    yield tmp_path
    os.umask(umask)


def read(root, name, log=print):
    options = ReadOptions(root, model=Transformer(context=8), log=log)
    batch = open_data(TERMS[name], options).batch_at(0)
    return {key: array.tolist() for key, array in batch.items()}


def list_copies(root):
    return [x for x in root.rglob("*") if x.suffix in (".numbers", ".tokens", ".npy")]


def overwrite(path, data):
    """Writes other bytes of the same size, and keeps the time of modification."""
    before = path.stat()
    assert len(data) == before.st_size and data != path.read_bytes()
    while path.stat().st_ctime_ns == before.st_ctime_ns:  # The clock has coarse ticks.
        path.write_bytes(data)
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def change(root, name):
    data = (root / name).read_bytes().replace(b"0.", b"1.").replace(b"o", b"a")
    overwrite(
        root / name, (root / "photos/a/0.png").read_bytes() if "png" in name else data
    )


@pytest.fixture
def cache(root, capsys):
    def call(*arguments):
        """Runs `diamondc cache`, and returns the sorted kinds and states."""
        capsys.readouterr()
        assert not run_guarded(
            diamondc, ["cache", str(root), "--format=json", *arguments]
        )
        return sorted(
            (x["kind"], x["state"]) for x in json.loads(capsys.readouterr().out)
        )

    return call


def find_readers(root, name):
    """Opens the data, and returns the group's and the others' bit to read a copy."""
    read(root, name)
    copies = [*list_copies(root), *root.rglob("*.json")]
    [bits] = {x.stat().st_mode & x.parent.stat().st_mode & 0o044 for x in copies}
    return bits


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


@pytest.mark.parametrize("name", TERMS)
def test_a_replaced_file_of_equal_size_and_time_is_read_again(root, name):
    before = read(root, name)
    change(root, name)
    after = read(root, name)
    shutil.rmtree(root / ".diamond")
    assert before != after == read(root, name)


def test_folders_of_one_archive_that_swap_names_are_read_again(root, monkeypatch):
    stamp = rule.stamp_file
    monkeypatch.setattr(
        rule, "stamp_file", lambda x: stamp(x)._replace(mtime_ns=1, ctime_ns=1)
    )
    before = read(root, "photos/b/0.png")
    for old, new in ("ac", "ba", "cb"):
        (root / "photos" / old).rename(root / "photos" / new)
    assert read(root, "photos/b/0.png") == before | {"x": before["x"][::-1]}


def damage_copy(root):
    [copy] = list_copies(root)
    data = copy.read_bytes()
    for value in (np.array([0.5, 0.25]).tobytes(), b"bbb", b"some words"):
        data = data.replace(value, bytes(len(value)))
    overwrite(copy, bytes(len(data)) if copy.suffix == ".tokens" else data)
    return copy


@pytest.mark.parametrize("name", TERMS)
def test_a_damaged_copy_is_not_served(root, name):
    before = read(root, name)
    damage_copy(root)
    assert read(root, name) == before


def test_a_fault_of_the_disk_stops_one_start_and_the_next_mends_it(root):
    before = read(root, "t.csv")
    copy = damage_copy(root)
    seal = [seals.read_checksum(copy), copy.stat().st_ctime_ns]
    seals.write_sealed_json(seals.find_seal(copy), seal)
    with pytest.raises(DataError, match="is damaged; repeat the command"):
        read(root, "t.csv")
    assert read(root, "t.csv") == before


@pytest.mark.parametrize("name", TERMS)
def test_a_folder_that_cannot_be_written_gets_a_private_copy_elsewhere(root, name):
    (root / ".diamond").write_text("This file is in the way, even of the superuser.")
    assert find_readers(root, name) == 0
    [copy] = list_copies(root / "home")
    written = copy.stat().st_ctime_ns
    read(root, name)
    assert list_copies(root) == [copy] and copy.stat().st_ctime_ns == written


def test_a_party_keeps_its_means_although_its_folder_cannot_be_written(root):
    (root / ".diamond").touch()
    data = open_data(TERMS["t.csv"], ReadOptions(root))
    join._save_preprocessing(data, root, "party0.json", (notes := []).append)
    path = root / "home/diamondc/party0.json"
    assert path.stat().st_mode & 0o777 == 0o600 and str(path) in notes[0]


@pytest.mark.parametrize("is_writable", [True, False])
def test_the_default_text_keeps_the_name_that_runs_have_stored(
    root, monkeypatch, is_writable
):
    text = b"some words " * 999
    monkeypatch.setattr(
        default_text, "read_standard_library", lambda: np.uint8([*text])
    )
    folder = root / "photos"  # The user's cache lies outside it.
    make_byte_tokenizer().save(str(folder / "tokenizer.json"))
    if not is_writable:
        (folder / ".diamond").touch()
    options = ReadOptions(folder, model=Transformer(context=8))
    data = open_data(Text(tokenizer="tokenizer.json", batch=2), options)
    name = f".diamond/standard-library-{seals.make_cache_key(text)}.txt"
    assert list(data.fingerprint.checksums) == [f"data contents of {name}"]


def test_tokens_are_private_in_a_folder_that_an_earlier_release_left_open(root):
    (root / ".diamond").touch()
    (root / "home/diamondc/tokens").mkdir(parents=True)
    assert find_readers(root, "t.jsonl") == 0


@pytest.mark.parametrize("name", TERMS)
def test_a_copied_folder_is_the_same_data(root, name, tmp_path_factory):
    def find_digests(folder):
        options = ReadOptions(folder, model=Transformer(context=8))
        return open_data(TERMS[name], options).fingerprint.digests

    before = find_digests(root)
    assert (
        find_digests(shutil.copytree(root, tmp_path_factory.mktemp("a") / "b"))
        == before
    )


def test_a_sweep_recognizes_images_that_were_decoded_again(root, monkeypatch):
    monkeypatch.setattr(identity, "MAX_HASHED_BYTES", 0)
    read(root, "photos/b/0.png")
    os.utime(*list_copies(root), (0, 0))
    before = identity.hash_files(list_copies(root))
    shutil.rmtree(root / ".diamond")
    read(root, "photos/b/0.png")
    assert identity.hash_files(list_copies(root)) == before


@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_sweep_of_an_earlier_release_goes_on_if_its_images_are_the_same(
    root, cache, monkeypatch, is_replaced
):
    monkeypatch.setattr(identity, "MAX_HASHED_BYTES", 0)
    monkeypatch.setattr(images, "MAX_EAGER_BYTES", 0)

    def hash_images():
        read(root, "photos/b/0.png")
        return identity.hash_files(root.rglob(images.PIXELS_FILE))

    hash_images()
    versions = [(str(x), *stat_file(x)) for x in sorted(root.rglob("*.png"))]
    key = seals.make_cache_key(repr((3, (2, 2), versions)).encode())
    former = list_copies(root)[0].rename(root / f".diamond/{key}.npy")
    shutil.copy(former, former.with_stem(KEY))  # The images once had another path.
    os.utime(former, ns=(7, 7))
    stored = hashlib.sha256(f"{former.stat().st_size} 7".encode()).hexdigest()
    if is_replaced:
        change(root, "photos/b/0.png")
    assert (hash_images() != stored) == is_replaced
    marks.remove_marks()
    cache("--clear")
    assert not former.exists() and (hash_images() != stored) == is_replaced
    if not is_replaced:
        marks.remove_marks()
        change(root, "photos/b/0.png")
        assert hash_images() != stored


@pytest.mark.parametrize("name", ["t.csv", "photos/b/0.png"])
def test_a_new_copy_replaces_those_that_no_run_uses(root, name, monkeypatch):
    monkeypatch.setattr(inventory, "MIN_STALE_BYTES", 1)
    read(root, name)
    change(root, name)
    monkeypatch.setattr("diamond.runtime.base.storage.caches.entries._searched", set())
    read(root, name, (notes := []).append)
    assert len(list_copies(root)) == 2
    assert f"`diamondc cache --clear --stale {root}`" in "".join(notes)
    marks.remove_marks()
    os.utime(root / name, (1, 1))
    read(root, name)
    assert len(list_copies(root)) == 1


def test_the_command_clears_only_what_no_run_uses(root, cache):
    for name in TERMS:
        read(root, name)
    kinds = ["images", "statistics", "table", "tokens"]
    assert cache("--clear") == cache() == [(kind, "in use") for kind in kinds]
    marks.remove_marks()
    assert cache() == [(kind, "current") for kind in kinds]
    change(root, "t.csv")
    (root / "t.jsonl").unlink()
    assert cache("--stale", "--kind=table") == [("table", "stale")]
    assert cache("--stale", "--clear") == [(kind, "deleted") for kind in kinds[1:]]
    assert cache("--clear") == [("images", "deleted")]
    assert [x.name for x in (root / ".diamond").iterdir()] == [".gitignore"]


KEY = "0123456789abcdef"


def create(root, *names):
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text("x")
    return [root / name for name in names]


def test_the_command_deletes_no_result_and_nothing_of_the_users(root, cache):
    beside, own = root / ".diamond", root / "home/diamondc"
    bucket = f"buckets/data-{KEY}/s3/lab"
    kept = create(beside, f"party0-{KEY}.json", "notes.json", "tokens/notes.txt")
    kept += create(beside, "tokens/sources.txt", f"tokens/{KEY}.txt", f"{KEY}/result")
    kept += create(own, "compare.jsonl", "unsent/a/b", "buckets/ab-1-cd/s3/run.json")
    kept += create(own, f"{bucket}/.diamond/party1-{KEY}.json")
    kept += create(root, f"mine/{KEY}.json")
    gone = create(
        beside, f"{KEY}.npy", f"{KEY}/0-9-{KEY}.arrow", f"{KEY}.versions/{KEY}"
    )
    gone += create(own, f"programs/{KEY * 4}.program", f"{bucket}/a.csv")
    gone += create(
        own, f"machine-fp32-{KEY[:12]}.json", f"compiled/{KEY}/{KEY}.program"
    )
    for link in (
        beside / f"table-{KEY}-{KEY}",
        own / bucket / "b",
        root / "photos/.diamond",
    ):
        link.symlink_to(root / "mine")
    cache("--clear", str(root / "photos"))
    assert [path for path in kept + gone if path.exists()] == kept
    assert set(cache()) == {(x, "kept") for x in ("party", "checkpoints", "journal")}


def test_the_mark_of_another_host_or_of_a_killed_process_expires(root, cache):
    with subprocess.Popen([sys.executable, "-S", "-c", ""]) as ended:
        killed = files.make_writer_id().replace(f"-{os.getpid()}-", f"-{ended.pid}-")
    names = (f".tokens.{x}.diamond-lock" for x in (killed, "00000000-1-00000000"))
    *_, remote = create(root / ".diamond", f"tokens/{KEY}-0.tokens", *names)
    assert cache("--clear") == [("tokens", "in use")]
    os.utime(remote, (0, 0))
    assert cache("--clear") == [("tokens", "deleted")]


def test_a_reader_who_cannot_set_a_mark_is_protected_too(root, cache, monkeypatch):
    def refuse(*_):
        raise PermissionError

    [piece] = create(root, f".diamond/tokens/{KEY}-0.tokens")
    with monkeypatch.context() as patch:
        patch.setattr(files, "open_regular", refuse)
        marks.mark_in_use(piece.parent)
    assert cache("--clear") == [("tokens", "in use")]


def test_a_join_deletes_the_programs_of_one_that_ended_badly_long_ago(
    root, monkeypatch
):
    monkeypatch.setattr(compilation_cache, "keep_programs_in", lambda *_: object())
    names = (f"home/diamondc/compiled/{x * 16}/{KEY}.program" for x in "ab")
    old, recent = create(root, *names)
    os.utime(old, (0, 0))
    with compilation_cache.keep_compiled(root / "run", print):
        assert recent.exists() and not old.parent.exists()


def test_the_manual_names_every_kind():
    page = (Path(__file__).parents[4] / "docs/reference/caches.md").read_text()
    assert not [kind for kind in inventory.KINDS if f"\n| `{kind}` |" not in page]


def test_explain_says_why_its_first_start_is_slow(root, capsys):
    (root / "s.diamond").write_text(
        'model mlp {}\ndata table { files = "t.csv"; target = y; batch = 2 }\n'
    )
    assert run_guarded(diamondc, ["explain", str(root / "s.diamond")]) == 0
    assert "converting 0 MB of t.csv" in capsys.readouterr().err
