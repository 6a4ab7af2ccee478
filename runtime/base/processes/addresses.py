"""Chooses the addresses on which a process listens, so that it exposes no others.

Nothing between the processes of a run is authenticated, so a listener is bound to the
one address that the user has named for its peers.
"""

import ipaddress
import socket
from collections.abc import MutableMapping

import psutil

from diamond.runtime.failures import SetupError

BIND_ADDRESS_ENV = "JAX_COORDINATOR_BIND_ADDRESS"
LISTENING_ADVICE = (
    "put the IP address at which the others reach it into --coordinator, or set "
    f"{BIND_ADDRESS_ENV} to the one to listen on; 0.0.0.0 means all, and lets anyone "
    "who reaches this host join"
)


def get_host(address: str) -> str:
    """Returns the host of `HOST:PORT`, without the brackets of an IPv6 address.

    Example:
        >>> get_host("node1:80"), get_host("[::1]:80")
        ('node1', '::1')
    """
    return address.rpartition(":")[0].strip("[]")


def replace_host(address: str, host: str) -> str:
    """Returns `HOST:PORT` with another host.

    Example:
        >>> replace_host("node1:80", "::1")
        '[::1]:80'
    """
    _, _, port = address.rpartition(":")
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def is_loopback(ip: str) -> bool:
    """Returns whether an IP address can only be reached from this machine."""
    return ipaddress.ip_address(ip).is_loopback


def resolve(host: str) -> list[str]:
    """Returns the IP addresses of a host, IPv4 first. Empty if it has none yet."""
    try:
        entries = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except OSError, UnicodeError:
        return []
    return _sort_usable([str(entry[4][0]) for entry in entries])


def find_interface_ip(interface: str) -> str:
    """Returns the IP address of a network interface, IPv4 if it has both kinds.

    Raises:
        SetupError: If there is no such interface, or it has no address.
    """
    interfaces = _list_interfaces()
    if not interfaces.get(interface):
        usable = ", ".join(name for name, ips in interfaces.items() if ips)
        raise SetupError(
            f"this host has no network interface `{interface}` with an address; it has "
            f"{usable}"
        )
    return interfaces[interface][0]


def find_listening_ip(address: str, interface_ip: str | None, stated: str = "") -> str:
    """Returns where rank 0 waits for peers that connect to `address`.

    That is an address which the user has named. It stands for all of this host's only
    if the user has written 0.0.0.0 or `::`.

    Args:
        address: The coordinator's `HOST:PORT`.
        interface_ip: Address of the interface that the user chose, if any. It decides
            among several addresses of one name, and for a name that only has loopback.
        stated: The value of `BIND_ADDRESS_ENV`, with or without a port, if it is set.

    Raises:
        SetupError: If the name stands for no address of this host, as it does behind
            address translation.

    Example:
        >>> find_listening_ip("127.0.0.1:29500", None)
        '127.0.0.1'
    """
    named = stated or address
    has_port = named.count(":") == 1 or "]:" in named
    host = get_host(named) if has_port else named.strip("[]")
    own_ips = {ip for each in _list_interfaces().values() for ip in each}
    matches = [
        ip
        for ip in resolve(host)
        if ip in own_ips or is_loopback(ip) or ipaddress.ip_address(ip).is_unspecified
    ]
    if not matches:
        raise SetupError(
            f"process 0 cannot listen on `{host}`, which is no address of this host: "
            f"{LISTENING_ADVICE}"
        )
    # A client tries all addresses of a name, so one of them is enough.
    outward = [ip for ip in matches if not is_loopback(ip)]
    # Debian and Ubuntu make a host's own name stand for loopback, on that host alone.
    is_own_name = not (outward or host in ("localhost", *matches))
    if is_own_name and interface_ip and not is_loopback(interface_ip):
        return interface_ip
    outward = outward or matches
    return next((ip for ip in outward if ip == interface_ip), outward[0])


def choose_collectives_ip(own_ip: str) -> str | None:
    """Returns the address for CPU collectives, or None for that of the host's name.

    Args:
        own_ip: Where peers reached this machine, or loopback if all of them are on it.
    """
    named_ips = resolve(socket.gethostname())
    is_name_usable = bool(named_ips) and not any(map(is_loopback, named_ips))
    return None if is_name_usable and not is_loopback(own_ip) else own_ip


def bypass_proxy(address: str, environment: MutableMapping[str, str]) -> None:
    """Keeps JAX's gRPC client from asking a web proxy for the coordinator."""
    # gRPC reads `no_proxy` only if its own variable is unset.
    exempt = environment.get("no_grpc_proxy", environment.get("no_proxy"))
    environment["no_grpc_proxy"] = ",".join(filter(None, [exempt, get_host(address)]))


def _list_interfaces() -> dict[str, list[str]]:
    """Returns the IP addresses of each network interface."""
    families = (socket.AF_INET, socket.AF_INET6)
    return {
        name: _sort_usable([e.address for e in entries if e.family in families])
        for name, entries in psutil.net_if_addrs().items()
    }


def _sort_usable(ips: list[str]) -> list[str]:
    """Puts IPv4 first, and drops IPv6's link-local addresses, which need a scope."""
    usable = [ip for ip in ips if not ip.startswith("fe80:")]
    return sorted(usable, key=lambda ip: ":" in ip)
