"""Frozen imports take nothing from a user's code."""

import subprocess
import sys

PLUGIN = """
import atexit, gc, os

class Log:
    def __del__(self, write=os.write):
        write(1, b"closed")

log = Log()
log.cycle = log
atexit.register(lambda: print("collects:", gc.isenabled()))
"""


def test_what_a_plugin_leaves_open_is_closed_at_exit(scheme, tmp_path):
    plugin = tmp_path / "mine.py"
    plugin.write_text(PLUGIN)
    command = [sys.executable, "-m", "diamond.runtime.cli", "check", scheme]
    output = subprocess.check_output([*command, "--plugin", plugin], text=True)
    assert "collects: True" in output
    assert "closed" in output
