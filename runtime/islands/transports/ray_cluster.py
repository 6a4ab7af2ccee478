"""Connects the launcher to a Ray cluster, requiring token authentication.

Ray unpickles the data it receives, so anyone who can reach an unauthenticated Ray port
can run code on the cluster and in the launcher. `RayTransport` therefore connects
through this module, which rejects such clusters and turns Ray's connection errors into
actionable messages. See docs/ray.md for the setup.
"""

import contextlib
import os
import socket
import sys
from collections.abc import Iterator

import ray

from diamond.runtime.failures import SetupError, format_reason

AUTH_MODE_ENV = "RAY_AUTH_MODE"
MIN_VERSION = (2, 61)
CONNECT_TIMEOUT = 10.0  # seconds
TOKEN_ADVICE = (
    "make one with `ray get-auth-token --generate`, copy ~/.ray/auth_token to each "
    f"node, and set {AUTH_MODE_ENV}=token for every `ray start` and for this command"
)


@contextlib.contextmanager
def connect_to_ray(address: str) -> Iterator[str]:
    """Connects to a cluster for the duration of a `with` block.

    Args:
        address: `HOST:PORT` of the head node, or "auto" for the cluster that this
            machine belongs to.

    Yields:
        A note for the user about the ports that Ray opens.

    Raises:
        SetupError: If Ray is too old, the cluster is unreachable, authentication is
            disabled, or the token is missing or wrong.
    """
    if tuple(map(int, ray.__version__.split(".")[:2])) < MIN_VERSION:
        raise SetupError(
            f"Ray {ray.__version__} may admit strangers without a token: upgrade it on "
            "every node with `pip install 'diamondc[ray]'`"
        )
    # A cluster without authentication rejects clients that present a token, so checking
    # the client's mode also covers the cluster.
    if os.environ.get(AUTH_MODE_ENV, "token").lower() != "token":
        raise SetupError(
            "--ray needs Ray's token, without which whoever reaches its ports can run "
            f"code on the cluster: {TOKEN_ADVICE}"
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
                "~/.ray/auth_token to this machine, or set RAY_AUTH_TOKEN. If the "
                f"cluster asks for no token, {TOKEN_ADVICE}"
            ) from error
        except (OSError, RuntimeError, ValueError) as error:
            raise SetupError(
                f"cannot join Ray at {address}: {format_reason(error)}"
            ) from error
        yield (
            f"Ray at {context.address_info['gcs_address']} asks for its token. Diamond "
            "opens no port; Ray opens several on each node, and one in each member's "
            "actor and in this process, maybe on all interfaces, and encrypts nothing "
            "without RAY_USE_TLS=1"
        )


def _check_reachable(address: str) -> None:
    """Fails fast on a bad address, which `ray.init` would retry for minutes."""
    host, _, port = address.rpartition(":")
    # The test for "/" rejects Ray Client addresses (`ray://...`).
    if not host or "/" in host or not port.isdecimal() or int(port) >= 2**16:
        raise SetupError(
            f"--ray takes `auto` or HOST:PORT of the cluster's head, not `{address}`"
        )
    try:
        socket.create_connection((host.strip("[]"), int(port)), CONNECT_TIMEOUT).close()
    except OSError as error:
        raise SetupError(
            f"no Ray answers at {address}: {format_reason(error)}; give the address "
            "that `ray start --head` prints"
        ) from error
