"""Where a process listens, on hosts that are set up in the usual ways."""

import socket

import pytest

from diamond.runtime.base.processes import addresses, rendezvous
from diamond.runtime.failures import PeerLostError, SetupError

NAMES = {"localhost": ["127.0.0.1"], "node": ["10.0.0.1"], "debian": ["127.0.1.1"]}
NAMES |= {"both": ["127.0.1.1", "10.0.0.1"], "public": ["203.0.113.9"], "pending": []}
NAMES |= {"twice": ["10.9.0.1", "10.0.0.1"]}
INTERFACES = {"lo": ["127.0.0.1"], "eth0": ["10.0.0.1"], "ib0": ["10.9.0.1"], "a": []}


@pytest.fixture(autouse=True)
def host(monkeypatch):
    """Answers for the resolver and the kernel: no name is looked up."""
    monkeypatch.setattr(addresses, "resolve", lambda name: NAMES.get(name, [name]))
    monkeypatch.setattr(addresses, "_list_interfaces", lambda: INTERFACES)


@pytest.mark.parametrize(
    ("coordinator", "interface_ip", "expected"),
    [
        ("127.0.0.1", None, "127.0.0.1"),
        ("localhost", "10.0.0.1", "127.0.0.1"),
        ("node", None, "10.0.0.1"),
        ("both", None, "10.0.0.1"),
        ("node", "10.9.0.1", "10.0.0.1"),  # Only the arrays take the fast network.
        ("debian", "127.0.0.1", "127.0.1.1"),
        ("debian", "10.9.0.1", "10.9.0.1"),
        ("debian", None, "127.0.1.1"),
        ("twice", None, "10.9.0.1"),
        ("twice", "10.0.0.1", "10.0.0.1"),
        ("0.0.0.0", None, "0.0.0.0"),
    ],
)
def test_the_coordinator_listens_where_it_is_reached(
    coordinator, interface_ip, expected
):
    assert addresses.find_listening_ip(f"{coordinator}:1", interface_ip) == expected


@pytest.mark.parametrize("name", ["public", "pending"])
@pytest.mark.parametrize("interface_ip", [None, "10.9.0.1"])
def test_a_name_of_no_own_address_is_refused(name, interface_ip):
    with pytest.raises(SetupError, match="or set JAX_COORDINATOR_BIND_ADDRESS"):
        addresses.find_listening_ip(f"{name}:1", interface_ip)


@pytest.mark.parametrize(
    ("stated", "expected"),
    [
        ("10.9.0.1", "10.9.0.1"),
        ("node:1", "10.0.0.1"),
        ("0.0.0.0", "0.0.0.0"),
        ("::", "::"),
        ("[::]:1", "::"),
    ],
)
def test_the_user_says_where_to_listen(stated, expected):
    assert addresses.find_listening_ip("public:1", None, stated) == expected


def test_a_name_that_stands_for_loopback_is_explained():
    first = rendezvous.Participant("debian:0", 2, 0, "tiny", "127.0.0.1")
    with pytest.raises(PeerLostError, match=r"listens on 127\.0\.0\.1: .*BIND_ADDRESS"):
        rendezvous.wait_for_processes(first, 0, print)


def test_the_rendezvous_binds_that_address_alone():
    with rendezvous._listen("127.0.0.1", 0) as listener:
        assert listener.getsockname()[0] == "127.0.0.1"


@pytest.mark.parametrize("name", ["a", "eth7"])
def test_an_interface_without_an_address_is_refused(name):
    with pytest.raises(SetupError, match=r"it has lo, eth0, ib0$"):
        addresses.find_interface_ip(name)


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({}, "node"),
        ({"no_proxy": "a,b"}, "a,b,node"),
        ({"no_grpc_proxy": "c"}, "c,node"),
    ],
)
def test_the_coordinator_is_exempt_from_proxies(given, expected):
    environment = dict(given)
    addresses.bypass_proxy("node:1", environment)
    assert environment["no_grpc_proxy"] == expected


@pytest.mark.parametrize(
    ("name", "own_ip", "expected"),
    [
        ("node", "127.0.0.1", "127.0.0.1"),
        ("node", "10.9.0.1", None),
        ("pending", "10.0.0.1", "10.0.0.1"),
        ("debian", "10.0.0.1", "10.0.0.1"),
    ],
)
def test_collectives_listen_where_peers_can_connect(
    name, own_ip, expected, monkeypatch
):
    monkeypatch.setattr(socket, "gethostname", lambda: name)
    assert addresses.choose_collectives_ip(own_ip) == expected
