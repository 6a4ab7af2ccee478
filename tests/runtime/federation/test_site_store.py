"""A site deletes and overwrites only the checkpoints that the run has left behind."""

from typing import NamedTuple
from unittest import mock

import pytest

from diamond.runtime.base.storage.run_layout import STAGE, RunDirectory
from diamond.runtime.core.checkpoints import CheckpointStore, manifest, orbax_writer
from diamond.runtime.core.checkpoints.layout import MESH_FIELD, STRATEGY_PREFIX
from diamond.runtime.failures import RunError, SetupError
from diamond.runtime.federation.messages.checkpoint_id import CheckpointId
from diamond.runtime.federation.messages.protocol import DAMAGED
from diamond.runtime.federation.site import failover
from diamond.runtime.federation.state import site_store
from tests.helpers.checkpoint_ids import parse_ids


class State(NamedTuple):
    step: int


def describe(stage, blocks="1, 2"):
    return {STAGE: stage, "fields": {"blocks of the stages": blocks}}


@pytest.fixture
def open_store(tmp_path, monkeypatch):
    """Opens real checkpoints without a model, and archives every fourth step."""
    monkeypatch.setattr(site_store, "ReplicaPlace", mock.Mock())
    run = RunDirectory(tmp_path)

    def open_store(meta):
        checkpoints = CheckpointStore(run.checkpoints, warn=print)
        store = mock.Mock(run=run, checkpoints=checkpoints, meta=meta)
        store.save = lambda state, **more: checkpoints.save(
            state.step, state, meta | more
        )
        store.recover = lambda init: checkpoints.recover()
        store.read_meta = checkpoints.metadata
        scheme = mock.Mock(train=mock.Mock(archive=4))
        return site_store.SiteStore(store, mock.Mock(), scheme)

    return open_store


def test_later_steps_outlast_a_download_but_not_a_save(open_store, tmp_path):
    store = open_store(describe(0))
    store.save(State(5), "a")
    store.save(State(7), "a")
    store.adopt(State(5), "b", None, is_from_other_replica=True)
    assert store.list_histories() == parse_ids("5b 7a")
    assert store.checkpoints.metadata(5)[site_store.FROM_OTHER_REPLICA]
    store.save(State(6), "c")
    assert store.list_histories() == parse_ids("5b 6c")
    assert [RunDirectory(tmp_path).is_archived(x) for x in (5, 6)] == [True, False]
    for step in (2, 8):
        store.checkpoints.path(step).with_suffix(".damaged").mkdir()
    assert store.list_announced()[2:] == [CheckpointId(8, DAMAGED)]


def test_a_step_outlasts_a_kill_while_it_is_replaced(open_store):
    store = open_store(describe(0))
    store.save(State(2), "a")
    store.checkpoints._write_arrays = mock.Mock(side_effect=SystemExit)
    with pytest.raises(SystemExit):
        store.adopt(State(2), "b", None)
    assert open_store(describe(0)).list_histories() == parse_ids("2a")


def test_a_step_that_has_only_lost_its_manifest_is_not_called_damaged(open_store):
    """The other stages would otherwise give it up, although it can be restored."""
    store = open_store(describe(0))
    for step, name in [(2, manifest.NAME), (4, "other")]:
        folder = store.checkpoints.path(step).with_suffix(".damaged")
        (folder / "state").mkdir(parents=True)
        (folder / name).touch()
    assert store.list_announced() == [CheckpointId(2, DAMAGED)]


def test_a_manifest_that_cannot_be_read_is_named(open_store, monkeypatch):
    store = open_store(describe(0))
    monkeypatch.setattr(RunDirectory, "peek_at_meta", mock.Mock(side_effect=OSError))
    with pytest.raises(SetupError, match="step-00000002 cannot be read"):
        store.save(State(2), "a")


def test_a_step_is_never_replaced_in_the_background(open_store, monkeypatch):
    """Its backup would be gone by the time that the write fails."""
    store = open_store(describe(0))
    step = store.checkpoints.path(2)
    (step / "state").mkdir(parents=True)
    manifest.write_manifest(manifest.Manifest(2, {"history": "a"}, (), ()), step)

    def fail_midway():
        (step / "state").mkdir(exist_ok=True)
        (step / "state/x").write_text("half of the new arrays")
        raise RunError("the disk is full")

    monkeypatch.setattr(orbax_writer, "start_write", lambda *_: fail_midway)
    store._store.save = lambda state, **_: store.checkpoints.start_save(2, state, {})
    store._store.wait = fail_midway
    with pytest.raises(RunError, match="full"):
        store.save(State(2), "b", waits=False)
        store.wait()
    store.checkpoints.verify(2)
    assert store.list_histories() == parse_ids("2a")


def test_a_checkpoint_of_another_stage_or_cut_is_not_taken_for_its_own(open_store):
    open_store(describe(0)).save(State(2), "a")
    with pytest.raises(SetupError, match="has stage 0, but this invitation"):
        open_store(describe(1)).recover()
    recut = open_store(describe(1, blocks="2, 1"))
    recut._check_stage(describe(0))
    assert recut.list_histories() == []


def test_another_number_of_replicas_is_another_cut(open_store):
    def open_among(num_replicas):
        meta = describe(0)
        meta["fields"][MESH_FIELD] = f"site = {num_replicas}, stage = 2"
        meta["fields"][f"{STRATEGY_PREFIX}stage"] = "pipeline(microbatches = 2)"
        return open_store(meta)

    open_among(2).save(State(2), "a")
    assert open_among(2).list_histories() == parse_ids("2a")
    assert open_among(3).list_histories() == []


def test_a_site_with_anothers_directory_hands_over_no_record(monkeypatch):
    monkeypatch.setattr(failover, "read_backup", lambda path: {"site": 0})
    monkeypatch.setattr(failover, "_list_inventory", mock.Mock())
    monkeypatch.setattr(failover, "is_coordinator_behind", lambda *_: True)
    state = mock.Mock(identity=mock.Mock(site=1))
    link = mock.Mock()
    with pytest.raises(SetupError, match="--site 0"):
        failover.report_later_steps(state, mock.Mock(), link)
    with pytest.raises(SetupError, match="--site 0"):
        failover.answer_inventory_request(state, link)
    assert not link.send.called
