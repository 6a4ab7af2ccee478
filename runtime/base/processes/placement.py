"""Gives each process of a run its devices, and connects them before training.

All processes call these functions together, in the order in which they stand here.
"""

import itertools
import os
import socket
from collections.abc import Sequence

import jax
import jax.numpy as jnp
from jax.sharding import Mesh, PartitionSpec

from diamond.runtime.base.processes.peers import Peers
from diamond.runtime.devices import check_tpus_unshared
from diamond.runtime.gpus import (
    check_gpus_unshared,
    count_local_gpus,
    list_nvidia_gpus,
    read_visible_gpus,
    restrict_gpus,
)


def share_gpus(peers: Peers, num_local: int | None) -> None:
    """Divides a machine's GPUs among the processes on it, before the backend starts.

    Under a scheduler, JAX would give each process a single GPU, and otherwise all.

    Args:
        peers: The process group.
        num_local: Number of devices that each process needs, or None for an equal part
            of all.

    Raises:
        SetupError: If the machine has TPUs, which its processes cannot divide, or too
            few GPUs.
    """
    # Containers may share a host name, and each have other GPUs under the same numbers.
    visible = read_visible_gpus()
    view = [socket.gethostname(), visible, list_nvidia_gpus()]
    ranks = [r for r, other in enumerate(peers.all_gather(view)) if other == view]
    # A user who sets one of these variables has divided the chips by hand.
    if not {"TPU_VISIBLE_CHIPS", "TPU_VISIBLE_DEVICES"} & os.environ.keys():
        check_tpus_unshared(len(ranks))
    # `JAX_LOCAL_DEVICE_IDS`, or a script's own call of `jax.distributed.initialize`.
    if jax.config.read("jax_cuda_visible_devices") != "all":
        return
    if num_local is None and len(ranks) == 1:
        return
    num_local = num_local or max(count_local_gpus() // len(ranks), 1)
    check_gpus_unshared(len(ranks), num_local)
    # With `--gpus-per-task`, SLURM confines each task to GPUs of its own, and numbers
    # them from 0 in every task. Without NVIDIA's driver to tell them apart, a list too
    # short for all tasks is taken for such a private one.
    is_private = visible is not None and len(visible) < num_local * len(ranks)
    first = 0 if is_private else ranks.index(peers.rank) * num_local
    restrict_gpus(",".join(map(str, range(first, first + num_local))))


def sort_by_rank(devices: Sequence[jax.Device], peers: Peers) -> list[jax.Device]:
    """Orders devices by their process's rank, which decides the files that it opens.

    On TPUs, JAX numbers the processes by their place in the slice, not by their rank.
    """
    indices = peers.all_gather(jax.process_index())
    return sorted(devices, key=lambda device: indices.index(device.process_index))


def connect_devices(meshes: Sequence[Mesh], peers: Peers) -> None:
    """Runs a tiny collective over every combination of axes of each CPU mesh.

    Gloo connects a group of devices at its first collective, and gives the last member
    30 seconds to arrive. Under `local`, that is a whole period after the start, by when
    a slower machine may be further behind. This also finds a firewall before training.
    """
    if peers.num_processes == 1 or meshes[0].devices.flat[0].platform != "cpu":
        return
    for mesh in meshes:
        connect = _compile_collectives(mesh)
        peers.all_gather(None)  # Machines also differ in how fast they compile.
        try:
            connect().block_until_ready()
        finally:
            # Gloo's error is the same for a firewall and for a peer that has died. This
            # call returns only if all are alive. Otherwise, JAX reports the lost one.
            peers.all_gather(None)


def _compile_collectives(mesh: Mesh) -> jax.stages.Compiled:
    axes = [name for name, size in mesh.shape.items() if size > 1]

    def sum_over_groups() -> jax.Array:
        # The value differs between devices, or the sums would be folded away.
        value = jax.lax.axis_index(tuple(axes)).astype(jnp.float32)
        for count in range(1, len(axes) + 1):
            for group in itertools.combinations(axes, count):
                value = jax.lax.psum(value, group)
        return value

    mapped = jax.shard_map(
        sum_over_groups,
        mesh=mesh,
        in_specs=(),
        out_specs=PartitionSpec(),
        check_vma=False,
    )
    compiled: jax.stages.Compiled = jax.jit(mapped).lower().compile()
    return compiled
