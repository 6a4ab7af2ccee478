"""A served run goes on with other settings, within what its sites have agreed to."""

import contextlib
import json
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from diamond.compiler.step import spikes
from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.emit import emit_scheme
from diamond.dsl.legality.exchanges import sparse_updates
from diamond.dsl.load import load_stored
from diamond.dsl.vocabulary import Policy
from diamond.runtime.actors.rounds import coordinator
from diamond.runtime.assembly.session import open_session
from diamond.runtime.base.console.progress import NoProgress
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.core.checkpoints.identity import describe_run
from diamond.runtime.core.checkpoints.manifest import FORMAT_VERSION
from diamond.runtime.core.training.saving.run_directory import open_run
from diamond.runtime.failures import SetupError
from diamond.runtime.federation.coordinator.serving import choose_serving
from diamond.runtime.federation.messages.checkpoint_id import CheckpointId
from diamond.runtime.federation.messages.protocol import DeclinedError, Offer
from diamond.runtime.federation.site import consent
from diamond.runtime.federation.site.audit import summarize_audit
from diamond.runtime.federation.site.state import JoinOptions, SiteState
from diamond.runtime.federation.spec.summaries import summarize
from diamond.runtime.federation.state.growth import check_changes, record_batch
from diamond.runtime.federation.state.record import FormerSettings, Record, read_record
from diamond.runtime.inference.trained_run import read_run
from tests.helpers.islands import fp64 as fp64
from tests.helpers.resuming import (
    COARSE,
    STEP_4,
    assert_like_mesh,
    count_skips,
    list_changes,
)
from tests.helpers.studies import (
    PATIENCE,
    Consortium,
    KilledError,
    kill,
    write_scheme,
)
from tests.runtime.federation.stages.test_lost_disks import LORA, Group
from tests.runtime.federation.stages.test_served_stages import open_study
from tests.runtime.federation.test_served_branches import move_on

pytestmark = [
    pytest.mark.usefixtures("fp64"),
    pytest.mark.filterwarnings("ignore:D153"),
]
LOCAL = "consistency = local(every = 2)"
OUTER = "consistency = local(every = 2, outer = nesterov(lr = 0.7, momentum = 0.9))"
SMOOTHED = "cross_entropy(smoothing = 0.1)"
LONG = "adamw(lr = warmup_cosine(peak = {}, warmup = 10), weight_decay = 0.125)"
DECAY = "sgd(lr = warmup_stable_decay(peak={}, warmup=5%, decay_steps=2, end={}))"


def open_sites(kind, folder, monkeypatch):
    """Returns a study of 12 steps, which keeps every fourth."""
    train = "checkpoint = 4; archive = 4"
    if kind == "stages":
        settings = {"optimizer": "adam(lr = 0.03)", "train": train, "steps": 12}
        return open_study(folder, monkeypatch, **settings)
    text = write_scheme(LOCAL, train=f"precision = fp64; {train}", steps=12)
    return Consortium(folder, text, monkeypatch)


def stop_after_step_4(study):
    """Ends the coordinator, and returns the futures of the sites that wait for it."""
    futures = study.start_sites()
    study.coordinator.at[6] = kill
    with pytest.raises(KilledError):
        study.serve()
    return futures


def list_consents(study):
    return [x["how"] for x in summarize_audit(study.site_dir(1))["agreed"]]


@pytest.mark.fast_cases("replicas")
@pytest.mark.parametrize("kind", ["replicas", "stages"])
def test_waiting_sites_lower_their_rate_as_the_mesh_does(kind, tmp_path, monkeypatch):
    study = open_sites(kind, tmp_path, monkeypatch)
    futures = stop_after_step_4(study)
    first = study.text.replace("steps = 12", "steps = 4")
    study.text = study.text.replace("0.03", "0.007")
    with pytest.raises(SetupError, match="accept the change with --change"):
        study.serve()
    # This site is lost before the first checkpoint with the new rate.
    study.sites[1].at[6] = kill
    study.serve(may_change=True)
    assert [x.result(PATIENCE).steps for x in futures] == [12, 12]
    assert list_consents(study) == [None, consent.LOWER_RATE, consent.LOWER_RATE]
    assert_like_mesh([first, study.text], tmp_path / "all", study.run_dir)
    assert list_changes(study.site_dir(1)) == list_changes(study.run_dir)


@pytest.mark.fast_cases("replicas")
@pytest.mark.parametrize("kind", ["replicas", "stages"])
def test_the_best_step_outlasts_a_change_of_the_loss(kind, tmp_path, monkeypatch):
    study = open_sites(kind, tmp_path, monkeypatch)
    # The worst loss counts as the best, so the best step is an early one.
    keep = "evaluate = 2; keep = best(better = higher)"
    study.text = study.text.replace("archive = 4", keep)
    study.text = study.text.replace("checkpoint = 4", "checkpoint = 2")
    best = study.train().best_step
    assert best < 10  # Otherwise it would be among the last two.
    model = read_run(study.run_dir).tensors
    study.text = study.text.replace(keep, f"{keep}; loss = {SMOOTHED}")
    study.text = study.text.replace("steps = 12", "steps = 16")
    assert study.train_again(may_change=True).best_step > 12
    study.text = study.text.replace("steps = 16", "steps = 18")
    study.train_again()
    assert [x.step for x in read_record(study.run_dir).archived] == [best]
    for site in range(2):
        steps = RunDirectory(study.site_dir(site)).list_saved_steps()
        assert [step for step in steps if step <= 12] == [best]
    kept = read_run(study.run_dir / f"checkpoints/step-{best:08}").tensors
    np.testing.assert_equal(kept, model)


@pytest.mark.slow
def test_replicas_keep_their_place_under_another_batch(tmp_path, monkeypatch):
    study = open_sites("replicas", tmp_path, monkeypatch)
    second = study.text.replace("batch = 24", "batch = 12")
    first = study.text = study.text.replace("steps = 12", "steps = 4")
    study.train()
    study.text = second.replace("steps = 12", "steps = 9 epochs")
    with pytest.raises(SetupError, match="for the same amount of data"):
        study.serve(may_change=True)
    with pytest.raises(SetupError, match=r"with --change.*\n.*same amount of data"):
        study.serve()
    study.text = second
    study.coordinator.notes.clear()
    study.train(may_change=True)
    assert_like_mesh([first, second], tmp_path / "all", study.run_dir)


@pytest.mark.slow
def test_a_replaced_reader_knows_its_place_under_another_batch(tmp_path, monkeypatch):
    group = Group(tmp_path, monkeypatch, train=LORA, steps=2)
    first = group.text
    group.train()
    group.text = first.replace("steps = 2", "steps = 7").replace(
        "batch = 8", "batch = 6"
    )
    group.coordinator.notes.clear()
    group.after_copy(0, 4, kill)
    group.train(may_change=True)
    assert group.list_starts() == [0, 2, 4] and (tmp_path / "lost0").exists()
    assert_like_mesh([first, group.text], tmp_path / "all", group.run_dir)


def test_the_record_has_each_batch_size_up_to_its_checkpoint():
    def change(batch):
        text = write_scheme(LOCAL, data=f"digits {{ batch = {batch} }}")
        record_batch(record, load_stored(text), Path())
        record.scheme = text
        return [[size.first, size.rows] for size in record.sizes]

    text = write_scheme(LOCAL, data="digits { batch = 24 }")
    record = Record(scheme=text, saved=[CheckpointId(4, "a")], left_out=[1])
    assert change(24) == []
    assert change(48) == [[0, 24], [5, 48]]
    assert change(12) == [[0, 24], [5, 12]]
    record.saved = [CheckpointId(2, "a")]
    assert change(12) == [[0, 24], [5, 12]]
    record.origin = CheckpointId(2, "a")
    assert change(12) == [[0, 24], [3, 12]]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["replicas", "stages"])
def test_a_branch_with_a_change_equals_the_mesh(kind, tmp_path, monkeypatch):
    study = open_sites(kind, tmp_path, monkeypatch)
    second = study.text.replace("0.03", "cosine(peak = 0.02)").replace(LOCAL, OUTER)
    second = second.replace("archive = 4", "archive = 4; average = ema(decay = 0.5)")
    first = study.text = study.text.replace("steps = 12", "steps = 4")
    study.train()
    study.text = second
    study.coordinator.notes.clear()
    study.train(may_change=True)
    assert list_consents(study) == [None, None]
    origins = [*map(study.site_dir, (0, 1)), study.run_dir]
    move_on(study, "branch")
    # The first run has these settings by now, but its step 4 had others.
    with pytest.raises(SetupError, match="accept the change with --change"):
        study.serve(branch_from=origins[-1] / STEP_4)
    joins = (partial(study.join, x, branch_from=origins[x] / STEP_4) for x in (0, 1))
    futures = list(map(study.start, joins))
    study.serve(branch_from=origins[-1] / STEP_4, may_change=True)
    assert [x.result(PATIENCE).steps for x in futures] == [12, 12]
    assert_like_mesh([first, second], tmp_path / "all", origins[-1], study.run_dir)


@pytest.mark.fast_cases("replicas")
@pytest.mark.parametrize("kind", ["replicas", "stages"])
def test_the_coordinator_refuses_what_no_site_can_restore(kind, tmp_path, monkeypatch):
    study = open_sites(kind, tmp_path, monkeypatch)
    text = study.text
    study.text = text.replace("steps = 12", "steps = 4")
    study.train()
    record = read_record(study.run_dir)
    study.start(kill)  # This ends a coordinator that begins to wait for its sites.
    group = 'groups = [group(paths = ["*0*"], frozen = true)]'
    for old, new, message in [
        ("width = 8", "width = 16", "saved with a different scheme"),
        ("adam", "lion", "arrays do not match"),
        ("archive = 4", group, "arrays do not match"),
    ]:
        study.text = text.replace(old, new)
        with pytest.raises(SetupError, match=message):
            study.serve(may_change=True)
    assert read_record(study.run_dir) == record


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("cross_entropy", "huber", "arrays do not match"),
        ("allreduce", "parameter_server", "arrays do not match"),
        (LOCAL, OUTER, "have different parameters"),
        ("0.03", "cosine(peak = 0.02)", None),
        ("every = 2", "every = 4", None),
    ],
    ids=["outputs", "server", "rule", "schedule", "period"],
)
def test_the_coordinator_knows_the_state_of_its_sites(
    old, new, message, tmp_path, monkeypatch
):
    chips = "replicas over chip { centralization = allreduce }"
    text = write_scheme(LOCAL, train="loss = cross_entropy", chips=chips)
    study, scheme = Consortium(tmp_path, text, monkeypatch), load_stored(text)
    data = open_session(scheme, tmp_path / "all").data
    summary = json.loads(json.dumps(summarize(scheme, data, 0)))
    record = Record(
        "run", text, {"summary": [summary] * 2}, saved=[CheckpointId(3, "a")]
    )
    record.format = FORMAT_VERSION
    record.meta = choose_serving(scheme).plan(record, tmp_path, tmp_path, print).meta
    with open_run(study.run_dir, scheme.name):
        (study.run_dir / "sites").mkdir()
        record.write(study.run_dir)
    study.start(kill)  # This ends a coordinator that begins to wait for its sites.
    study.text = text.replace(old, new)
    with pytest.raises(SetupError if message else KilledError, match=message):
        study.serve(may_change=True)
    assert (read_record(study.run_dir) == record) == bool(message)


@pytest.mark.slow
def test_sites_begin_to_skip_spikes_as_the_mesh_does(tmp_path, monkeypatch):
    monkeypatch.setattr(spikes, "WINDOW", 8)  # Ordinary batches then give spikes.
    texts = [
        write_scheme(LOCAL, steps=4, train="precision = fp64"),
        write_scheme(LOCAL, steps=40, train="precision = fp64; skip_spikes = 1"),
    ]
    study = Consortium(tmp_path, texts[0], monkeypatch)
    study.train()
    study.text = texts[1]
    study.coordinator.notes.clear()
    study.train(may_change=True)
    assert_like_mesh(texts, tmp_path / "all", study.run_dir)
    assert count_skips(study.run_dir) > 0


def make_offer(optimizer):
    text = emit_scheme(load_stored(f"train {{ optimizer = {optimizer}; clip = 1.0 }}"))
    base = {"weights": {"embed": "digest"}}
    return Offer(text, "run", base=base, format=3, tokenizer="digest", plugins={})


@pytest.mark.parametrize("restarts", [0, 1])
@pytest.mark.parametrize(
    "change",
    [
        {"text": make_offer("adam(lr = 0.5)").text},
        {"hosts": 4},
        {"base": {"weights": {"embed": "other"}}},
        {"tokenizer": None},
        {"format": 2},
    ],
    ids=lambda change: next(iter(change)),
)
def test_a_site_that_prepares_again_keeps_to_its_first_offer(
    change, restarts, tmp_path
):
    first, lower = make_offer("adam(lr = 0.03)"), make_offer("adam(lr = 0.007)")
    options = JoinOptions(root=tmp_path, run_dir=tmp_path, load=None, ask_consent=None)
    identity = SimpleNamespace(site=0, address="127.0.0.1:1")
    with contextlib.ExitStack() as stack:
        state = SiteState(
            identity, RunDirectory(tmp_path), options, NoProgress(), stack
        )
        check = partial(state.take_offer, spec=None)
        for offer in first, lower, first, replace(lower, restarts=restarts):
            check(offer)
        with pytest.raises(DeclinedError, match="join again"):
            check(replace(lower, restarts=restarts, **change))


@pytest.mark.slow
def test_no_new_period_shortens_a_round_under_a_policy(tmp_path, monkeypatch):
    study = Consortium(tmp_path, write_scheme(LOCAL, steps=2), monkeypatch)
    study.train(Policy())
    study.text = write_scheme("consistency = local(every = 3)", steps=6)
    study.coordinator.notes.clear()
    study.start_sites(Policy(), [0])
    with pytest.raises(SetupError, match="could become too short"):
        study.serve(may_change=True)
    study._futures.clear()
    study.coordinator.notes.clear()
    study.text = write_scheme(LOCAL, steps=6).replace("0.03", "0.01")
    assert study.train(Policy(), may_change=True).steps == 6


@pytest.mark.slow
def test_a_site_with_a_policy_says_that_it_loses_its_place(tmp_path, monkeypatch):
    study = Consortium(tmp_path, write_scheme(LOCAL, steps=2), monkeypatch)
    study.train(Policy())
    study.text = write_scheme(LOCAL, steps=4).replace("batch = 24", "batch = 12")
    study.coordinator.notes.clear()
    study.train(Policy(), may_change=True)
    assert [x.count("does not keep its place") for x in study.sites] == [1, 1]


@pytest.mark.slow
def test_a_waiting_site_takes_no_other_codec_unasked(tmp_path, monkeypatch):
    study = open_sites("replicas", tmp_path, monkeypatch)
    futures = stop_after_step_4(study)
    first = study.text
    study.text = first.replace(LOCAL, f"{LOCAL}; compression = int8")
    study._futures.clear()
    study.start(lambda: [x.exception(PATIENCE) for x in futures] and kill())
    with pytest.raises(KilledError):
        study.serve(may_change=True)
    assert all("serves another scheme" in str(x.exception()) for x in futures)
    # Nothing was trained with the codec, so the way back is no change.
    study._futures.clear()
    study.text = first
    study.assert_equal_to_simulation(study.train_again())
    assert list_changes(study.run_dir) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("codec", "note"), [("none", "getting the state"), ("sign", "catching up")]
)
def test_a_site_that_was_away_during_a_change_returns(
    codec, note, tmp_path, monkeypatch
):
    write = partial(write_scheme, sites=3, model="mlp { width = 64; layers = 2 }")
    study = Consortium(tmp_path, write(LOCAL, steps=4), monkeypatch)
    study.train()
    monkeypatch.setattr(coordinator, "STARTUP_GRACE_SECONDS", 0.1)
    study.text = write(
        f"{OUTER}; compression = {codec}", train="checkpoint = 2", steps=40
    )
    study.coordinator.notes.clear()

    def bring_back():
        futures.extend(study.start_sites(sites=[2]))
        study.coordinator.wait_for("site 2 is ready")

    study.sites[0].at[16] = bring_back
    futures = study.start_sites(sites=[0, 1])
    study.serve(may_change=True)
    assert [x.result(PATIENCE).steps for x in futures] == [40] * 3
    assert study.sites[2].count(note) and study.coordinator.count("site 2 rejoined")
    study.assert_all_have_the_model_of(study.site_dir(0))


@pytest.mark.parametrize(
    ("old", "new", "is_covered"),
    [
        ("adam(lr = 0.01)", "adam(lr = 1e-5)", True),
        (LONG.format(0.1), LONG.format(0.0123456789012), True),
        (DECAY.format(0.1, 0.01), DECAY.format(0.01, 0.01), True),
        (DECAY.format(0.1, 0.01), DECAY.format(1e-30, 0.01), False),
        (DECAY.format(0.1, 1e-7), DECAY.format(1e-8, 1e-7), False),
        (DECAY.format(0.1, 0.01), DECAY.format(0.05, 0.0), False),
        ("adam(lr = 0.01)", "adam(lr = 0.02)", False),
        ("adam(lr = 0.01)", "adam(lr = 0.0)", False),
        ("adam(lr = 0.01)", "adam(lr = cosine(peak = 0.001))", False),
        ("adam(lr = 0.01)", "adam(lr = 0.001, b1 = 0.0)", False),
        ("adam(lr = 0.01); clip = 1.0", "adam(lr = 0.001)", False),
    ],
)
def test_a_consent_covers_only_a_lower_rate(old, new, is_covered):
    old, new = (
        emit_scheme(load_stored(f"train {{ optimizer = {x}; checkpoint = 2 }}"))
        for x in (old, new)
    )
    names = {"classes": ["`a`"]}
    earlier = {"text": old + consent.describe_names(old, names), "names": names}
    assert consent.covers_lower_rate(new, names, earlier) == is_covered
    assert not consent.covers_lower_rate(new, {"classes": ["`b`"]}, earlier)
    assert not consent.covers_lower_rate(f"{new}its parameters", names, earlier)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("batch = 24", "batch = 48"),
        ("epsilon = 1.0", "epsilon = 8.0"),
        ("masked = true", "masked = false"),
        ("steps = 16", "steps = 16; loss = cross_entropy(weights = balanced)"),
    ],
)
def test_no_change_reaches_the_data_or_its_protection(old, new):
    privacy = "privacy = private(epsilon = 1.0, delta = 1e-5, clip = 1.0)"
    text = write_scheme(
        f"{LOCAL}; centralization = allreduce(masked = true)", train=privacy
    )
    texts = text, text.replace("0.03", "0.5"), text.replace(old, new)
    saved, allowed, refused = (describe_run(load_stored(x), "mesh", {}) for x in texts)
    check_changes(saved, allowed, "start anew")
    with pytest.raises(SetupError, match="or start anew"):
        check_changes(saved, refused, "start anew")


def test_a_record_of_version_3_has_had_no_change(copy_release):
    copy_release("db0f7247/stages")
    record = read_record(Path("run"))
    assert record.saved and record.find_meta(record.saved[0][0]) == record.meta


def test_a_step_that_is_trained_again_has_the_new_settings():
    record = Record(
        meta="new", former=[FormerSettings(4, "first"), FormerSettings(8, "second")]
    )
    assert [*map(record.find_meta, (4, 6, 8, 9))] == [
        "first",
        "second",
        "second",
        "new",
    ]
    record.add_saved(8, "h", None)
    assert [*map(record.find_meta, (4, 6, 8))] == ["first", "second", "new"]


@pytest.mark.slow
def test_a_run_whose_codec_is_now_refused_goes_on_with_another(tmp_path, monkeypatch):
    write = partial(write_scheme, sites=3, data="digits { batch = 24 }")
    with monkeypatch.context() as patch:
        patch.setattr(sparse_updates, "_can_be_sparse", lambda *_: False)
        study = Consortium(tmp_path, write(COARSE, steps=2), monkeypatch)
        study.train()
    with pytest.raises(SchemeError, match="D213"):
        study.serve()
    study.text = write(COARSE.replace("qsgd(bits = 2)", "int8"), steps=4)
    study.coordinator.notes.clear()
    assert study.train(may_change=True).steps == 4
    assert [x["step"] for x in list_changes(study.run_dir)] == [2]
