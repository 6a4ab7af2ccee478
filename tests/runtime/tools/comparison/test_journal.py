"""The journal loses nothing that was finished, and writes into no one else's file."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from diamond.runtime.failures import SetupError
from diamond.runtime.tools.comparison.journal import Journal


@pytest.fixture
def path(tmp_path):
    return tmp_path / "runs" / "journal.jsonl"


def reopen(*paths):
    return Journal(paths, pytest.fail)


def test_a_kill_at_any_byte_loses_only_the_line_that_it_tears(path):
    journal = reopen(path)
    journal.put(("a", 1), [1.5])
    journal.put(("b", None), 25)
    whole = path.read_bytes()
    assert whole == b'{"format": 5}\n["a", 1, [1.5]]\n["b", null, 25]\n'
    for size in range(len(whole)):
        path.write_bytes(whole[:size])
        reopen(path).put(("c",), 3)
        values = [reopen(path).get(key) for key in (("a", 1), ("b", None), ("c",))]
        has_a, has_b = b"[1.5]]" in whole[:size], b"25]" in whole[:size]
        assert values == [[1.5] if has_a else None, 25 if has_b else None, 3]


def test_writers_at_once_keep_and_see_each_others_values(path):
    journals = [reopen(path) for _ in range(4)]

    def write(index):
        for count in range(10):
            journals[index].put((index, count), "x" * 20_000)

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(write, range(4)))
    assert all(journals[0].get((i, n)) for i in range(4) for n in range(10))
    assert len(path.read_text().splitlines()) == 41


def test_a_file_that_cannot_be_written_is_read_and_the_next_takes_over(path, tmp_path):
    reopen(path).put(("old",), 1)
    # Root may write anywhere, but nobody writes through a hard link.
    (tmp_path / "backup").hardlink_to(path)
    spare, notes = tmp_path / "spare.jsonl", []
    journal = Journal([path, spare], notes.append)
    assert journal.prepare() == spare
    journal.put(("new",), 2)
    assert [reopen(path, spare).get((key,)) for key in ("old", "new")] == [1, 2]
    assert len(notes) == 1
    assert "cannot be written" in notes[0]


def test_without_a_writable_file_values_stay_in_memory(tmp_path):
    (tmp_path / "file").touch()
    notes = []
    journal = Journal([tmp_path / "file" / "journal.jsonl"], notes.append)
    journal.put(("a",), 1)
    assert (journal.get(("a",)), journal.prepare()) == (1, None)
    assert "a kill will lose new results" in notes[0]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('{"format": 6}\n', "has format 6, and this release reads format 5"),
        ('{"step": 1}\n', "is not a journal"),
        ("\nscheme mine\n", "is not a journal"),
        ("{\n}\n", "is not a journal"),
    ],
)
def test_another_file_is_refused(tmp_path, text, message):
    (tmp_path / "other").write_text(text)
    with pytest.raises(SetupError, match=message):
        reopen(tmp_path / "other")


def test_damaged_lines_are_passed_over(path):
    reopen(path).put(("a",), 1)
    path.write_bytes(path.read_bytes() + b'[]\n[[1], 2]\n\xff\x00\n7\n["a", 2]\n')
    assert reopen(path).get(("a",)) == 2
