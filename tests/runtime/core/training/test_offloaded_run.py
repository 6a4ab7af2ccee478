"""Runs with `offload` on the command line: killed, and resumed on other devices."""

import json
import signal
import subprocess
import sys
import time
from pathlib import Path

import numpy as np
import pytest

from diamond.runtime.core.checkpoints.store import CheckpointStore
from diamond.runtime.inference.trained_run import read_run

SCHEME = """
model transformer { layers = 3; width = 16; heads = 2; context = 8 }
data text { batch = 4 }
train {
  optimizer = adamw(lr = 0.001); clip = 0.5; precision = fp64
  steps = 1_000_000; checkpoint = 3; offload = parameters
}
"""
SHARDED = SCHEME + "mesh { host = 2 }\nparallelism { zero(stage = 3) over host }\n"


@pytest.mark.slow
def test_a_killed_run_resumes_in_two_processes_to_the_same_weights(
    tmp_path: Path,
) -> None:
    def start(text: str, out: str, *words: str) -> subprocess.Popen[str]:
        (file := tmp_path / "tiny.diamond").write_text(text)
        command = [sys.executable, "-m", "diamond.runtime.cli", *words, str(file)]
        command += ["--out", str(tmp_path / out)]
        return subprocess.Popen(
            command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )

    def list_saved() -> list[int]:
        folder = tmp_path / "run" / "checkpoints"
        return list(CheckpointStore(folder).all_steps()) if folder.exists() else []

    with start(SCHEME, "run", "run") as process:
        while process.poll() is None and not list_saved():
            time.sleep(0.01)
        process.kill()
    assert process.returncode == -signal.SIGKILL
    saved = list_saved()[-1]

    outputs, length = [], f"--set=train.steps={saved + 3}"
    for text, out, *words in (
        (SHARDED, "run", "launch", "--hosts=2"),
        (SCHEME.replace("parameters", "none"), "calm", "run"),
    ):
        with start(text, out, *words, length) as process:
            outputs.append(process.communicate()[0])
        assert process.returncode == 0, outputs[-1]
    assert f"step {saved}" in outputs[0]
    resumed, calm = (read_run(tmp_path / out).tensors for out in ("run", "calm"))
    assert resumed.keys() == calm.keys()
    for name, weights in calm.items():
        np.testing.assert_allclose(resumed[name], weights, rtol=0, atol=1e-10)


SITES = """
model transformer { layers = 2; width = 8; heads = 2; context = 4 }
data arrays { file = "site{site}.npz"; partition = files; batch = 8 }
train {
  optimizer = adam(lr = 0.01); precision = fp64; average = ema
  steps = 6; checkpoint = 3; offload = parameters
}
mesh { site = 2 }
replicas over site {
  consistency = local(every = 2, outer = nesterov); compression = int8(block = 8)
}
"""


@pytest.mark.slow
def test_private_sites_resume_with_their_anchors_and_residuals(tmp_path: Path) -> None:
    for site in range(2):
        x, y = np.random.default_rng(site).integers(16, size=(2, 100, 4))
        np.savez(tmp_path / f"site{site}.npz", x=x, y=y)
    (tmp_path / "a.diamond").write_text(SITES)

    def run(line: str, code: int = 0) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "diamond.runtime.cli", *line.split()]
        command += ["a.diamond", "--format=json"]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
        assert done.returncode == code, done.stderr
        return done

    run("run --out run --set train.steps=3")
    assert "`offload`" in run("run --out run --set train.offload=none", 2).stderr
    resumed = run("launch --hosts 2 --out run")
    calm = run("run --out calm --set train.offload=none")
    assert "step 3" in resumed.stderr
    mine, theirs = (json.loads(done.stdout)["metrics"] for done in (resumed, calm))
    assert mine == pytest.approx(theirs, rel=1e-10)
    weights = read_run(tmp_path / "run").tensors
    for name, expected in read_run(tmp_path / "calm").tensors.items():
        np.testing.assert_allclose(weights[name], expected, rtol=0, atol=1e-10)
    rule = "replicas.site.consistency=elastic(every=2)"
    run(f"run --out run --change --set train.steps=8 --set {rule}")
