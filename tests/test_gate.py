"""Every file of tests has a case in the gate, and the best costly cases join it."""

import re

import pytest

from tests.helpers import branches
from tests.helpers.choose_tiers import choose_tiers
from tests.helpers.measuring import Measurement, read_measurements
from tests.helpers.plugins import run_pytest
from tests.helpers.tiers import GAPS, TIERS, list_gaps

MARKED = """
import pytest

def test_new(): pass
def test_chosen(): pass
def test_dropped(): pass

@pytest.mark.whole_run
def test_whole(): pass

@pytest.mark.slow
def test_slow(): pass

@pytest.mark.slow
def test_slow_and_chosen(): pass

@pytest.mark.gate
def test_kept(): pass
"""
MEASURED = """
import subprocess, sys, pytest
from diamond.dsl.diagnostics.wording import format_count
from tests.helpers import branches, measuring

spent = []
measuring.measure_processor_time = lambda: sum(spent)
CHILD = f'''
import runpy
runpy.run_path({branches.__file__!r}, run_name="__main__")
from diamond.dsl.diagnostics.wording import format_count
format_count(1, "file")
'''

@pytest.fixture(scope="module")
def trained():
    spent.append(5)

def test_first(trained):
    spent.append(1)
    format_count(1, "file")

def test_second(request):
    request.getfixturevalue("trained")
    format_count(1, "file")

def test_other_branch():
    format_count(2, "file")

def test_child():
    subprocess.run([sys.executable, "-c", CHILD], check=True)
"""


# Only `make test-gate` collects the files that need PyTorch.
@pytest.mark.gate
def test_each_collected_file_has_a_case_in_the_gate(request):
    assert not request.config.stash[GAPS], "\n".join(request.config.stash[GAPS])


def test_a_file_without_a_case_and_a_case_without_a_file_are_named(tmp_path):
    (tmp_path / "skipped.py").touch()
    collected = {"mixed.py::a": "fast", "mixed.py::b": "all", "chosen.py::a": "gate"}
    collected["lacking.py::a"] = "all"
    listed = ("chosen.py::a", "mixed.py::renamed", "gone.py::a", "skipped.py::a")
    gaps = list_gaps(collected, dict.fromkeys(listed, "gate"), tmp_path)
    assert [gap.split()[0] for gap in gaps] == [
        "lacking.py",
        "gone.py::a",
        "mixed.py::renamed",
    ]


def test_the_list_and_the_marks_give_each_case_one_tier(tmp_path):
    (tmp_path / ".ci").mkdir()
    (tmp_path / "test_some.py").write_text(MARKED)
    listed = {
        "gate": ("chosen", "slow_and_chosen"),
        "all": ("dropped", "whole", "kept"),
    }
    lines = [f"{x} test_some.py::test_{name}\n" for x in listed for name in listed[x]]
    (tmp_path / TIERS).write_text("".join(lines))

    def select(tier):
        _, output = run_pytest(tmp_path, "tiers", "--collect-only", "-q", "-m", tier)
        return re.findall(r"^test_some.py::test_(\w+)", output, re.M)

    assert select("fast") == ["new", "whole"]
    assert select("gate") == ["chosen", "slow_and_chosen", "kept"]


def test_each_case_has_its_own_time_and_branches(tmp_path, monkeypatch):
    monkeypatch.delenv(branches.VARIABLE, raising=False)
    (tmp_path / "test_some.py").write_text(MEASURED)
    status, output = run_pytest(tmp_path, "measuring", "--measure")
    assert status == 0, output
    measured = read_measurements(tmp_path)
    first, second, other, child = (
        measured[f"test_some.py::test_{name}"]
        for name in ("first", "second", "other_branch", "child")
    )
    [fixture] = first.fixtures
    assert second.fixtures == (fixture,)
    assert (first.seconds, second.seconds, measured[fixture].seconds) == (1, 0, 5)
    assert first.branches == second.branches != other.branches
    assert first.branches <= child.branches


def test_the_gate_follows_new_branches_per_second():
    def measure(seconds, *bounds, file="runtime/plots.py", **rest):
        return Measurement(seconds, {f"{file}:{x}" for x in range(*bounds)}, **rest)

    measured = {
        "shared": measure(40, 1000, 5000),
        "a.py::cheap": measure(0.1, 100),
        "a.py::cheap but slow": measure(0.1, 0, is_slow=True),
        "a.py::checks the same": measure(0.6, 100),
        "a.py::efficient": measure(3, 100, 400),
        "a.py::the same later": measure(4, 100, 400),
        "a.py::few": measure(2, 400, 440),
        "a.py::few of the core": measure(2, 40, file="compiler/step.py"),
        "a.py::uses[0]": measure(0.1, 0, fixtures=("shared",)),
        "a.py::uses[1]": measure(0.2, 500, 520, fixtures=("shared",)),
        "a.py::uses[2]": measure(0.3, 0, fixtures=("shared",)),
        "b.py::long": measure(90, 100),
        "b.py::short": measure(30, 100),
        "tests/releases/c.py::first": measure(30, 0),
        "tests/releases/c.py::second": measure(30, 0),
    }
    tiers = choose_tiers(measured)
    assert [case for case in tiers if tiers[case] == "fast"] == ["a.py::cheap"]
    assert {case for case in tiers if tiers[case] == "gate"} == {
        "a.py::cheap but slow",
        "a.py::checks the same",
        "a.py::efficient",
        "a.py::few of the core",
        "a.py::uses[1]",
        "b.py::short",
        "tests/releases/c.py::first",
        "tests/releases/c.py::second",
    }
