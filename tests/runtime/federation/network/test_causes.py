"""Ways to the coordinator, and what a site is told when one fails."""

import base64
import dataclasses
import os
import socket
import subprocess
import sys

import pytest

from diamond.runtime.failures import SetupError
from diamond.runtime.federation.network import site
from diamond.runtime.federation.network.addresses import (
    Address,
    Proxy,
    describe_route,
    find_proxy,
    parse_address,
)
from diamond.runtime.federation.network.causes import explain_failure
from diamond.runtime.federation.network.errors import RefusedError, UnreachableError
from diamond.runtime.federation.network.site import Connection
from tests.helpers.site_servers import (
    allow,
    find_closed_port,
    forward,
    listening,
    serving,
)

FAR = "coordinator.test:443"  # Only the proxy is asked for it.


@pytest.fixture(autouse=True)
def no_proxy_of_this_machine(monkeypatch):
    for name in list(os.environ):
        if name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    with serving(tmp_path_factory.mktemp("causes"), sites=30) as served:
        yield served


def read_request(client):
    request = b""
    while not request.endswith(b"\r\n\r\n") and (byte := client.recv(1)):
        request += byte
    return request.decode()


def stay_silent(client):
    while client.recv(2**16):
        pass


def test_a_tunnel_under_another_name_just_works(run, monkeypatch):
    monkeypatch.setenv("https_proxy", f"127.0.0.1:{find_closed_port()}")
    with listening(lambda client: forward(client, run.server.port)) as tunnel:
        identity = run.enroll(0, tunnel.replace("127.0.0.1", "localhost"))
        with run.connected(identity):
            pass


@pytest.mark.parametrize("variable", ["https_proxy", "HTTPS_PROXY"])
def test_a_proxy_with_a_login_is_used(run, monkeypatch, variable):
    requests = []

    def proxy(client):
        requests.append(read_request(client))
        client.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
        forward(client, run.server.port)

    with listening(proxy) as address:
        monkeypatch.setenv(variable, f"http://ann:p%40ss@{address}/")
        with run.connected(run.enroll(0, FAR)):
            pass
    assert len(requests) == 2
    for request in requests:
        assert request.startswith(f"CONNECT {FAR} ")
        assert f"Basic {base64.b64encode(b'ann:p@ss').decode()}\r\n" in request


@pytest.mark.parametrize(
    ("status", "cause"),
    [
        (403, r"the proxy refuses \(HTTP 403\); have it allow port 443"),
        (502, r"the proxy cannot reach it \(HTTP 502\)"),
    ],
)
def test_a_proxy_that_refuses_is_named(run, monkeypatch, status, cause):
    def proxy(client):
        read_request(client)
        client.sendall(b"HTTP/1.1 %d No\r\n\r\n" % status)
        stay_silent(client)

    with listening(proxy) as address:
        monkeypatch.setenv("https_proxy", f"http://ann:hidden@{address}")
        with pytest.raises(UnreachableError, match=cause) as caught:
            run.enroll(0, FAR)
    assert f"through the proxy {address} (https_proxy)" in str(caught.value)
    assert "hidden" not in str(caught.value)


@pytest.mark.parametrize(
    ("offers", "cause"),
    [
        ((), "wants a valid login"),
        (("NTLM", 'Basic realm="a"'), "wants a valid login"),
        (("Negotiate", "NTLM"), "offers only `Negotiate, NTLM`"),
    ],
)
def test_a_rejected_login_is_final(run, monkeypatch, offers, cause):
    requests = []

    def proxy(client):
        requests.append(read_request(client))
        headers = "".join(f"Proxy-Authenticate: {offer}\r\n" for offer in offers)
        client.sendall(f"HTTP/1.1 407 No\r\n{headers}\r\n".encode())
        stay_silent(client)

    with listening(proxy) as address:
        monkeypatch.setenv("https_proxy", f"http://ann:hidden@{address}")
        with pytest.raises(RefusedError, match=cause) as caught:
            run.enroll(0, FAR)
    assert f"through the proxy {address} (https_proxy)" in str(caught.value)
    assert "hidden" not in str(caught.value)
    assert "".join(requests).count("Proxy-Authorization") == 1


def test_grpc_does_not_overrule_the_proxy(run, monkeypatch):
    proxy = Proxy(Address("127.0.0.1", find_closed_port()), None)
    monkeypatch.setattr(site, "find_proxy", lambda _: proxy)
    monkeypatch.setenv("no_grpc_proxy", "127.0.0.1")
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with pytest.raises(UnreachableError, match="the proxy cannot be reached"):
        run.enroll(0)


def test_the_route_is_told(monkeypatch):
    for variable, value, route in (
        ("all_proxy", "p.test:1", "directly: only https_proxy counts, not all_proxy"),
        ("https_proxy", "a:b@p.test:1", "through the proxy p.test:1 (https_proxy)"),
        ("no_proxy", "test", "directly, as it is in no_proxy"),
    ):
        monkeypatch.setenv(variable, value)
        assert describe_route(parse_address(FAR)) == route


def test_a_proxy_that_is_down_or_of_another_kind_is_named(run, monkeypatch):
    monkeypatch.setenv("https_proxy", f"127.0.0.1:{find_closed_port()}")
    with pytest.raises(UnreachableError, match="the proxy cannot be reached"):
        run.enroll(0, FAR)
    monkeypatch.setenv("https_proxy", "socks5://127.0.0.1:1080")
    with pytest.raises(RefusedError, match="https_proxy must have the form"):
        run.enroll(0, FAR)


@pytest.mark.parametrize(
    ("no_proxy", "host", "is_exempt"),
    [
        ("a.org, .b.org", "hub.b.org", True),
        ("b.org", "hub.org", False),
        ("b.org", "b.org", True),
        ("10.0.0.0/8", "10.1.2.3", True),
        ("10.0.0.0/8", "11.1.2.3", False),
        ("*", "b.org", True),
    ],
)
def test_no_proxy_exempts(monkeypatch, no_proxy, host, is_exempt):
    monkeypatch.setenv("https_proxy", "proxy.test:3128")
    monkeypatch.setenv("no_proxy", no_proxy)
    assert (find_proxy(Address(host, 443)) is None) == is_exempt


def test_a_closed_port_is_named(run):
    port = find_closed_port()
    with pytest.raises(UnreachableError, match=f"port {port} refuses connections"):
        run.enroll(0, f"127.0.0.1:{port}")


def test_a_port_that_does_not_answer_is_named(run, monkeypatch):
    monkeypatch.setattr(site, "ENROLMENT_SECONDS", 0.2)
    # A port whose queue of connections is full ignores further ones, like a firewall.
    with (
        socket.create_server(("127.0.0.1", 0), backlog=0) as server,
        socket.create_connection(server.getsockname()),
        pytest.raises(UnreachableError, match=r"does not answer.*firewall"),
    ):
        run.enroll(1, f"127.0.0.1:{server.getsockname()[1]}")


def test_silence_after_connecting_points_to_large_packets(run, monkeypatch):
    identity = run.enroll(0)
    monkeypatch.setattr(site, "ENROLMENT_SECONDS", 1)
    with listening(stay_silent) as address:
        with pytest.raises(UnreachableError, match=r"accepts the connection.*MTU"):
            run.enroll(1, address)
        identity = dataclasses.replace(identity, address=address)
        with pytest.raises(UnreachableError, match=r"accepts the connection.*MTU"):
            Connection(identity, timeout=1, check=allow)


def test_another_program_on_the_port_is_named(run):
    def answer(client):
        client.sendall(b"SSH-2.0-OpenSSH\r\n")
        stay_silent(client)

    with (
        listening(answer) as address,
        pytest.raises(UnreachableError, match="another program answers"),
    ):
        run.enroll(0, address)


def test_an_unknown_text_is_passed_on_as_text():
    error = explain_failure(None, "odd\x1b[0m {host}", Address("::1", 7), None)
    assert str(error) == "cannot reach the coordinator at [::1]:7: odd?[0m {host}"


@pytest.mark.parametrize(
    "text",
    ["a.org", ":70", "a.org:70000", "::1:70", "[x]:70", "https://a.org:70", "a..b:70"],
)
def test_what_is_no_address_is_refused(text):
    with pytest.raises(SetupError, match="is not an address: write HOST:PORT"):
        parse_address(text)


def test_ipv6_literals_work(tmp_path):
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("needs IPv6")
    with serving(tmp_path, "[::1]:0") as run:
        identity = run.enroll(0)
        assert identity.address == f"[::1]:{run.server.port}"
        with run.connected(identity):
            pass


QUIET = """
import pathlib, sys
from tests.helpers.site_servers import serving
from diamond.runtime.federation.network.errors import RefusedError
folder = pathlib.Path(sys.argv[1])
with serving(folder / "a") as run, serving(folder / "b") as other:
    try:
        run.enroll(0, other.address)
    except RefusedError:
        print("refused", "jax" in sys.modules)
"""


def test_grpc_prints_nothing_and_jax_stays_out(tmp_path):
    environment = {k: v for k, v in os.environ.items() if not k.startswith("GRPC_")}
    command = [sys.executable, "-c", QUIET, tmp_path]
    done = subprocess.run(command, env=environment, capture_output=True, text=True)
    assert (done.stdout, done.stderr) == ("refused False\n", "")
