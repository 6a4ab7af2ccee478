"""Which checkpoint a pipeline starts from, copies and keeps, in rare states."""

from unittest import mock

import numpy as np
import pytest

from diamond.dsl.vocabulary.queries.site_grid import SiteGrid
from diamond.runtime.core.checkpoints import CheckpointStore
from diamond.runtime.failures import SetupError
from diamond.runtime.federation.coordinator.stages.checkpoints import (
    PendingSave,
    Saver,
    StageCheckpoints,
    choose_start,
)
from diamond.runtime.federation.copies import (
    collector,
    packing,
    recut,
    store,
    transfers,
)
from diamond.runtime.federation.copies import protocol as wire
from diamond.runtime.federation.copies.arrival import open_download
from diamond.runtime.federation.copies.partial_copy import PartialCopy
from diamond.runtime.federation.messages.checkpoint_id import CheckpointId
from diamond.runtime.federation.messages.expectations import MAX_SAVED_STEPS
from diamond.runtime.federation.messages.site_connection import SiteConnection
from diamond.runtime.federation.network.spool import Spool
from diamond.runtime.federation.state.accepted_losses import AcceptedLosses
from diamond.runtime.federation.state.record import Record
from tests.helpers.checkpoint_ids import parse_ids
from tests.runtime.federation.stages.test_best_step import open_watch
from tests.runtime.federation.stages.test_copies import (
    CONTENT,
    SAVED,
    STAGE,
    FakeCoordinator,
    offer,
)

AWAY = None


@pytest.mark.parametrize(
    ("held", "copied", "start", "awaited"),
    [
        (["6a", "", "", "6a"], "2a", "6a", []),
        (["6a", "6a", AWAY, AWAY], "2a", "6a", []),
        (["6a", "", AWAY, AWAY], "2a", "6a", [3]),
        (["", "", AWAY, AWAY], "2a", "6a", [2, 3]),
        (["", "", "", AWAY], "2a", "2a", []),  # Site 3 could not make up for stage 0.
        (["4a 6a", "4a 6b", "", ""], "2a", "4a", []),
        (["6a", "6a", "", ""], "6b", "6a", []),
        (["", AWAY, AWAY, AWAY], "2a 6a", "6a", []),
        (["4a", "4a", "", ""], "2a 5a", "5a", []),
        (["6a", "4a", "", ""], "", "", []),
    ],
)
def test_a_start_waits_only_for_sites_that_can_help(held, copied, start, awaited):
    held = {site: parse_ids(x) for site, x in enumerate(held) if x is not AWAY}
    choice = choose_start(parse_ids("4a 6a"), parse_ids(copied), held, [[0, 2], [1, 3]])
    assert choice == (max(parse_ids(start), default=None), awaited)


@pytest.mark.parametrize(
    ("reports", "first_saves", "ended"),
    [
        (["2a 4a", "2a 4a"], {0: 0, 1: 0, 2: 5}, {2: True, 4: True}),
        (["2a 4a", "2a 4a"], {0: 0, 1: 0, 2: 4}, {2: True}),
        (["2a 4a", "2b 4a"], {0: 0, 1: 0}, {}),  # No save overtakes an earlier one.
        (["", "2a", "2a"], {1: 0, 2: 0}, {2: False}),
        (["2a", ""], {}, {}),  # A site that rolls back may still report it.
        (["2a", "2a"], {}, {2: True}),
    ],
)
def test_a_save_of_a_quorum_ends_once_no_site_owes_it(reports, first_saves, ended):
    spec = mock.Mock(num_stages=2, grid=SiteGrid(num_replicas=2, num_stages=2))
    checkpoints = StageCheckpoints(spec, mock.Mock(record=Record()))
    for checkpoint in parse_ids("4a 2a"):
        checkpoints.pending[checkpoint.step] = PendingSave(
            checkpoint, is_restored=False
        )
    for site, reported in enumerate(reports):
        for checkpoint in parse_ids(reported):
            checkpoints.note_saved(SiteConnection(site, site), checkpoint, seconds=1.0)
    saves = checkpoints.pop_ended([Saver(*item) for item in first_saves.items()])
    assert {save.checkpoint.step: is_whole for save, is_whole in saves} == ended
    checkpoints.start_from(None, step=0)
    assert not checkpoints.pending


@pytest.mark.parametrize(
    ("saved", "is_lost"),
    [
        (parse_ids("2b"), True),
        ([CheckpointId(2, None)], False),  # This is a final model.
        ([CheckpointId(6 + x, "a") for x in range(MAX_SAVED_STEPS)], False),
    ],
)
def test_the_best_step_is_lost_only_if_the_sites_surely_lack_it(
    saved, is_lost, tmp_path
):
    watch, _ = open_watch(tmp_path, [2, 6])
    watch._gateway.server.list_sites.return_value = {0, 1, 2}  # Site 3 is revoked.
    watch.note_ready(SiteConnection(1, 1, saved=saved))
    for step in (1, 6):
        watch.note_saved(1, step)
    assert watch.list_remaining_steps() == ([6] if is_lost else [2, 6])
    watch.recall_copies(parse_ids("4a"))
    assert watch.list_remaining_steps() == ([4, 6] if is_lost else [2, 6])
    assert watch._gateway.save_record.called == is_lost


def test_a_copy_from_beyond_a_rollback_is_not_recalled_as_the_best(tmp_path):
    watch, _ = open_watch(tmp_path, [1])
    watch.recall_copies(parse_ids("2a"))
    assert watch.list_remaining_steps() == [1]


@pytest.fixture
def coordinator(tmp_path, monkeypatch):
    """Has just asked the sites 2 and 3 for a copy of step 2."""
    return FakeCoordinator(tmp_path, monkeypatch)


def list_requests(coordinator, site):
    return [x for x in coordinator.sent[site] if isinstance(x, wire.RequestCheckpoint)]


def complete_copy(coordinator):
    for site in (2, 3):
        coordinator.upload(site, list_requests(coordinator, site)[-1].token)
    coordinator.collector.close()


def save_at_first_team(coordinator, text):
    coordinator.record.saved = parse_ids(text)
    for connection in coordinator.connections[:2]:
        connection.saved = parse_ids(text)


@pytest.mark.parametrize(("copies", "kept"), [("1a", 1), ("3a", 2)])
def test_the_best_copy_stays_until_a_better_one_is_here(copies, kept, coordinator):
    coordinator.copy_store.copies = parse_ids(copies)
    coordinator.record.saved = parse_ids("0a 2a")  # Here, a lower step is a better one.
    complete_copy(coordinator)
    assert coordinator.copy_store.checkpoints.best_step == kept


@pytest.mark.parametrize(
    ("saved", "copies", "models", "asked"),
    [
        ("1a 4a 6a", "2a", [], [1]),  # The newest has just had its turn.
        ("1a 4a 6a", "2a 4a", [], [6]),
        ("1a 4a 6a", "2a", [1], [6]),
        ("4a 6a", "6a", [], []),
        ("4a 6a", "6b", [], [6]),
        ("6a 9a", "2a", [], []),  # The final model follows anyway.
    ],
)
def test_the_next_copy_is_the_newest_or_the_best(
    saved, copies, models, asked, coordinator
):
    complete_copy(coordinator)
    coordinator.copy_store.copies = parse_ids(copies)
    coordinator.copy_store.model_steps = models
    save_at_first_team(coordinator, saved)
    coordinator.collector.tick()
    assert [request.step for request in list_requests(coordinator, 1)] == asked


def test_a_broken_copy_waits_for_its_team_until_the_others_have_saved(coordinator):
    save_at_first_team(coordinator, "4a")
    coordinator.connections[3].dropped_for = "was stopped"
    coordinator.collector.tick()
    assert isinstance(coordinator.sent[2][-1], wire.Cancel)
    assert not coordinator.sent[1]
    save_at_first_team(coordinator, "6a")
    coordinator.collector.tick()
    assert [(x.step, x.start) for x in list_requests(coordinator, 1)] == [(6, 0)]


def test_no_bytes_of_one_copy_go_into_another(coordinator, tmp_path):
    coordinator.upload(3, coordinator.sent[3][0].token, CONTENT[:9])
    assert PartialCopy(tmp_path, cut=["", "1"]).checkpoint == SAVED
    assert PartialCopy(tmp_path, cut=["", "2"]).checkpoint is None
    coordinator.connections[3].dropped_for = "was stopped"
    coordinator.collector.tick()
    save_at_first_team(coordinator, "4a")
    coordinator.collector.tick()
    assert [request.start for request in list_requests(coordinator, 1)] == [0]


@pytest.mark.parametrize("lacks_consent", [False, True])
def test_a_site_that_declines_is_not_asked_for_the_same_again(
    lacks_consent, coordinator
):
    cancel = wire.Cancel(coordinator.sent[3][0].token, lacks_consent=lacks_consent)
    coordinator.collector.receive(coordinator.connections[3], cancel)
    coordinator.collector.tick()
    coordinator.record.saved = coordinator.connections[
        2
    ].saved = coordinator.connections[3].saved = parse_ids("4a")
    coordinator.collector.tick()
    assert [x.step for x in list_requests(coordinator, 3)] == (
        [2] if lacks_consent else [2, 4]
    )


def test_a_copy_that_cannot_be_stored_is_not_repeated(coordinator):
    coordinator.copy_store.write.side_effect = OSError("full")
    complete_copy(coordinator)
    coordinator.collector.tick()
    assert len(list_requests(coordinator, 3)) == 1


@pytest.mark.parametrize(
    ("copies", "start", "left", "deletes"),
    [("1a 3a", 3, "1a 3a", False), ("1a 3a", 2, "1a", True), ("1a", 1, "1a", True)],
)
def test_a_rollback_voids_later_copies_and_one_under_way(
    copies, start, left, deletes, coordinator
):
    coordinator.copy_store.copies = parse_ids(copies)
    coordinator.collector.discard_after(start)
    assert coordinator.collector.list_copies() == parse_ids(left)
    coordinator.collector.close()
    assert (
        coordinator.copy_store.discard_after.call_args_list
        == [mock.call(start)] * deletes
    )


def test_a_silent_site_is_no_source(coordinator):
    coordinator.collector._gateway.server.get_absence = lambda number: float(
        number == 3
    )
    assert coordinator.collector.supply(coordinator.connections[0], SAVED)
    assert not coordinator.collector.supply(coordinator.connections[1], SAVED)


def test_a_download_is_given_up_only_once_it_is_unwanted(coordinator, monkeypatch):
    clock = mock.Mock(monotonic=lambda: 1000)
    monkeypatch.setattr(collector, "time", clock)
    coordinator.collector.supply(coordinator.connections[1], SAVED)
    cancel = wire.Cancel(coordinator.sent[3][-1].token)
    coordinator.collector.tick()
    assert cancel not in coordinator.sent[3]
    clock.monotonic = lambda: 1001 + collector.UNWANTED_SECONDS
    coordinator.collector.tick()
    assert cancel in coordinator.sent[3]


def test_only_a_whole_upload_serves_a_second_site(coordinator):
    coordinator.collector.supply(coordinator.connections[1], SAVED)
    coordinator.upload(3, coordinator.sent[3][-1].token, CONTENT[:9])
    coordinator.collector.supply(coordinator.connections[1], SAVED)
    accept = wire.AcceptCheckpoint(coordinator.sent[1][0].token, 500)
    coordinator.collector.receive(coordinator.connections[1], accept)
    coordinator.collector.supply(coordinator.connections[1], SAVED)
    coordinator.collector.supply(SiteConnection(9, 1, saved=[]), SAVED)
    assert [request.start for request in list_requests(coordinator, 3)[1:]] == [
        0,
        500,
        0,
    ]


@pytest.fixture
def download(tmp_path):
    """Has offered nine bytes."""
    file = packing.PackedFile(tmp_path)
    file.append(CONTENT[:9])
    source = transfers.Source(file, size=9, fingerprint="f")
    gateway = mock.Mock(record=Record())
    download = transfers.Download(gateway, SiteConnection(0, 0), SAVED, source)
    download.advance()
    return download


@pytest.mark.parametrize("start", [0, 4])
def test_damage_is_blamed_on_the_source_only_if_that_has_sent_all(start, download):
    download.receive(wire.AcceptCheckpoint(download.token, start))
    download.advance()
    download.receive(wire.Cancel(download.token))
    assert download.source.has_failed == (start == 0)
    assert download.must_restart == (start > 0)


def test_a_download_is_not_completed_from_other_bytes_or_by_a_claim(download):
    assert not download.owns(download.connection, wire.Ack(download.token + 1))
    with pytest.raises(ValueError, match="claimed more"):
        download.receive(wire.AcceptCheckpoint(download.token, 10))
    download.receive(wire.AcceptCheckpoint(download.token, 4))
    download.source.fingerprint = "other"
    download.advance()
    assert download.must_restart
    for message in (wire.Stored(download.token, []), wire.Ack(download.token)):
        with pytest.raises(ValueError, match="out of turn"):
            download.receive(message)


@pytest.mark.parametrize(
    "change",
    [{}, {"stage": 1}, {"cut": ["2, 1"]}, {"layouts": {"x": ("uint8", (99,))}}],
)
def test_a_site_continues_only_the_very_same_download(change, tmp_path):
    announcement, *_ = offer()
    same = {"stage": 0, "cut": ["1, 2"], "layouts": STAGE.trained}
    piece = wire.CheckpointPiece(announcement.token, [CONTENT[:9]])
    open_download(Spool(tmp_path), announcement, **same).add(piece)
    again = open_download(Spool(tmp_path), announcement, **same | change)
    assert again.offset == (0 if change else 9)


@pytest.mark.parametrize("name", ["params/a", "average/a", "variables/a"])
def test_weights_that_are_not_finite_are_refused_despite_their_digest(name, tmp_path):
    file = packing.PackedFile(tmp_path)
    for octets in [*packing.pack_array(np.array([1.0, np.inf]))] * 2:
        file.append(octets)
    layouts = dict.fromkeys(["optimizer/best", name], ("float64", (2,)))
    with pytest.raises(packing.DamagedTransferError, match=name):
        list(packing.CheckpointReceiver(file, layouts).unpack())


def test_a_rollback_deletes_later_copies_but_no_final_model(tmp_path):
    copies = object.__new__(store.CopyStore)
    copies.checkpoints = CheckpointStore(tmp_path)
    copies.checkpoints.best_step = 2
    copies._last = CheckpointStore(tmp_path / "last")
    copies.model_steps = {4}
    for step, key in [(2, "history"), (4, store.MODEL_HISTORY), (6, "history")]:
        copies.checkpoints.save(step, {"x": np.ones(1)}, {key: "a"})
    copies._refresh()
    copies.discard_after(2)
    assert (copies.copies, copies.checkpoints.all_steps()) == ([SAVED], (2, 4))
    assert [copies.verify(x) for x in parse_ids("2a 2b")] == [True, False]
    assert [copies.has_model(x) for x in parse_ids("4a 4b 2a")] == [True, False, False]
    next(copies.checkpoints.path(4).rglob("_METADATA")).write_text("{}")
    assert not copies.has_model(CheckpointId(4, "a"))


@pytest.mark.parametrize(
    ("copies", "keeps_best", "problem", "saved"),
    [
        ("2a 4a 5a", True, None, "2a 4a 5a"),
        ("5a", False, None, "5a"),
        ("4a 5a", True, "lacks step 2", "4a 5a"),
        ("2a 4a", True, "lacks the 1 step after", "2a 4a"),
        ("2a 4a 5a", True, "up to step 6", "2a 4a 5a"),
    ],
)
def test_a_new_cut_needs_consent_only_for_a_loss(
    copies, keeps_best, problem, saved, tmp_path, monkeypatch
):
    copy_store = mock.Mock(copies=parse_ids(copies))
    copy_store.checkpoints.all_steps.return_value = [x.step for x in copy_store.copies]
    monkeypatch.setattr(recut, "CopyStore", lambda _: copy_store)
    spec = mock.Mock(meta={"fields": {"blocks of the stages": "2, 1"}})
    spec.session.scheme.train.keep = keeps_best
    record = Record(
        meta={"fields": {"blocks of the stages": "1, 2"}}, saved=parse_ids("2a 4a 5a")
    )
    record.ordered_step = 6 if problem == "up to step 6" else 0
    (tmp_path / "sites").mkdir()

    def serve(may_change, refusal=None):
        monkeypatch.setattr(recut, "plan_served_start", mock.Mock(side_effect=refusal))
        accepted = AcceptedLosses(tmp_path, may_change=may_change)
        recut.plan_recut(spec, record, accepted, note=print)

    # `--change` accepts the loss only after a command without it has shown that.
    for may_change in (True, True, False) if problem else ():
        with pytest.raises(SetupError, match=problem):
            serve(may_change)
    if problem:
        with pytest.raises(SetupError, match=problem):
            serve(may_change=True, refusal=SetupError("the rate has changed"))
    serve(may_change=bool(problem))
    assert record.saved == parse_ids(saved)
