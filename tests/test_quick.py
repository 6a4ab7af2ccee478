"""`make quick` takes the tests that are about a change, and no others."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.helpers.changes import is_about

TESTS = Path(__file__).parent


@pytest.mark.parametrize(
    ("module", "about"),
    [
        ("diamond.compiler.exchange.topologies", True),  # from topologies import ...
        ("diamond.dsl.vocabulary", True),  # from diamond.dsl import vocabulary
        ("tests.compiler.exchange.test_gossip", True),
        ("diamond.compiler.exchange.compression.topk", False),
    ],
)
def test_a_file_is_about_what_it_imports(module, about):
    gossip = TESTS / "compiler" / "exchange" / "test_gossip.py"
    assert is_about(gossip, frozenset({module})) is about


def test_the_layout_is_about_everything():
    assert is_about(TESTS / "test_layout.py", frozenset())
    assert not is_about(TESTS / "runtime/base/processes/test_layout.py", frozenset())


ENDLESS = """
import signal, subprocess, pytest

@pytest.fixture
def command():
    process = subprocess.Popen(["sleep", "600"])
    yield process
    assert process.wait() == -signal.SIGKILL

def test_waits(command, request):
    request.config.option.within = 0
    assert signal.setitimer(signal.ITIMER_REAL, 0.01)[0] > 0  # its time is up now
    command.wait()

def test_comes_too_late():
    assert False
"""


def test_a_test_that_outlasts_the_time_is_skipped_and_its_commands_end(tmp_path):
    (tmp_path / "test_endless.py").write_text(ENDLESS)
    command = [sys.executable, "-m", "pytest", "-p", "tests.conftest", "--within=500"]
    done = subprocess.run(
        [*command, tmp_path],
        cwd=TESTS.parent,
        capture_output=True,
        text=True,
        timeout=240,
    )
    assert done.returncode == 0, done.stdout
    assert "2 skipped" in done.stdout
