"""Gives this machine GPUs that only NVIDIA's driver knows of, and JAX does not."""

import ctypes
import importlib.util
from types import SimpleNamespace

from diamond.runtime import gpus


def pretend_gpus(monkeypatch, count):
    """Replaces the driver by one with so many GPUs, and clears their variables."""

    def get_count(pointer):
        pointer._obj.value = count
        return 0

    def get_uuid(buffer, ordinal):
        buffer.raw = bytes([ordinal]) * 16
        return 0

    driver = SimpleNamespace(
        cuInit=lambda flags: 0 if count else 100,  # CUDA_ERROR_NO_DEVICE
        cuDeviceGetCount=get_count,
        cuDeviceGetUuid_v2=get_uuid,
    )
    library = SimpleNamespace(**vars(ctypes) | {"CDLL": {"libcuda.so.1": driver}.get})
    monkeypatch.setattr(gpus, "ctypes", library)
    find_spec = importlib.util.find_spec
    monkeypatch.setattr(
        importlib.util,
        "find_spec",
        lambda name, *rest: find_spec("jax" if name == "jax_plugins" else name, *rest),
    )
    monkeypatch.setenv("JAX_PLATFORMS", "cuda,cpu")
    for name in gpus.GPU_SHARE_ENV, gpus.OLD_GPU_SHARE_ENV, gpus.PREALLOCATE_ENV:
        monkeypatch.setenv(name, "")
