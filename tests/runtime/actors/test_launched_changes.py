"""Launched members go on with other settings, or in a branch, as a mesh does."""

import json
import re
import shutil
from functools import partial

import pytest

from diamond.compiler.step import spikes
from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.legality.exchanges import sparse_updates
from diamond.runtime.assembly.run_storage import open_to_read, to_run_path
from diamond.runtime.base.storage.run_layout import BRANCHED_AT, RunDirectory
from diamond.runtime.core.checkpoints import CheckpointReader
from diamond.runtime.failures import Failure, SetupError
from tests.helpers import islands, stages
from tests.helpers.islands import fp64 as fp64
from tests.helpers.resuming import (
    COARSE,
    STEP_4,
    assert_like_mesh,
    count_skips,
    launch,
    run_on_mesh,
)
from tests.runtime.extensions.buckets.conftest import memory as memory

pytestmark = pytest.mark.usefixtures("fp64")
LOCAL = "consistency = local(every = 2)"
OUTER = "consistency = local(every = 2, outer = nesterov(lr = 0.7, momentum = 0.9))"
SPARSE = "compression = topk(density = 25 %)"


def write(
    kind, root, steps, optimizer="adam(lr = 0.01)", clauses="", train="", batch=8
):
    if kind == "stages":
        settings = {"steps": steps, "optimizer": optimizer, "train": train}
        if clauses:
            settings["mesh"] = "site = 2; stage = 2"
            settings["more"] = f"replicas over site {{ {clauses} }}"
        return stages.write_scheme(root, batch=batch, **settings)
    text = islands.write_scheme(
        "centralization = parameter_server" if kind == "server" else clauses,
        data=f"digits {{ batch = {batch} }}",
        train="; ".join(filter(None, [f"optimizer = {optimizer}", train])),
        mesh="mesh { site = 2 }",
    )
    return text.replace(f"steps = {islands.STEPS}", f"steps = {steps}")


@pytest.mark.fast_cases("rounds")
@pytest.mark.parametrize("kind", ["rounds", "stages", "server"])
def test_a_changed_rate_equals_that_of_the_mesh(kind, tmp_path):
    texts = write(kind, tmp_path, 4), write(kind, tmp_path, 9, "adam(lr = 0.003)")
    first, branch = tmp_path / "first", tmp_path / "branch"
    launch(texts[0], first)
    with pytest.raises(SetupError, match="accept the change with --change"):
        launch(texts[1], branch, branch_from=first / STEP_4)
    launch(texts[1], branch, branch_from=first / STEP_4, may_change=True)
    # All members are lost before the first checkpoint with the new rate.
    kill_at = dict.fromkeys(range(2), 1.0 if kind == "stages" else 0.35)
    launch(texts[1], first, kill_at, may_change=True)
    events = map(json.loads, (first / "events.jsonl").read_text().splitlines())
    starts = [x["step"] for x in events if x["event"] == "begun"]
    assert starts == ([0, 4] if kind == "server" else [0, 4, 4])
    assert_like_mesh(texts, tmp_path, first, branch)

    with pytest.raises(SetupError, match="did not branch from"):
        launch(texts[1], first, branch_from=first / STEP_4)
    shutil.rmtree(first)
    assert launch(texts[1], branch, branch_from=first / STEP_4).steps == 9
    assert CheckpointReader(branch / "checkpoints").metadata(9)[BRANCHED_AT] == 4


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["rounds", "stages", "server"])
def test_a_schedule_an_average_and_an_outer_rule_begin_as_on_the_mesh(kind, tmp_path):
    new = "sgd(lr = cosine(peak = 0.1))", OUTER, "average = ema(decay = 0.5)"
    texts = [
        write(kind, tmp_path, 4, "sgd(lr = 0.1)", LOCAL),
        write(kind, tmp_path, 8, *new, batch=16),
    ]
    for text in texts:
        launch(text, tmp_path / "run", may_change=True)
    assert_like_mesh(texts, tmp_path, tmp_path / "run")
    meta = CheckpointReader(tmp_path / "run/checkpoints").metadata(8)
    assert meta["examples"] == 4 * 8 + 4 * 16


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["rounds", "stages"])
def test_a_codec_comes_and_goes(kind, tmp_path):
    codecs = "compression = none", SPARSE, "compression = powersgd(rank = 1)"
    for index, codec in enumerate([*codecs, codecs[0]], 1):
        text = write(kind, tmp_path, 2 * index, clauses=codec)
        assert launch(text, tmp_path / "run", may_change=True).steps == 2 * index


@pytest.mark.slow
def test_members_keep_the_residuals_of_a_mesh_through_a_change(tmp_path):
    scheme = partial(write, "rounds", tmp_path, clauses="compression = sign")
    run_on_mesh(scheme(4), tmp_path)
    origin = tmp_path / "mesh" / STEP_4
    kept = launch(scheme(6), tmp_path / "kept", branch_from=origin)
    # No gradient comes near this limit.
    text = scheme(6, train="clip = 1000.0")
    changed = launch(text, tmp_path / "changed", branch_from=origin, may_change=True)
    assert changed.metrics == pytest.approx(kept.metrics, rel=1e-12)


@pytest.mark.slow
def test_a_refused_change_loses_nothing(tmp_path):
    scheme, run = partial(write, "stages", tmp_path), tmp_path / "run"
    launch(scheme(3, clauses=LOCAL), run)
    refusals = {
        "have different parameters": scheme(6, clauses=OUTER),
        "no step is left": scheme(3, clauses=OUTER),
        "arrays do not match": scheme(6, "lion(lr = 0.01)", LOCAL),
        "has 2 replicas": scheme(6, clauses=LOCAL).replace("site = 2", "site = 4"),
    }
    for message, text in refusals.items():
        with pytest.raises(Failure, match=message):
            launch(text, run, may_change=True)
    assert launch(scheme(6, clauses=LOCAL), run).steps == 6
    assert "changed" not in (run / "metrics.jsonl").read_text()


@pytest.mark.fast_cases("server")
@pytest.mark.parametrize("kind", ["rounds", "stages", "server"])
def test_no_change_drops_or_adds_a_trained_array(kind, tmp_path):
    def scheme(layers, *settings):
        text = write(kind, tmp_path, *settings)
        return re.sub(r"layers = \d+", f"layers = {layers}", text)

    run, branch = tmp_path / "run", tmp_path / "branch"
    launch(scheme(3, 4), run)
    for text in scheme(2, 8), scheme(4, 8), scheme(3, 8, "sgd(lr = 0.1)"):
        for folder, origin in (run, None), (branch, run / STEP_4):
            with pytest.raises(Failure, match="arrays do not match"):
                launch(text, folder, branch_from=origin, may_change=True)
    assert not RunDirectory(branch).list_saved_steps()
    assert "changed" not in (run / "metrics.jsonl").read_text()


@pytest.mark.slow
@pytest.mark.parametrize(
    "inner",
    [
        "parallelism { zero(stage = 3) over chip }",
        "replicas over chip { centralization = parameter_server }",
    ],
    ids=["zero", "server"],
)
def test_a_member_of_several_devices_changes_its_rate(inner, tmp_path):
    groups = 'groups = [group(paths = ["*0*"], frozen = true)]' * ("zero" in inner)
    for steps, rate in (2, 0.01), (4, 0.003):
        text = write("rounds", tmp_path, steps, f"adam(lr = {rate})", LOCAL, groups)
        text = text.replace("site = 2", "site = 2; chip = 2") + f"\n{inner}"
        assert launch(text, tmp_path / "run", may_change=True).steps == steps


@pytest.mark.slow
def test_stages_begin_and_cease_to_skip_spikes_as_the_mesh_does(tmp_path, monkeypatch):
    monkeypatch.setattr(spikes, "WINDOW", 8)  # Ordinary batches then give spikes.
    parts = {4: "", 40: "skip_spikes = 1", 44: ""}
    texts = [write("stages", tmp_path, n, train=x) for n, x in parts.items()]
    for text in texts:
        launch(text, tmp_path / "run", may_change=True)
    assert_like_mesh(texts, tmp_path, tmp_path / "run")
    assert count_skips(tmp_path / "run") > 0


@pytest.mark.slow
def test_a_run_whose_codec_is_now_refused_goes_on_with_another(tmp_path, monkeypatch):
    text = write("rounds", tmp_path, 2, clauses=COARSE, batch=9)
    text = text.replace("site = 2", "site = 3")
    with monkeypatch.context() as patch:
        patch.setattr(sparse_updates, "_can_be_sparse", lambda *_: False)
        launch(text, tmp_path / "run")
    with pytest.raises(SchemeError, match="D213"):
        launch(text, tmp_path / "run")
    text = text.replace("qsgd(bits = 2)", "int8").replace("steps = 2", "steps = 4")
    assert launch(text, tmp_path / "run", may_change=True).steps == 4


def test_stages_resume_from_a_bucket(memory, tmp_path, monkeypatch):
    texts = (
        write("stages", tmp_path, 4),
        write("stages", tmp_path, 9, "adam(lr = 0.003)"),
    )
    for index, text in enumerate(texts):
        launch(text, to_run_path("s3://lab/run"), root=tmp_path, may_change=True)
        # With another cache, all that is read from now on must come from the bucket.
        monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / f"cache {index}"))
    assert_like_mesh(texts, tmp_path, open_to_read("s3://lab/run"))
