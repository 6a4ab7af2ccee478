"""What has changed in the checkout, and which files of tests import it."""

import functools
import re
import subprocess
from pathlib import Path
from typing import NamedTuple

import pytest

ROOT = Path(__file__).parent.parent.parent
# These folders only gather the packages of one layer.
GROUPS = ("backend", "base", "core", "extensions", "tools")
ABOUT_ALL = {  # in less than a second
    "tests.test_layout",
    "tests.test_doctests",
    "tests.dsl.test_doctests",
    "tests.docs.test_named_files",
}
# Commits go straight onto `main`, so only their times tell which ones belong together.
CHANGE_SECONDS = 4 * 3600


class Change(NamedTuple):
    """What has changed in a file.

    Attributes:
        lines: The numbers of the new lines, and of those that precede deleted ones.
        age: 0 for a change that is not committed, 1 for one in the last commit, and
            so on.
    """

    lines: frozenset[int]
    age: int

    def touches(self, lines: range) -> bool:
        """Returns whether any of these lines has changed."""
        return not self.lines.isdisjoint(lines)


def read_change(checkout: Path, since: str | None = None) -> dict[str, Change]:
    """Returns the files that differ from a commit, unless they only moved or are gone.

    By default, the change has the commits of the `CHANGE_SECONDS` before the last one.
    That depends on the history alone, so a fresh clone finds the same change at any
    later time.
    """
    log = _git(checkout, "log", "--first-parent", "--format=%H %ct")
    commits = [line.split() for line in log]
    began = int(commits[0][1]) - CHANGE_SECONDS
    since = since or next((x for x, seconds in commits if int(seconds) < began), None)
    if not since and _git(checkout, "rev-parse", "--is-shallow-repository") == ["true"]:
        raise pytest.UsageError(
            "this clone is too shallow to tell what has changed: "
            "run `git fetch --unshallow`, or name a commit in --since"
        )
    since = since or commits[-1][0]
    lines = _read_diff(checkout, since)
    ages = dict.fromkeys(_git(checkout, "diff", "--name-only", "HEAD", "--"), 0)
    # A slash, which is no file's name, stands before the files of each commit.
    options = ["--first-parent", "--name-only", "--format=tformat:/"]
    age = 0
    for line in _git(checkout, "log", *options, f"{since}..HEAD", "--"):
        age += line == "/"
        ages.setdefault(line, age)
    return {file: Change(frozenset(x), ages.get(file, 0)) for file, x in lines.items()}


def _read_diff(checkout: Path, commit: str) -> dict[str, set[int]]:
    """Returns the changed lines of each file. An untracked file is new as a whole."""
    # Each of these options overrides a setting that a contributor may have.
    options = ["--no-color", "--no-ext-diff", "--find-renames", "--dst-prefix=b/"]
    options += [commit, "--"]
    # A binary file has changed too, although it has no lines.
    files = _git(checkout, "diff", "--name-only", "--diff-filter=AM", *options)
    changed: dict[str, set[int]] = {file: set() for file in files}
    lines: set[int] = set()
    for line in _git(checkout, "diff", "--unified=0", *options):
        if line.startswith("diff --git "):
            lines = set()  # A deleted file has no new name, and its lines are dropped.
        elif line.startswith("+++ b/"):
            lines = changed.setdefault(line.removeprefix("+++ b/").rstrip("\t"), set())
        elif hunk := re.match(r"@@ \S+ \+(\d+)(?:,(\d+))? @@", line):
            start, length = int(hunk[1]), int(hunk[2] or 1)
            lines.update(range(start, start + max(length, 1)))
    for file in _git(checkout, "ls-files", "--others", "--exclude-standard", "*.py"):
        changed[file] = set(range(1, (checkout / file).read_bytes().count(b"\n") + 2))
    return changed


@functools.cache
def changed_modules() -> frozenset[str]:
    """Returns the modules changed since the last commit, or by it if there are none."""
    files = _git(ROOT, "status", "--porcelain", "--no-renames", "--untracked-files=all")
    paths = [line[3:] for line in files] or _git(ROOT, "diff", "--name-only", "HEAD~1")
    return frozenset(map(to_module, paths))


def to_module(path: str) -> str:
    """Names a file as it is imported, such as `tests.compiler.test_nested`."""
    name = path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
    is_inside = name.partition(".")[0] in ("dsl", "compiler", "runtime", "grammar")
    return f"diamond.{name}" if is_inside else name


def list_imports(text: str) -> set[str]:
    """Returns the modules that a file's `from` statements may name."""
    named = set()
    statement = r"^ *from (\S+) import (\([^)]*\)|.*)"
    for package, names in re.findall(statement, text, re.MULTILINE):
        named |= {package, *(f"{package}.{x}" for x in re.findall(r"\w+", names))}
    return named


def is_about(test: Path, modules: frozenset[str]) -> bool:
    """Whether a file of tests was changed, or names one of the changed modules."""
    own = to_module(test.relative_to(ROOT).as_posix())
    if own in modules or own in ABOUT_ALL:
        return True
    return not list_imports(test.read_text(encoding="utf-8")).isdisjoint(modules)


def _git(checkout: Path, *arguments: str) -> list[str]:
    done = subprocess.run(
        ["git", "-c", "core.quotePath=false", *arguments],
        cwd=checkout,
        capture_output=True,
    )
    if done.returncode:
        reason = done.stderr.decode(errors="replace").strip()
        raise pytest.UsageError(f"git cannot tell what has changed: {reason}")
    return [line.decode(errors="replace") for line in done.stdout.splitlines()]
