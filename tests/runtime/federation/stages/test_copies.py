"""Copies arrive whole or not at all, and only from and at those who may have them."""

import queue
from collections import deque
from types import SimpleNamespace
from unittest import mock

import jax
import numpy as np
import pytest

from diamond.dsl.vocabulary.queries.site_grid import SiteGrid
from diamond.runtime.actors.messages import DTYPES
from diamond.runtime.actors.rounds.protocol import Instruction, Train
from diamond.runtime.actors.rounds.state_transfer import find_private_names
from diamond.runtime.base.storage.steps_at_risk import StepRange
from diamond.runtime.core.checkpoints import CheckpointStore, leaves
from diamond.runtime.core.checkpoints.manifest import LeafRecord
from diamond.runtime.failures import SetupError
from diamond.runtime.federation.copies import (
    collector,
    packing,
    recut,
    send_window,
    sender,
    site_link,
    transfers,
)
from diamond.runtime.federation.copies import protocol as wire
from diamond.runtime.federation.copies.arrival import build_state
from diamond.runtime.federation.messages.checkpoint_id import CheckpointId
from diamond.runtime.federation.messages.protocol import Bye, PolicyError, SiteReady
from diamond.runtime.federation.messages.site_connection import SiteConnection
from diamond.runtime.federation.stages.saved_arrays import SavedArrays
from diamond.runtime.federation.state.accepted_losses import AcceptedLosses
from diamond.runtime.federation.state.record import FormerSettings, Record
from tests.helpers.islands import fp64 as fp64
from tests.helpers.stages import compile_stages, write_scheme
from tests.helpers.studies import PATIENCE, KilledError

ARRAYS = {
    "params/a": np.arange(7005).reshape(3, -1).astype(DTYPES["bfloat16"]),
    "optimizer/0/count": np.array(3, np.int32),
    "rules/site.0/anchor": np.ones(5, np.float32),
}
CONTENT = np.concatenate([x for a in ARRAYS.values() for x in packing.pack_array(a)])
SAVED = CheckpointId(2, "a")
STAGE = object.__new__(SavedArrays)
STAGE.trained = {name: (x.dtype.name, x.shape) for name, x in ARRAYS.items()}
STAGE._records = leaves.record_leaves(ARRAYS)


def test_an_exchange_that_has_changed_is_left_out_as_a_whole():
    momentum = LeafRecord("rules/site.0/momentum", "float32", (5,))
    assert STAGE.fit(STAGE._records) == []
    assert STAGE.fit((*STAGE._records, momentum)) == ["rules/site.0/anchor"]


def test_a_copy_fills_an_idle_link_with_a_short_queue():
    rate, round_trip, now, free_at = 1e6, 0.1, 0.0, 0.0
    window, acks, total, waits = (
        send_window.SendWindow(is_urgent=False),
        deque(),
        0,
        [],
    )
    while now < 30:
        while size := window.piece_bytes:
            window.note_sent(size, now, 0)
            free_at = max(free_at, now) + size / rate
            acks.append(free_at + round_trip)
            waits.append(free_at - now)
            total += size
        window.note_ack(now := acks.popleft(), 0)
    assert total > 0.4 * rate * now
    assert np.mean(waits) < 2 * send_window.COPY_DELAY_SECONDS


def test_a_busy_coordinator_on_a_fast_link_gets_few_large_pieces():
    window, now = send_window.SendWindow(is_urgent=False), 0.0

    def send(rate, pause):
        """Returns the size of a piece, whose ack also waits for a processor."""
        nonlocal now
        window.note_sent(size := window.piece_bytes, now, 0)
        now += pause + size / rate
        window.note_ack(now, 0)
        return size

    sizes = [send(1e8, pause) for pause in [0.003, 0.04, 0.06] * 50]
    assert np.mean(sizes) > 2**19 and max(sizes) <= wire.MAX_PIECE_BYTES
    # Once the link is thin, the pieces are soon small enough for it.
    sizes = [send(1e6, 0.003) for _ in range(5)]
    assert sizes[-1] / 1e6 < 10 * send_window.COPY_DELAY_SECONDS
    sizes = [send(1e6, 0.003) for _ in range(40)]
    assert sizes[-1] / 1e6 < 2 * send_window.COPY_DELAY_SECONDS


@pytest.mark.parametrize(
    ("pause", "max_slowdown"), [(0, 0.021), (1, 0.018), (10, 0.005)]
)
def test_a_copy_takes_from_the_steps_only_what_their_pauses_lack(pause, max_slowdown):
    """This is the upload of a middle stage of 70B, at 20 Mbit/s."""
    rate = 2.5e6
    message_bytes = 9e6
    window = send_window.SendWindow(is_urgent=False)
    acks = deque()
    now = free_at = copied = 0
    for index in range(10 * 32):
        # Within a step, the next message is ready before the link is free.
        due = free_at + (pause if index % 32 == 0 else -2)
        step_bytes = (1000 + index) * message_bytes
        while True:
            while size := window.piece_bytes:
                window.note_sent(size, now, step_bytes)
                free_at = max(free_at, now) + size / rate
                acks.append(free_at + 0.06)
                copied += size
            if acks[0] > due:
                break
            window.note_ack(now := acks.popleft(), step_bytes)
        now = due
        free_at = max(free_at, now) + message_bytes / rate
    alone = 10 * (pause + 32 * message_bytes / rate)
    assert free_at / alone - 1 < max_slowdown
    assert copied / rate / alone > max(0.019, 0.6 * 10 * pause / alone)


def test_a_copy_gets_its_share_of_a_full_link():
    window = send_window.SendWindow(is_urgent=False)
    window.note_sent(window.piece_bytes, 0.0, 0)
    window.note_ack(10.0, 10**7)
    assert wire.PIECES_IN_FLIGHT * window.piece_bytes == send_window.COPY_SHARE * 10**7


@pytest.mark.parametrize(
    ("first", "second", "step_bytes", "is_urgent", "rest"),
    [
        (0.12, 0.18, 1500, False, 3.0),
        (0.12, 60.0, 1500, False, send_window.MAX_REST_SECONDS),
        (0.12, 0.13, 1500, False, 0),  # The piece was in time.
        (0.12, 0.18, 0, False, 0),  # It has hindered no step.
        (0.12, 0.18, 10**6, False, 0),  # It was within its share.
        (0.01, 0.18, 1500, False, 0),  # The link is fast, and a processor was busy.
        (1.0, 2.0, 1500, True, 0),
    ],
)
def test_a_copy_rests_if_its_least_piece_hinders_the_steps(
    first, second, step_bytes, is_urgent, rest
):
    window = send_window.SendWindow(is_urgent)
    window.note_sent(window.piece_bytes, -first, 0)
    window.note_ack(0.0, 0)
    window.note_sent(window.piece_bytes, 0.0, 0)
    window.note_ack(second, step_bytes)
    assert max(window.rests_until - second, 0) == pytest.approx(rest)


class Site:
    """A `CopyLink` whose coordinator is the test."""

    def __init__(self, folder, monkeypatch, may_copy=True):
        monkeypatch.setattr(site_link, "SavedArrays", lambda *_: STAGE)
        monkeypatch.setattr(site_link, "build_state", lambda *x: dict(x[-1]))
        self.sent = queue.Queue()
        self.metered = mock.Mock(send=self.sent.put)
        self.store = mock.Mock(checkpoints=CheckpointStore(folder), list_histories=list)
        self.store.run.path = folder
        study = mock.Mock(
            grid=SiteGrid(num_replicas=2, num_stages=2),
            meta={},
            job=SimpleNamespace(store=self.store),
        )
        self.link = site_link.CopyLink(
            self.metered,
            metered=self.metered,
            spec=study,
            site=1,
            store=self.store,
            may_copy=may_copy,
            note=print,
        )
        self.link.send(SiteReady([], "", [], []))
        self.sent.get()

    def hear(self, *messages):
        left = [x for x in messages if not self.link._take(x)]
        self.metered.receive.side_effect = [*left, Bye()]
        while not isinstance(self.link.receive(), Bye):
            pass


def offer(content=CONTENT, lacks=()):
    pieces = (wire.CheckpointPiece(7, [x]) for x in np.array_split(content, 3))
    return wire.OfferCheckpoint(7, *SAVED, [*lacks], 0, None, "f"), *pieces


@pytest.mark.parametrize("position", [0, 14011, -33, -1])
def test_a_site_saves_no_damaged_transfer(position, tmp_path, monkeypatch):
    site, damaged = Site(tmp_path, monkeypatch), CONTENT.copy()
    damaged[position] ^= 1
    site.hear(*offer(damaged))
    assert site.sent.queue[-1] == wire.Cancel(7) and not site.store.adopt.called
    site.hear(*offer())
    np.testing.assert_equal(site.store.adopt.call_args.args[0], ARRAYS)


@pytest.mark.parametrize(
    "messages",
    [
        (Train(Instruction()), *offer()),
        offer()[1:],
        offer(lacks=["params/a"]),
        offer(np.tile(CONTENT, 2)),
        [wire.RequestCheckpoint(7, *SAVED, wire.MODEL, False, 0)],
    ],
    ids=["in training", "unannounced", "in part", "too long", "an early model"],
)
def test_a_site_refuses(messages, tmp_path, monkeypatch):
    site = Site(tmp_path, monkeypatch)
    with pytest.raises(PolicyError):
        site.hear(*messages)
    assert not site.store.adopt.called


@pytest.mark.parametrize("fault", [None, "consent", "history", "damage"])
def test_a_site_sends_an_intact_step_even_if_it_is_deleted(
    fault, tmp_path, monkeypatch
):
    monkeypatch.setattr(sender, "BLOCK_BYTES", 9001)
    site = Site(tmp_path, monkeypatch, may_copy=fault != "consent")
    meta = {"history": "b" if fault == "history" else "a"}
    folder = site.store.checkpoints.save(2, ARRAYS, meta)
    if fault == "damage":
        next(folder.rglob("_METADATA")).write_text("{}")
    with site.link.serving():
        site.hear(wire.RequestCheckpoint(7, *SAVED, wire.COPY, False, 5))
        answer, content = site.sent.get(timeout=PATIENCE), b""
        if fault:
            assert answer == wire.Cancel(7, lacks_consent=fault == "consent")
            return
        site.store.checkpoints.discard(2)
        while len(content) < CONTENT.size - 5:
            content += site.sent.get(timeout=PATIENCE).arrays[0].tobytes()
            site.hear(wire.Ack(7))
    logged = [x.args[1].tobytes() for x in site.metered.log_block.call_args_list]
    assert content == CONTENT[5:].tobytes() == b"".join(logged)
    site = Site(tmp_path, monkeypatch)  # The copy goes on after a restart.
    with site.link.serving():
        site.hear(wire.RequestCheckpoint(8, *SAVED, wire.LAST_COPY, False, 99))
        assert site.sent.get(timeout=PATIENCE) == wire.AnnounceCheckpoint(
            8, [], 0, answer.fingerprint
        )


class FakeCoordinator:
    """A `CopyCollector` of two teams, of which only the second has the checkpoint."""

    def __init__(self, folder, monkeypatch, problem=None, copy_every=0):
        self.copy_store = mock.Mock(
            stages=[STAGE] * 2, copies=[], num_bytes=1, model_steps=()
        )
        self.copy_store.checkpoints.list_metadata.return_value = []
        self.copy_store.explain_lack_of_room.return_value = problem
        monkeypatch.setattr(collector, "CopyStore", lambda *_: self.copy_store)
        self.connections = [
            SiteConnection(x, x, saved=[CheckpointId(2, "ba"[x // 2])])
            for x in range(4)
        ]
        self.sent, self.notes = [[] for _ in self.connections], []
        gateway = mock.Mock(
            record=Record(saved=[SAVED]),
            run_dir=folder,
            connections=dict(enumerate(self.connections)),
            list_ready=lambda: [x for x in self.connections if not x.dropped_for],
            send=lambda connection, message: self.sent[connection.site].append(message),
            drop=lambda connection, reason: setattr(connection, "dropped_for", reason),
            note=self.notes.append,
        )
        gateway.server.get_absence.return_value = 0.0
        study = SimpleNamespace(num_stages=2, num_steps=9, readers=[0], meta={})
        study.grid = SiteGrid(num_replicas=2, num_stages=2)
        study.session, self.record = mock.Mock(), gateway.record
        self.collector = collector.CopyCollector(
            study, gateway, choose_best=min, copy_every=copy_every
        )
        self.collector.tick()

    def upload(self, site, token, content=CONTENT, lacks=(), fingerprint="f"):
        packed = wire.AnnounceCheckpoint(token, [*lacks], 0, fingerprint)
        for x in (packed, wire.CheckpointPiece(token, [content])):
            self.collector.receive(self.connections[site], x)
        self.collector.tick()


@pytest.mark.parametrize("fault", [None, "stale", "long", "partial", "void"])
def test_a_copy_is_made_only_of_what_was_asked_for(fault, tmp_path, monkeypatch):
    coordinator = FakeCoordinator(tmp_path, monkeypatch)
    [], [], [first], [second] = coordinator.sent
    coordinator.upload(2, first.token)
    coordinator.collector.discard_after(1 if fault == "void" else 2)
    rest = {
        "long": [np.tile(CONTENT, 2)],
        "partial": [CONTENT[:-52], ["rules/site.0/anchor"]],
    }
    coordinator.upload(1 if fault == "stale" else 3, second.token, *rest.get(fault, ()))
    coordinator.collector.close()
    assert coordinator.copy_store.write.called == (fault is None)


@pytest.mark.parametrize(
    ("seconds", "purpose", "error", "is_asked"),
    [
        (59, wire.COPY, None, False),
        (60, wire.COPY, None, True),
        (0, wire.LAST_COPY, None, True),
        (0, wire.COPY, OSError("full"), True),
    ],
)
def test_a_stored_copy_puts_off_the_next_except_at_a_stop(
    seconds, purpose, error, is_asked, tmp_path, monkeypatch
):
    monkeypatch.setattr(collector, "time", clock := mock.Mock(monotonic=lambda: 0))
    coordinator = FakeCoordinator(tmp_path, monkeypatch, copy_every=60)
    coordinator.copy_store.write.side_effect = error
    for site in (2, 3):
        coordinator.upload(site, coordinator.sent[site][0].token)
    coordinator.collector.close()
    coordinator.record.saved = coordinator.connections[
        0
    ].saved = coordinator.connections[1].saved = [CheckpointId(4, "a")]
    clock.monotonic = lambda: seconds
    coordinator.collector.tick(purpose)
    assert bool(coordinator.sent[0]) == is_asked


def test_an_error_after_the_last_copy_is_stored_does_not_disown_it(
    tmp_path, monkeypatch
):
    coordinator = FakeCoordinator(tmp_path, monkeypatch)

    def fail_in_rotation(*arguments, **options):
        coordinator.copy_store.copies = [SAVED]
        raise OSError("an old copy cannot be deleted")

    coordinator.copy_store.write.side_effect = fail_in_rotation
    coordinator.collector._is_last = True
    for site in (2, 3):
        coordinator.upload(site, coordinator.sent[site][0].token)
    coordinator.collector.close()
    assert coordinator.copy_store.write.call_count == 1
    assert coordinator.notes[-1] == "the last step, 2, is copied here"
    assert coordinator.collector.list_copies() == [SAVED]


@pytest.mark.parametrize(("changed_at", "is_asked"), [(3, True), (4, False)])
def test_no_step_from_before_a_change_is_copied(
    changed_at, is_asked, tmp_path, monkeypatch
):
    coordinator = FakeCoordinator(tmp_path, monkeypatch)
    coordinator.collector.discard_after(0)
    coordinator.collector.close()
    coordinator.record.former = [FormerSettings(changed_at, {})]
    coordinator.record.saved = coordinator.connections[
        0
    ].saved = coordinator.connections[1].saved = [CheckpointId(4, "a")]
    coordinator.collector.tick()
    assert bool(coordinator.sent[0]) == is_asked


def test_a_site_that_was_not_asked_can_send_no_transfer():
    with pytest.raises(ValueError, match="out of turn"):
        SiteConnection(0, 0).owed.check({"kind": "parcel piece"}, [("uint8", (1,))])
    with pytest.raises(ValueError, match="other arrays"):
        transfers._check_arrays({"kind": "parcel piece"}, [("uint8", (2**30,))])


def test_a_waiting_site_goes_before_the_copy(tmp_path, monkeypatch):
    coordinator = FakeCoordinator(tmp_path, monkeypatch)
    assert coordinator.collector.supply(coordinator.connections[1], SAVED)
    copy, stage = coordinator.sent[3]
    for request in (copy, stage):
        coordinator.upload(3, request.token, CONTENT[:9])
    assert coordinator.sent[3][2:] == [wire.Ack(stage.token)]
    # The first bytes go on before the others have come.
    assert coordinator.collector.supply(coordinator.connections[1], SAVED)
    coordinator.collector.receive(
        coordinator.connections[1],
        wire.AcceptCheckpoint(coordinator.sent[1][0].token, 0),
    )
    assert coordinator.collector.supply(coordinator.connections[1], SAVED)
    assert [x.num_bytes for x in coordinator.sent[1]] == [0, 9]
    coordinator.connections[3].dropped_for = "was revoked"
    assert not coordinator.collector.supply(coordinator.connections[1], SAVED)


def relay(coordinator, site, stop=None, fingerprint="f"):
    """Lets site 3 supply site 1, and returns the number of bytes on each link."""
    uploaded = downloaded = 0
    positions = {}
    for _ in range(100):
        assert coordinator.collector.supply(coordinator.connections[1], SAVED)
        while coordinator.sent[3]:
            match coordinator.sent[3].pop(0):
                case wire.RequestCheckpoint(token, purpose=wire.STAGE, start=start):
                    positions[token] = start
                    packed = wire.AnnounceCheckpoint(token, [], 0, fingerprint)
                    coordinator.collector.receive(coordinator.connections[3], packed)
                case wire.Cancel(token):
                    del positions[token]
        for token, start in positions.items():
            if (piece := CONTENT[:stop][start : start + 501]).size:
                coordinator.collector.receive(
                    coordinator.connections[3], wire.CheckpointPiece(token, [piece])
                )
                positions[token] += piece.size
                uploaded += piece.size
        while coordinator.sent[1]:
            downloaded += coordinator.sent[1][0].num_bytes
            site.hear(coordinator.sent[1].pop(0))
        while not site.sent.empty():
            coordinator.collector.receive(coordinator.connections[1], site.sent.get())
    assert not any(connection.dropped_for for connection in coordinator.connections)
    return uploaded, downloaded


@pytest.mark.parametrize(
    ("fault", "num_bytes"),
    [
        (None, CONTENT.size - 9001),
        ("damaged", 2 * CONTENT.size - 9001),
        ("too long", CONTENT.size),
        ("stale", CONTENT.size),
    ],
)
def test_a_download_goes_on_after_a_restart(fault, num_bytes, tmp_path, monkeypatch):
    relay(
        FakeCoordinator(tmp_path, monkeypatch),
        Site(tmp_path, monkeypatch),
        stop=9001,
        fingerprint="other" if fault == "stale" else "f",
    )
    [file] = tmp_path.glob("sites/arriving/*")
    if fault:
        file.write_bytes(bytes(CONTENT.size + 1 if fault == "too long" else 9001))
    site = Site(tmp_path, monkeypatch)
    uploaded, downloaded = relay(FakeCoordinator(tmp_path, monkeypatch), site)
    assert downloaded == num_bytes
    # Three pieces leave the supplying site before it is told where to go on.
    assert uploaded <= num_bytes + 3 * 501
    np.testing.assert_equal(site.store.adopt.call_args.args[0], ARRAYS)
    assert not [*tmp_path.glob("sites/arriving/*")]


def test_a_whole_download_outlasts_a_kill_while_it_is_saved(tmp_path, monkeypatch):
    site = Site(tmp_path, monkeypatch)
    site.store.adopt.side_effect = KilledError
    with pytest.raises(KilledError):
        site.hear(*offer())
    coordinator = FakeCoordinator(tmp_path, monkeypatch)
    _, downloaded = relay(coordinator, Site(tmp_path, monkeypatch))
    assert downloaded == 0
    assert SAVED in coordinator.connections[1].saved


def test_a_start_deletes_a_download_that_is_no_longer_needed(tmp_path, monkeypatch):
    Site(tmp_path, monkeypatch).hear(*offer()[:2])
    [file] = tmp_path.glob("sites/arriving/*")
    Site(tmp_path, monkeypatch).hear(Train(Instruction()))
    assert not file.exists()


def test_checkpoints_of_one_name_have_their_own_fingerprints(tmp_path):
    fingerprints = {
        packing.fingerprint_checkpoint(
            CheckpointStore(tmp_path).save(2, {"x": values}, {"history": "a"})
        )
        for values in (np.zeros(3), np.ones(3))
    }
    assert len(fingerprints) == 2


def test_a_full_disk_costs_only_the_copies(tmp_path, monkeypatch):
    coordinator = FakeCoordinator(tmp_path, monkeypatch, problem="too little space")
    assert not any(coordinator.sent)
    assert ["final model" in x for x in coordinator.notes] == [True, False]


@pytest.mark.parametrize(("start", "num_kept"), [(2, 9), (1, 0)])
def test_a_copy_goes_on_after_a_restart(start, num_kept, tmp_path, monkeypatch):
    coordinator = FakeCoordinator(tmp_path, monkeypatch)
    coordinator.upload(3, coordinator.sent[3][0].token, CONTENT[:9])
    coordinator.connections[2].dropped_for = "was stopped"
    coordinator.collector.tick()
    coordinator.collector.discard_after(start)
    coordinator.collector.close()
    assert FakeCoordinator(tmp_path, monkeypatch).sent[3][0].start == num_kept


def test_another_cut_discards_no_step_unasked(tmp_path, monkeypatch):
    copy_store = mock.Mock(copies=[SAVED, CheckpointId(4, "a")], verify=SAVED.__eq__)
    monkeypatch.setattr(recut, "CopyStore", lambda _: copy_store)
    old, new = ({"fields": {"blocks of the stages": x}} for x in ("1, 2", "2, 1"))
    copy_store.checkpoints.all_steps.return_value = [2]
    study = mock.Mock(meta=new)
    record = Record(
        meta=old,
        saved=[CheckpointId(1, "a"), CheckpointId(5, "a")],
        archived=[CheckpointId(3, "a")],
    )
    with pytest.raises(SetupError, match=r"3 steps after step 2.*step 1.*archived .3"):
        recut.plan_recut(study, record, AcceptedLosses(tmp_path), print)
    with pytest.raises(SetupError, match="--give-up 1-5"):
        accepted = AcceptedLosses(tmp_path, [StepRange(3, 5)])
        recut.plan_recut(study, record, accepted, print)
    accepted = AcceptedLosses(tmp_path, [StepRange(1, 5)])
    recut.plan_recut(study, record, accepted, print)
    assert record.saved == [SAVED]


@pytest.mark.slow
@pytest.mark.usefixtures("fp64")
def test_only_the_same_replica_keeps_its_residuals(tmp_path):
    more = "replicas over site { compression = topk(density = 0.1) }"
    text = write_scheme(tmp_path, mesh="site = 2; stage = 2", more=more)
    program = compile_stages(text, tmp_path)[1][0].island.program
    state = program.init(jax.random.key(0))
    private, arrays = find_private_names(state, "site"), leaves.to_arrays(state)
    ones = {n: np.ones(x.shape, x.dtype) for n, x in arrays.items() if n != "step"}
    assert private & ones.keys()
    for replica, expected in enumerate([set(), private & ones.keys()]):
        built = leaves.to_arrays(
            build_state(program, replica, offer()[0], ones.items())
        )
        assert {name for name, x in built.items() if not np.any(x)} == expected
