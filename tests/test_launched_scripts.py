"""`diamondc launch` starts a Python script in several processes, which train as one."""

import json
import os
import signal
import subprocess
import sys

import jax
import pytest

from diamond.runtime.cli.commands.script import explain_failure
from diamond.runtime.failures import PeerLostError, RunError
from tests.helpers.launching import children_of, environment, launch, wait_for_step

SCRIPT = """\
import json
import sys

import jax.numpy as jnp
import numpy as np
from flax import nnx

import diamond

x = np.random.default_rng(0).normal(size=(64, 2)).astype(np.float32)
scheme = diamond.Scheme(
    "line",
    train=diamond.Train(
        steps=6, metrics=(diamond.R2(), diamond.MeanAbsoluteError())
    ),
    mesh=(diamond.Axis("site", 2),),
    replicas=(diamond.Replicas("site", consistency=diamond.Local(every=2)),),
)
result = diamond.run(
    scheme,
    sys.argv[1],
    model=lambda rngs: nnx.Linear(2, 1, rngs=rngs),
    loss=lambda model, batch: jnp.mean((model(batch["x"])[:, 0] - batch["y"]) ** 2),
    data=diamond.dataset({"x": x, "y": x[:, 0]}, batch=8, held_out=0.5),
)
assert diamond.restore(result.program, sys.argv[1]).step == 6
print(json.dumps(result.metrics))
if "fail" in sys.argv:
    sys.argv[9]
"""


@pytest.fixture
def script(tmp_path):
    path = tmp_path / "train.py"
    path.write_text(SCRIPT)
    return path


@pytest.mark.slow
def test_a_script_trains_in_two_processes_as_in_one(script, tmp_path):
    with launch(script, tmp_path, "--", str(tmp_path / "two")) as launched:
        metrics, errors = launched.communicate()
    assert launched.returncode == 0, errors
    alone = subprocess.run(
        [sys.executable, script, tmp_path / "one"],
        env=environment(),
        capture_output=True,
        check=True,
    )
    metrics = json.loads(metrics)
    assert sorted(metrics) == ["loss", "mean_absolute_error", "r2", "replica_distance"]
    assert metrics == json.loads(alone.stdout)


@pytest.mark.slow
def test_a_script_that_fails_is_not_started_again(script, tmp_path):
    with launch(script, tmp_path, "--", str(tmp_path / "run"), "fail") as launched:
        _, errors = launched.communicate()
    assert launched.returncode == 3
    assert "IndexError: list index out of range" in errors
    assert f"{script} failed: IndexError" in errors
    assert "restarting" not in errors


@pytest.mark.parametrize(
    ("kind", "failure"),
    [(jax.errors.JaxRuntimeError, PeerLostError), (ConnectionResetError, RunError)],
)
def test_only_an_error_of_jax_is_taken_for_a_lost_process(kind, failure, capsys):
    import diamond.runtime.base.processes.join  # noqa: F401

    with pytest.raises(kind) as caught:
        raise kind("Connection reset by peer")
    assert type(explain_failure("train.py", caught.value)) is failure
    assert ("Traceback" in capsys.readouterr().err) == (failure is RunError)


@pytest.mark.slow
def test_a_lost_process_is_reported_in_a_line(script, tmp_path):
    script.write_text(SCRIPT.replace("steps=6,", "steps=10**7, checkpoint=10,"))
    out = tmp_path / "run"
    with launch(script, tmp_path, "--restarts", "0", "--", str(out)) as launched:
        wait_for_step(launched, out, 10)
        os.kill(children_of(launched)[1], signal.SIGKILL)
        _, errors = launched.communicate()
    assert "rank 1 was killed by SIGKILL" in errors
    assert "Traceback" not in errors and "train.py failed" not in errors


RANKS = """\
import sys
from pathlib import Path

import jax

Path(sys.argv[1], f"{jax.process_index()} of {jax.process_count()}").touch()
"""


def test_each_process_has_joined_when_the_script_starts(tmp_path):
    script, ranks = tmp_path / "ranks.py", tmp_path / "ranks"
    script.write_text(RANKS)
    ranks.mkdir()
    with launch(script, tmp_path, "--", str(ranks)) as launched:
        _, errors = launched.communicate()
    assert launched.returncode == 0, errors
    assert sorted(path.name for path in ranks.iterdir()) == ["0 of 2", "1 of 2"]
