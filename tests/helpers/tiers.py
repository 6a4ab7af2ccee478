"""A pytest plugin: divides the cases that are not slow by their processor time.

`.ci/durations` names the cases that cost more than `LIMIT`. It has no seconds, since
those would change with every measurement. A named case gets the mark `merge`, which
moves it from `make test` to `make test-merge`. Any other case is cheap or new, and
stays. So does a case with the mark `whole_run`, since cheap cases alone would never
show that an engine's parts fit together.

`--record-durations` measures the cases that run, adds the costly ones to the file and
removes the cheap ones. The time of a case includes the processes that it waited for. It
also includes every shared fixture that it uses, whichever case set that up, since the
case would pay for it when run alone.
"""

import resource
from collections.abc import Generator
from pathlib import Path
from typing import Any

import pytest

DURATIONS = ".ci/durations"
LIMIT = 0.2  # processor seconds


def read_cases(path: Path) -> set[str]:
    """Returns the node ids in a file, which has one on each line."""
    if not path.exists():
        return set()
    return set(path.read_text(encoding="utf-8").splitlines())


def measure_processor_time() -> float:
    """Returns the seconds of this process and of its children that have ended."""
    used = map(resource.getrusage, (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    return sum(each.ru_utime + each.ru_stime for each in used)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--record-durations",
        action="store_true",
        help=f"measure each case, and name the costly ones in {DURATIONS}",
    )


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", f"merge: set from {DURATIONS}, never by hand")
    config.addinivalue_line("markers", "whole_run: in `make test`, whatever it costs")
    if config.getoption("--record-durations"):
        config.pluginmanager.register(_Recorder())


# The marks must be there before `-m` selects by them.
@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(
    config: pytest.Config, items: list[pytest.Item]
) -> None:
    costly = read_cases(config.rootpath / DURATIONS)
    for item in items:
        is_placed = any(map(item.get_closest_marker, ("slow", "whole_run")))
        if item.nodeid in costly and not is_placed:
            item.add_marker(pytest.mark.merge)


class _Recorder:
    """Measures in each worker, and writes in the process that gets their reports."""

    def __init__(self) -> None:
        self._began = 0.0
        self._fixtures: dict[str, float] = {}
        self._measured: dict[str, float] = {}

    def pytest_runtest_logstart(self) -> None:
        self._began = measure_processor_time()

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef: Any) -> Generator[None, Any, Any]:
        began = measure_processor_time()
        value = yield
        is_shared = fixturedef.scope != "function"
        spent = measure_processor_time() - began if is_shared else 0.0
        self._fixtures[fixturedef.argname] = spent
        self._began += spent  # Otherwise its first case would pay for it twice.
        return value

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item: Any) -> Generator[None, Any, Any]:
        report = yield
        shared = sum(self._fixtures.get(name, 0) for name in item.fixturenames)
        report.processor_time = measure_processor_time() - self._began + shared
        return report

    def pytest_runtest_logreport(self, report: Any) -> None:
        # The teardown is left out, since now and then it frees what all cases compiled.
        if report.when == "call" and not report.skipped:
            self._measured[report.nodeid] = report.processor_time

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if hasattr(session.config, "workerinput"):
            return
        path = session.config.rootpath / DURATIONS
        costly = read_cases(path) - self._measured.keys()
        costly |= {case for case, seconds in self._measured.items() if seconds > LIMIT}
        lines = [f"{case}\n" for case in sorted(costly)]
        path.write_text("".join(lines), encoding="utf-8")
