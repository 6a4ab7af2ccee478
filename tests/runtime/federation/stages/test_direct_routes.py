"""Sites on loopback take direct routes, with a schedule in place of a model."""

import contextlib
import socket
import threading
import time
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import MagicMock, Mock

import numpy as np
import pytest

from diamond.dsl.load import load_text
from diamond.runtime.actors.messages import encode_message
from diamond.runtime.actors.rounds.protocol import Instruction, StageMessage, Train
from diamond.runtime.cli.commands import join as join_command
from diamond.runtime.failures import SetupError
from diamond.runtime.federation.coordinator.stages.introductions import Introductions
from diamond.runtime.federation.disclosure.stages import DIRECT
from diamond.runtime.federation.messages import protocol
from diamond.runtime.federation.network import peers, server
from diamond.runtime.federation.network.authority import Authority
from diamond.runtime.federation.network.errors import ForeignServerError, RefusedError
from diamond.runtime.federation.network.peer_info import PeerInfo
from diamond.runtime.federation.network.site import Connection
from diamond.runtime.federation.network.uplink import Uplink
from diamond.runtime.federation.site import compilation_cache, join, meter
from diamond.runtime.federation.site.audit import AuditLog, summarize_audit
from diamond.runtime.federation.site.dialog import ConsentDialog
from diamond.runtime.federation.site.stages import routes
from diamond.runtime.federation.stages import neighbors
from diamond.runtime.federation.stages.message_schedule import (
    Allowance,
    Form,
    MessageSchedule,
    Route,
)
from diamond.runtime.federation.state.record import SiteFile
from diamond.runtime.tools.monitoring import group
from diamond.runtime.tools.monitoring.group_text import format_group
from tests.cli.conftest import call as call
from tests.helpers import site_servers
from tests.helpers.gateways import make_gateway
from tests.helpers.stages import write_scheme

FORM = [Form([[("int64", (1000,))]])]
BATCH, BACK = Route(0, (1, 2), "batch"), Route(1, (0,), "gradients")
FORWARD = [Route(x, (x + 1,), "activations") for x in range(2)]
TIMETABLE = MessageSchedule({}, dict.fromkeys([BATCH, BACK, *FORWARD], FORM), {})
STUDY = SimpleNamespace(
    message_schedule=TIMETABLE, num_sites=3, find_round_end=lambda _: 1
)


def make_message(route, value=0, **fields):
    return StageMessage(*route, [np.full(1000, value, np.int64)], **fields)


class Site:
    """The links of a site, whose thread is the test's."""

    def __init__(self, served, number, port, agrees, stack):
        self.identity, self.port = served.enroll(number), port
        self.folder = served.folder / f"site{number}"
        self.notes, self.mail = [], []
        self.uplink = Uplink()
        connection = Connection(self.identity, site_servers.TIMEOUT, site_servers.allow)
        self.meter = meter.Meter(SiteFile(), self.folder)
        audit = AuditLog(self.folder, served.address, stack)
        self.link = meter.MeteredLink(
            stack.enter_context(connection), self.meter, audit
        )
        state = SimpleNamespace(
            identity=self.identity,
            uplink=self.uplink,
            options=SimpleNamespace(port=port, timeout=site_servers.TIMEOUT),
            progress=SimpleNamespace(note=self.notes.append),
            dialog=SimpleNamespace(optional=[DIRECT] * agrees),
        )
        self.routes = routes.SiteRoutes(
            self.link, STUDY, state, is_due=lambda message: self.is_due
        )
        self.is_due = True
        self.peers = self.routes._peers
        self.link.send(protocol.Hello("any"))
        stack.enter_context(self.routes.connecting())

    @property
    def values(self):
        return [x.arrays[0][0] for x in self.mail if isinstance(x, StageMessage)]


class Chain:
    """Three sites, and a coordinator that introduces them and relays their messages."""

    def __init__(self, folder, ports, stack, refusers=()):
        scheme = load_text(write_scheme(folder, layers=3, mesh="stage = 3"))[0]

        def make_server(check, spool):
            self.served = stack.enter_context(site_servers.serving(folder, check=check))
            return self.served.server

        self.gateway = make_gateway(scheme, folder / "run", 3, make_server=make_server)
        self.introductions = Introductions(STUDY, self.gateway, patience=0.0)
        self.relayed = []
        self.allowances = [Allowance(TIMETABLE, x, None, 1) for x in range(3)]
        self.sites = [
            Site(self.served, x, ports.get(x), x not in refusers, stack)
            for x in range(3)
        ]
        self.wait(lambda: all(x.mail for x in self.sites))
        self.wait(
            lambda: sum(x.address is None for x in self.connections) == len(refusers)
        )
        self.instruct(restores=True)

    @property
    def connections(self):
        return sorted(self.gateway.connections.copy().values(), key=lambda x: x.site)

    def instruct(self, **fields):
        train = Train(Instruction(shard_ids=(0,), **fields), generation=0)
        for connection in self.connections:
            connection.saved = []
            allowance = self.allowances[connection.site]
            allowance.grant(train, only_sent=True)
            self.introductions.allow_relaying(connection, train.instruction, allowance)
            self.gateway.send(connection, train)
        self.wait(lambda: all(train in x.mail for x in self.sites))

    def wait(self, is_done):
        deadline = time.monotonic() + site_servers.TIMEOUT
        while not is_done():
            assert time.monotonic() < deadline
            _, message = self.gateway.receive(0.002) or (None, None)
            self.introductions.update(self.connections)
            if isinstance(message, StageMessage):
                self.relayed.append(message)
                for site in message.to:
                    self.gateway.send(self.connections[site], message)
            for site in self.sites:
                while site.routes.has_message():
                    got = site.routes.receive()
                    is_train = isinstance(got, Train)
                    site.mail.append(replace(got, arrays=()) if is_train else got)

    def describe(self, site):
        return self.gateway.group.describe(self.connections)[site]["routes"]

    def wait_until_direct(self):
        self.wait(lambda: self.describe(1) == {"0": "direct", "2": "direct"})
        return self.sites


def make_port():
    return peers.choose_port(f"127.0.0.1:{site_servers.find_closed_port()}", None)


@pytest.fixture
def open_chain(tmp_path, monkeypatch):
    monkeypatch.setattr(protocol, "read_version", lambda: "any")
    monkeypatch.setattr(routes, "START_SECONDS", 0)
    monkeypatch.setattr(routes, "WATCH_SECONDS", 0.01)
    monkeypatch.setattr(peers, "MIN_PAUSE_SECONDS", 0.01)
    monkeypatch.setattr(peers, "MAX_PAUSE_SECONDS", 0.05)
    monkeypatch.setattr(server, "REVOCATION_SECONDS", 0.05)
    with contextlib.ExitStack() as stack:
        yield lambda ports, **more: Chain(tmp_path, ports, stack, **more)


def test_one_port_serves_both_directions_and_all_is_counted(open_chain, monkeypatch):
    chain = open_chain({1: make_port()})
    first, middle, last = chain.wait_until_direct()
    for value in range(17):
        first.routes.send(make_message(BATCH, value))
    middle.routes.send(make_message(BACK, 7))
    chain.wait(lambda: len(last.values) == 17 and first.values == [7])
    assert middle.values == last.values == [*range(17)] and not chain.relayed
    chain.wait(lambda: [*map(len, first.routes._kept.values())] == [2])
    for site, peer in ((first, "site 1"), (middle, "site 2")):
        logged = summarize_audit(site.folder)["peers"][peer]
        assert 17 * 8000 < logged < min(site.meter.num_bytes, site.link.num_bytes)
    assert ["is open" in str(x.notes) for x in chain.sites] == [False, True, False]
    monkeypatch.setattr(meter, "charge_bytes", lambda *_: "used up")
    first.meter.close()  # This gives back what was counted in advance.
    with pytest.raises(protocol.QuotaError):
        first.routes.send(make_message(BATCH))


def test_dialed_and_accepted_routes_count_against_the_upload_limit(open_chain):
    chain = open_chain({1: make_port()})
    first, middle, last = chain.wait_until_direct()
    first.uplink.reserve = Mock(return_value=0.0)
    middle.uplink.reserve = Mock(return_value=0.0)
    first.routes.send(make_message(BATCH))
    chain.wait(lambda: last.values)
    for site in (first, middle):
        assert sum(call.args[0] for call in site.uplink.reserve.call_args_list) > 8000


@pytest.mark.parametrize("silent", [0, 2])
def test_a_silent_link_loses_no_message_and_is_dialed_again(silent, open_chain):
    ports, is_cut = {0: make_port(), 2: make_port()}, threading.Event()
    target = int(ports[silent].listen.split(":")[1])
    with site_servers.listening(
        lambda client: site_servers.forward(
            client, target, lambda x: not (x and is_cut.is_set())
        )
    ) as address:
        chain = open_chain(ports | {silent: ports[silent]._replace(address=address)})
        first, middle, last = chain.wait_until_direct()
        first.routes.send(make_message(BATCH, 0))
        chain.wait(lambda: last.values)
        is_cut.set()
        first.routes.send(make_message(BATCH, 1))
        chain.wait(lambda: silent == 0 or len(middle.values) == 2)
        streams = [chain.sites[silent].peers.find(1), middle.peers.find(silent)]
        middle.peers.timeout = 1.0  # A dial during the cut gives up after this time.
        while not all(x.ending for x in streams):
            for stream in streams:
                stream._count_tick(site_servers.TIMEOUT)
        chain.wait(lambda: len(last.values) == 2)
        assert chain.relayed and "fallen silent" in str(middle.notes)
        middle.peers.timeout = site_servers.TIMEOUT
        is_cut.clear()
        chain.wait(lambda: middle.peers.find(silent))
        first.routes.send(make_message(BATCH, 2))
        chain.wait(lambda: len(last.values) == len(middle.values) == 3)
        assert middle.values == last.values == [0, 1, 2]


def test_a_relayed_route_is_explained(open_chain):
    wrong = make_port().address
    chain = open_chain({1: make_port()._replace(address=wrong)}, refusers=[2])
    first, _, last = chain.sites
    first.routes.send(make_message(BATCH, 5))
    chain.wait(lambda: last.values == [5] and first.peers.problems)
    chain.instruct(step=1)
    assert f"relayed: cannot reach it at {wrong}: port" in first.notes[-1]
    assert chain.describe(1) == {
        "0": f"relayed: no link to {wrong} works; see the sites' output",
        "2": "relayed: site 2 has not agreed to direct routes",
    }
    rows = enumerate(chain.gateway.group.describe(chain.connections))
    status = group.GroupStatus(
        [group._read_site(i, None, x) for i, x in rows], [], None
    )
    assert (
        "between sites 0-1, messages are relayed: no link" in format_group(status)[-2]
    )
    # Neither a site without consent nor one that is no neighbor follows a card.
    for site, other in ((last, "1"), (first, "2")):
        with pytest.raises(protocol.PolicyError, match="a direct route"):
            site.routes._update_neighbors(
                protocol.Neighbors({other: PeerInfo("", wrong, "")}, "", 1.0)
            )


@pytest.mark.parametrize("is_replaced", [False, True])
def test_only_a_present_neighbor_is_admitted(is_replaced, open_chain, tmp_path):
    chain = open_chain({0: make_port(), 2: make_port()})
    first, middle, last = chain.wait_until_direct()
    peer = middle.peers.peer_infos[0]

    def dial(identity, name=peer.name):
        wanted = replace(identity, address=peer.address, server=name)
        Connection(
            replace(wanted, root=first.identity.root),
            site_servers.TIMEOUT,
            site_servers.allow,
        )

    with pytest.raises(RefusedError, match="no present neighbor"):
        dial(last.identity)
    with (
        site_servers.serving(tmp_path / "other") as other,
        pytest.raises(ConnectionError),
    ):
        dial(other.enroll(1))
    # A site can pass neither for another site nor for the coordinator.
    for name in (middle.peers.peer_infos[2].name, first.identity.server):
        with pytest.raises(ForeignServerError):
            dial(middle.identity, name)
    chain.sites.remove(middle)  # It ignores the coordinator from now on.
    (chain.served.enroll if is_replaced else chain.served.authority.revoke)(1)
    chain.wait(lambda: not (first.peers.find(1) or last.peers.find(1)))
    with pytest.raises(RefusedError, match="no present neighbor"):
        dial(middle.identity)
    first.peers.close()
    with socket.socket() as probe:
        assert probe.connect_ex(("127.0.0.1", int(peer.address.split(":")[1])))


def test_a_message_waits_for_its_instruction_but_a_flood_is_refused(open_chain):
    chain = open_chain({1: make_port()})
    first, middle, last = chain.wait_until_direct()
    middle.is_due = False
    first.routes.send(make_message(BATCH, 3))
    chain.wait(lambda: middle.routes._direct.held)
    assert not (middle.values or middle.routes._kept)
    middle.is_due = True
    chain.wait(lambda: last.values == [3])
    stream = first.peers.find(1)
    for _ in range(100):
        stream.send(make_message(BATCH, serials=(9, 9)))
    chain.wait(lambda: stream.ending)
    assert len(middle.routes._direct.held) < 70
    message = make_message(BATCH, serials=(9, 9))
    with pytest.raises(ValueError, match="another site"):
        last.routes._check(0, message.header, message.layouts)
    with pytest.raises(ValueError, match="more posts than"):
        for _ in range(100):
            chain.connections[0].owed.check(message.header, message.layouts)


def test_only_a_moving_route_shows_as_progress_at_the_coordinator(
    open_chain, monkeypatch
):
    monkeypatch.setattr(routes, "WATCH_SECONDS", 10 * site_servers.TIMEOUT)
    chain = open_chain({1: make_port()})
    first = chain.sites[0]
    chain.wait(lambda: first.peers.find(1))
    first.routes._report()
    chain.wait(lambda: chain.connections[0].rates)
    first.routes._report()
    assert summarize_audit(first.folder)["sent"]["routes"]["messages"] == 1
    stream = chain.served.server._latest[0]
    before = stream.moved_at
    # Only the beginning of a message arrives.
    header, _ = encode_message(make_message(BACK, serials=(0,)))
    chain.wait(lambda: chain.sites[1].peers.find(0))
    chain.sites[1].peers.find(0)._queue([header])
    chain.wait(lambda: first.routes._report() or stream.moved_at > before)


def test_a_later_instruction_has_only_its_news(open_chain, monkeypatch):
    chain, sent, send = open_chain({1: make_port()}), [], server.SiteServer.send
    monkeypatch.setattr(
        server.SiteServer, "send", lambda *x: sent.append(x[2]) or send(*x)
    )
    chain.instruct(step=1, best_step=1)
    chain.instruct(step=2)
    assert sent[-1] == protocol.InstructionDelta({"step": 2, "best_step": None})


@pytest.mark.parametrize(
    ("site", "fields"),
    [
        (2, {}),
        (0, {"serials": None}),
        (0, {"serials": (0,)}),
        (0, {"topic": "other"}),
        (0, {"text": "more"}),
        (0, {"sender": [0]}),
        (0, {"arrays": [np.zeros(1001, np.int64)]}),
    ],
)
def test_a_numbered_message_must_be_in_the_timetable(site, fields):
    message = make_message(BATCH, serials=(0, 0))
    assert neighbors.check_numbered(TIMETABLE, 1, message.header, message.layouts) == [
        2
    ]
    message = replace(message, **fields)
    with pytest.raises(ValueError, match=r"^sent"):
        neighbors.check_numbered(TIMETABLE, site, message.header, message.layouts)


@pytest.mark.parametrize(
    ("listen", "address"),
    [("127.0.0.1:0", None), ("127.0.0.1:70", "0.0.0.0:70"), ("70", None)],
)
def test_an_address_that_nobody_could_dial_is_refused(listen, address):
    with pytest.raises(SetupError, match=r"no site can connect|HOST:PORT"):
        peers.choose_port(listen, address)


def test_a_site_that_begins_to_listen_is_asked_again(tmp_path):
    scheme, covers = load_text(write_scheme(tmp_path))[0], []

    def join(port, **more):
        with contextlib.ExitStack() as stack:
            audit = AuditLog(tmp_path, "here", stack)
            identity = SimpleNamespace(site=1, address="here")
            dialog = ConsentDialog(
                identity,
                audit,
                lambda _, x, summary: covers.append(x.covers),
                "me",
                port,
                **more,
            )
            dialog.agree_to_run(scheme, None, None, ())
            return DIRECT in dialog.optional

    assert join(None)
    log = tmp_path / "audit.jsonl"
    log.write_text(log.read_text().replace(f"\\n  {DIRECT}", ""))
    port = peers.Port("a:1", "b:1")
    assert [*map(join, (None, port, port, None))] == [False, True, True, True]
    assert covers == [False, True, False, True, True]
    assert not join(None, is_relayed=True) and covers[-1]


def test_join_has_a_port_only_if_it_is_asked_to(call, tmp_path, monkeypatch):
    def stop(invitation, name, options, progress):
        ports.append("relayed" if options.is_relayed else options.port)
        raise SetupError("stopped")

    ports, local = [], make_port().listen
    monkeypatch.setattr(join, "join_run", stop)
    monkeypatch.setattr(compilation_cache, "keep_compiled", lambda *_: MagicMock())
    monkeypatch.setattr(join_command, "_claim_memory", site_servers.allow)
    authority = Authority.create(tmp_path, name="study", num_sites=2, address=local)
    command = "join", authority.invite(1), "--out", tmp_path / "site"
    call(*command)
    call(*command, "--listen", local)
    call(*command, "--listen", local, "--address", "a.example:70")
    assert "needs --listen" in call(*command, "--address", local)[2]
    with site_servers.listening(site_servers.allow) as taken:
        assert "choose another port" in call(*command, "--listen", taken)[2]
    call(*command, "--relay-only")
    assert "omit one" in call(*command, "--listen", local, "--relay-only")[2]
    assert ports == [None, (local, local), (local, "a.example:70"), "relayed"]


def test_sites_that_only_dial_hang_up_on_a_revoked_neighbor(open_chain):
    chain = open_chain({1: make_port()})
    first, middle, last = chain.wait_until_direct()
    chain.sites.remove(middle)  # It ignores the coordinator, and keeps its port open.
    chain.served.authority.revoke(1)
    chain.wait(lambda: not (first.peers.peer_infos or last.peers.peer_infos))
    assert not (first.peers.find(1) or last.peers.find(1))


def test_no_message_follows_the_end_of_the_run(open_chain):
    chain = open_chain({1: make_port()})
    first, middle, _ = chain.wait_until_direct()
    finish = protocol.Finish(1, None, {}, None, None, [], None)
    chain.gateway.send(chain.connections[1], finish)
    chain.wait(lambda: finish in middle.mail)
    first.routes.send(make_message(BATCH))
    chain.wait(lambda: middle.routes._arrived)
    assert not middle.values


def test_a_site_without_a_direct_route_is_checked_as_if_none_had_one(open_chain):
    chain = open_chain({2: make_port()})
    message = make_message(BATCH, serials=(0, 0))
    with pytest.raises(ValueError, match="cannot have been handed"):
        chain.connections[1].owed.check(message.header, message.layouts)
    assert [x.owes_activations for x in chain.allowances] == [True, False, False]
    message = make_message(FORWARD[0], serials=(0,))
    chain.connections[0].owed.check(message.header, message.layouts)
    assert not chain.allowances[0].owes_activations
