"""Finds a machine's GPUs, and divides them and their memory among processes."""

import os
from pathlib import Path

from diamond.dsl.vocabulary.hardware import GPU_SHARE, Device, find_accelerator
from diamond.runtime.failures import SetupError

# JAX environment variable listing the local GPUs that a process may use.
LOCAL_DEVICES_ENV = "JAX_LOCAL_DEVICE_IDS"
_VISIBILITY_VARIABLES = (
    "CUDA_VISIBLE_DEVICES",
    "HIP_VISIBLE_DEVICES",
    "ROCR_VISIBLE_DEVICES",
)
# JAX reads the share of a GPU's memory that it takes from either of these variables,
# and refuses to start if both are set. The second name is deprecated.
GPU_SHARE_ENV, OLD_GPU_SHARE_ENV = (
    "XLA_CLIENT_MEM_FRACTION",
    "XLA_PYTHON_CLIENT_MEM_FRACTION",
)
# The share that JAX takes by default.
JAX_GPU_SHARE = 0.75


def claim_gpu_memory() -> None:
    """Has JAX take `GPU_SHARE` of each GPU, unless the user has chosen a share.

    Only the commands that train call this function, before the backend starts. A user's
    script may share its GPUs with other libraries, so it keeps JAX's default.
    """
    if not (os.environ.get(GPU_SHARE_ENV) or os.environ.get(OLD_GPU_SHARE_ENV)):
        os.environ[GPU_SHARE_ENV] = str(GPU_SHARE)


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


def assign_devices(slot: int, num_devices: int) -> dict[str, str]:
    """Returns the environment that gives a child the `slot`-th range of local GPUs.

    Example:
        >>> assign_devices(slot=1, num_devices=2)
        {'JAX_LOCAL_DEVICE_IDS': '2,3'}
    """
    ids = range(slot * num_devices, (slot + 1) * num_devices)
    return {LOCAL_DEVICES_ENV: ",".join(map(str, ids))}


def find_visible_gpus() -> tuple[str | None, list[str]]:
    """Returns the environment's list of visible GPUs, and NVIDIA's device files."""
    visible = next(filter(None, map(os.environ.get, _VISIBILITY_VARIABLES)), None)
    return visible, sorted(path.name for path in Path("/dev").glob("nvidia[0-9]*"))


def count_local_gpus() -> int:
    """Returns the number of GPUs that this process sees, without starting a driver."""
    visible, device_files = find_visible_gpus()
    return len(visible.split(",") if visible else device_files)


def restrict_gpus(ids: str) -> None:
    """Limits the backend, if it has not started yet, to GPUs such as `"2,3"`."""
    import jax

    for backend in ("cuda", "rocm"):
        jax.config.update(f"jax_{backend}_visible_devices", ids)
