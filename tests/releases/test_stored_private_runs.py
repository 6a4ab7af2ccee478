"""A private run that a release stopped midway opens, and goes on within its budget.

`record_features.py` wrote the folders. The noise of further steps is secret, so these
tests compare what is determined: the stored model, the promise and the count of draws.
"""

import json
import shutil
from pathlib import Path

import pytest

import diamond
from diamond.runtime.base.weights.safetensors import read_metadata
from diamond.runtime.cli.command import diamondc
from diamond.runtime.cli.guard import run_guarded
from diamond.runtime.extensions.privacy.ledger import FORMAT, edit_ledger, read_ledger
from tests.releases.expected import assert_has, assert_weights, drop_wording, read_lines

COMMAND = ("run", "tiny.diamond", "--policy=policy.diamond", "--format=json")
FEATURES = ["private", "private_files", "private_blocks", "private_group"]


@pytest.fixture
def copy_private(copy_release, monkeypatch):
    def copy(feature):
        if feature == "private_blocks":
            # The recording also read its tiny files in blocks, as large ones are read.
            monkeypatch.setattr(
                "diamond.runtime.core.data.readers.arrays.MAX_EAGER_BYTES", 0
            )
            monkeypatch.setattr("diamond.runtime.core.data.blocks.BLOCK_BYTES", 16)
        return copy_release(f"d1d4dddc/{feature}")

    return copy


def count_booked_draws():
    runs = read_ledger(Path("policy.diamond.budget")).runs
    return {name: booking.num_drawn for name, booking in runs.items()}


def assert_no_room_for_another_run(capsys):
    assert run_guarded(diamondc, [*COMMAND, "--out=another"]) == 2
    assert "3 is spent" in " ".join(capsys.readouterr().err.split())


@pytest.mark.parametrize("feature", FEATURES)
def test_a_private_run_opens(feature, copy_private, call_json):
    stored = copy_private(feature)["stored"]
    [status] = call_json("status", "run", "--format=json")
    assert_has(status, drop_wording(stored["status"]))
    assert_weights("run", stored["weights"])


def test_the_export_of_a_private_run_has_its_promise(copy_private):
    copy_private("private")
    diamond.export("run", "weights.safetensors")
    promise = json.loads(read_metadata(Path("weights.safetensors"))["privacy"])
    assert (promise["epsilon"], promise["unit"][:16]) == (3, "one training row")


def test_the_budget_of_the_site_is_still_booked(copy_private, capsys):
    copy_private("private")
    assert_no_room_for_another_run(capsys)


def test_a_budget_of_format_1_is_rewritten_whole(copy_private):
    copy_private("private_group")
    path = Path("policy.diamond.budget")
    stored = json.loads(path.read_text())
    with edit_ledger(path) as ledger:
        [booking] = ledger.runs.values()
    assert (booking.unit, booking.study, booking.date) == ("row", "", "")
    assert stored["format"] == 1 < FORMAT
    assert_has(json.loads(path.read_text()), stored | {"format": FORMAT})


def test_a_budget_of_format_2_is_rewritten_whole(copy_release, tmp_path):
    copy_release("db0f7247/persons")
    path = tmp_path / "policy0.diamond.budget"
    stored = json.loads(path.read_text())
    with edit_ledger(path):
        assert stored["format"] == 2 < FORMAT
    assert_has(json.loads(path.read_text()), stored | {"format": FORMAT})


@pytest.mark.slow
def test_a_run_with_a_group_keeps_the_row_as_its_unit(copy_private, call_json, capsys):
    unit = copy_private("private_group")["stored"]["status"]["privacy"]["unit"]
    # The second start finds only checkpoints that are newer than the release.
    for steps in (8, 12):
        assert (
            run_guarded(diamondc, [*COMMAND, "--out=run", f"--set=train.steps={steps}"])
            == 0
        )
        assert "began with the row as its unit" in capsys.readouterr().err
        [status] = call_json("status", "run", "--format=json")
        assert (status["step"], status["privacy"]["unit"]) == (steps, unit)
        for old in Path("run/checkpoints").glob("step-*4"):
            shutil.rmtree(old)
    Path("policy.diamond").write_text(
        "policy { epsilon = 9; delta = 1e-4; group = patient }"
    )
    assert run_guarded(diamondc, [*COMMAND, "--out=run"]) == 2
    assert "requires each `patient`" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("feature", FEATURES)
def test_a_private_run_ends_at_its_checkpoint(feature, copy_private, call_json):
    """The metrics show that the same model meets the same held-out rows."""
    expected = copy_private(feature)
    booked = count_booked_draws()
    result = call_json(*COMMAND, "--out=run", "--set=train.steps=4")
    assert_has(result, expected["ended"])
    assert count_booked_draws() == booked


@pytest.mark.slow
@pytest.mark.parametrize("feature", FEATURES)
def test_a_private_run_goes_on(feature, copy_private, call_json, capsys):
    expected = copy_private(feature)
    [name] = count_booked_draws()
    stored_log = read_lines("run/metrics.jsonl")
    call_json(*COMMAND, "--out=run")

    [status] = call_json("status", "run", "--format=json")
    resumed = drop_wording(expected["resumed"])
    assert status["evaluation"].keys() == resumed.pop("evaluation").keys()
    assert_has(status, resumed)
    assert count_booked_draws() == {name: resumed["privacy"]["used"]}
    assert read_lines("run/metrics.jsonl")[: len(stored_log)] == stored_log
    assert_no_room_for_another_run(capsys)
