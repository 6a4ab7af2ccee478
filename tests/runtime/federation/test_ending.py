"""For whom a finished run waits, and where its model comes from, in virtual time."""

import math
from unittest import mock

import numpy as np
import pytest

from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.queries.site_grid import SiteGrid
from diamond.runtime.failures import RunError
from diamond.runtime.federation.coordinator import handover
from diamond.runtime.federation.coordinator.stages import final_model
from diamond.runtime.federation.copies import packing
from diamond.runtime.federation.copies import protocol as wire
from diamond.runtime.federation.generation.protocol import OfferDecoding
from diamond.runtime.federation.generation.relay import TextRelay
from diamond.runtime.federation.messages import protocol
from diamond.runtime.federation.messages.site_connection import SiteConnection
from diamond.runtime.federation.stages.spec import PipelineSpec
from diamond.runtime.federation.state.record import Record
from tests.helpers.checkpoint_ids import parse_ids
from tests.helpers.gateways import make_gateway
from tests.helpers.scripted_gateway import ScriptedGateway
from tests.runtime.federation.test_handover import KEYS

STOPPED_AT = 3000  # The user presses Ctrl-C after this many seconds.


@pytest.fixture
def gateway(tmp_path, monkeypatch):
    result = dict.fromkeys(KEYS) | {"steps": 4, "evaluations": []}
    record = Record(result=result, saved=parse_ids("2a 4a"))
    gateway = ScriptedGateway(record, tmp_path, num_sites=2)
    monkeypatch.setattr(handover, "time", gateway)
    monkeypatch.setattr(final_model, "time", gateway)
    return gateway


def open_handover(gateway, spec=None, *, patience=math.inf, stays=False):
    return handover.Handover(
        spec or mock.Mock(num_sites=2, quorum=None),
        gateway,
        should_stop=lambda: gateway.time >= STOPPED_AT,
        patience=patience,
        stays=stays,
    )


def make_pipeline(quorum=None):
    spec = mock.Mock(num_sites=4, num_stages=2, quorum=quorum, meta={}, readers=[])
    spec.__class__ = PipelineSpec
    spec.grid = SiteGrid(num_replicas=2, num_stages=2)
    return spec


def answer_result(gateway, reply):
    gateway.answer = lambda _, x: [reply] if isinstance(x, protocol.Finish) else []


@pytest.mark.parametrize(
    ("present", "options", "ended_at", "dropped"),
    [
        (0, {}, STOPPED_AT, {}),  # An upload may take any time.
        (0, {"patience": 1000}, 1700, {0: 1050}),
        (1, {"patience": 100}, 650, {}),  # This site cannot help, and owes nothing.
        (1, {"stays": True}, STOPPED_AT, {}),
    ],
)
def test_the_ten_minutes_run_only_while_the_needed_site_is_away(
    present, options, ended_at, dropped, gateway
):
    gateway.connect(present, saved=[])
    answer_result(gateway, protocol.HasModel(2))
    ending = open_handover(gateway, **options)
    ending.run(lambda: ending.fetch({0}, []))
    assert (gateway.time, gateway.dropped) == (ended_at, dropped)
    assert not gateway.record.has_model
    assert gateway.server.end_holds.called


@pytest.mark.parametrize(
    ("spec", "admitted", "ended_at", "unserved"),
    [
        (None, {0, 1}, 650, ["1"]),
        (None, {0}, 0, []),
        (make_pipeline(), {0}, 650, ["1, 2, 3"]),
        (make_pipeline(quorum=1), {0, 1, 2, 3}, 0, ["1, 2, 3"]),
    ],
)
def test_an_absent_site_is_awaited_unless_it_is_revoked_or_spare(
    spec, admitted, ended_at, unserved, gateway
):
    gateway.server.list_sites = lambda: admitted
    gateway.connect(0, saved=[])
    answer_result(gateway, protocol.HasModel(2))
    open_handover(gateway, spec).run(collect=list, read=list)
    assert (gateway.time, gateway.record.served) == (ended_at, [0])
    assert gateway.stored
    assert [note for note in gateway.notes if "not reached" in note] == [
        f"warning: the model has not reached site {x}: serve again for that"
        for x in unserved
    ]


@pytest.mark.parametrize(
    ("spec", "dropped"), [(None, {0: 150}), (make_pipeline(quorum=1), {})]
)
def test_only_a_stage_may_prepare_for_any_time(spec, dropped, gateway):
    gateway.record.has_model = True
    gateway.connect(0, saved=None)
    open_handover(gateway, spec, patience=100).run(collect=pytest.fail, read=list)
    assert gateway.dropped == dropped
    assert (gateway.time == STOPPED_AT) == (not dropped)


def test_a_site_that_stays_away_from_the_last_copy_holds_nobody_back(gateway):
    gateway.connect(0, saved=[])
    answer_result(gateway, protocol.HasModel(2))
    ending = open_handover(gateway)

    def await_site_1():
        while True:
            ending.receive({1})

    ending.run(collect=list, read=list, copy_last_step=await_site_1)
    assert (gateway.time, gateway.record.served) == (650, [0])


def test_sites_are_told_at_once_that_nobody_has_the_model(gateway):
    replies = {protocol.Finish: [protocol.SendModel()], protocol.Decline: ["has left"]}
    gateway.answer = lambda _, message: replies[type(message)]
    for site in range(2):
        gateway.connect(site, saved=[])
    ending = open_handover(gateway)
    ending.run(lambda: ending.fetch({0, 1}, []), read=list)
    assert (gateway.time, gateway.connections) == (0, {})
    assert not gateway.record.has_model


class Stages:
    """Two teams of two sites. Each has one weight, which is the site's number."""

    def __init__(self, gateway, monkeypatch):
        self._gateway = gateway
        self.model = {}
        self.store = mock.Mock(meta={}, model_bytes=1, handover_bytes=99, copies=[])
        self.store.stages = [mock.Mock(model={x: ("float64", (1,))}) for x in "ab"]
        self.store.explain_lack_of_room.return_value = None
        self.store.has_model.return_value = False
        self.store.adopt_as_model.return_value = False
        self.store.writer.save = self._save
        monkeypatch.setattr(final_model, "CopyStore", lambda *_: self.store)
        monkeypatch.setattr(final_model, "shares_adapters", lambda _: False)
        monkeypatch.setattr(final_model, "copy_last_step", lambda *_: None)
        gateway.answer = self._answer

    def _save(self, step, layouts, arrays, meta):
        self.model = {name: array.item() for name, array in arrays}

    def _answer(self, connection, message):
        state = self._states[connection.site]
        if isinstance(message, protocol.Finish):
            return [protocol.HasModel(0)]
        if not isinstance(message, wire.RequestCheckpoint) or state == "hung":
            return []
        if state == "empty":
            return [wire.Cancel(message.token)]
        weights = np.array([float(connection.site)])
        content = np.concatenate([*packing.pack_array(weights)])
        content[0] ^= state == "damaged"
        announcement = wire.AnnounceCheckpoint(
            message.token, [], 0, "f", is_from_other_replica=state == "replaced"
        )
        piece = wire.CheckpointPiece(message.token, [content[message.start :]])
        return [announcement, piece]

    def collect(self, states, quorum=None):
        self._states = states.split()
        self.store.num_suppliers = 1 if quorum else 2
        for site, state in enumerate(self._states):
            if state != "away":
                self._gateway.connect(site, saved=[])
        spec = make_pipeline(quorum)
        ending = open_handover(self._gateway, spec, patience=100)
        final_model.hand_over_stages(spec, ending, mock.Mock())
        return list(self.model.values())


@pytest.fixture
def stages(gateway, monkeypatch):
    return Stages(gateway, monkeypatch)


@pytest.mark.parametrize(
    ("states", "quorum", "model", "dropped", "warning"),
    [
        ("ok ok ok ok", None, [1, 2], [], None),
        ("ok ok ok replaced", None, [1, 2], [], "site 3 got its stage"),
        ("ok empty ok ok", None, [2, 3], [], "only 1 of 2"),
        ("ok ok ok away", None, [], [], None),
        ("ok replaced ok ok", 1, [0, 1], [], None),
        ("ok away ok ok", 1, [2, 3], [], None),
        ("ok hung ok ok", 1, [2, 3], [1], None),
        ("ok damaged ok ok", 1, [2, 3], [1], None),
        ("ok empty empty ok", 1, [], [1, 2], None),
    ],
)
def test_the_model_comes_from_whole_teams(
    states, quorum, model, dropped, warning, stages, gateway
):
    assert stages.collect(states, quorum) == model
    assert gateway.record.has_model == bool(model)
    assert sorted(gateway.dropped) == dropped
    assert gateway.has_noted(warning or "warning") == bool(warning)
    assert gateway.time < STOPPED_AT


@pytest.mark.parametrize("has_model", [False, True])
def test_an_earlier_model_or_a_copy_stands_in(has_model, stages, gateway):
    stages.store.has_model.return_value = has_model
    stages.store.adopt_as_model.return_value = True
    stages.collect("ok empty ok empty")
    assert gateway.record.has_model
    assert gateway.has_noted("only 1 of 2") != has_model
    stages.store.checkpoints.discard_after.assert_called_once_with(4)


def test_no_steps_are_repeated_for_a_mislaid_best_step(stages, gateway):
    gateway.record.result["best_step"] = 2
    stages.store.copies = parse_ids("3a")
    stages.collect("ok empty ok empty")
    assert gateway.record.result
    assert gateway.has_noted("or serve without `keep`")


@pytest.mark.parametrize(("history", "starts"), [("a", [9, 0]), ("b", [0])])
def test_a_site_is_not_blamed_for_leftover_bytes(history, starts, stages, gateway):
    gateway.spool.folder.mkdir(parents=True)
    (gateway.spool.folder / f"model-1-4-{history}-False").write_bytes(b"x" * 9)
    assert stages.collect("ok ok ok ok") == [1, 2]
    requests = [x for x in gateway.sent[1] if isinstance(x, wire.RequestCheckpoint)]
    assert [request.start for request in requests] == starts
    stages.store.explain_lack_of_room.assert_called_once_with(99 - 9)


def test_nothing_is_fetched_without_room_for_it(stages, gateway):
    stages.store.explain_lack_of_room.return_value = "too little space"
    with pytest.raises(RunError, match="make room"):
        stages.collect("ok ok ok ok")
    assert not gateway.sent


@pytest.mark.parametrize("stays", [True, False])
def test_a_site_that_stays_has_the_model_however_it_ends(stays, tmp_path, monkeypatch):
    monkeypatch.setattr(f"{TextRelay.__module__}.open_stage_decoder", mock.Mock())
    (tmp_path / "sites").mkdir()
    gateway = make_gateway(Scheme("a"), tmp_path, 2)
    connection = gateway.connections[0] = SiteConnection(0, 1, saved=[])
    relay = gateway.text_relay = TextRelay(
        make_pipeline(),
        server=gateway.server,
        record=gateway.record,
        stays=stays,
        patience=math.inf,
        label=str,
        note=print,
    )
    relay.receive(connection, OfferDecoding())
    gateway.dismiss(connection)
    gateway.server.receive.return_value = 0, 1, "was silent"
    gateway.receive(0)
    assert gateway.record.served == [1] * stays
