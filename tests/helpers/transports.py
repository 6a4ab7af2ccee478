"""Talks to echoing members, and starts Ray clusters on loopback."""

import contextlib
import json
import os
import secrets
import signal
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import pytest

from diamond.runtime.actors.messages import Message, RawMessage

ECHO = ["-P", str(Path(__file__).with_name("echo_member.py"))]
TIMEOUT = 300  # seconds after which a test counts as hung
TOKEN = secrets.token_hex()  # Ray reads it once in a process
# The command `ray`, which by itself has either several nodes or loopback, not both.
# Its API server is left out, which no test needs. Even with usage statistics off, that
# process asks the metadata servers of clouds where it runs, and reports to Ray's maker.
RAY = """
from ray.scripts import scripts
scripts.ray_constants.ENABLE_RAY_CLUSTER = True
scripts.services.get_node_ip_address = lambda address=None: "127.0.0.1"
scripts.services.start_api_server = lambda *arguments, **options: (None, None)
scripts.main()
"""


def wait_until(find):
    deadline = time.monotonic() + TIMEOUT
    while not (value := find()):
        assert time.monotonic() < deadline
        time.sleep(0.01)
    return value


def hear(transport):
    heard = transport.receive(TIMEOUT)
    assert heard and isinstance(heard[1], Message), heard
    return heard


def ask(transport, member, **head):
    transport.send(member, RawMessage(head))
    speaker, message = hear(transport)
    assert speaker == member
    return message.header


def start(transport, *members):
    """Starts members, and returns the greeting of each, with `pid` and `parent`."""
    for member in members:
        transport.start(member)
    greetings = dict(hear(transport) for _ in members)
    return [greetings[member].header for member in members]


def wait_for_loss(transport):
    """Returns who is lost next, and what was heard until then."""
    heard = []

    def find_loss():
        match transport.receive(0.1):
            case member, str(reason):
                return {member: reason}
            case member, message:
                heard.append((member, message))
        return None

    return wait_until(find_loss), heard


def list_processes():
    """Returns the command of each living process."""
    commands = {}
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            if command := path.read_text(errors="replace"):
                commands[int(path.parent.name)] = command.split("\0")
    return commands


def signal_node(node, number):
    """Signals all processes of a node; returns whether it had any."""
    pids = []
    for pid in list_processes():
        with contextlib.suppress(ProcessLookupError):
            if os.getsid(pid) == node:
                os.kill(pid, number)
                pids.append(pid)
    return bool(pids)


class RayCluster:
    """A head without resources, and nodes, each of which is a session of processes."""

    def __init__(self, stack, auth_mode):
        self._stack, self._auth_mode = stack, auth_mode
        # Not pytest's folder, whose path is too long for sockets.
        self._folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="ray"))
        with socket.create_server(("127.0.0.1", 0)) as free:
            port = free.getsockname()[1]
        self.address = f"127.0.0.1:{port}"
        head = ["--head", f"--port={port}", f"--temp-dir={self._folder}"]
        self._start(*head, "--num-cpus=0", "--include-dashboard=false")

    def add_node(self, *options, **resources):
        """Starts a node with custom `resources`, and returns its session."""
        return self._start(f"--address={self.address}", *options, **resources)

    def _start(self, *options, **resources):
        command = [sys.executable, "-c", RAY, "start", *options]
        # A node that found TPUs would ask Google's metadata server about them.
        command += [f"--resources={json.dumps({'TPU': 0, **resources})}"]
        command += ["--node-ip-address=127.0.0.1", "--object-store-memory=300000000"]
        command += ["--min-worker-port=0", "--max-worker-port=0"]
        environment = {**os.environ, "RAY_AUTH_MODE": self._auth_mode}
        node = subprocess.Popen(command, env=environment, start_new_session=True)
        self._stack.callback(
            wait_until, lambda: not signal_node(node.pid, signal.SIGKILL)
        )
        assert node.wait(TIMEOUT) == 0
        return node.pid

    def make_transport(self, heartbeat=TIMEOUT, devices_per_member=1, **options):
        """Returns a transport of echoing members."""
        from diamond.runtime.actors.transports.ray_actors import RayTransport

        usual = {"address": self.address, "resources": {}, "shared": [], "note": print}
        return RayTransport(ECHO, devices_per_member, heartbeat, **usual | options)


@contextlib.contextmanager
def start_ray(auth_mode="token"):
    """Starts the head of a cluster, and gives this process its token."""
    with pytest.MonkeyPatch.context() as patch, contextlib.ExitStack() as stack:
        patch.delenv("RAY_AUTH_MODE", raising=False)
        patch.setenv("RAY_AUTH_TOKEN", TOKEN)
        patch.setenv("RAY_USAGE_STATS_ENABLED", "0")
        patch.setenv("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", "0")  # keeps to loopback
        pytest.importorskip("ray", reason="needs Ray")
        yield RayCluster(stack, auth_mode)
