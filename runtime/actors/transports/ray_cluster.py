"""Connects the launcher to a Ray cluster, requiring token authentication.

Ray unpickles the data it receives, so anyone who can reach an unauthenticated Ray port
can run code on the cluster and in the launcher. `RayTransport` therefore connects
through this module, which rejects such clusters and turns Ray's connection errors into
actionable messages. See docs/guides/clusters.md for the setup.
"""

import contextlib
import os
import socket
import sys
from collections.abc import Callable, Iterator

import ray

from diamond.runtime.base.system.extras import format_extra_command
from diamond.runtime.failures import SetupError, format_reason

AUTH_MODE_ENV = "RAY_AUTH_MODE"
MIN_VERSION = (2, 61)
CONNECT_TIMEOUT_SECONDS = 10.0
TOKEN_ADVICE = (
    "run `ray get-auth-token --generate`, copy ~/.ray/auth_token to each node, and "
    f"set {AUTH_MODE_ENV}=token for every `ray start` and for this command"
)


@contextlib.contextmanager
def connect_to_ray(address: str, note: Callable[[str], None]) -> Iterator[None]:
    """Connects to a cluster for the duration of a `with` block.

    Args:
        address: `HOST:PORT` of the head node, or "auto" for the cluster that this
            machine belongs to.
        note: Receives a line for the user about the ports that Ray opens.

    Raises:
        SetupError: If Ray is too old, the cluster is unreachable, authentication is
            disabled, or the token is missing or wrong.
    """
    major, minor, *_ = ray.__version__.split(".")
    if (int(major), int(minor)) < MIN_VERSION:
        raise SetupError(
            f"Ray {ray.__version__} may accept unauthenticated connections; upgrade it "
            f"on every node with `{format_extra_command('ray')}`"
        )
    # A cluster without authentication rejects clients that present a token, so checking
    # the client's mode also covers the cluster.
    if os.environ.get(AUTH_MODE_ENV, "token").lower() != "token":
        raise SetupError(
            "--ray requires token authentication, because anyone who can reach Ray's "
            f"ports could otherwise run code on the cluster; {TOKEN_ADVICE}"
        )
    if address != "auto":
        _check_reachable(address)
    # Ray prints cluster events to stdout, which is reserved for the run's result.
    with contextlib.redirect_stdout(sys.stderr), contextlib.ExitStack() as stack:
        stack.callback(ray.shutdown)
        try:
            context = ray.init(address, logging_level="ERROR")
        except ray.exceptions.AuthenticationError as error:
            raise SetupError(
                f"the token for Ray at {address} is missing or wrong: copy the head's "
                "~/.ray/auth_token to this machine, or set RAY_AUTH_TOKEN. If "
                f"authentication is disabled on the cluster, {TOKEN_ADVICE}"
            ) from error
        except (OSError, RuntimeError, ValueError) as error:
            raise SetupError(
                f"cannot connect to Ray at {address}: {format_reason(error)}"
            ) from error
        note(
            f"connected to Ray at {context.address_info['gcs_address']} with token "
            "authentication. Diamond opens no ports. Ray opens several per node, one "
            "per worker and one in this process, possibly on all interfaces. Traffic "
            "is unencrypted unless RAY_USE_TLS=1"
        )
        yield


def _check_reachable(address: str) -> None:
    """Fails fast on a bad address, which `ray.init` would retry for minutes."""
    host, _, port = address.rpartition(":")
    is_valid_port = port.isdecimal() and int(port) < 2**16
    # The test for "/" rejects Ray Client addresses (`ray://...`).
    if not host or "/" in host or not is_valid_port:
        raise SetupError(
            f"--ray expects `auto` or HOST:PORT of the head node, found `{address}`"
        )
    try:
        socket.create_connection(
            (host.strip("[]"), int(port)), CONNECT_TIMEOUT_SECONDS
        ).close()
    except OSError as error:
        raise SetupError(
            f"cannot reach Ray at {address}: {format_reason(error)}; use the address "
            "printed by `ray start --head`"
        ) from error
