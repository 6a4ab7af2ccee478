"""After the gate, a merge runs a few of the slow tests that concern its change."""

import re
import subprocess

import pytest

from tests.helpers.changes import Change, read_change
from tests.helpers.concerned import Candidate, measure_distance, order_by_change
from tests.helpers.plugins import run_pytest

HOUR = 3600
SLOW = """
import pytest

@pytest.mark.slow
@pytest.mark.parametrize("number", [1, 2])
def test_first(number):
    pass

@pytest.mark.slow
@pytest.mark.long
def test_long():
    pass

@pytest.mark.slow
def test_last():
    assert "as before"

def test_in_the_gate():
    pass
"""


@pytest.fixture
def commit(tmp_path, monkeypatch):
    """Returns a function that commits files at a given hour. None deletes a file."""
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", "/dev/null")

    def git(*arguments):
        identity = ["-c", "user.name=test", "-c", "user.email="]
        subprocess.run(["git", *identity, *arguments], cwd=tmp_path, check=True)

    def commit(hour, files):
        for name, text in files.items():
            path = tmp_path / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.unlink() if text is None else path.write_text(text)
        monkeypatch.setenv("GIT_COMMITTER_DATE", f"{10**9 + hour * HOUR} +0000")
        git("add", "--", *files)
        git("commit", "--quiet", "--message", f"at {hour}")

    git("init", "--quiet")
    return commit


def test_the_change_is_the_last_hours_of_the_history(commit, tmp_path):
    commit(0, {"a.py": "1\n2\n3\n", "moves.py": "same\n", "goes.py": "gone\n"})
    commit(1, {"old.py": "old\n"})
    commit(10, {"a.py": "1\nnew\n3\n", "moves.py": None, "moved.py": "same\n"})
    commit(12, {"ä b.md": "text\n", "binary.npz": "\0", "goes.py": None})
    (tmp_path / "untracked.py").write_text("1\n")
    changes = read_change(tmp_path)
    assert changes["a.py"].lines == {2}
    assert {file: change.age for file, change in changes.items()} == {
        "a.py": 2,
        "ä b.md": 1,
        "binary.npz": 1,
        "untracked.py": 0,
    }
    assert read_change(tmp_path, "HEAD~3").keys() == {"old.py", *changes}
    with pytest.raises(pytest.UsageError, match="no-such-commit"):
        read_change(tmp_path, "no-such-commit")


def test_a_shallow_clone_is_refused(commit, tmp_path):
    commit(0, {"a.py": "1\n"})
    commit(10, {"a.py": "2\n"})
    clone = ["git", "clone", "--quiet", "--depth=1", tmp_path.as_uri(), "clone"]
    subprocess.run(clone, cwd=tmp_path, check=True)
    with pytest.raises(pytest.UsageError, match="too shallow"):
        read_change(tmp_path / "clone")


def test_a_small_late_change_goes_before_large_earlier_ones(tmp_path):
    (tmp_path / "tests/runtime").mkdir(parents=True)
    candidates, changes = [], {}
    for name, age, size in (("early", 3, 500), ("late", 1, 3)):
        file = f"tests/runtime/test_{name}.py"
        (tmp_path / file).touch()
        candidates += [Candidate(f"{name}{x}", file, range(0)) for x in range(3)]
        changes[f"runtime/{name}/a.py"] = Change(frozenset(range(size)), age)
    order = order_by_change(candidates, changes, tmp_path)
    assert order == ["late0", "early0", "late1", "late2", "early1", "early2"]


@pytest.mark.parametrize(
    ("test", "text", "distance"),
    [
        ("tests/runtime/extensions/buckets/test_lease.py", "", 0),
        (
            "tests/test_a.py",
            "from diamond.runtime.extensions.buckets import (\n  lease,\n)",
            1,
        ),
        ("tests/test_buckets.py", "", 2),
        ("tests/test_a.py", "from diamond.runtime.extensions.buckets import Bucket", 3),
        ("tests/test_a.py", "", 5),
        ("tests/runtime/test_lease.py", "from diamond.runtime import homes", None),
    ],
)
def test_names_and_imports_say_what_a_test_concerns(tmp_path, test, text, distance):
    (tmp_path / test).parent.mkdir(parents=True)
    (tmp_path / test).write_text(text)
    assert (
        measure_distance(test, "runtime/extensions/buckets/lease.py", tmp_path)
        == distance
    )


def test_a_few_run_and_the_others_are_printed(commit, tmp_path):
    def run(*options):
        status, output = run_pytest(tmp_path, "concerned", "-rp", *options)
        assert status == 0, output
        chosen, left_out = (
            re.findall(r"^  tests/a/test_(\S+::\S+)$", text, re.M)
            for text in output.split("slow tests left out")
        )
        passed = re.findall(r"^PASSED tests/a/test_(\S+)", output, re.M)
        assert sorted(passed) == sorted(chosen)
        return [chosen, left_out]

    names = ("buckets", "edited", "unrelated")
    commit(0, {f"tests/a/test_{name}.py": SLOW for name in names})
    commit(10, {"notes.md": "text\n"})
    assert run("--concerned=5") == [[], []]
    edited = SLOW.replace("as before", "edited")
    commit(
        20,
        {
            "runtime/extensions/buckets/lease.py": "new\n",
            "tests/a/test_edited.py": edited,
        },
    )
    ran, left_out = run("--concerned=2", "-p", "xdist", "-n", "1")
    assert ran == ["buckets.py::test_first[1]", "edited.py::test_last"]
    assert left_out == [
        "buckets.py::test_long",
        "edited.py::test_first[1]",
        "buckets.py::test_last",
        "edited.py::test_long",
    ]
    ran, left_out = run("--concerned=9")
    assert len(ran) == 4
    assert left_out == ["buckets.py::test_long", "edited.py::test_long"]
