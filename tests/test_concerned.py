"""A merge adds to the gate a few of the other tests that concern its change."""

import re
import subprocess

import pytest

from tests.helpers.changes import read_change
from tests.helpers.concerned import Candidate, measure_distance, order_by_change
from tests.helpers.plugins import run_pytest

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
def git(tmp_path, monkeypatch):
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", "/dev/null")

    def git(*arguments):
        identity = ["-c", "user.name=test", "-c", "user.email="]
        subprocess.run(["git", *identity, *arguments], cwd=tmp_path, check=True)

    git("init", "--quiet", "--initial-branch=main")
    return git


@pytest.fixture
def commit(git, tmp_path):
    """Returns a function that commits files. None deletes a file."""

    def commit(files):
        for name, text in files.items():
            path = tmp_path / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.unlink() if text is None else path.write_text(text)
        git("add", "--", *files)
        git("commit", "--quiet", "--message", "a change")

    return commit


def test_the_change_is_what_follows_the_merge_base(git, commit, tmp_path):
    commit({"a.py": "1\n2\n3\n", "moves.py": "same\n", "goes.py": "gone\n"})
    commit({"old.py": "old\n"})
    git("branch", "topic")
    commit({"old.py": "changed by others meanwhile\n"})
    git("switch", "--quiet", "topic")
    commit({"a.py": "1\nnew\n3\n", "moves.py": None, "moved.py": "same\n"})
    commit({"ä b.md": "text\n", "binary.npz": "\0", "goes.py": None})
    (tmp_path / "untracked.py").write_text("1\n")
    changes = read_change(tmp_path)
    assert changes["a.py"] == {2}
    assert changes.keys() == {"a.py", "ä b.md", "binary.npz", "untracked.py"}
    assert read_change(tmp_path, "HEAD~3").keys() == {"old.py", *changes}
    with pytest.raises(pytest.UsageError, match="no-such-commit"):
        read_change(tmp_path, "no-such-commit")


def test_commits_on_main_count_until_they_are_pushed(git, commit, tmp_path):
    commit({"a.py": "1\n"})
    git("update-ref", "refs/remotes/origin/main", "HEAD")
    commit({"b.py": "1\n"})
    assert read_change(tmp_path).keys() == {"b.py"}
    git("update-ref", "refs/remotes/origin/main", "HEAD")
    assert not read_change(tmp_path)


def test_a_clone_that_lacks_the_merge_base_is_refused(git, commit, tmp_path):
    commit({"a.py": "1\n"})
    git("switch", "--quiet", "--create", "topic")
    commit({"a.py": "2\n"})
    git("clone", "--quiet", "--depth=1", "--no-single-branch", tmp_path.as_uri(), "new")
    with pytest.raises(pytest.UsageError, match=r"no merge base.*--unshallow"):
        read_change(tmp_path / "new")


def test_changed_files_take_turns_and_the_larger_change_begins(tmp_path):
    (tmp_path / "tests/runtime").mkdir(parents=True)
    candidates, changes = [], {}
    for name, size in (("few", 3), ("many", 500)):
        file = f"tests/runtime/test_{name}.py"
        (tmp_path / file).touch()
        candidates += [Candidate(f"{name}{x}", file, range(0)) for x in range(2)]
        changes[f"runtime/{name}/a.py"] = set(range(size))
    order = order_by_change(candidates, changes, tmp_path)
    assert order == ["many0", "few0", "many1", "few1"]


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


def test_a_few_run_and_the_others_are_printed(git, commit, tmp_path):
    def run(*options):
        options += ("-p", "tests.helpers.tiers", "-m", "gate", "-rp")
        status, output = run_pytest(tmp_path, "concerned", *options)
        assert status in (0, pytest.ExitCode.NO_TESTS_COLLECTED), output
        chosen, left_out = (
            re.findall(r"^  tests/a/test_(\S+::\S+)$", text, re.M)
            for text in output.split("further tests left out")
        )
        passed = re.findall(r"^PASSED tests/a/test_(\S+)", output, re.M)
        assert sorted(passed) == sorted(chosen)
        return [chosen, left_out]

    names = ("buckets", "edited", "unrelated")
    commit({".ci/tiers": ""} | {f"tests/a/test_{name}.py": SLOW for name in names})
    git("switch", "--quiet", "--create", "topic")
    commit({"notes.md": "text\n"})
    assert run("--concerned=5") == [[], []]
    edited = SLOW.replace("as before", "edited")
    commit(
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
