"""Connects to a Ray cluster, if it asks for a token."""

import contextlib
import os
import socket
import sys
from collections.abc import Iterator

import ray

from diamond.runtime.failures import SetupError, format_reason

AUTH_MODE = "RAY_AUTH_MODE"
MIN_VERSION = (2, 61)
CONNECT_TIMEOUT = 10.0  # seconds
TOKEN_ADVICE = (
    "make one with `ray get-auth-token --generate`, copy ~/.ray/auth_token to each "
    f"node, and set {AUTH_MODE}=token for every `ray start` and for this command"
)


@contextlib.contextmanager
def connect_to_ray(address: str) -> Iterator[str]:
    """Joins a cluster for the `with` block, and gives a note on what Ray opens.

    Args:
        address: `HOST:PORT` of its head, or `auto` for the one that this machine is in.

    Raises:
        SetupError: If it is not there, or admits strangers, or not us.
    """
    if tuple(map(int, ray.__version__.split(".")[:2])) < MIN_VERSION:
        raise SetupError(
            f"Ray {ray.__version__} may admit strangers without a token: upgrade it on "
            "every node with `pip install 'diamondc[ray]'`"
        )
    # A cluster without a token refuses whoever brings one, so this checks both sides.
    if os.environ.get(AUTH_MODE, "token").lower() != "token":
        raise SetupError(
            "--ray needs Ray's token, without which whoever reaches its ports can run "
            f"code on the cluster: {TOKEN_ADVICE}"
        )
    if address != "auto":
        _check_reachable(address)
    # Ray prints news of the cluster to stdout, which is for the result.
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
    """Fails at once where Ray would try again for minutes."""
    host, _, port = address.rpartition(":")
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
