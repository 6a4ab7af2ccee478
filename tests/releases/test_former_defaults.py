"""A run that began under other defaults keeps them, and a new run does not get them."""

import json
from pathlib import Path

import pytest

import diamond
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.cli.command import diamondc
from diamond.runtime.cli.guard import run_guarded
from diamond.runtime.core.checkpoints.manifest import read_manifest
from diamond.runtime.extensions.privacy.ledger import read_ledger
from diamond.runtime.upgrade.former_defaults import state_former_defaults
from tests.releases.expected import assert_has, read_lines

RELEASE = "a5aef68bb"
RUN = "run", "tiny.diamond", "--format=json"


@pytest.mark.parametrize(
    ("feature", "setting"),
    [
        ("scaled", "read_as = fp32"),
        pytest.param("experts", "capacity = 1.25", marks=pytest.mark.slow),
    ],
)
def test_a_run_keeps_its_default(feature, setting, copy_release, call_json):
    expected = copy_release(f"{RELEASE}/{feature}")
    [stored] = Path("run/checkpoints").glob("step-*")
    assert setting in " ".join(read_manifest(stored).meta["scheme"].split())
    assert_has(call_json(*RUN, "--out=run"), expected["resumed"]["result"])
    assert_has(read_lines("run/metrics.jsonl"), expected["log"])
    new = call_json(*RUN, "--out=new")["metrics"]["loss"]
    assert new != pytest.approx(expected["resumed"]["result"]["metrics"]["loss"], 1e-5)

    # The second start finds no checkpoint of the earlier release.
    for steps in 6, 8:
        assert not stored.exists() or steps == 6
        call_json(*RUN, "--out=run", f"--set=train.steps={steps}")
    assert setting in " ".join(
        RunDirectory(Path("run")).peek_at_meta(8)["scheme"].split()
    )


def test_a_run_may_leave_a_former_default(copy_release, call_json):
    copy_release(f"{RELEASE}/scaled")
    call_json(*RUN, "--out=run", "--set=data.read_as=fp64", "--change")
    meta = RunDirectory(Path("run")).peek_at_meta(4)
    assert "read_as = fp64" in json.dumps(meta["fields"])


@pytest.mark.slow
def test_a_sweep_keeps_its_default(copy_trials, call_json):
    expected = copy_trials("scaled_sweep", RELEASE)
    # Its table has `NORTH` beside `north`, and its scheme a `stop` without `keep`.
    command = "sweep", "tiny.diamond", "--out=sweeps", "--trials=3", "--format=json"
    assert_has(*call_json(*command), expected["resumed"])
    assert len([*Path("sweeps").glob("*/journal.jsonl")]) == 1


def test_an_own_model_gets_no_capacity_which_it_would_refuse():
    scheme = diamond.loads("""
        model transformer { experts = 4 }; data text { }
        mesh { lane = 2 }; parallelism { expert over lane }
    """)
    assert state_former_defaults(scheme, 7) != scheme
    assert state_former_defaults(scheme, 7, has_own_model=True) == scheme


def test_a_budget_knows_its_run_with_a_former_default(copy_release, call_json):
    copy_release(f"{RELEASE}/noisy")
    assert call_json(*RUN, "--out=run")["steps"] == 4
    assert read_ledger(Path("run/privacy.json")).runs.popitem()[1].num_drawn == 4


def test_a_sweep_refuses_a_likely_mistake_before_any_trial(copy_release, capsys):
    copy_release(f"{RELEASE}/scaled_sweep")
    assert run_guarded(diamondc, ["sweep", "tiny.diamond", "--out=new", "--trials=1"])
    assert "allow = [alike]" in capsys.readouterr().err
    assert not [*Path("new").glob("*/journal.jsonl")]
