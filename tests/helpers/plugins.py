"""Runs pytest with one of the suite's own plugins, on tests that a test has written."""

import os
import subprocess
import sys
from pathlib import Path

from tests.helpers.changes import ROOT


def run_pytest(folder: Path, plugin: str, *options: str) -> tuple[int, str]:
    """Returns the exit status, and all that was printed."""
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", f"tests.helpers.{plugin}", *options],
        cwd=folder,
        env={
            **os.environ,
            "PYTHONPATH": str(ROOT),
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        },
        capture_output=True,
        text=True,
    )
    return done.returncode, done.stdout + done.stderr
