"""A run directory of each release opens, and gives the values that the release gave.

`record.py` wrote the directories and `expected.json` with the code of each release.
They are never written again.
"""

import dataclasses
import json
import shutil
from pathlib import Path

import numpy as np
import pytest
from flax.nnx.traversals import flatten_mapping

import diamond
from diamond.dsl.legality import Finding, rules
from diamond.runtime.base.weights.safetensors import read_tensors
from diamond.runtime.core.checkpoints.manifest import (
    FORMAT_VERSION,
    NAME,
    read_manifest,
    write_manifest,
)
from diamond.runtime.failures import SetupError
from tests.releases.archives import list_releases, read_release
from tests.releases.expected import mark_current_slow

RELEASES = [
    name for name in list_releases() if Path("tiny.diamond") in read_release(name)
]
STEP = Path("run/checkpoints/step-00000004")

pytestmark = pytest.mark.filterwarnings("ignore:D18[01]")


@pytest.fixture(params=mark_current_slow(RELEASES))
def expected(request, copy_release):
    return copy_release(request.param)


def assert_same(tensors, expected, atol=1e-7):
    assert tensors.keys() == expected.keys()
    for name, values in expected.items():
        np.testing.assert_allclose(tensors[name], values, 0, atol, err_msg=name)


def restore_params():
    program = diamond.compile(diamond.load("tiny.diamond"))
    leaves = flatten_mapping(program.params(diamond.restore(program, "run")))
    return {".".join(map(str, path)): leaf for path, leaf in leaves.items()}


def test_no_release_is_missing():
    versions = {"0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0"}
    assert set(RELEASES) >= {"322861fb", "bfcea373", *versions}


def test_status(expected, call_json):
    [status] = call_json("status", "run", "--format", "json")
    assert (status["state"], status["step"], status["steps"]) == ("finished", 4, 4)
    assert status["evaluation"] == pytest.approx(expected["stored"]["metrics"])


def test_restore(expected):
    assert_same(restore_params(), expected["stored"]["params"])


def test_export(expected):
    assert diamond.export("run", "w.safetensors") == 4
    exported = expected.get("exported", expected["stored"]["params"])
    assert_same(read_tensors(Path("w.safetensors")), exported)


def test_predict(expected):
    found = diamond.predict("run", np.load("points.npz")["x"][:4])["probabilities"]
    np.testing.assert_allclose(found, expected["stored"]["probabilities"], 0, 1e-6)


def test_resume(expected):
    """Momenta, stale gradients and residuals all enter the next four steps."""
    result = diamond.run(diamond.load("tiny.diamond", "train.steps=8"), "run")
    # Releases up to 0.6.0 did not report the replicas' distance.
    metrics = {"replica_distance": result.metrics["replica_distance"]}
    metrics |= expected["resumed"]["metrics"]
    assert result.metrics == pytest.approx(metrics, abs=1e-5)
    assert_same(restore_params(), expected["resumed"]["params"], atol=1e-5)


def test_the_one_digest_of_the_first_release_notices_other_data(copy_release):
    copy_release("322861fb")
    arrays = dict(np.load("points.npz"))
    np.savez("points.npz", **arrays | {"x": -arrays["x"]})
    with pytest.raises(SetupError, match="has changed since this run began"):
        diamond.run(diamond.load("tiny.diamond", "train.steps=8"), "run")


def test_a_new_legality_rule_locks_no_stored_run(copy_release, monkeypatch):
    copy_release("bfcea373")

    def refuse_all(scheme):
        yield Finding("D058", "a rule of a later release", ("train",))

    monkeypatch.setattr(rules, "GENERAL_RULES", (*rules.GENERAL_RULES, refuse_all))
    with pytest.raises(diamond.SchemeError, match="a later release"):
        diamond.load("tiny.diamond")
    assert diamond.export("run", "w.safetensors") == 4


@pytest.mark.parametrize(
    ("word", "problem", "needs_plugin"),
    [
        ("geometric", "cannot be `future`", False),
        ("topk", "compression = future", True),
        ("mlp", "model future", True),
    ],
)
def test_a_scheme_that_cannot_be_read(word, problem, needs_plugin, copy_release):
    copy_release("bfcea373")
    manifest = read_manifest(STEP)
    meta = manifest.meta | {"scheme": manifest.meta["scheme"].replace(word, "future")}
    write_manifest(dataclasses.replace(manifest, meta=meta), STEP)
    with pytest.raises(SetupError, match=r"that wrote it \(0\.1\.0\)") as refusal:
        diamond.export("run", "w.safetensors")
    message = str(refusal.value)
    assert problem in message
    assert "run/scheme" not in message  # There is no such file.
    assert ("--plugin" in message) == needs_plugin


@pytest.mark.parametrize("content", ["{", "[]", json.dumps({"meta": {"steps": "4"}})])
def test_status_of_an_old_run_with_a_damaged_manifest(content, copy_release, call_json):
    copy_release("322861fb")
    (STEP / NAME).write_text(content)
    [status] = call_json("status", "run", "--format", "json")
    assert (status["state"], status["steps"]) == ("stopped", None)


def test_a_run_on_a_table_predicts_and_resumes(copy_release):
    """Its categories are stored as `1` and `true`, but written `01` and `True`."""
    expected = copy_release("bfcea373/table")
    assert read_manifest(STEP).format == 1
    found = diamond.predict("run", "visits.csv")["probabilities"]
    np.testing.assert_allclose(found, expected["4"], 0, 1e-6)
    diamond.run(diamond.load("visits.diamond", "train.steps=8"), "run")
    assert read_manifest(STEP.with_name("step-00000008")).format == FORMAT_VERSION
    found = diamond.predict("run", "visits.csv")["probabilities"]
    np.testing.assert_allclose(found, expected["8"], 0, 1e-5)


def test_a_run_on_deep_images_predicts_and_resumes(copy_release, capsys):
    expected = copy_release("bfcea373/images")
    found = diamond.predict("run", "scans")["probabilities"]
    np.testing.assert_allclose(found, expected["4"], 0, 1e-6)
    diamond.run(diamond.load("scans.diamond", "train.steps=8"), "run")
    assert "cuts pixels to 8 bits" in " ".join(capsys.readouterr().err.split())
    shutil.rmtree(STEP)  # as later checkpoints would
    found = diamond.predict("run", "scans")["probabilities"]
    np.testing.assert_allclose(found, expected["8"], 0, 1e-5)


def test_a_later_format_is_not_taken_for_damage(copy_release):
    copy_release("0.2.0")
    later = FORMAT_VERSION + 1
    write_manifest(dataclasses.replace(read_manifest(STEP), format=later), STEP)
    with pytest.raises(SetupError, match=rf"has format {later}.*upgrade"):
        diamond.export("run", "w.safetensors")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("folder", "inputs"), [("table", "visits.csv"), ("images", "scans")]
)
def test_a_run_of_format_3_predicts_and_resumes(folder, inputs, copy_release):
    """The files are those of the two tests of format 1, which read them differently."""
    expected = copy_release(f"d1d4dddc/{folder}")
    found = diamond.predict("run", inputs)["probabilities"]
    np.testing.assert_allclose(found, expected["4"], 0, 1e-6)
    stored_log = Path("run/metrics.jsonl").read_text()
    diamond.run(diamond.load(f"{Path(inputs).stem}.diamond", "train.steps=8"), "run")
    assert Path("run/metrics.jsonl").read_text().startswith(stored_log)
    found = diamond.predict("run", inputs)["probabilities"]
    np.testing.assert_allclose(found, expected["8"], 0, 1e-5)
