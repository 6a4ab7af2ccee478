"""Connects the processes of a run through `jax.distributed`.

The CLI calls `join_cluster` at startup, and `diamond.run` calls `find_peers`. Both
return a `Peers` object for exchanging small host-side messages, backed by the key-value
store of JAX's coordination service. That service runs inside rank 0, so rank 0 has to
exit last (see `leave_cluster`).
"""

import contextlib
import functools
import os
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import jax

from diamond.compiler.backend.compat import processes
from diamond.runtime.base.processes import addresses
from diamond.runtime.base.processes.cluster import Cluster, find_cluster
from diamond.runtime.base.processes.peer_failure import install_abort_handler
from diamond.runtime.base.processes.peers import ALONE, CoordinatedPeers, Peers
from diamond.runtime.base.processes.rendezvous import Participant, wait_for_processes
from diamond.runtime.failures import SetupError

# Effectively unlimited. If a peer dies, JAX's heartbeat timeout aborts this process.
WAIT_TIMEOUT_MS = 24 * 3600 * 1000
# Time that rank 0 grants each other rank to report its error.
LEAVE_TIMEOUT_MS = 5000


def join_cluster(
    cluster: Cluster,
    *,
    heartbeat_timeout: int,
    interface: str | None,
    run_id: str = "",
    start_timeout: int = 300,
    note: Callable[[str], None] = print,
) -> CoordinatedPeers:
    """Initializes `jax.distributed`. Must be called before any device is used.

    As a side effect, anything that native code writes to stdout is discarded.

    Args:
        cluster: Coordinator address and ranks, from `find_cluster`.
        heartbeat_timeout: Seconds of silence from one process before JAX aborts all.
        interface: Network interface for CPU collectives, or None to choose one.
        run_id: Identifier that must match across processes. It keeps two runs that use
            the same port from joining each other.
        start_timeout: Seconds to wait for all processes to start.
        note: Receives a message if processes are still missing after a few seconds.

    Raises:
        SetupError: If the connection fails, `interface` does not exist, or rank 0 has
            no address to listen on.
        PeerLostError: If a process does not connect in time.
    """
    interface_ip = addresses.find_interface_ip(interface) if interface else None
    # Gloo logs its connections to stdout, which would corrupt JSON output. Point file
    # descriptor 1 at the null device, and give Python a duplicate of the original.
    sys.stdout.flush()
    sys.stdout = os.fdopen(os.dup(1), "w", encoding="utf-8")
    with Path(os.devnull).open("wb") as null:
        os.dup2(null.fileno(), 1)
    # The preemption service would intercept SIGTERM, which the training loop handles.
    jax.config.update("jax_enable_preemption_service", False)
    try:
        address, num_processes, rank = processes.find_processes(
            cluster.coordinator,
            cluster.num_processes,
            cluster.process_id,
            start_timeout,
        )
        participant = Participant(address, num_processes, rank, run_id)
        if rank == 0 and num_processes > 1:
            stated = os.environ.get(addresses.BIND_ADDRESS_ENV, "")
            listening_ip = addresses.find_listening_ip(address, interface_ip, stated)
            participant = replace(participant, listening_ip=listening_ip)
        # Our own rendezvous comes first, to give clear errors where JAX would abort.
        meeting = wait_for_processes(participant, start_timeout, note)
        # Without an address to bind, JAX would listen on all.
        bind_address = addresses.replace_host(address, participant.listening_ip)
        if meeting.coordinator_ip:
            address = addresses.replace_host(address, meeting.coordinator_ip)
            bind_address = address
        # The rendezvous has just shown that the coordinator is reachable directly.
        addresses.bypass_proxy(address, os.environ)
        jax.config.update("jax_check_proxy_envs", False)
        jax.distributed.initialize(
            address,
            num_processes,
            rank,
            # Detection would leave each process one GPU: see `placement.share_gpus`.
            cluster_detection_method="deactivate",
            coordinator_bind_address=bind_address,
            initialization_timeout=60,  # All processes are known to be up by now.
            heartbeat_timeout_seconds=heartbeat_timeout,
        )
    except (RuntimeError, ValueError) as error:
        reason = str(error).strip().splitlines()[0]
        raise SetupError(
            f"the processes could not connect (cluster from {cluster.detected_by}): "
            f"{reason}"
        ) from error
    if ip := interface_ip or addresses.choose_collectives_ip(meeting.own_ip):
        processes.bind_cpu_collectives(ip)
    own_ips = meeting.own_ip, addresses.get_host(bind_address), ip or meeting.own_ip
    peers = CoordinatedPeers(CoordinatorStore(), rank, num_processes)
    is_confined = all(map(addresses.is_loopback, own_ips))
    peers.is_exposed = not all(peers.all_gather(is_confined))
    return peers


@functools.cache
def find_peers(heartbeat_timeout: int) -> Peers:
    """Returns the process group of a user's script, joining it if necessary.

    Reuses the connection if the script has called `jax.distributed.initialize`, and
    otherwise looks for a job scheduler. The result is cached because it numbers its
    messages, and a second instance would reuse their keys.

    Args:
        heartbeat_timeout: Timeout in seconds, passed to `join_cluster`.

    Raises:
        SetupError: If the connection fails.
        PeerLostError: If a process does not connect in time.

    Example:
        >>> find_peers(30).num_processes
        1
    """
    if not jax.distributed.is_initialized():
        cluster = find_cluster(None, None, None, os.environ)
        if cluster is None:
            return ALONE
        script_name = Path(sys.argv[0]).name
        return join_cluster(
            cluster,
            heartbeat_timeout=heartbeat_timeout,
            interface=None,
            run_id=script_name,
        )
    rank, num_processes = processes.get_process_index_and_count()
    if num_processes == 1:
        return ALONE
    peers = CoordinatedPeers(CoordinatorStore(), rank, num_processes)
    peers.is_exposed = True  # By default, JAX listens on all addresses.
    return peers


def leave_cluster(exit_code: int) -> None:
    """Delays the exit of rank 0 until the other ranks have reported their errors.

    Once rank 0 exits, JAX aborts the remaining processes, possibly before they print
    anything. Each process should call this after printing its own error.

    Args:
        exit_code: Used if JAX aborts this process anyway.
    """
    install_abort_handler(lambda _: os._exit(exit_code))
    with contextlib.suppress(RuntimeError):  # The peers are gone or unresponsive.
        client = processes.get_coordination_client()
        rank, num_processes = processes.get_process_index_and_count()
        if rank != 0:
            client.key_value_set(f"diamond/left/{rank}", "")
            return
        for peer_rank in range(1, num_processes):
            client.blocking_key_value_get(f"diamond/left/{peer_rank}", LEAVE_TIMEOUT_MS)


class CoordinatorStore:
    """A `KeyValueStore` backed by JAX's coordination service."""

    def __init__(self) -> None:
        self._client = processes.get_coordination_client()

    def put(self, key: str, value: str) -> None:
        """Sets `key`, overwriting any existing value."""
        self._client.key_value_set(key, value, allow_overwrite=True)

    def get(self, key: str) -> str | None:
        """Returns the value of `key` without waiting, or None if it is unset."""
        try:
            return str(self._client.key_value_try_get(key))
        except RuntimeError as error:
            # The client has no dedicated exception type for a missing key.
            if "NOT_FOUND" in str(error):
                return None
            raise

    def wait_for(self, key: str) -> str:
        """Blocks until `key` is set and returns its value."""
        return str(self._client.blocking_key_value_get(key, WAIT_TIMEOUT_MS))

    def delete(self, key: str) -> None:
        """Removes `key`."""
        self._client.key_value_delete(key)
