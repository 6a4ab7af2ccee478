"""A site keeps its compiled steps until its run has ended."""

import os
import subprocess
import sys

import pytest

from tests.helpers.launching import environment

SCRIPT = """
import sys, jax, pathlib
from diamond.runtime.federation.site.compilation_cache import keep_compiled

jax.monitoring.register_event_listener(lambda event, **_: print(event))
with keep_compiled(pathlib.Path("run"), print):
    assert jax.jit(lambda x: x * 3)(1.0) == 3
    if sys.argv[1] == "stop":
        sys.exit()
"""


@pytest.fixture
def run(tmp_path):
    env = {k: v for k, v in environment().items() if "_CACHE" not in k}

    def run(how, caches=tmp_path, folder=tmp_path):
        return subprocess.check_output(
            [sys.executable, "-c", SCRIPT, how],
            env=env | {"XDG_CACHE_HOME": str(caches)},
            cwd=folder,
            stderr=subprocess.STDOUT,
            text=True,
        )

    return run


@pytest.mark.slow
def test_a_restart_compiles_nothing_and_the_end_leaves_nothing(run, tmp_path):
    assert "cache_hits" not in run("stop")
    assert "cache_hits" in run("end")
    assert not list((tmp_path / "diamondc" / "compiled").iterdir())
    run("end", caches=os.devnull)


@pytest.mark.slow
def test_two_sites_on_one_machine_share_no_entry(run, tmp_path):
    run("stop")
    (tmp_path / "other").mkdir()
    assert "cache_hits" not in run("end", folder=tmp_path / "other")
    assert "cache_hits" in run("end")


@pytest.mark.slow
def test_an_entry_that_a_kill_cut_short_is_compiled_again_in_silence(run, tmp_path):
    run("stop")
    entries = list(tmp_path.glob("diamondc/compiled/*/*"))
    for entry in entries:
        os.truncate(entry, entry.stat().st_size // 2)
    output = run("end")
    assert entries and "cache_hits" not in output and "Warning" not in output
