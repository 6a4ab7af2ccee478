"""The options of XLA that a step needs on each kind of device."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

import jax
from jax.sharding import AbstractMesh, Mesh

LATENCY_HIDING: dict[str, Any] = {"xla_gpu_enable_latency_hiding_scheduler": True}
# XLA builds the kernels of fused attention with cuDNN, which a machine without a GPU
# lacks. With this option it keeps their calls, but builds nothing and has no workspace.
WITHOUT_CUDNN: dict[str, Any] = {"xla_gpu_experimental_disable_binary_libraries": True}
# With these options, a CPU's code compiles several times faster, and runs slower.
UNOPTIMIZED: dict[str, Any] = {"xla_backend_optimization_level": 0}
_level = ContextVar[int | None]("optimization_level", default=None)


@contextmanager
def limit_optimization(level: int | None) -> Iterator[None]:
    """Has programs for CPUs that the block builds compile sooner, and run slower.

    Args:
        level: That of LLVM, 0 or 1, or None for no limit.
    """
    token = _level.set(level)
    try:
        yield
    finally:
        _level.reset(token)


def get_optimization_limits() -> dict[str, Any]:
    """Returns the options of XLA that `limit_optimization` asks for, if any."""
    level = _level.get()
    if level is None:
        return {}
    return UNOPTIMIZED | {"xla_backend_optimization_level": level}


def get_compiler_options(
    mesh: Mesh | AbstractMesh | None = None, lowered: jax.stages.Lowered | None = None
) -> dict[str, Any]:
    """Returns XLA's options for a training step, by default on the default backend.

    For a GPU that is only described, they also depend on the `lowered` program.
    """
    device = find_device(mesh)
    if device.platform == "cpu":
        return {
            # This pass crashes the process when it hoists a tiny microbatch loop that
            # contains a barrier.
            "xla_disable_hlo_passes": "small-while-loop-hoisting",
            # Without this analysis, XLA copies each weight that the backward pass reads
            # before the optimizer overwrites it, instead of ordering the two.
            "xla_cpu_copy_insertion_use_region_analysis": True,
            **get_optimization_limits(),
        }
    if device.platform == "tpu":
        # This pass swaps a pipeline's sum over stages with ZeRO's reduce-scatter, so
        # that the step no longer sends what its plan says.
        return {"xla_disable_hlo_passes": "all-reduce-reduce-scatter-reorder"}
    if device.platform != "gpu":
        return {}
    # Start collectives early and await them late, which can cost memory. XLA does so by
    # itself only from Hopper on, and only if it can estimate all of them.
    options = leave_to_user(LATENCY_HIDING)
    if is_real_gpu(device):
        return options
    # Choosing kernels by their speed needs the device.
    options |= {"xla_gpu_autotune_level": 0}
    has_fused_attention = lowered is not None and "__cudnn$fmha" in lowered.as_text()
    return options | WITHOUT_CUDNN if has_fused_attention else options


def find_device(mesh: Mesh | AbstractMesh | None) -> jax.Device:
    """Returns the first device of a real mesh, or else of the default backend."""
    return mesh.devices.flat[0] if isinstance(mesh, Mesh) else jax.devices()[0]


def is_real_gpu(device: jax.Device) -> bool:
    """Returns whether a device is a GPU that is not merely described."""
    is_gpu = device.platform == "gpu"
    return bool(is_gpu and device.client.runtime_type != "compile_only_runtime")


def leave_to_user(options: dict[str, Any]) -> dict[str, Any]:
    """Drops the options that `XLA_FLAGS` sets, since ours would override those."""
    flags = os.environ.get("XLA_FLAGS", "")
    return {name: x for name, x in options.items() if f"--{name}" not in flags}
