"""Connections between namespaces, on links that are thin or faulty."""

import contextlib
import subprocess
import sys
import time

import pytest

from benchmarks.common.network import Line, opened, relayed
from diamond.runtime.federation.network.authority import Authority
from tests.helpers.launching import environment
from tests.helpers.machines import needs_network

pytestmark = [pytest.mark.slow, needs_network]


@contextlib.contextmanager
def running(host, *arguments):
    command = host.inside(sys.executable, "-m", "tests.helpers.echo_server", *arguments)
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 1}
    with subprocess.Popen(command, env=environment(), text=True, **pipes) as process:
        try:
            yield process
        finally:
            process.kill()


def test_bytes_are_counted_and_only_a_long_cut_is_a_loss(tmp_path):
    with contextlib.ExitStack() as stack:
        center, edge = stack.enter_context(opened(hosts=2)).hosts
        edge.shape("2mbit", burst="4kb")
        line = stack.enter_context(relayed(edge, Line(0.1, drops_inbound=True)))
        server = stack.enter_context(running(center, "server", tmp_path, "host0:7000"))
        invitation = server.stdout.readline()
        site = stack.enter_context(running(edge, "site", tmp_path, invitation))

        def count_bytes():
            return int(site.stdout.readline()), edge.traffic().sent

        before = count_bytes()
        for count, size in ((50, 2_000), (8, 150_000)):
            print(count, size, file=site.stdin)
            after = count_bytes()
            assert after[0] - before[0] == pytest.approx(after[1] - before[1], rel=0.1)
            before = after

        line.is_cut = True
        print(1, 150_000, file=site.stdin)
        time.sleep(10)
        line.is_cut = False
        assert count_bytes() > before

        line.is_cut = True
        print(1, 2_000, file=site.stdin)
        assert site.stdout.readline().endswith("it did not respond for 30 s\n")
        assert server.stdout.readline() == "did not respond for 30 s\n"


def test_a_path_that_drops_large_packets_is_named_and_the_advice_works(tmp_path):
    with contextlib.ExitStack() as stack:
        center, edge = stack.enter_context(opened(hosts=2)).hosts
        center.imitate_home()
        stack.enter_context(relayed(edge, Line(max_inbound_bytes=1420)))
        server = stack.enter_context(running(center, "server", tmp_path, "host0:7000"))
        invitation = server.stdout.readline()
        with running(edge, "site", tmp_path, invitation) as site:
            error = site.stdout.readline()
        assert "dropping large packets" in error
        advice = error.split("`sudo ")[1].strip("`\n").replace("DEVICE", "eth0")
        subprocess.run(edge.inside(*advice.split()), check=True)
        with running(edge, "site", tmp_path, invitation) as site:
            site.stdout.readline()
            print(1, 150_000, file=site.stdin)
            assert int(site.stdout.readline()) > 150_000


def test_an_unknown_name_is_named(tmp_path):
    with opened(hosts=1) as network:
        (host,) = network.hosts
        authority = Authority.create(
            tmp_path, name="a", num_sites=1, address="no.test:7"
        )
        with running(host, "site", tmp_path, authority.invite(0)) as site:
            assert "the name `no.test` is not known here" in site.stdout.readline()
