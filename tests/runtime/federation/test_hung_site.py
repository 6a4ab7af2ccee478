"""A `join` whose training thread hangs still exits, so that it can be started again."""

import queue

import pytest

from diamond.runtime.base.console.progress import NoProgress
from diamond.runtime.failures import DeviceError
from diamond.runtime.federation.site import join
from tests.helpers.site_servers import HELLO, TIMEOUT, serving


def test_a_dropped_site_exits_although_it_reads_no_message(tmp_path, monkeypatch):
    def hang(site, link):
        link.send(HELLO)
        run.server.drop(run.hear().connection, "has not answered for 9 s")
        raise failures.get(timeout=TIMEOUT)

    failures = queue.Queue()
    monkeypatch.setattr(join, "HANG_SECONDS", 0.01)
    monkeypatch.setattr(join._Site, "_attend", hang)
    options = join.JoinOptions(
        root=tmp_path,
        run_dir=tmp_path / "site",
        load=None,
        ask_consent=None,
        force_exit=failures.put,
    )
    with (
        serving(tmp_path) as run,
        pytest.raises(DeviceError, match=r"not answered for 9 s.*repeat the command"),
    ):
        join.join_run(run.authority.invite(0), "study", options, NoProgress())
