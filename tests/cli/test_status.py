"""What `status` says of runs that train, have stopped, or are no runs."""

import json
import os
import shutil
import subprocess
import sys

import pytest

from diamond.dsl.vocabulary.evaluation import Patience
from diamond.runtime.base.storage.lock import RESTART_LOCK, hold_lock
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.base.storage.sites import BLOCKS_FIELD
from diamond.runtime.core.training.saving.run_directory import open_run
from diamond.runtime.federation.messages.checkpoint_id import CheckpointId
from diamond.runtime.federation.state.record import Record
from tests.cli.test_commands import HEAVY, IMPORTED

RECORDS = [
    {"step": 10, "loss": 0.75, "examples_per_second": 900.0, "seconds": 30.0},
    {"step": 20, "loss": 0.5, "examples_per_second": 1000.0, "seconds": 32.0},
    {"step": 20, "evaluation": {"accuracy": 0.875}, "seconds": 90.0},
    {"step": 30, "loss": 0.25, "examples_per_second": 1100.0, "seconds": 94.0},
    {"step": 40, "loss": 0.125, "examples_per_second": 1200.0, "seconds": 96.0},
]


@pytest.fixture
def folder(tmp_path):
    """A run of 100 steps, of which 40 are taken and 30 are saved."""
    path = tmp_path / "digits"
    with open_run(path, "digits", steps=100) as run:
        lines = "".join(json.dumps(record) + "\n" for record in RECORDS)
        run.metrics.write_text(lines)
    for name in ("step-00000030", "step-00000040.damaged"):
        (path / "checkpoints" / name).mkdir(parents=True)
        (path / "checkpoints" / name / "MANIFEST.json").touch()
    (path / "checkpoints" / "step-00000040").mkdir()  # a save that was cut short
    return path


def read(call, *folders):
    code, out, _ = call("status", *folders, "--format", "json")
    assert code == 0
    return json.loads(out)


def test_a_run_that_trains(call, folder):
    with open_run(folder, "digits", steps=100):
        (run,) = read(call, folder)
    assert run.pop("process")["pid"] == os.getpid()
    assert run == {
        "members": [],
        "privacy": None,
        "masked": False,
        "roster": None,
        "archived": [],
        "group": None,
        "copy": None,
        "lacks_model": False,
        "grad_norm": None,
        "skipped_steps": 0,
        "changes": [],
        "packet_loss": [],
        "run": str(folder),
        "scheme": "digits",
        "state": "training",
        "step": 40,
        "steps": 100,
        "loss": 0.125,
        "evaluation": {"accuracy": 0.875},
        "evaluated_step": 20,
        "examples_per_second": 1200.0,
        "seconds_left": 60 * 0.2,  # a step takes 0.2 s, and the evaluation took long
        "checkpoint": 30,
    }


def test_runs_that_do_not_train(call, folder):
    (stopped,) = read(call, folder)
    assert (stopped["state"], stopped["seconds_left"]) == ("stopped", None)
    RunDirectory(folder).write_info("digits", steps=40)
    assert read(call, folder)[0]["state"] == "stopped"  # Its last save has failed.
    (folder / "checkpoints" / "step-00000040" / "MANIFEST.json").touch()
    assert read(call, folder)[0]["state"] == "finished"


def test_a_run_whose_processes_are_started_again(call, folder):
    with hold_lock(folder, RESTART_LOCK):
        assert read(call, folder)[0]["state"] == "restarting"
        with open_run(folder, "digits", steps=100):
            assert read(call, folder)[0]["state"] == "training"
    assert read(call, folder)[0]["state"] == "stopped"


def test_a_run_that_patience_has_ended(call, folder):
    with open_run(folder, "digits") as run:
        run.write_info("digits", steps=100, stop=Patience(1, "accuracy"))
        assert read(call, folder)[0]["state"] == "training"
        worse = {"step": 40, "evaluation": {"accuracy": 0.75}, "seconds": 99.0}
    assert read(call, folder)[0]["state"] == "stopped"
    with run.metrics.open("a") as log:
        log.write(json.dumps(worse) + "\n")
    assert read(call, folder)[0]["state"] == "stopped"
    (folder / "checkpoints" / "step-00000040" / "MANIFEST.json").touch()
    assert read(call, folder)[0]["state"] == "finished early"


def test_a_process_that_was_killed_does_not_train(call, folder):
    dead = subprocess.Popen([sys.executable, "-c", ""])
    dead.wait()
    lock = folder / "run.lock"
    with open_run(folder, "digits", steps=100):
        owner = json.loads(lock.read_text())
    lock.write_text(json.dumps(owner | {"pid": dead.pid}))
    assert read(call, folder)[0]["state"] == "stopped"
    lock.write_text(json.dumps(owner | {"host": "elsewhere", "pid": dead.pid}))
    assert read(call, folder)[0]["state"] == "training"
    os.utime(lock, (0, 0))
    assert read(call, folder)[0]["state"] == "stopped"


def test_all_runs_as_a_table(call, folder, tmp_path, monkeypatch):
    (tmp_path / "runs").mkdir()
    folder.rename(tmp_path / "runs" / "digits")
    with open_run(tmp_path / "runs" / "new", "new", steps=5):
        pass
    monkeypatch.chdir(tmp_path)
    _, out, _ = call("status")
    digits, new = out.splitlines()[1:]
    first = "runs/digits stopped 40/100 0.125 accuracy 0.875 1,200 - 30"
    assert digits.split() == first.split()
    assert new.split() == ["runs/new", "stopped", "0/5", "-", "-", "-", "-", "-"]


def test_what_is_no_run_is_refused(call, tmp_path, monkeypatch):
    code, out, err = call("status", tmp_path)
    assert (code, out) == (2, "")
    assert "is not a run directory: pass an output directory of `diamondc run`" in err
    monkeypatch.chdir(tmp_path)
    assert "there are no runs in runs/" in call("status")[2]


def test_it_imports_nothing_heavy(folder):
    command = [sys.executable, "-c", IMPORTED, "status", str(folder)]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    code, *loaded = done.stderr.splitlines()[-1].split()
    assert code == "0"
    assert not HEAVY & set(loaded)


def test_norms_skips_changes_and_a_low_rate_are_shown(call, folder):
    more = [
        {"step": 40, "changed": ["`clip` was 1\x1b[2J"]},
        RECORDS[-1] | {"step": 50, "skipped_steps": 2.0},
        RECORDS[-1] | {"step": 60, "skipped_steps": 1.0, "grad_norm": 7.5},
    ]
    more[-1]["examples_per_second"] = 0.26
    with (folder / "metrics.jsonl").open("a") as log:
        log.writelines(json.dumps(record) + "\n" for record in more)
    head, row, skips, change = call("status", folder)[1].splitlines()
    assert head.endswith("grad norm") and row.split()[-4:] == ["0.26", "-", "30", "7.5"]
    assert skips.endswith("`skip_spikes` has skipped 3 of the recent steps")
    assert change.endswith("changed at step 40: '`clip` was 1\\x1b[2J'")


def test_a_copy_at_the_coordinator_is_not_the_model(call, folder):
    manifest = folder / "checkpoints" / "step-00000030" / "MANIFEST.json"
    manifest.write_text(json.dumps({"meta": {"copied_replica": 0}}))
    assert (
        "copy is of step 30, so a lost stage would cost 10 steps"
        in (call("status", folder)[1])
    )
    shutil.copy(manifest, folder / "checkpoints" / "step-00000040")
    RunDirectory(folder).write_info("digits", steps=40)
    (folder / "sites").mkdir()
    Record(result={"steps": 40}).write(folder)
    (run,) = read(call, folder)
    assert (run["state"], run["copy"], run["lacks_model"]) == ("stopped", 40, True)
    assert "serve again to collect it" in call("status", folder)[1]


def test_a_finished_pipeline_says_what_another_round_risks(call, folder):
    RunDirectory(folder).write_info("digits", steps=40)
    checkpoints = folder / "checkpoints"
    copy = json.dumps({"meta": {"copied_replica": 0}})
    (checkpoints / "step-00000030/MANIFEST.json").write_text(copy)
    (folder / "sites").mkdir()
    Record(
        meta={"fields": {BLOCKS_FIELD: "1, 1"}},
        saved=[CheckpointId(40, "a")],
        result={"steps": 40},
        has_model=True,
    ).write(folder)
    assert "go back to the copy of step 30" in call("status", folder)[1]
    with open_run(folder, "digits"):  # Under `--stay`, `serve` still runs.
        assert read(call, folder)[0]["state"] == "finished"
    (last := folder / "last-copy/checkpoints/step-00000040").mkdir(parents=True)
    (last / "MANIFEST.json").write_text(copy)
    assert "another round" not in call("status", folder)[1]


def test_a_step_that_the_sites_may_have_saved_is_named(call, folder):
    (folder / "sites").mkdir()
    Record(saved=[CheckpointId(40, "a")], ordered_step=45).write(folder)
    assert "the sites were told to save step 45" in call("status", folder)[1]


@pytest.mark.parametrize(
    ("result", "advice"), [(None, "a copy after"), ({"steps": 4}, "serve again")]
)
def test_a_coordinator_says_when_it_can_export(call, tmp_path, result, advice):
    with open_run(tmp_path, "tiny"):
        (tmp_path / "sites").mkdir()
        Record(result=result).write(tmp_path)
    code, _, error = call("export", tmp_path, "--to", tmp_path / "w.safetensors")
    assert code == 2 and advice in error
