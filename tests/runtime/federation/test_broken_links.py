"""A served run gets its model over a link that breaks, or says that it has none."""

import shutil
from types import SimpleNamespace

import numpy as np
import pytest

from benchmarks.common.breaking_link import BreakingLink
from diamond.runtime.failures import RunError
from diamond.runtime.federation.coordinator.gateway import SiteGateway
from diamond.runtime.federation.messages.protocol import Model, QuotaError
from diamond.runtime.federation.network import frames, transfers
from diamond.runtime.federation.network.authority import Authority
from diamond.runtime.federation.network.errors import RefusedError
from diamond.runtime.federation.site import join
from diamond.runtime.federation.site.meter import Meter
from diamond.runtime.federation.state.record import SiteFile
from tests.helpers.site_servers import allow, serving
from tests.helpers.studies import PATIENCE, Consortium, write_scheme

LOCAL = "consistency = local(every = 2)"


@pytest.fixture
def study(tmp_path, monkeypatch):
    monkeypatch.setattr(transfers, "PIECE_BYTES", 2**10)
    text = write_scheme(LOCAL, steps=4, model="mlp { width = 99; layers = 2 }")
    return Consortium(tmp_path, text, monkeypatch)


def lose_connection_once(monkeypatch, title):
    """Ends a stream amid a transfer. Returns the pieces that arrive, by transfer."""
    arrived, add = {}, transfers.Gauge.add

    def count(gauge, num_bytes):
        if gauge._title.startswith("receiving"):
            arrived[gauge] = arrived.get(gauge, 0) + 1
            own = [n for x, n in arrived.items() if x._title.startswith(title)]
            if own == [20] and gauge._title.startswith(title):
                raise transfers.TransferError("the link is down")
        add(gauge, num_bytes)

    monkeypatch.setattr(transfers.Gauge, "add", count)
    return lambda title: [n for x, n in arrived.items() if x._title.startswith(title)]


def test_a_run_ends_with_its_model_although_no_connection_lasts(study, monkeypatch):
    monkeypatch.setattr(frames, "FIRST_WINDOW_BYTES", 2**13)
    monkeypatch.setattr(transfers, "LARGE_BYTES", 2**12)
    count_pieces = lose_connection_once(monkeypatch, "receiving weights")
    invite = Authority.invite
    with BreakingLink(int(study.address.split(":")[1]), 30_000) as link:
        monkeypatch.setattr(
            Authority, "invite", lambda *x, **named: invite(*x, link.address, **named)
        )
        study.assert_equal_to_simulation(study.train())
    assert link.num_breaks >= 5
    assert not study.coordinator.count("rolling back")
    assert count_pieces("receiving weights") == [20, 23]
    assert sum(x.endswith("has connected") for x in study.coordinator.notes) == 3
    assert not list(study.folder.glob("**/arriving"))


def test_the_unsent_rest_of_an_upload_is_not_counted(tmp_path, monkeypatch):
    monkeypatch.setattr(frames, "FIRST_WINDOW_BYTES", 2**13)
    monkeypatch.setattr(transfers, "PIECE_BYTES", 2**10)
    monkeypatch.setattr(transfers, "LARGE_BYTES", 2**12)
    lose_connection_once(monkeypatch, "receiving weights")
    meter = Meter(SiteFile(), tmp_path)
    with serving(tmp_path) as run, run.connected(run.enroll(0)) as (near, _):
        link = join.MeteredLink(near, meter, SimpleNamespace(add_message=allow))
        link.send(Model([np.zeros(1_000_003, np.uint8)]))
        assert meter.num_bytes > 1_000_003
        with pytest.raises(ConnectionError):
            link.receive()
    link.settle()
    assert 20 * 2**10 < meter.num_bytes < 100_000


def test_a_coordinator_without_the_model_fails_and_gets_it_later(study, monkeypatch):
    def refuse_model(link, message, send=join.MeteredLink.send):
        if message.kind == "model":
            raise QuotaError("no room")
        send(link, message)

    with monkeypatch.context() as patch:
        patch.setattr(join.MeteredLink, "send", refuse_model)
        sites = study.start_sites()
        with pytest.raises(RunError, match="model of step 4 has not arrived"):
            study.serve()
        assert [site.result(PATIENCE).steps for site in sites] == [4, 4]
    assert all(site.count("gets no model from this site") for site in study.sites)
    study.assert_equal_to_simulation(study.train_again())


def test_a_site_that_misses_its_dismissal_is_awaited(study, monkeypatch):
    def lose_last_bye(gateway, connection, message, send=SiteGateway.send):
        kinds.append(message.kind)
        if message.kind == "bye" and kinds.count("bye") == 2:
            gateway.server._latest[connection.site].end(EOFError())
        send(gateway, connection, message)

    kinds = []
    monkeypatch.setattr(join, "REDIAL_SECONDS", 0.5)
    monkeypatch.setattr(SiteGateway, "send", lose_last_bye)
    sites = study.start_sites()
    study.serve()
    assert kinds.count("bye") == 3
    assert [site.result(PATIENCE).steps for site in sites] == [4, 4]


@pytest.mark.slow
def test_a_state_crosses_each_link_once(study, monkeypatch):
    study.train()
    shutil.rmtree(study.site_dir(1) / "checkpoints")
    study.text = study.text.replace("steps = 4", "steps = 8")
    monkeypatch.setattr(transfers, "LARGE_BYTES", 2**15)
    count_pieces = lose_connection_once(monkeypatch, "receiving a state from the")
    study.train_again()
    [uploaded] = count_pieces("receiving a state from site")
    assert count_pieces("receiving a state from the") == [20, uploaded - 20]
    study.assert_all_have_the_model_of(study.run_dir)


@pytest.mark.slow
def test_a_site_that_only_beats_is_dropped(study, monkeypatch):
    def hang():
        patience.append(0.5)
        study.coordinator.wait_for("has not answered")
        patience.clear()

    def check(gateway, connection, asked_at, _, real=SiteGateway.drop_if_hung):
        limit = min([PATIENCE, *patience]) if connection.site == 1 else PATIENCE
        real(gateway, connection, asked_at, limit)

    def hang_and_return():
        with pytest.raises(RefusedError, match="--patience"):
            study.join(1)
        return study.join(1)

    patience, study.sites[1].at[2] = [], hang
    monkeypatch.setattr(SiteGateway, "drop_if_hung", check)
    sites = [*study.start_sites(sites=[0]), study.start(hang_and_return)]
    study.serve()
    assert [site.result(PATIENCE).steps for site in sites] == [4, 4]
