"""Chooses the slow cases that every merge runs, by the lines that they add per second.

    make sample

As a pytest plugin, `--measure-slow` runs one case of each slow function, and records
its time and which lines are its own. As a program, this rewrites `.ci/sample` from
those records. Files that were not measured keep their cases.
"""

import json
import os
from collections import defaultdict
from collections.abc import Generator, Mapping
from collections.abc import Set as AbstractSet
from typing import Any, NamedTuple

import pytest

from tests.helpers.changes import ROOT
from tests.helpers.sample import SAMPLE, get_file
from tests.helpers.tiers import read_cases

TIMES = ".cache/coverage/times.json"
# A case joins the sample if it adds this many lines per second. With a lower rate, the
# gate reaches more lines and takes longer.
MIN_LINES_PER_SECOND = 10.0
# A case that takes less joins anyway, since it checks something else of the same lines.
CHEAP_SECONDS = 0.5
# A fault in these folders gives wrong weights or loses work, and may show nothing else.
# So their lines count many times, and their tests are cheap for longer.
CORE = ("/compiler/", "/runtime/core/checkpoints/", "/runtime/core/training/")
CORE_LINE_WEIGHT, CHEAP_CORE_SECONDS = 5, 1.5
Line = tuple[str, int]  # a file's path from the checkout, and a number


class Measurement(NamedTuple):
    """The seconds that a slow case takes, and the lines of the source that it runs."""

    seconds: float
    lines: AbstractSet[Line]


def _is_core(path: str) -> bool:
    return any(folder in path for folder in CORE)


def _is_cheap(case: str, seconds: float) -> bool:
    return seconds < (CHEAP_CORE_SECONDS if _is_core(get_file(case)) else CHEAP_SECONDS)


def choose_sample(
    measured: Mapping[str, Measurement],
    reached: AbstractSet[Line],
    files_in_gate: AbstractSet[str],
) -> set[str]:
    """Returns the cases that are worth their time, and one for each other file.

    Args:
        measured: The slow cases to choose from.
        reached: The lines that the cases which are not slow reach.
        files_in_gate: The files of tests that have a case which is not slow.
    """
    chosen = {case for case, each in measured.items() if _is_cheap(case, each.seconds)}
    files = {*files_in_gate, *map(get_file, chosen)}
    reached = set(reached).union(*(measured[case].lines for case in chosen))
    new = {
        case: set(measured[case].lines - reached) for case in measured.keys() - chosen
    }

    def rate(case: str) -> tuple[float, float]:
        seconds = measured[case].seconds
        weights = (CORE_LINE_WEIGHT if _is_core(file) else 1 for file, _ in new[case])
        return sum(weights) / seconds, -seconds

    while cases := [
        case
        for case in sorted(new)
        if get_file(case) not in files or rate(case)[0] >= MIN_LINES_PER_SECOND
    ]:
        best = max(cases, key=rate)
        chosen.add(best)
        files.add(get_file(best))
        added = new.pop(best)
        for lines in new.values():
            lines -= added
    return chosen


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--measure-slow",
        action="store_true",
        help="for `make sample`: time one case of each function that the gate may lack",
    )


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("--measure-slow"):
        config.pluginmanager.register(_Recorder())


class _Recorder:
    """Labels the lines in each worker, and writes the times in the main process."""

    def __init__(self) -> None:
        self._seconds: dict[str, float] = defaultdict(float)
        self._passed: set[str] = set()
        self._files_in_gate: list[str] = []

    def pytest_collection_modifyitems(self, config: Any, items: list[Any]) -> None:
        fast = [item.nodeid for item in items if not item.get_closest_marker("slow")]
        self._files_in_gate = sorted(set(map(get_file, fast)))
        getattr(config, "workeroutput", {})["files_in_gate"] = self._files_in_gate
        first: dict[str, Any] = {}
        for item in items:
            if not any(map(item.get_closest_marker, ("long", "unsteady"))):
                first.setdefault(item.nodeid.partition("[")[0], item)
        in_gate = {case.partition("[")[0] for case in fast}
        items[:] = [item for name, item in first.items() if name not in in_gate]

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node: Any) -> None:
        output = getattr(node, "workeroutput", {})
        self._files_in_gate = output.get("files_in_gate", self._files_in_gate)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, Any, Any]:
        from coverage import Coverage

        os.environ["MEASURED_CASE"] = item.nodeid
        Coverage.current().switch_context(item.nodeid)
        return (yield)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._seconds[report.nodeid] += report.duration
        if report.when == "call" and report.passed:
            self._passed.add(report.nodeid)

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if not hasattr(session.config, "workerinput"):
            seconds = {case: self._seconds[case] for case in self._passed}
            record = {"seconds": seconds, "files_in_gate": self._files_in_gate}
            (session.config.rootpath / TIMES).write_text(json.dumps(record))


def main() -> None:
    """Rewrites the sample."""
    from tests.helpers.line_coverage import combine_tier

    fast, slow = map(combine_tier, ("fast", "slow"))
    reached = {(file, x) for file in fast.measured_files() for x in fast.lines(file)}
    lines = defaultdict(set)
    for file in slow.measured_files():
        for line, cases in slow.contexts_by_lineno(file).items():
            # Most lines are reached anyway, and would only fill the memory.
            for case in cases if (file, line) not in reached else ():
                lines[case].add((file.removeprefix(str(ROOT)), line))
    record = json.loads((ROOT / TIMES).read_text())
    measured = {
        case: Measurement(seconds, lines[case])
        for case, seconds in record["seconds"].items()
    }
    chosen = choose_sample(measured, reached, set(record["files_in_gate"]))
    files = set(map(get_file, measured))
    kept = {case for case in read_cases(ROOT / SAMPLE) if get_file(case) not in files}
    text = "".join(f"{case}\n" for case in sorted(chosen | kept))
    (ROOT / SAMPLE).write_text(text, encoding="utf-8")
    seconds = sum(measured[case].seconds for case in chosen)
    print(f"chose {len(chosen)} of {len(measured)} cases, which took {seconds:.0f} s")


if __name__ == "__main__":
    main()
