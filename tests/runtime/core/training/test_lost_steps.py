"""A run that has trained never begins anew in silence, and keeps its log."""

import json
import shutil

import pytest

from diamond.runtime.base.storage.run_layout import RunDirectory, format_step_name
from diamond.runtime.core.checkpoints import manifest
from diamond.runtime.core.data.dataset import Fingerprint
from diamond.runtime.core.training.saving.run_store import RunStore
from diamond.runtime.core.training.saving.start import find_start
from diamond.runtime.core.training.schedule import TrainingSchedule
from diamond.runtime.failures import SetupError

LOG = "".join(json.dumps({"step": x, "loss": 1.0}) + "\n" for x in (10, 20, 30, 40))


def write_run(folder, complete=(), without_manifest=()):
    run = RunDirectory(folder)
    run.metrics.write_text(LOG)
    run.checkpoints.mkdir()
    for step in (*complete, *without_manifest):
        path = run.checkpoints / format_step_name(step)
        (path / "state").mkdir(parents=True)
        if step in complete:
            manifest.write_manifest(manifest.Manifest(step, {}, (), ()), path)
    return run


def start(run):
    notes = []
    store = RunStore(run, Fingerprint({}), warn=notes.append)
    find_start(store, TrainingSchedule(50, checkpoint_every=10), 1, notes.append)
    return "\n".join(notes)


def test_a_copy_without_manifests_or_checkpoints_is_refused_untouched(tmp_path):
    run = write_run(tmp_path, without_manifest=(30, 40))
    before = sorted(tmp_path.rglob("*"))
    with pytest.raises(SetupError, match=r"saved step 40, .* lack their MANIFEST"):
        start(run)
    assert sorted(tmp_path.rglob("*")) == before
    shutil.rmtree(run.checkpoints)
    with pytest.raises(SetupError, match=r"step 40, .* `checkpoints` is missing"):
        start(run)
    assert list(tmp_path.iterdir()) == [run.metrics]


@pytest.mark.parametrize(
    ("complete", "without_manifest", "outcome"),
    [
        ((), (), "begins anew"),
        ((), (40,), "begins anew"),
        ((10,), (), "of step 10"),
        ((30,), (40,), "of step 30"),
    ],
)
def test_a_start_that_loses_steps_warns_and_keeps_the_log(
    tmp_path, complete, without_manifest, outcome
):
    notes = start(write_run(tmp_path, complete, without_manifest))
    [copy] = tmp_path.glob("metrics-*.jsonl")
    assert copy.read_text() == LOG
    assert "warning: " in notes
    assert "had reached step 40" in notes
    assert f"{outcome}; the log up to there is kept as {copy.name}" in notes


def test_a_kill_during_a_save_in_the_background_needs_no_warning(tmp_path):
    assert not start(write_run(tmp_path, complete=(20,)))
