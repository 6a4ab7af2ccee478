"""Shims for the private JAX APIs by which processes find and reach each other."""

import os
from collections.abc import Sequence
from typing import Any

import jax
from jax.sharding import NamedSharding

from diamond.compiler.backend.compat.private import (
    get_private,
)


def count_tpu_chips() -> int:
    """Returns the number of TPU chips in this machine, without taking any of them."""
    return int(get_private("num_available_tpu_chips_and_device_id")()[0])


def has_gpu() -> bool:
    """Returns whether this machine has a GPU, without starting its driver."""
    has_nvidia_gpu = get_private("has_visible_nvidia_gpu")()
    return bool(has_nvidia_gpu or get_private("num_available_amd_gpus")(stop_at=1))


def count_tpu_hosts() -> int:
    """Returns the number of hosts in this machine's Cloud TPU pod, or 0 outside one."""
    # These classes are JAX's detectors of TPU pods. Neither asks the cloud's metadata
    # server unless this machine has TPU chips, so the check is quick on other machines.
    for pod in (get_private("GkeTpuCluster"), get_private("GceTpuCluster")):
        if pod.is_env_present():
            return int(pod.get_process_count())
    return 0


def find_processes(
    coordinator: str | None,
    num_processes: int | None,
    rank: int | None,
    timeout_seconds: int,
) -> tuple[str, int, int]:
    """Auto-detects missing cluster settings as `jax.distributed.initialize` would.

    Args:
        coordinator: The coordinator's `host:port`, or None to detect it.
        num_processes: Number of processes in the job, or None to detect it.
        rank: Index of this process, or None to detect it.
        timeout_seconds: Time limit for the detection.

    Returns:
        `(coordinator, num_processes, rank)` with every value filled in.

    Raises:
        ValueError: If a missing setting cannot be detected.
    """
    detect = get_private("ClusterEnv.auto_detect_unset_distributed_params")
    address = coordinator or os.environ.get("JAX_COORDINATOR_ADDRESS")
    # The empty list skips detection of local device IDs, which are not needed here.
    address, num_processes, rank, _ = detect(
        address, num_processes, rank, [], None, timeout_seconds
    )
    if address is None or num_processes is None or rank is None:
        raise ValueError("jax does not find them")
    return address, num_processes, rank


def get_coordination_client() -> Any:
    """Returns the client of JAX's coordination service, which has a key-value store.

    Raises:
        RuntimeError: If `jax.distributed.initialize` has not been called.
    """
    if (client := get_private("global_state.client")) is None:
        raise RuntimeError("jax.distributed is not initialized")
    return client


def get_process_index_and_count() -> tuple[int, int]:
    """Returns the process index and process count without initializing a backend."""
    # A process that is alone needs no private name.
    if not jax.distributed.is_initialized():
        return 0, 1
    index = get_private("global_state.process_id")
    return index, get_private("global_state.num_processes")


def bind_cpu_collectives(ip: str) -> None:
    """Makes collectives between CPU processes use one of this host's IP addresses.

    They run on the library gloo. By default, it uses the address that the hostname
    resolves to, which other hosts may be unable to reach. Call this after
    `jax.distributed.initialize` and before the first use of a device.
    """
    from jax.extend import backend

    # JAX would report an error inside the factory as a failure of its backend.
    make_gloo = get_private("_jax.make_gloo_tcp_collectives")
    make_cpu_client = get_private("make_cpu_client")

    def make_client() -> Any:
        gloo = make_gloo(distributed_client=get_coordination_client(), hostname=ip)
        return make_cpu_client(collectives=gloo)

    # JAX has no setting for the address, so replace its CPU client factory.
    backend.register_backend_factory("cpu", make_client, priority=0, fail_quietly=False)


def copy_within_process(
    array: jax.Array, sharding: NamedSharding, devices: Sequence[jax.Device]
) -> jax.Array:
    """Copies this process's shards of `array` to other devices of the same process.

    `devices` are the destinations, and `sharding` is over a mesh of the same shape as
    the array's. The public `jax.device_put` does not suit this job. Given the whole
    array, it would treat the copy as a transfer between processes. Given one shard at a
    time, it would spend several times as long in Python as the copy takes.
    """
    source: Any = array
    copy = get_private("batched_device_put")(
        source.aval, sharding, source._arrays, devices
    )
    assert isinstance(copy, jax.Array)
    return copy
