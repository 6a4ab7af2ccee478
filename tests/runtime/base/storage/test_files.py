"""Odd files in a folder: none is followed, waited for or read without end."""

import os
import socket
from pathlib import Path

import pytest

from diamond.runtime.base.storage import files
from diamond.runtime.base.storage.untrusted_json import parse_json

REFUSED = r"regular file|directory"
ODD: dict[str, object] = {
    "link": lambda path: path.symlink_to("notes"),
    "link to a device": lambda path: path.symlink_to("/dev/zero"),
    "link to nothing": lambda path: path.symlink_to("nothing"),
    "pipe": os.mkfifo,
    "socket": lambda path: socket.socket(socket.AF_UNIX).bind(str(path)),
    "folder": Path.mkdir,
}


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)  # the path of a socket must be short
    (tmp_path / "notes").write_text("precious")
    return Path()


@pytest.mark.parametrize("name", ODD)
def test_what_is_no_plain_file_is_refused_at_once(folder, name):
    ODD[name](folder / "odd")
    with pytest.raises(OSError, match=REFUSED):
        files.read_regular(folder, "odd", 100)
    for flags in (os.O_WRONLY | os.O_APPEND, os.O_RDWR | os.O_CREAT):
        with pytest.raises(OSError, match=REFUSED):
            files.open_regular(folder, "odd", flags)
    with pytest.raises(OSError, match=REFUSED):
        files.write_atomic(folder, "odd", b"new")
    assert (folder / "notes").read_text() == "precious"
    assert not (folder / "nothing").exists()


def test_no_link_is_followed_on_the_way(folder):
    (folder / "inner").mkdir()
    (folder / "inner" / "file").write_text("x")
    (folder / "way").symlink_to("inner")
    assert files.read_regular(folder, "inner/file", 1) == b"x"
    with pytest.raises(OSError, match="regular file"):
        files.read_regular(folder, "way/file", 1)


def test_a_file_with_another_name_elsewhere_is_not_written_over(folder):
    os.link(folder / "notes", folder / "mine")
    assert files.read_regular(folder, "mine", 8) == b"precious"
    with pytest.raises(OSError, match="regular file"):
        files.open_regular(folder, "mine", os.O_WRONLY)
    files.write_atomic(folder, "mine", b"new")
    assert (folder / "notes").read_text() == "precious"


@pytest.mark.parametrize("name", [each for each in ODD if each != "folder"])
def test_what_a_write_left_behind_is_no_trap(folder, name):
    ODD[name](folder / "mine.partial")
    files.write_atomic(folder, "mine", b"new")
    assert (folder / "mine").read_text() == "new"
    assert (folder / "notes").read_text() == "precious"
    assert {path.name for path in folder.iterdir()} == {"mine", "notes"}


def test_no_more_is_read_than_allowed(folder):
    with (folder / "long").open("wb") as file:
        file.truncate(2**40)
    with pytest.raises(OSError, match="too large"):
        files.read_regular(folder, "long", 100)


def test_json_that_nests_without_end_is_no_json():
    with pytest.raises(ValueError, match="too deep"):
        parse_json(b"[" * 200_000)


def test_a_nested_file_is_written_in_its_directory(tmp_path):
    (tmp_path / "inner").mkdir()
    files.write_atomic(tmp_path, "inner/file", b"data")
    assert (tmp_path / "inner/file").read_bytes() == b"data"
    assert list(tmp_path.iterdir()) == [tmp_path / "inner"]
