"""What has changed in the checkout, and what a file of tests imports."""

import re
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent.parent
# These folders only gather the packages of one layer.
GROUPS = ("backend", "base", "core", "extensions", "tools")
MAIN = ("refs/remotes/origin/main", "refs/heads/main")


def read_change(checkout: Path, base: str | None = None) -> dict[str, set[int]]:
    """Returns the changed lines of each file, unless it has only moved or is gone.

    The change is all that follows the merge base with `base`, committed or not. That is
    by default the remote's `main`, or else the local one. A line counts as changed if
    it is new, or precedes deleted ones.
    """
    branches = _git(checkout, "for-each-ref", "--format=%(refname)", *MAIN)
    base = base or next((name for name in MAIN if name in branches), "HEAD")
    [commit] = _git(checkout, "merge-base", "HEAD", base)
    return _read_diff(checkout, commit)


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


def _git(checkout: Path, *arguments: str) -> list[str]:
    done = subprocess.run(
        ["git", "-c", "core.quotePath=false", *arguments],
        cwd=checkout,
        capture_output=True,
    )
    if done.returncode:
        reason = done.stderr.decode(errors="replace").strip()
        raise pytest.UsageError(
            f"git cannot tell what has changed ({reason or 'no merge base'}): name a "
            "commit in --base, or run `git fetch --unshallow` in a shallow clone"
        )
    return [line.decode(errors="replace") for line in done.stdout.splitlines()]
