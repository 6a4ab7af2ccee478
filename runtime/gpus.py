"""Finds a machine's GPUs, and divides them and their memory among processes.

The supervisor uses this module, so it does not import JAX. NVIDIA's driver is asked
instead, which takes no memory of a GPU. Only the driver knows what is left of the GPUs
by `CUDA_VISIBLE_DEVICES`, a container, a scheduler or WSL2.
"""

import ctypes
import importlib.util
import math
import os

from diamond.dsl.vocabulary.hardware import GPU_SHARE, Device, find_accelerator
from diamond.runtime.failures import SetupError

# JAX environment variable listing the local GPUs that a process may use.
LOCAL_DEVICES_ENV = "JAX_LOCAL_DEVICE_IDS"
# JAX reads the share of a GPU's memory that it takes from either of these variables,
# and refuses to start if both are set. The second name is deprecated.
GPU_SHARE_ENV, OLD_GPU_SHARE_ENV = (
    "XLA_CLIENT_MEM_FRACTION",
    "XLA_PYTHON_CLIENT_MEM_FRACTION",
)
# Unless this is `false`, JAX takes its whole share when it starts.
PREALLOCATE_ENV = "XLA_PYTHON_CLIENT_PREALLOCATE"
_VISIBILITY_VARIABLES = (
    "CUDA_VISIBLE_DEVICES",
    "HIP_VISIBLE_DEVICES",
    "ROCR_VISIBLE_DEVICES",
)
_UUID_BYTES = 16


def claim_gpu_memory() -> None:
    """Has JAX take `GPU_SHARE` of each GPU, unless the user has chosen a share.

    Only the commands that train call this function, before the backend starts. A user's
    script may share its GPUs with other libraries, so it keeps JAX's default, a pool
    that begins with three quarters of a GPU and may grow to all of it.
    """
    if not _has_chosen_share():
        os.environ[GPU_SHARE_ENV] = str(GPU_SHARE)


def _has_chosen_share() -> bool:
    return bool(os.environ.get(GPU_SHARE_ENV) or os.environ.get(OLD_GPU_SHARE_ENV))


def read_gpu_share(default: float = GPU_SHARE) -> float:
    """Returns the share of a GPU's memory that the environment names, or `default`.

    Raises:
        SetupError: If the variable does not hold a number.
    """
    name = GPU_SHARE_ENV if os.environ.get(GPU_SHARE_ENV) else OLD_GPU_SHARE_ENV
    try:
        return float(os.environ.get(name) or default)
    except ValueError:
        raise SetupError(
            f"{name} is {os.environ[name]!r}: set it to a share such as {GPU_SHARE}"
        ) from None


def count_usable_bytes(name: Device) -> int:
    """Returns the memory that `diamondc run` gets on an accelerator."""
    device = find_accelerator(name)
    return int(device.memory * (read_gpu_share() if device.platform == "gpu" else 1))


def list_nvidia_gpus() -> list[str]:
    """Returns the UUID of each of NVIDIA's GPUs that this process's JAX would use."""
    # The packages that support GPUs all install themselves into `jax_plugins`.
    is_on_cpu = os.environ.get("JAX_PLATFORMS", "").startswith("cpu")
    if is_on_cpu or importlib.util.find_spec("jax_plugins") is None:
        return []
    try:
        driver = ctypes.CDLL("libcuda.so.1")
    except OSError:
        return []
    count = ctypes.c_int()
    # Each call returns 0 for success. The first fails if no GPU is visible.
    if driver.cuInit(0) or driver.cuDeviceGetCount(ctypes.byref(count)):
        return []
    uuids = [ctypes.create_string_buffer(_UUID_BYTES) for _ in range(count.value)]
    for ordinal, uuid in enumerate(uuids):
        driver.cuDeviceGetUuid_v2(uuid, ordinal)  # It tells the slices of MIG apart.
    return [uuid.raw.hex() for uuid in uuids]


def read_visible_gpus() -> list[str] | None:
    """Returns the environment's list of GPUs, which may be empty, or None for all."""
    names = (name for name in _VISIBILITY_VARIABLES if name in os.environ)
    if (name := next(names, None)) is None:
        return None
    return [each for each in os.environ[name].split(",") if each]


def count_local_gpus() -> int:
    """Returns the number of GPUs that this process sees, or 0 if it is unknown."""
    return len(list_nvidia_gpus() or read_visible_gpus() or ())


def check_gpus_unshared(num_processes: int, num_devices: int) -> None:
    """Raises `SetupError` unless each process of a mesh can have GPUs of its own here.

    NCCL refuses two ranks on one GPU. A process that is alone folds its mesh instead.
    """
    num_gpus = len(list_nvidia_gpus())
    if num_processes > 1 and 0 < num_gpus < num_processes * num_devices:
        raise SetupError(
            f"{num_processes} processes of one mesh need {num_processes * num_devices} "
            f"GPUs, since they cannot share any, but this machine has {num_gpus}: use "
            "a single process, which folds the mesh onto them, or set "
            "JAX_PLATFORMS=cpu to use virtual devices"
        )


def check_member_fits(num_devices: int) -> None:
    """Raises `SetupError` if this machine has too few GPUs even for a single actor."""
    if 0 < (num_gpus := len(list_nvidia_gpus())) < num_devices:
        raise SetupError(
            f"each actor needs {num_devices} GPUs for the inner axes of the mesh, but "
            f"this machine has {num_gpus}: give those axes a size of 1, use `diamondc "
            "run`, which folds the mesh, or set JAX_PLATFORMS=cpu for virtual devices"
        )


def assign_gpus(slot: int, num_devices: int, num_slots: int = 1) -> dict[str, str]:
    """Returns the environment that gives a child the `slot`-th range of local GPUs.

    If `num_slots` children need more GPUs than there are, the ranges begin again at the
    first, and the children of a range divide its memory.

    Example:
        >>> assign_gpus(slot=0, num_devices=2)
        {'JAX_LOCAL_DEVICE_IDS': '0,1'}
    """
    num_slots = max(num_slots, slot + 1)
    num_gpus = len(list_nvidia_gpus())
    num_devices = min(num_devices, num_gpus or num_devices)  # The child then folds.
    num_ranges = num_gpus // num_devices or num_slots
    first = slot % num_ranges * num_devices
    ids = ",".join(map(str, range(first, first + num_devices)))
    environment = {LOCAL_DEVICES_ENV: ids}
    if (num_sharing := math.ceil(num_slots / num_ranges)) > 1:
        # Each process needs memory for CUDA itself, outside of its share. The rest of a
        # small GPU would not hold that for many, if all took their shares at once.
        environment[PREALLOCATE_ENV] = os.environ.get(PREALLOCATE_ENV) or "false"
        if not _has_chosen_share():
            environment[GPU_SHARE_ENV] = f"{GPU_SHARE / num_sharing:.4f}"
    return environment


def restrict_gpus(ids: str) -> None:
    """Limits the backend, if it has not started yet, to GPUs such as `"2,3"`."""
    import jax

    for backend in ("cuda", "rocm"):
        jax.config.update(f"jax_{backend}_visible_devices", ids)
