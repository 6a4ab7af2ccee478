"""What `join` and `status` say about a site's link."""

import contextlib
import itertools
import json
import sys

import pytest

from diamond.runtime.base.storage.packet_loss import read_packet_loss
from diamond.runtime.cli.commands import join as join_command
from diamond.runtime.core.training.saving.run_directory import open_run
from diamond.runtime.failures import SetupError
from diamond.runtime.federation.network import stream, uplink
from diamond.runtime.federation.network.site import Connection
from diamond.runtime.federation.network.sockets import PacketCounts, Socket
from diamond.runtime.federation.site import join
from tests.helpers.site_servers import TIMEOUT, allow, serving
from tests.helpers.transports import wait_until


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
def test_lost_packets_are_shown_at_both_ends_until_bbr_is_loaded(
    tmp_path, monkeypatch, call
):
    counts = (PacketCounts(1000 * i, 10 * i) for i in itertools.count())
    monkeypatch.setattr(Socket, "count_packets", lambda _: next(counts))
    monkeypatch.setattr(Socket, "ask_for_bbr", lambda _: False)
    monkeypatch.setattr(uplink, "WATCH_SECONDS", 0.01)
    monkeypatch.setattr(stream, "BEATS_PER_TIMEOUT", 1000)
    server_dir = tmp_path / "run"
    site_dir = tmp_path / "site2"
    notes = []
    with contextlib.ExitStack() as stack:
        for folder in (server_dir, site_dir):
            stack.enter_context(open_run(folder, "tiny", steps=7))
        run = stack.enter_context(serving(tmp_path))
        run.server._uplink.adopt = allow  # Only the site's packets are lost.
        own = uplink.Uplink()
        stack.enter_context(Connection(run.enroll(2), TIMEOUT, allow, uplink=own))
        stack.enter_context(own.watching(site_dir, notes.append))
        stack.enter_context(run.server.watching_loss(server_dir))
        wait_until(lambda: notes and read_packet_loss(server_dir))
        assert "1.0% of the packets that this machine" in call("status", site_dir)[1]
        assert "`sudo modprobe tcp_bbr` at site 2" in call("status", server_dir)[1]
        [status] = json.loads(call("status", server_dir, "--format=json")[1])
        assert status["packet_loss"] == [
            {"share": pytest.approx(0.01), "has_bbr": False, "site": 2}
        ]

        monkeypatch.setattr(Socket, "ask_for_bbr", lambda _: True)
        wait_until(lambda: not any(map(read_packet_loss, (server_dir, site_dir))))
    [note] = notes
    assert "modprobe" in note


def test_the_upload_limit_reaches_the_connection(tmp_path, monkeypatch, call):
    def connect(*_, uplink, **__):
        raise SetupError(f"frames of {uplink.max_frame_bytes} bytes")

    monkeypatch.setattr(join, "Connection", connect)
    monkeypatch.setattr(join_command, "_claim_memory", allow)
    monkeypatch.chdir(tmp_path)
    with serving(tmp_path) as run:
        _, _, error = call("join", run.authority.invite(0), "--upload-limit=16Mbps")
    assert "frames of 20000 bytes" in error


@pytest.mark.parametrize(
    "rate", ["", "fast", "-1", "nan", "80%", "2 MB", "1,5", "0", "9kbps"]
)
def test_a_bad_upload_limit_is_refused_before_the_invitation_is_used(call, rate):
    code, _, error = call("join", "invitation", f"--upload-limit={rate}")
    assert code == 2
    assert "--upload-limit" in error and "Mbit/s" in error
