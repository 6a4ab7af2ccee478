"""A pytest plugin: divides the cases that are not slow by their processor time.

`.ci/durations` says what each case costs. One that costs more than `LIMIT` gets the
mark `merge`, which moves it from `make test` to `make test-merge`. A case without a row
is cheap or new, and stays. So does a case with the mark `whole_run`, since cheap cases
alone would never show that an engine's parts fit together.

`--record-durations` measures the cases that run, and updates their rows. The time of a
case includes the processes that it waited for. It also includes every shared fixture
that it uses, whichever case set that up, since the case would pay for it when run
alone.
"""

import resource
from collections.abc import Generator
from pathlib import Path
from typing import Any

import pytest

DURATIONS = ".ci/durations"
LIMIT = 0.2  # processor seconds
# Most cases cost less than this. Rows for them would change with every measurement.
_FLOOR = 0.05


def read_durations(path: Path) -> dict[str, float]:
    """Returns the processor seconds of each case that has a row."""
    lines = path.read_text(encoding="utf-8").splitlines() if path.exists() else []
    rows = (line.split(" ", 1) for line in lines)
    return {case: float(seconds) for seconds, case in rows}


def measure_processor_time() -> float:
    """Returns the seconds of this process and of its children that have ended."""
    used = map(resource.getrusage, (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    return sum(each.ru_utime + each.ru_stime for each in used)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--record-durations",
        action="store_true",
        help=f"write the processor time of each case to {DURATIONS}",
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
    durations = read_durations(config.rootpath / DURATIONS)
    for item in items:
        is_placed = any(map(item.get_closest_marker, ("slow", "whole_run")))
        if durations.get(item.nodeid, 0) > LIMIT and not is_placed:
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
        durations = read_durations(path) | self._measured
        rows = [
            f"{seconds:.2f} {case}\n"
            for case, seconds in sorted(durations.items())
            if seconds >= _FLOOR
        ]
        path.write_text("".join(rows), encoding="utf-8")
