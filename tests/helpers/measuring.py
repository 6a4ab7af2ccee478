"""A pytest plugin: `--measure` records each case's cost, and the branches it takes.

Both include the processes that the case starts. A fixture that cases share is recorded
on its own, since it is paid for once, by whichever of them runs first.
"""

import contextlib
import os
import pickle
import resource
import sys
from collections.abc import Generator, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from tests.helpers import branches

FOLDER = ".cache/measured"


@dataclass
class Measurement:
    """The processor seconds of a case or a fixture, and its branches of the source."""

    seconds: float = 0.0
    branches: set[str] = field(default_factory=set)
    fixtures: tuple[str, ...] = ()
    is_slow: bool = False


def read_measurements(checkout: Path) -> dict[str, Measurement]:
    """Returns those of the cases that passed, by node id, and those of fixtures."""
    measured = {}
    for path in sorted((checkout / FOLDER).glob("*.pickle")):
        with path.open("rb") as file:
            while file.peek(1):
                name, each = pickle.load(file)
                each.branches = set(map(sys.intern, each.branches))
                # Of several runs, the one that had to compile counts.
                if name not in measured or each.seconds > measured[name].seconds:
                    measured[name] = each
    return measured


def measure_processor_time() -> float:
    """Returns the seconds of this process and of its children that have ended."""
    used = map(resource.getrusage, (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    return sum(each.ru_utime + each.ru_stime for each in used)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--measure", action="store_true", help="for `make tiers`")


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("--measure"):
        config.pluginmanager.register(_Recorder(config.rootpath / FOLDER))


class _Recorder:
    def __init__(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._path = folder / str(os.getpid())
        self._open = [Measurement()]
        self._fixtures: dict[Any, str] = {}
        self._case = Measurement()
        branches.watch(lambda branch: self._open[-1].branches.add(branch))

    @contextlib.contextmanager
    def _measure(self, measured: Measurement) -> Iterator[None]:
        """Adds the block to `measured`, and takes it from the one around it."""
        of_children = self._path.with_suffix(f".{len(self._open)}")
        self._open.append(measured)
        sys.monitoring.restart_events()
        began = measure_processor_time()
        try:
            with pytest.MonkeyPatch.context() as patch:
                patch.setenv(branches.VARIABLE, str(of_children))
                yield
        finally:
            seconds = measure_processor_time() - began
            self._open.pop().seconds += seconds
            self._open[-1].seconds -= seconds
            with contextlib.suppress(FileNotFoundError):
                measured.branches.update(of_children.read_text().splitlines())
                of_children.unlink()

    def _store(self, name: str, measured: Measurement) -> None:
        with self._path.with_suffix(".pickle").open("ab") as file:
            pickle.dump((name, measured), file)

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef: Any, request: Any) -> Generator:
        if fixturedef.scope == "function":
            return (yield)
        name = f"{fixturedef.baseid} {fixturedef.argname} {request.param_index}"
        self._fixtures[fixturedef] = name
        with self._measure(measured := Measurement()):
            value = yield
        self._store(name, measured)
        return value

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_setup(self) -> Generator:
        self._case = Measurement()
        with self._measure(self._case):
            return (yield)

    # The teardown is left out, since now and then it frees what all cases compiled.
    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_call(self) -> Generator:
        with self._measure(self._case):
            return (yield)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item: Any) -> Generator:
        report = yield
        if report.when == "call" and report.passed:
            # Only this also knows the fixtures that the case asked for as it ran.
            used = getattr(item._request, "_fixture_defs", {}).values()
            self._case.fixtures = tuple(filter(None, map(self._fixtures.get, used)))
            self._case.is_slow = bool(item.get_closest_marker("slow"))
            self._store(item.nodeid, self._case)
        return report
