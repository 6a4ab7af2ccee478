"""Process-wide JAX setup: device selection, 64-bit mode and the use of memory.

`prepare_devices` runs before a model is built. On CPU it has XLA split the host into
virtual devices, so that a mesh can be run on a single machine. XLA reads its flags only
once, when the backend is initialized. JAX is imported lazily because the supervisor
process uses this module and must stay lightweight.
"""

import contextlib
import ctypes
import importlib.util
import os
import re
import sys
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING

from diamond.runtime.base.storage.program_cache import open_cache
from diamond.runtime.failures import PeerLostError, SetupError
from diamond.runtime.gpus import LOCAL_DEVICES_ENV, read_visible_gpus, restrict_gpus

if TYPE_CHECKING:
    import jax

DEVICE_COUNT_FLAG = "--xla_force_host_platform_device_count"


def has_tpu_runtime(environment: Mapping[str, str]) -> bool:
    """Returns whether the library for TPUs is installed, and JAX may load it."""
    return "tpu" in (environment.get("JAX_PLATFORMS") or "tpu") and bool(
        "TPU_LIBRARY_PATH" in environment or importlib.util.find_spec("libtpu")
    )


def _will_use_tpus() -> bool:
    if not has_tpu_runtime(os.environ):
        return False
    from diamond.compiler.backend.compat import processes  # imports JAX, which is slow

    return processes.count_tpu_chips() > 0


def check_tpus_unshared(num_processes: int) -> None:
    """Raises `SetupError` if several processes on this machine would want its TPUs.

    The first process to start takes all the chips of a host. The others would fail with
    "The TPU is already in use", and the first would wait for them.
    """
    if num_processes > 1 and _will_use_tpus():
        raise SetupError(
            f"{num_processes} processes cannot share this host's TPUs, since the first "
            "takes all of them: start a single `diamondc run` on each host, or set "
            "JAX_PLATFORMS=cpu to use virtual devices"
        )


def expects_accelerator() -> bool:
    """Predicts whether JAX's default backend, once it starts, will be a GPU or TPU."""
    import jax

    from diamond.compiler.backend.compat import processes

    if (jax.config.values["jax_platforms"] or "").startswith("cpu"):
        return False
    # The packages that support GPUs all install themselves into `jax_plugins`.
    has_plugin = importlib.util.find_spec("jax_plugins") is not None
    may_use_gpu = has_plugin and read_visible_gpus() != []
    return (may_use_gpu and processes.has_gpu()) or _will_use_tpus()


def set_precision(precision: str, platform: str | None = None) -> None:
    """Sets JAX's global flags for a precision, by default on JAX's own platform.

    They must reach all threads of a run. Code that returns to a user's program, or goes
    on to another scheme, therefore calls this within `keep_precision`.
    """
    import jax

    from diamond.compiler.backend.compat import needs_fp32_products

    if precision == "fp64":
        jax.config.update("jax_enable_x64", True)
    if needs_fp32_products(platform or jax.default_backend(), precision):
        jax.config.update("jax_default_matmul_precision", "highest")


@contextlib.contextmanager
def keep_precision(*other_flags: str) -> Iterator[None]:
    """Restores the flags of `set_precision`, which a session calls, and any others."""
    import jax

    names = ("jax_enable_x64", "jax_default_matmul_precision", *other_flags)
    before = {name: jax.config.values[name] for name in names}
    try:
        yield
    finally:
        for name, value in before.items():
            # `value` may come from a `with` block of the user's, which JAX keeps apart
            # from the global setting. Writing it back would make it permanent.
            if jax.config.values[name] != value:
                jax.config.update(name, value)


def request_virtual_devices(count: int, *, is_forced: bool = False) -> None:
    """Has the CPU backend, if it has not started yet, split into so many devices.

    A count that the user has set takes precedence, unless this one `is_forced`.
    """
    flags = os.environ.get("XLA_FLAGS", "")
    if is_forced:
        flags = re.sub(rf"{DEVICE_COUNT_FLAG}=\d+", "", flags)
    if DEVICE_COUNT_FLAG not in flags and count > 1:
        os.environ["XLA_FLAGS"] = f"{flags} {DEVICE_COUNT_FLAG}={count}".strip()


_precisions_trained_in: set[str] = set()


def remember_precision(precision: str) -> None:
    """Notes that the user has asked `diamond.run` for this precision."""
    _precisions_trained_in.add(precision)


def resume_precision(precision: str) -> None:
    """Turns 64-bit types on again for a program that goes on with its run in fp64.

    `diamond.run` leaves JAX's flags as it found them. A model or a state in fp64 needs
    these types, and a program that has just trained one does not ask for them itself.
    """
    if precision == "fp64" and precision in _precisions_trained_in:
        import jax

        jax.config.update("jax_enable_x64", True)


def prepare_devices(
    num_devices: int,
    *,
    precision: str = "fp32",
    force_virtual: bool = False,
    num_processes: int = 1,
    with_twins: bool = False,
    on_cpu: bool = False,
    may_be_fewer: bool = False,
) -> "list[jax.Device]":
    """Initializes the JAX backend and returns the devices for a mesh.

    The first call must precede any other use of a device.

    Args:
        num_devices: Size of the mesh, summed over all processes.
        precision: Training precision. `"fp64"` enables JAX's 64-bit mode, and all but
            `"bf16"` keep accelerators from rounding the operands of products.
        force_virtual: Whether to use virtual CPU devices even if GPUs are present, for
            a program that is only compiled.
        num_processes: Number of processes connected through `jax.distributed`.
        with_twins: Whether to add a second CPU device per mesh device, which runs
            collectives concurrently with later steps. Ignored on accelerators.
        on_cpu: Whether to return CPU devices, and leave JAX's default as it is.
        may_be_fewer: Whether a process that is alone gets the devices that it has,
            in place of an error, so that the mesh can be folded onto them.

    Returns:
        An equal number of devices from each process, ordered by JAX's process index:
        `num_devices` in total, or twice as many with twins.

    Raises:
        SetupError: If this process has too few devices.
        PeerLostError: If only another process has too few.

    Example:
        >>> len(prepare_devices(1))
        1
    """
    num_local = num_devices // num_processes
    num_virtual = 2 * num_local if with_twins else num_local
    request_virtual_devices(num_virtual, is_forced=force_virtual)
    import jax

    if force_virtual:
        jax.config.update("jax_platforms", "cpu")
    else:
        # A program for a device that is only described could not be loaded again.
        open_cache()
    choose_heap(on_cpu=on_cpu)
    visible_ids = os.environ.get(LOCAL_DEVICES_ENV)
    if visible_ids and num_processes == 1:
        # With several processes, `jax.distributed.initialize` does this.
        restrict_gpus(visible_ids)
    try:
        devices = jax.devices("cpu" if on_cpu else None)
    except (RuntimeError, AssertionError) as error:
        platforms = os.environ.get("JAX_PLATFORMS")
        setting = f" (JAX_PLATFORMS={platforms})" if platforms else ""
        reason = f": {error}" if str(error) else ""
        reason += "; add `cpu` to JAX_PLATFORMS" if on_cpu and platforms else ""
        raise SetupError(f"JAX found no device{setting}{reason}") from error

    platform, wanted = devices[0].platform, jax.config.values["jax_platforms"] or ""
    # On a machine without a GPU, JAX skips `cuda` in silence.
    if platform == "cpu" and wanted.startswith("cuda") and not on_cpu:
        raise SetupError(
            f"JAX found no GPU (JAX_PLATFORMS={wanted}): unset that to use the CPU"
        )
    set_precision(precision, platform)
    if platform == "cpu":
        num_local = num_virtual
    # On a TPU pod, JAX lists the devices of all hosts even if this process is alone.
    own_index = jax.process_index(platform if on_cpu else None)
    indices = sorted({d.process_index for d in devices})
    if num_processes not in (1, len(indices)):
        raise SetupError(
            f"the run has {num_processes} processes, but JAX found devices of "
            f"{len(indices)} ({platform}): start one process on each host of the pod"
        )
    devices_by_index = {
        index: [d for d in devices if d.process_index == index]
        for index in (indices if num_processes > 1 else [own_index])
    }
    num_own = len(devices_by_index[own_index])
    # A host of several that has lost a device is to be replaced, and not to slow all.
    if may_be_fewer and len(indices) == 1:
        num_local = min(num_local, num_own)
    if num_own < num_local:
        if num_processes < len(indices):
            raise SetupError(
                f"the mesh needs {num_local} devices, and this process has {num_own} "
                f"of the {len(devices)} on {len(indices)} hosts ({platform}): start "
                "the run on every host, without --num-processes 1"
            )
        raise SetupError(
            _describe_shortage(num_local, num_own, platform, num_processes)
        )
    # Healthy processes report a lost peer, so that the supervisor blames the host that
    # is actually short of devices.
    for index, local in devices_by_index.items():
        if len(local) < num_local:
            raise PeerLostError(
                f"process {index} has {len(local)} devices but needs {num_local}"
            )
    return [d for local in devices_by_index.values() for d in local[:num_local]]


def _describe_shortage(
    num_needed: int, num_found: int, platform: str, num_processes: int = 1
) -> str:
    """Returns an error message for too few devices, with the likely cause or fix."""
    where = " in each process, one" if num_processes > 1 else ", this machine"
    text = f"the mesh needs {num_needed} devices{where} has {num_found} ({platform})"
    if platform != "cpu":
        return f"{text}; JAX_PLATFORMS=cpu trains on virtual CPU devices instead"
    flag = re.search(rf"{DEVICE_COUNT_FLAG}=(\d+)", os.environ.get("XLA_FLAGS", ""))
    if flag and int(flag[1]) < num_needed:
        return (
            f"{text}, as set in XLA_FLAGS; set {DEVICE_COUNT_FLAG}={num_needed} or "
            "remove the flag"
        )
    return (
        f"{text}: JAX was initialized before virtual devices could be configured; at "
        "the top of a plugin or script, make arrays with NumPy and not with "
        "`jax.numpy`; or restart Python or the notebook's kernel, and first call "
        f'`jax.config.update("jax_num_cpu_devices", {num_needed})`'
    )


# `mallopt` parameter numbers from <malloc.h>.
_TRIM_THRESHOLD, _MMAP_THRESHOLD, _MMAP_MAX, _ARENA_MAX = -1, -3, -4, -8
# The largest multiple of 4 KiB that fits in a C int.
_MAX_TRIM_BYTES = 2**31 - 2**12
LARGE_BASE, MAX_BLOCK_BYTES = 2**28, 2**27  # The first counts frozen bytes.


def choose_heap(*, on_cpu: bool = False) -> None:
    """Calls `keep_memory`, unless this process will compute on accelerators.

    A command that connects to others before `prepare_devices` calls this first. The
    threads of a connection get heaps of their own, and once glibc has more than eight,
    it ignores a later limit. Each of those heaps then keeps its own freed memory.
    """
    # Beside accelerators, one heap for all threads would make the threads that feed the
    # devices wait for each other. The choice cannot be left until the platform is
    # known, since XLA's threads get their heaps while the backend starts.
    if on_cpu or not expects_accelerator():
        keep_memory()


def keep_memory() -> bool:
    """Configures glibc's malloc to retain freed memory, which speeds up CPU steps.

    The process then stays at its peak memory usage. Call this before creating any
    array. It affects the entire process.

    Returns:
        Whether the settings were applied. False if the allocator is not glibc's.

    Example:
        >>> keep_memory() in (True, False)
        True
    """
    # XLA's CPU client allocates a program's temporary buffers on every call. By default
    # glibc returns such large blocks to the OS when they are freed, so each step takes
    # a page fault per 4 KiB: a third to a half of a small transformer's step time.
    # Serve all threads from one heap, never use mmap, and avoid shrinking the heap.
    return _set_malloc({_ARENA_MAX: 1, _MMAP_MAX: 0, _TRIM_THRESHOLD: _MAX_TRIM_BYTES})


def limit_kept_memory(frozen_bytes: int) -> None:
    """Returns large blocks to the OS under a large base, whose steps dwarf page faults.

    glibc often cannot fit an aligned block into the gap that an equal one has left, and
    then holds several.
    """
    if frozen_bytes > LARGE_BASE:
        return_large_blocks(MAX_BLOCK_BYTES)


def return_large_blocks(min_bytes: int) -> None:
    """Exempts blocks of at least `min_bytes` from `keep_memory`."""
    # An old glibc refuses the first, and then gets no second.
    _set_malloc({_MMAP_THRESHOLD: min_bytes, _MMAP_MAX: 2**16})


def _set_malloc(settings: dict[int, int]) -> bool:
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)  # musl and macOS have none
    if sys.platform != "linux" or mallopt is None:
        return False
    return all(mallopt(name, value) == 1 for name, value in settings.items())
