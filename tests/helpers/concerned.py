"""A pytest plugin: `--concerned 12` adds to the gate the 12 tests closest to a change.

Each function takes part with its first case that the gate lacks. The changed files take
turns to choose, and each chooses its closest tests first. Whatever concerns the change
but does not fit is printed, to be run by hand.
"""

import functools
import inspect
import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from tests.helpers.changes import GROUPS, list_imports, read_change, to_module
from tests.helpers.tiers import get_file, get_tier

# These folders are too large to say what a test in them is about.
LAYERS = {"compiler", "diamond", "dsl", "helpers", "runtime", "tests", *GROUPS}


class Candidate(NamedTuple):
    """A case that the gate lacks, and the lines of its function.

    Attributes:
        is_in_gate: Whether the gate runs another case of the same function.
    """

    case: str
    file: str
    lines: range
    is_in_gate: bool = False


@functools.cache
def _read_test(path: Path) -> tuple[str, set[str]]:
    text = path.read_text(encoding="utf-8")
    return text, list_imports(text)


def measure_distance(test: str, changed: str, checkout: Path) -> int | None:
    """Ranks a file of tests by how closely it concerns a changed file, if at all."""
    text, imports = _read_test(checkout / test)
    path = Path(changed)
    if path.suffix != ".py":
        # A name without a suffix, as in `.ci/run`, is likely an ordinary word too.
        return 1 if (path.name if path.suffix else changed) in text else None
    module = to_module(changed)
    if changed.startswith("tests/"):
        return 2 if test == changed or module in imports else None
    # Tests of whole commands import little of what they run, so names count too.
    words = f"_{re.sub(r'[/.]', '_', test)}"
    folders = [name for name in path.parent.parts if name not in LAYERS]
    has_folder = bool(folders) and f"_{folders[-1]}_" in words
    signs = (
        has_folder and f"_{path.stem}_" in words,
        module in imports,
        has_folder,
        bool(folders) and module.rpartition(".")[0] in imports,
        any(f"_{name}_" in words for name in folders),
        # The tests at the top are whole runs, which any part of the product may break.
        path.parts[0] in LAYERS and test.count("/") == 1,
    )
    return signs.index(True) if any(signs) else None


def order_by_change(
    candidates: Sequence[Candidate], changes: Mapping[str, set[int]], checkout: Path
) -> list[str]:
    """Returns the cases that concern the changed files, the closest first."""
    # A file's first function comes before any other file's second one.
    seen: Counter[str] = Counter()
    places = {}
    for each in sorted(candidates, key=lambda each: each.is_in_gate):
        places[each] = seen[each.file]
        seen[each.file] += 1
    turns: dict[str, tuple[int, int]] = {}
    for changed, lines in changes.items():
        distances = {file: measure_distance(file, changed, checkout) for file in seen}
        ranks = {}
        for each, place in places.items():
            if (distance := distances[each.file]) is not None:
                is_edited = each.file == changed and not lines.isdisjoint(each.lines)
                ranks[each.case] = (not is_edited, each.is_in_gate, distance, place)
        for number, case in enumerate(sorted(ranks, key=ranks.__getitem__), start=1):
            # Within one turn, the file with more changed lines chooses first.
            turn = number, -len(lines)
            turns[case] = min(turn, turns.get(case, turn))
    return sorted(turns, key=lambda case: (turns[case], case))


def _list_candidates(items: Iterable[Any]) -> list[Candidate]:
    first, in_gate = {}, set()
    for item in items:
        function = item.nodeid.partition("[")[0]
        if get_tier(item) != "all":
            in_gate.add(function)
        else:
            first.setdefault(function, item)
    candidates = []
    for function, item in first.items():
        source, start = inspect.getsourcelines(item.function)
        file, lines = get_file(function), range(start, start + len(source))
        candidates.append(Candidate(item.nodeid, file, lines, function in in_gate))
    return candidates


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--concerned",
        type=int,
        metavar="COUNT",
        help="add so many tests to the gate, which concern the change",
    )
    parser.addoption(
        "--base", metavar="COMMIT", help="with --concerned, what the change merges into"
    )


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line(
        "markers",
        "long: a slow test that takes about a minute or more, which no merge runs",
    )
    if config.getoption("--concerned") is not None:
        # A wrong `--base` is reported here, before any worker starts.
        changes = read_change(config.rootpath, config.getoption("--base"))
        config.pluginmanager.register(_Selector(changes))


class _Selector:
    """Selects in each worker, and prints in the process that gets their reports."""

    def __init__(self, changes: Mapping[str, set[int]]) -> None:
        self._changes = changes
        self._cases: dict[str, list[str]] = {"chosen": [], "left out": []}

    # This comes after the tiers' marks, and before `-m` selects by them.
    def pytest_collection_modifyitems(
        self, config: pytest.Config, items: list[pytest.Item]
    ) -> None:
        order = order_by_change(_list_candidates(items), self._changes, config.rootpath)
        barred = {
            item.nodeid
            for item in items
            if item.get_closest_marker("long") or item.get_closest_marker("unsteady")
        }
        allowed = [case for case in order if case not in barred]
        chosen = allowed[: config.getoption("--concerned")]
        left_out = [case for case in order if case not in chosen]
        self._cases = {"chosen": chosen, "left out": left_out}
        getattr(config, "workeroutput", {})["concerned"] = self._cases
        for item in items:
            if item.nodeid in chosen:
                item.add_marker("gate")

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node: Any) -> None:
        # A worker that has crashed has no output.
        output = getattr(node, "workeroutput", {})
        self._cases = output.get("concerned", self._cases)

    # Failures come after this, so that a long list does not hide them.
    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_terminal_summary(self, terminalreporter: Any) -> Any:
        terminalreporter.line(f"changed files: {len(self._changes)}")
        for outcome, cases in self._cases.items():
            terminalreporter.line(
                f"further tests {outcome}, the closest first: {len(cases)}"
            )
            for case in cases:
                terminalreporter.line(f"  {case}")
        return (yield)
