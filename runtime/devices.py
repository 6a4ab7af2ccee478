"""Prepares as many devices as the mesh needs, and the memory allocator of CPUs.

On a CPU, XLA splits the host into virtual devices, if its flags say so before its first
use.
"""

import ctypes
import os
import re
import sys
from typing import TYPE_CHECKING

from diamond.runtime.failures import PeerLostError, SetupError

if TYPE_CHECKING:
    import jax

FLAG = "--xla_force_host_platform_device_count"
# JAX's own variable: which of its host's GPUs a process uses.
LOCAL_DEVICES = "JAX_LOCAL_DEVICE_IDS"


def prepare_devices(
    num_devices: int,
    *,
    precision: str = "fp32",
    are_virtual: bool = False,
    processes: int = 1,
    with_twins: bool = False,
) -> "list[jax.Device]":
    """Returns `num_devices` devices, which on a CPU are virtual.

    With several processes each has an equal part of them, in the order of ranks. Must
    be called before anything else uses a device, since XLA reads its flags once.

    Args:
        num_devices: Devices that the mesh needs.
        precision: `fp64` switches JAX's 64-bit types on.
        are_virtual: Whether to use virtual devices even if there are GPUs, for a
            program that is compiled and not run.
        processes: The number of processes that have joined.
        with_twins: Whether each CPU device needs a twin, for exchanges that cross
            beside the next steps. GPUs need none.

    Raises:
        SetupError: If there are too few devices.
        PeerLostError: If another process has too few, and this one has enough.

    Example:
        >>> len(prepare_devices(1))
        1
    """
    num_local = num_devices // processes
    num_virtual = 2 * num_local if with_twins else num_local
    # GPUs ignore this flag. A number that the user has set stays.
    flags = os.environ.get("XLA_FLAGS", "")
    if are_virtual:
        flags = re.sub(rf"{FLAG}=\d+", "", flags)
    if FLAG not in flags and num_virtual > 1:
        os.environ["XLA_FLAGS"] = f"{flags} {FLAG}={num_virtual}".strip()
    keep_memory()
    import jax

    if are_virtual:
        jax.config.update("jax_platforms", "cpu")
    local_devices = os.environ.get(LOCAL_DEVICES)
    if local_devices and processes == 1:
        # With several processes, `jax.distributed.initialize` does this.
        for platform in ("cuda", "rocm"):
            jax.config.update(f"jax_{platform}_visible_devices", local_devices)
    if precision == "fp64":
        jax.config.update("jax_enable_x64", True)
    try:
        devices = jax.devices()
    except (RuntimeError, AssertionError) as error:
        platforms = os.environ.get("JAX_PLATFORMS")
        variable = f" (JAX_PLATFORMS={platforms})" if platforms else ""
        reason = f": {error}" if str(error) else ""
        raise SetupError(f"JAX finds no device{variable}{reason}") from error
    platform = devices[0].platform
    num_local *= 2 if with_twins and platform == "cpu" else 1
    by_process = [
        [d for d in devices if d.process_index == i] for i in range(processes)
    ]
    fewest = min(map(len, by_process))
    if len(by_process[jax.process_index()]) >= num_local > fewest:
        other = min(range(processes), key=lambda i: len(by_process[i]))
        raise PeerLostError(
            f"process {other} has {fewest} devices, and needs {num_local}"
        )
    if fewest < num_local:
        raise SetupError(_too_few(num_local, fewest, platform, processes))
    return [device for local in by_process for device in local[:num_local]]


def _too_few(needed: int, available: int, platform: str, processes: int = 1) -> str:
    """Explains a lack of devices, with a way out."""
    text = f"the mesh needs {needed} devices, this machine has {available} ({platform})"
    if processes > 1:
        text = (
            f"the mesh needs {needed} devices in each process, one has {available} "
            f"({platform})"
        )
    if platform != "cpu":
        return f"{text}; JAX_PLATFORMS=cpu trains on virtual CPU devices instead"
    flag = re.search(rf"{FLAG}=(\d+)", os.environ.get("XLA_FLAGS", ""))
    if flag and int(flag[1]) < needed:
        return f"{text}, as XLA_FLAGS asks for; set {FLAG}={needed} or leave it out"
    return f"{text}: JAX was in use before the devices were made"


# Numbers of <malloc.h>.
_TRIM_THRESHOLD, _MMAP_MAX, _ARENA_MAX = -1, -4, -8
_NEVER = 2**31 - 2**12


def keep_memory() -> bool:
    """Makes glibc's malloc keep freed memory for the next step of a program on CPU.

    XLA's CPU client allocates the temporary memory of a program anew at each call. By
    default, glibc gives so large a block back to the system when it is freed, so that
    each step pays a page fault for every 4 KiB: a third to a half of the time of a
    small transformer's step. The price is that the process stays at its largest size.
    To be called before the first array is made; it concerns the whole process.

    Returns:
        Whether the allocator took the settings; False where it is not glibc's.

    Example:
        >>> keep_memory() in (True, False)
        True
    """
    if sys.platform != "linux":
        return False
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is None:
        return False
    settings = ((_ARENA_MAX, 1), (_MMAP_MAX, 0), (_TRIM_THRESHOLD, _NEVER))
    return all(mallopt(name, value) == 1 for name, value in settings)
