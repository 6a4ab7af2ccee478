"""Joins and leaves the other processes of a run, with `jax.distributed`."""

import contextlib
import functools
import os
import socket
import sys
from collections.abc import Callable
from pathlib import Path

import jax

from diamond.compiler import compat
from diamond.runtime.failures import SetupError
from diamond.runtime.processes.cluster import Cluster, find_cluster
from diamond.runtime.processes.peer_failure import handle_aborts
from diamond.runtime.processes.peers import ALONE, CoordinatedPeers, Peers
from diamond.runtime.processes.rendezvous import Participant, wait_for_processes

# Milliseconds that one process waits for another, practically forever: if the other is
# lost, its heartbeats stop, and JAX ends this process.
ONE_DAY = 24 * 3600 * 1000
# Milliseconds that the first process waits for the others to leave.
LEAVE_TIMEOUT = 5000


def join_cluster(
    cluster: Cluster,
    *,
    heartbeat: int,
    interface: str | None,
    run: str = "",
    start_timeout: int = 300,
    note: Callable[[str], None] = print,
) -> CoordinatedPeers:
    """Joins the other processes; must be called before anything uses a device.

    Args:
        cluster: The processes, and their address.
        heartbeat: Seconds without a heartbeat after which a process counts as lost, and
            all end.
        interface: The network interface over which CPUs exchange arrays, or None for
            the one that the host's name resolves to.
        run: Identifies the run, so that processes of two runs do not join each other.
        start_timeout: Seconds to wait for the others.
        note: Called with a message about the processes that are still missing.

    Raises:
        SetupError: If they cannot connect, or the interface does not exist.
        PeerLostError: If one does not connect in time.
    """
    if interface is not None:
        names = [name for _, name in socket.if_nameindex()]
        if interface not in names:
            raise SetupError(
                f"this host has no network interface `{interface}`; it has "
                f"{', '.join(names)}"
            )
    # gloo prints its peers to stdout. So file descriptor 1 is redirected to the null
    # device, and Python uses a copy of the old one.
    sys.stdout.flush()
    sys.stdout = os.fdopen(os.dup(1), "w", encoding="utf-8")
    null = os.open(os.devnull, os.O_WRONLY)
    os.dup2(null, 1)
    os.close(null)
    # This service would handle SIGTERM instead of the training loop.
    jax.config.update("jax_enable_preemption_service", False)
    try:
        address, num_processes, rank = compat.find_processes(
            cluster.coordinator,
            cluster.num_processes,
            cluster.process_id,
            start_timeout,
        )
        participant = Participant(address, num_processes, rank, run)
        wait_for_processes(participant, start_timeout, note)
        jax.distributed.initialize(
            address,
            num_processes,
            rank,
            initialization_timeout=60,  # short, since all are present
            heartbeat_timeout_seconds=heartbeat,
        )
    except (RuntimeError, ValueError) as error:
        reason = str(error).strip().splitlines()[0]
        raise SetupError(
            f"the processes could not connect (cluster from {cluster.detected_by}): "
            f"{reason}"
        ) from error
    if interface is not None:
        compat.bind_cpu_collectives(interface)
    return CoordinatedPeers(CoordinatorStore(), *compat.process_index_and_count())


@functools.cache
def find_peers(heartbeat: int) -> Peers:
    """Joins the other processes of a Python program, if there are any.

    They are those of `jax.distributed.initialize`, or those that a scheduler has
    started.

    Args:
        heartbeat: As for `join_cluster`.

    Raises:
        SetupError: If they cannot connect.
        PeerLostError: If one does not connect in time.

    Example:
        >>> find_peers(30).num_processes
        1
    """
    if not jax.distributed.is_initialized():
        cluster = find_cluster(None, None, None, os.environ)
        if cluster is None:
            return ALONE
        program = Path(sys.argv[0]).name
        return join_cluster(cluster, heartbeat=heartbeat, interface=None, run=program)
    rank, num_processes = compat.process_index_and_count()
    if num_processes == 1:
        return ALONE
    return CoordinatedPeers(CoordinatorStore(), rank, num_processes)


def leave_cluster(code: int) -> None:
    """Makes the first process exit last, if all processes fail for the same reason.

    The coordinator is in the first process. When it ends, JAX aborts the others, which
    may not have printed their reason yet. A process that is still aborted exits with
    its intended code.

    Args:
        code: The exit code of this process, which has printed its reason.
    """
    handle_aborts(lambda _: os._exit(code))
    with contextlib.suppress(RuntimeError):  # the others have ended, or do not answer
        store = compat.coordination_client()
        rank, num_processes = compat.process_index_and_count()
        if rank:
            store.key_value_set(f"diamond/left/{rank}", "")
            return
        for other in range(1, num_processes):
            store.blocking_key_value_get(f"diamond/left/{other}", LEAVE_TIMEOUT)


class CoordinatorStore:
    """The key-value store of JAX's coordinator."""

    def __init__(self) -> None:
        self._client = compat.coordination_client()

    def put(self, name: str, text: str) -> None:
        """See `KeyValueStore`."""
        self._client.key_value_set(name, text, allow_overwrite=True)

    def get(self, name: str) -> str | None:
        """See `KeyValueStore`."""
        try:
            return str(self._client.key_value_try_get(name))
        except RuntimeError as error:
            if "NOT_FOUND" in str(error):
                return None
            raise

    def wait_for(self, name: str) -> str:
        """See `KeyValueStore`."""
        return str(self._client.blocking_key_value_get(name, ONE_DAY))

    def delete(self, name: str) -> None:
        """See `KeyValueStore`."""
        self._client.key_value_delete(name)
