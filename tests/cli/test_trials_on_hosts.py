"""`sweep` and `compare --to` in several processes, and a sweep under a policy."""

import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.helpers.launching import children_of, environment
from tests.helpers.studies import write_scheme, write_table

pytestmark = pytest.mark.slow

TEXT = """\
model mlp { width = 8; layers = 1 }
data digits { batch = 32 }
train { optimizer = sgd(lr = 0.1); steps = 30; precision = fp64 }
mesh { site = 2 }
replicas over site { consistency = local(every = 3) }
"""
RATES = "vary { train.optimizer.lr = [0.1, 0.03, 0.01] }\n"
SITES = write_scheme("consistency = local(every = 4)", train="precision = fp64")


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for site in range(2):
        write_table(tmp_path / f"site{site}.csv", site)


@contextlib.contextmanager
def start(command, *options):
    words = [sys.executable, "-m", "diamond.runtime.cli", command, "a.diamond"]
    words += ["--hosts=2", "--format=json", *options]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen(words, env=environment(), text=True, **pipes) as process:
        try:
            yield process
        finally:
            process.kill()


def finish(process, code=0):
    out, err = process.communicate(timeout=500)
    assert process.returncode == code, err
    return err if code else json.loads(out)


def on_hosts(*words, code=0):
    with start(*words) as process:
        return finish(process, code)


@pytest.fixture
def alone(call):
    def alone(command, *options):
        code, out, err = call(command, "a.diamond", "--format=json", *options)
        assert code == 0, err
        return json.loads(out)

    return alone


def assert_same_trials(found, expected):
    for one, other in zip(found[0]["trials"], expected[0]["trials"], strict=True):
        assert all(one[key] == other[key] for key in ("values", "status", "step"))
        assert one["value"] == pytest.approx(other["value"], abs=1e-10)
        assert dict(one["points"]) == pytest.approx(dict(other["points"]), abs=1e-10)


def test_trials_pause_and_end_as_in_one_process(alone):
    rates = "train.optimizer.lr = [1e300, 0.3, 0.2, 0.1, 0.03, 0.01, 0.001]"
    Path("a.diamond").write_text(f"{TEXT}vary {{ {rates}; data.batch = [32, 33] }}")
    expected = alone("sweep", "--out=alone")
    statuses = {trial["status"] for trial in expected[0]["trials"]}
    assert statuses == {"finished", "pruned", "diverged", "failed"}
    # Every slice ends at its first chance.
    Path("short.py").write_text(
        "from diamond.runtime.tools.sweeps.slices import Slice\n"
        "Slice._should_pause = lambda self, step: step == 4 and not self._peers.rank"
    )
    assert_same_trials(on_hosts("sweep", "--plugin=short.py"), expected)


@pytest.mark.long
def test_a_sweep_goes_on_after_ctrl_c_and_a_lost_process(alone):
    def wait_for_trial(process, number):
        pattern = f"runs/sweeps/*/trial-{number}/metrics.jsonl"
        while not any(log.read_text() for log in Path().glob(pattern)):
            assert process.poll() is None, process.stderr.read()
            time.sleep(0.02)

    Path("a.diamond").write_text(TEXT.replace("= 30", "= 600") + RATES)
    with start("sweep") as process:
        wait_for_trial(process, 1)
        process.send_signal(signal.SIGINT)
        finish(process, 130)
    with start("sweep") as process:
        wait_for_trial(process, 2)
        os.kill(children_of(process)[1], signal.SIGKILL)
        found = finish(process)
    assert_same_trials(found, alone("sweep", "--out=alone"))
    assert found[0]["trials"] == alone("sweep")[0]["trials"]


def test_a_trial_that_fails_in_one_process_ends_the_sweep():
    Path("own.py").write_text(
        "import diamond, jax, optax\n"
        "from diamond.runtime.tools.sweeps import slices\n"
        "slices.FAILURE_SECONDS = 1\n"
        "@diamond.optimizer\n"
        "def own(lr, kind: int = 0):\n"
        "    assert not (kind and jax.process_index())\n"
        "    return optax.sgd(lr)"
    )
    vary = "vary { train.optimizer.kind = [1] }"
    Path("a.diamond").write_text(TEXT.replace("sgd", "own") + vary)
    assert "only in some processes" in on_hosts("sweep", "--plugin=own.py", code=3)


def test_a_comparison_has_the_curves_of_one_process(alone):
    Path("a.diamond").write_text(SITES + "hardware { device = a100 }")
    words = "compare", "--to=loss=0.01", "--seeds=2"
    [found] = on_hosts(*words)["schemes"]
    [expected] = alone(*words, "--journal=alone.jsonl")["schemes"]
    for one, other in zip(found["trials"], expected["trials"], strict=True):
        assert dict(one["curve"]) == pytest.approx(dict(other["curve"]), abs=1e-10)
    journal = Path("runs/compare.jsonl").read_text()
    assert on_hosts(*words)["schemes"] == [found]
    assert Path("runs/compare.jsonl").read_text() == journal
    assert "`policy` allows" in on_hosts(*words, "--set=policy.every=4", code=1)


def test_the_limits_of_a_policy_hold_for_all_trials_together(alone, call):
    Path("a.diamond").write_text(f"{SITES}{RATES}policy {{ every = 4; daily = 1 GB }}")
    # Neither a pause nor an added evaluation sends the model out of turn.
    [report] = alone("sweep", "--for=0.000001s", "--out=first")
    [trial] = report["trials"]
    assert (trial["status"], len(trial["points"])) == ("finished", 1)
    size = sum(
        x for _, x in json.loads(Path(report["directory"], "sent.json").read_text())
    )

    limit = f"--set=policy.bytes={int(2.5 * size)} B"
    limited = on_hosts("sweep", limit, "--out=hosts")
    for _ in range(2):
        assert_same_trials(alone("sweep", limit), limited)
    assert [trial["step"] for trial in limited[0]["trials"]] == [16, 16, 0]
    assert "raise the policy's `bytes`" in call("sweep", "a.diamond", limit)[1]
    code, _, err = call("sweep", "a.diamond", limit.replace("bytes", "daily"))
    assert code == 3 and "a day" in err
    assert [trial["step"] for trial in alone("sweep")[0]["trials"]] == [16] * 3


def test_the_tasks_of_a_scheduler_stay_apart_unless_asked(alone, monkeypatch):
    monkeypatch.setenv("OMPI_COMM_WORLD_SIZE", "4")
    monkeypatch.setenv("OMPI_COMM_WORLD_RANK", "3")
    Path("a.diamond").write_text(f"{TEXT}{RATES}hardware {{ device = a100 }}")
    assert alone("sweep", "--trials=1")[0]["best"]
    assert alone("compare", "--to=loss=9", "--seeds=1")["schemes"]


def test_a_refused_variant_does_not_cut_the_table_short():
    Path("a.diamond").write_text(TEXT + "hardware { device = a100 }")
    with start("compare", "--steps=3", "--seeds=1", "--try=data.batch=0") as process:
        out, err = process.communicate(timeout=500)
    assert process.returncode == 1, err
    report = json.loads(out)
    assert report["schemes"][0]["mean"] > 0
    assert [each["label"] for each in report["refused"]] == ["batch=0"]
