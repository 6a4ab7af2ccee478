"""What a site tells, keeps and waits for when it has lost its coordinator."""

import shutil
from unittest import mock

import numpy as np
import pytest

from diamond.runtime.actors.rounds.protocol import Instruction, Train
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.core.checkpoints import CheckpointStore
from diamond.runtime.failures import SetupError
from diamond.runtime.federation.messages import protocol
from diamond.runtime.federation.messages.checkpoint_id import CheckpointId
from diamond.runtime.federation.messages.expectations import MAX_SAVED_STEPS
from diamond.runtime.federation.site import failover, join
from diamond.runtime.federation.site import state as site_state
from diamond.runtime.federation.site.leaving import LeavingLink
from diamond.runtime.federation.site.replicas import catch_up, final_model
from diamond.runtime.federation.site.replicas import duties as site_duties
from diamond.runtime.federation.site.replicas.duties import SiteDuties
from diamond.runtime.federation.state.record import SiteFile, read_site_file
from diamond.runtime.federation.state.results import make_finish
from tests.helpers.checkpoint_ids import parse_ids
from tests.runtime.federation.test_handover import KEYS

RESULT = dict.fromkeys(KEYS) | {"steps": 4, "metrics": {}, "evaluations": []}


def make_offer(run="run", restarts=1, **fields):
    return protocol.Offer("", run, restarts=restarts, plugins={}, **fields)


@pytest.fixture
def state(tmp_path, monkeypatch):
    """Has finished a run under the coordinator "old", and now meets "new"."""
    SiteFile(
        run="run", accepted="digest", result=RESULT, num_restarts=1, coordinator="old"
    ).write(tmp_path)
    for name in ("Meter", "Uplink", "AuditLog", "ConsentDialog", "covers_offer"):
        monkeypatch.setattr(site_state, name, mock.Mock())
    monkeypatch.setattr(failover, "_name_coordinator", lambda _: "new")
    state = site_state.SiteState(
        identity=mock.Mock(site=0),
        run=RunDirectory(tmp_path),
        options=mock.Mock(plugins={}, branch_from=None),
        progress=mock.Mock(),
        stack=mock.Mock(),
    )
    state.audit.find_consent.return_value = {}
    state.dialog.digest = "digest"
    return state


@pytest.mark.parametrize("is_rebuilt", [False, True])
def test_a_site_lists_all_trained_steps_and_stays_for_the_model(
    is_rebuilt, state, monkeypatch
):
    trained = [CheckpointId(step, "a") for step in range(1, MAX_SAVED_STEPS + 9)]
    received = CheckpointId(10**6, None)
    monkeypatch.setattr(failover, "read_checkpoint_ids", lambda _: [*trained, received])
    link = mock.Mock(receive=mock.Mock(side_effect=ConnectionError))
    with pytest.raises(ConnectionError):
        if is_rebuilt:
            failover.answer_inventory_request(state, link)
        failover.report_later_steps(state, make_offer(), link)
    link.send.assert_called_once_with(protocol.Inventory("run", 1, trained, {}))
    assert read_site_file(state.run.path).result is None
    assert state.options.ask_consent.called == is_rebuilt


@pytest.mark.parametrize(
    ("accepted", "former", "asks"),
    [("x", "old", True), ("x", "new", False), ("x", "", False), ("", "old", False)],
)
def test_another_coordinator_needs_consent_once(accepted, former, asks, state):
    state.file.accepted = accepted
    state.file.coordinator = former
    for _ in range(2):
        failover.check_coordinator(state, make_offer())
    assert state.options.ask_consent.call_count == asks
    assert state.file.coordinator == "new"
    assert (read_site_file(state.run.path).coordinator == "new") == asks


def test_a_consent_or_a_checkpoint_ties_a_directory_to_its_run(state):
    offer = make_offer(run="other")
    with pytest.raises(SetupError, match="another run"):
        failover.check_coordinator(state, offer)
    state.file.accepted = ""
    folder = CheckpointStore(state.run.checkpoints).save(2, {"x": np.ones(1)}, {})
    with pytest.raises(SetupError, match="another run"):
        failover.check_coordinator(state, offer)
    shutil.rmtree(folder)
    failover.check_coordinator(state, offer)


@pytest.mark.parametrize(
    ("digest", "fields", "keeps_plan", "result"),
    [
        ("digest", {}, True, RESULT),
        ("digest", {"asks_for_data": True}, False, RESULT),
        ("digest", {"restarts": 2}, False, None),
        ("other", {}, False, None),
    ],
)
def test_only_a_run_that_starts_anew_costs_the_checkpoints(
    digest, fields, keeps_plan, result, state
):
    offer = make_offer(**fields)
    state.dialog.digest = digest
    assert state.take_offer(offer, spec=None) == keeps_plan
    assert state.file.result == result
    # A kill must not leave the old checkpoints under the new number.
    stored = []
    for _ in range(2):
        state.prepare_checkpoints(lambda: stored.append(read_site_file(state.run.path)))
    assert [file.num_restarts for file in stored] == [1] * ("restarts" in fields)
    assert read_site_file(state.run.path).num_restarts == offer.restarts


@pytest.mark.parametrize(
    ("result", "has_trained", "num_pauses"),
    [(None, False, 30), (None, True, 30), (RESULT, False, 6), (RESULT, True, 0)],
)
def test_a_site_keeps_dialing_until_it_has_the_result(
    result, has_trained, num_pauses, state, monkeypatch
):
    pauses = []
    monkeypatch.setattr(join, "time", mock.Mock(sleep=pauses.append))
    monkeypatch.setattr(join, "write_presence", mock.Mock())
    state.file.result = result
    site = join._Site(state, spool=None)
    site._training = mock.Mock() if has_trained else None
    site._attend_once = mock.Mock(side_effect=[*[ConnectionError] * 30, RESULT])
    assert site.attend_until_finished() == RESULT
    assert len(pauses) == num_pauses
    # A restarted coordinator waits a minute for its sites.
    assert all(1 < seconds < 30 for seconds in pauses)


@pytest.mark.parametrize(
    ("saved", "history", "is_common", "fetches"),
    [
        ("a", "a", True, False),
        ("a", "a", False, True),
        ("b", "a", True, True),
        (None, None, True, True),
    ],
)
def test_a_replica_fetches_the_model_unless_it_has_that_very_one(
    saved, history, is_common, fetches
):
    models = mock.Mock(
        list_histories=lambda: [CheckpointId(2, saved)], has_model=lambda _: is_common
    )
    link = mock.Mock(receive=lambda: protocol.Model([]))
    finish = make_finish(RESULT | {"best_step": 2}, history)
    spec = mock.Mock(replica_layouts=[])
    assert final_model.obtain_model(link, finish, spec, models)[1] == fetches
    assert models.write_model.call_args_list == [mock.call(2, [], 4)] * fetches


@pytest.fixture
def duties():
    duties = object.__new__(SiteDuties)
    duties._spec = mock.Mock(num_steps=9, sites_agree=lambda step: False)
    duties._program = mock.Mock()
    duties._restored_step = None
    duties._progress = mock.Mock()
    duties._models = mock.Mock()
    duties.get_history = lambda: "b"
    return duties


def test_a_replica_deletes_undone_steps_just_before_its_next_save(duties):
    models = duties._models
    models.checkpoints.all_steps = lambda: [2, 3]
    duties.restore(Instruction(step=2))
    for step in (2, 4, 6):
        given = Instruction(step=step, saves=True, restores=step == 2, best_step=1)
        list(duties.report(state=None, instruction=given, mean=[]))
    calls = [name for name, *_ in models.mock_calls]
    assert calls[1:] == ["update_scheme", "checkpoints.discard_after", "save", "save"]
    models.checkpoints.discard_after.assert_called_once_with(2)
    assert models.checkpoints.best_step == 1


@pytest.mark.parametrize(
    ("step", "keep", "stop", "saved"),
    [
        (4, False, False, "own"),
        (4, True, False, "mean"),
        (4, False, True, "mean"),
        (9, False, False, "mean"),
    ],
)
def test_a_replica_saves_the_mean_only_if_that_may_be_the_result(
    step, keep, stop, saved, duties, monkeypatch
):
    monkeypatch.setattr(site_duties, "import_replica", lambda *_: "mean")
    duties._spec.session.scheme.train = mock.Mock(keep=keep, stop=stop)
    list(duties.report("own", Instruction(step=step, saves=True), mean=[1.0]))
    duties._models.save.assert_called_once_with(saved, "b", is_common=saved == "mean")


@pytest.mark.parametrize(("step", "restored"), [(0, [4]), (5, [])])
def test_a_replica_goes_on_with_its_latest_optimizer(
    step, restored, duties, monkeypatch
):
    monkeypatch.setattr(site_duties, "replace_arrays", lambda *_: mock.Mock(step=8))
    duties._spec.list_common = lambda step: ["step"]
    duties._spec.session.plan.exchanges = []
    duties._models.list_histories = lambda: [*parse_ids("2a 4a"), CheckpointId(6, None)]
    duties.import_state(mock.Mock(step=step), [np.array(8)])
    assert [x.args[0] for x in duties._models.restore.call_args_list] == restored


def test_a_catch_up_starts_only_from_the_very_state_that_is_named(monkeypatch):
    monkeypatch.setattr(catch_up, "RoundExpectations", mock.Mock())
    monkeypatch.setattr(catch_up, "replace_arrays", lambda state, _: state)
    spec = mock.Mock()
    spec.island.context.exchanges = [mock.Mock()]
    saved = mock.Mock(step=4)
    models = mock.Mock(list_histories=lambda: parse_ids("4a"), restore=lambda _: saved)
    idle = catch_up.IdleState(spec, models, batch={}, note=print)
    idle.hold(mock.Mock(step=4), "b")
    with pytest.raises(protocol.PolicyError, match="lacks"):
        idle.begin_catch_up(CheckpointId(4, "z"), "c")
    idle.begin_catch_up(CheckpointId(4, "a"), "c")
    assert idle.list_held() == parse_ids("4c")
    with pytest.raises(protocol.PolicyError, match="jump"):
        idle.take(5)
    assert idle.take(4) is saved
    assert not idle.list_held()


def test_only_the_first_signal_during_training_is_put_off():
    link = LeavingLink(mock.Mock(receive=lambda: Train(Instruction())), print)
    handler = mock.Mock()
    link.receive()
    link.send(protocol.SiteReady([], "", [], []))
    for count in (1, 1, 2):
        link._on_signal(handler, number=2, frame=None)
        assert handler.call_count == count
        link.receive()
