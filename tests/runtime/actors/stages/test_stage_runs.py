"""A run of stages outlives lost members, and shares checkpoints with the mesh."""

import random

import numpy as np
import pytest

import diamond
from diamond.dsl.load import load_text
from diamond.runtime.core.checkpoints import CheckpointReader
from diamond.runtime.core.training.saving.saved_weights import read_weights
from diamond.runtime.failures import RunError
from tests.helpers.islands import fp64 as fp64
from tests.helpers.stages import BOUND, assert_same_bits, simulate, write_scheme

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("fp64")]
SAVING = "clip = 0.5; checkpoint = 2; evaluate = 3"
REPLICAS = {
    "mesh": "site = 2; stage = 2",
    "more": "replicas over site { include full_link }",
    "steps": 12,
}


def list_evaluations(run):
    return {event["step"]: event["metrics"] for event in run.select("measured")}


@pytest.mark.long
@pytest.mark.parametrize(
    ("settings", "num_runs"),
    [
        ({"layers": 3, "mesh": "stage = 3", "model": "tied = true"}, 20),
        (REPLICAS | {"model": "tied = true"}, 4),
    ],
    ids=["alone", "replicas"],
)
def test_a_run_that_loses_a_stage_ends_with_the_same_bits(settings, num_runs, tmp_path):
    codec = "compression = rotated(bits = 4)"
    text = write_scheme(tmp_path, train=SAVING, pipeline=codec, **settings)
    calm, draw = simulate(text, tmp_path, tmp_path / "calm"), random.Random(0)
    starts = set()
    for seed in range(num_runs):
        victim = draw.randrange(calm.job.hosted.num_hosts)
        kill_at = {victim: draw.uniform(0.05, 0.9) * calm.seconds}
        run_dir = tmp_path / str(seed)
        run = simulate(
            text, tmp_path, run_dir, seed=seed, spares=seed % 2, kill_at=kill_at
        )
        assert [event["member"] for event in run.select("gone")] == [victim]
        # Only the new member is told to compile.
        assert len(run.select("assigned")) <= calm.job.hosted.num_hosts + 1
        assert_same_bits(run, calm)
        assert list_evaluations(run) == list_evaluations(calm)
        starts.add(run.select("begun")[-1]["step"])
    assert len(starts) > 1


def train_on_mesh(text, root, run_dir):
    return diamond.run(load_text(text)[0], out=run_dir, root=root, progress=False)


@pytest.mark.parametrize("train", ["", "adapt = lora(rank = 2)"], ids=["all", "lora"])
@pytest.mark.filterwarnings("ignore:D153")
def test_a_checkpoint_moves_between_engines_and_numbers_of_stages(train, tmp_path):
    def write(stages, steps):
        settings = {"layers": 4, "optimizer": "adamw(lr = 1e-2)", "train": train}
        return write_scheme(tmp_path, mesh=f"stage = {stages}", steps=steps, **settings)

    moved, unbroken = tmp_path / "moved", tmp_path / "unbroken"
    train_on_mesh(write(4, 2), tmp_path, moved)
    assert simulate(write(3, 4), tmp_path, moved).select("begun")[0]["step"] == 2
    assert simulate(write(2, 6), tmp_path, moved).select("begun")[0]["step"] == 4
    train_on_mesh(write(4, 8), tmp_path, moved)
    train_on_mesh(write(4, 8), tmp_path, unbroken)
    found, expected = (
        read_weights(CheckpointReader(run / "checkpoints"), 8)
        for run in (moved, unbroken)
    )
    for name, weights in expected.items():
        np.testing.assert_allclose(found[name], weights, rtol=0, atol=BOUND)


@pytest.mark.long
def test_replicas_go_on_from_their_mean_under_another_cut(tmp_path):
    def write(blocks, steps):
        settings = REPLICAS | {"steps": steps, "optimizer": "sgd(lr = 0.1)"}
        return write_scheme(
            tmp_path, layers=3, pipeline=f"blocks = {blocks}", **settings
        )

    # A simulation writes only checkpoints, so the mesh engine makes the run directory.
    train_on_mesh(write([1, 2], 2), tmp_path, tmp_path / "run")
    with pytest.warns(UserWarning, match="without a host for each stage, so the repl"):
        first = simulate(write([1, 2], 7), tmp_path, tmp_path / "run")
    with pytest.warns(UserWarning, match="with other stages, .* from their mean"):
        same = simulate(write([2, 1], 7), tmp_path, tmp_path / "run")
    [before], [after] = first.select("measured"), same.select("measured")
    assert after["metrics"] == pytest.approx(before["metrics"], BOUND)
    with pytest.warns(UserWarning, match="go on from their mean"):
        later = simulate(write([2, 1], 20), tmp_path, tmp_path / "run")
    assert later.select("measured")[-1]["metrics"]["loss"] < before["metrics"]["loss"]
    # The mesh engine goes on from the mean too, here without a further step.
    on_mesh = train_on_mesh(write([2, 1], 20), tmp_path, tmp_path / "run")
    expected = later.select("measured")[-1]["metrics"]["loss"]
    assert on_mesh.metrics["loss"] == pytest.approx(expected, BOUND)


def test_a_stopped_run_resumes_with_the_same_bits(tmp_path):
    text = write_scheme(tmp_path, train="clip = 0.5")
    whole = simulate(text, tmp_path, tmp_path / "whole")
    first = simulate(text, tmp_path, tmp_path / "run", stop_at=whole.seconds / 3)
    [saved] = first.select("saved")
    assert 0 < saved["step"] < 6
    second = simulate(text, tmp_path, tmp_path / "run")
    assert_same_bits(second._replace(events=first.events + second.events), whole)
    timed = simulate(text, tmp_path, tmp_path / "timed", save_seconds=whole.seconds / 3)
    assert len({event["step"] for event in timed.select("saved")}) > 1
    assert_same_bits(timed, whole)


def test_a_batch_with_a_loss_that_is_not_finite_is_skipped(tmp_path, monkeypatch):
    from diamond.runtime.actors.stages import step

    def read_loss(metrics, index):
        loss = np.nan if index == 3 and len(failed) < 2 else metrics["loss"]
        failed.extend([index] * (index == 3))
        return real({"loss": loss}, index)

    failed, real = [], step.read_loss
    monkeypatch.setattr(step, "read_loss", read_loss)
    text = write_scheme(tmp_path, train="checkpoint = 2; non_finite = skip")
    run = simulate(text, tmp_path, tmp_path / "run")
    assert [(e["step"], e.get("left_out")) for e in run.select("begun")] == [
        (0, None),
        (2, None),  # The step is repeated before its batch is blamed.
        (2, [2, 3]),  # A bad update shows only in the next step's loss.
    ]
    assert run.job.store.checkpoints.metadata(6)["left_out"] == [2, 3]


@pytest.mark.filterwarnings("ignore:overflow")
def test_a_run_that_keeps_diverging_ends_with_an_error(tmp_path):
    train = "checkpoint = 1; non_finite = roll_back"
    text = write_scheme(tmp_path, train=train, optimizer="sgd(lr = 1e300)")
    with pytest.raises(RunError, match="not finite"):
        simulate(text, tmp_path, tmp_path / "run")


def test_patience_ends_the_run_at_the_evaluated_step(tmp_path):
    train = "evaluate = 1; stop = patience(evaluations = 1)"
    text = write_scheme(tmp_path, train=train, optimizer="sgd(lr = 0)")
    run = simulate(text, tmp_path, tmp_path / "run")
    assert "no better loss" in run.select("begun")[-1]["stops_early"]
    assert run.job.store.checkpoints.all_steps() == (1, 2)


def test_the_mesh_engine_branches_from_a_checkpoint_that_stages_have_kept(tmp_path):
    settings = {"model": "experts = 4", "train": "checkpoint = 1; archive = 4"}
    text = write_scheme(tmp_path, steps=7, **settings)
    run = simulate(text, tmp_path, tmp_path / "run")
    checkpoints = run.job.store.checkpoints
    assert list(checkpoints.all_steps()) == [4, 6, 7]
    options = {"root": tmp_path, "progress": False, "branch_from": checkpoints.path(4)}
    diamond.run(load_text(text)[0], tmp_path / "branch", **options)
    found = read_weights(CheckpointReader(tmp_path / "branch" / "checkpoints"), 7)
    for name, weight in read_weights(checkpoints, 7).items():
        np.testing.assert_allclose(found[name], weight, rtol=0, atol=BOUND)
