"""Chooses the addresses on which a process listens, so that it exposes no others.

Nothing between the processes of a run is authenticated, so a listener is bound to the
one address that its peers use whenever that address is known.
"""

import ipaddress
import socket
from collections.abc import MutableMapping

import psutil

from diamond.runtime.failures import SetupError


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


def find_listening_ip(address: str, interface_ip: str | None) -> str | None:
    """Returns where rank 0 waits for peers that connect to `address`.

    Args:
        address: The coordinator's `HOST:PORT`.
        interface_ip: Address of the interface that the user chose, if any.

    Returns:
        An IP address, or None for all of this host's, if it cannot know which one its
        peers will reach: it is behind address translation, or its name is ambiguous.

    Example:
        >>> find_listening_ip("127.0.0.1:29500", None)
        '127.0.0.1'
    """
    host = get_host(address)
    ips = resolve(host)
    if ips and all(map(is_loopback, ips)):
        # Debian and Ubuntu resolve a machine's own name to loopback. Other machines
        # resolve it differently, unless the chosen interface rules them out.
        is_local = interface_ip is not None and is_loopback(interface_ip)
        return ips[0] if is_local or host in ("localhost", *ips) else None
    own_ips = {ip for each in _list_interfaces().values() for ip in each}
    matches = [ip for ip in ips if ip in own_ips and not is_loopback(ip)]
    # A client that fails on IPv6 goes on to IPv4, so one address of each is no choice.
    matches = [ip for ip in matches if ":" not in ip] or matches
    return matches[0] if len(matches) == 1 else None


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
