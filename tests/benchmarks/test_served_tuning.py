"""The benchmark that tunes a model of real size goes through with a tiny one."""

import subprocess
import sys

import pytest

from benchmarks.common.paths import ROOT


@pytest.mark.slow
def test_a_tiny_model_goes_through_all_phases(tmp_path):
    module = "benchmarks.large_models.served_tuning"
    command = sys.executable, "-m", module, tmp_path, "--size=tiny"
    output = subprocess.check_output(command, cwd=ROOT, text=True)
    assert output.count("| restart of site 2 |") == 4
    # The text counts upwards, and only the adapters can have learned that.
    assert "sampled: w1 w2 w3 w4" in output
    assert "the export is the rounded base with the adapters added" in output
    [log] = tmp_path.glob("*/site 1.log")
    for activity in ("saving the first checkpoint ...", "evaluating ..."):
        assert log.read_text().count(activity) == 1
