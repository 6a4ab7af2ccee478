"""Compiles a traced step with the options of XLA that its devices need."""

import ctypes
import os
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

import jax
from jax.sharding import AbstractMesh, Mesh

from diamond.compiler.backend.compat.autotuning import reuse_autotuning
from diamond.compiler.backend.compat.lowering import ReplaceCollective, lower_traced
from diamond.compiler.backend.compat.meshes import is_on_cpus
from diamond.compiler.backend.processor import is_tuned_for_avx512

LATENCY_HIDING: dict[str, Any] = {"xla_gpu_enable_latency_hiding_scheduler": True}
# XLA builds the kernels of fused attention with cuDNN, which a machine without a GPU
# lacks. With this option it keeps their calls, but builds nothing and has no workspace.
WITHOUT_CUDNN: dict[str, Any] = {"xla_gpu_experimental_disable_binary_libraries": True}
# With these options, a CPU's code compiles several times faster, and runs slower.
UNOPTIMIZED: dict[str, Any] = {"xla_backend_optimization_level": 0}
# Values in a step's arguments from which memory matters more than a few page faults.
_LARGE_STATE = 2**24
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
    device = _find_device(mesh)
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
    options = _leave_to_user(LATENCY_HIDING)
    if _is_real_gpu(device):
        return options
    # Choosing kernels by their speed needs the device.
    options |= {"xla_gpu_autotune_level": 0}
    has_fused_attention = lowered is not None and "__cudnn$fmha" in lowered.as_text()
    return options | WITHOUT_CUDNN if has_fused_attention else options


def _find_device(mesh: Mesh | AbstractMesh | None) -> jax.Device:
    return mesh.devices.flat[0] if isinstance(mesh, Mesh) else jax.devices()[0]


def _is_real_gpu(device: jax.Device) -> bool:
    is_gpu = device.platform == "gpu"
    return bool(is_gpu and device.client.runtime_type != "compile_only_runtime")


def _leave_to_user(options: dict[str, Any]) -> dict[str, Any]:
    """Drops the options that `XLA_FLAGS` sets, since ours would override those."""
    flags = os.environ.get("XLA_FLAGS", "")
    return {name: x for name, x in options.items() if f"--{name}" not in flags}


def compile_traced(
    traced: jax.stages.Traced,
    mesh: Mesh | AbstractMesh,
    replace: ReplaceCollective | None = None,
    *,
    has_all_replicas: bool = False,
) -> jax.stages.Compiled:
    """Lowers and compiles a traced step with Diamond's compiler options.

    Args:
        traced: The step, or a part of one.
        mesh: The devices that compute it.
        replace: May compute collectives in another way, on CPUs only.
        has_all_replicas: Whether no host outside `mesh` must compute the same update.
    """
    lowered: jax.stages.Lowered = lower_traced(traced, mesh, replace)
    options = get_compiler_options(mesh, lowered)
    # XLA's loops use half of AVX-512's width by default. At the full width `rsqrt`
    # rounds differently, and our choices must not make the hosts' replicas differ.
    if has_all_replicas and is_on_cpus(mesh) and is_tuned_for_avx512():
        options = options | {"xla_cpu_prefer_vector_width": 512}
    device = _find_device(mesh)
    with reuse_autotuning(device if _is_real_gpu(device) else None) as kept:
        compiled = lowered.compile(compiler_options=options | _leave_to_user(kept))
    is_large = sum(x.size for x in jax.tree.leaves(traced.in_avals)) > _LARGE_STATE
    # Return the compiler's scraps to the system: no large array fits between them.
    if is_large and (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)):
        trim(0)  # Only glibc has it.
    return compiled


class CompiledOnCall:
    """The result of `compile_on_call`, which can also compile ahead of a call."""

    def __init__(self, jitted: jax.stages.Wrapped, mesh: Mesh | AbstractMesh) -> None:
        self._jitted = jitted
        self._mesh = mesh
        self._programs: dict[Any, jax.stages.Compiled] = {}

    def __call__(self, *arguments: Any) -> Any:
        """Runs the program for these arguments."""
        return self.compile(*arguments)(*arguments)

    def compile(self, *arguments: Any) -> jax.stages.Compiled:
        """Returns the program for arguments, which may be only sharded shapes."""
        leaves, tree = jax.tree.flatten(arguments)
        key = tree, *map(_describe, leaves)
        if (program := self._programs.get(key)) is None:
            # JAX may rename a sharding between two steps, as by dropping an axis of
            # size 1. Compiling for the new name would stall the run's second step.
            programs = [*self._programs.items()]
            known = (x for other, x in programs if _are_alike(key, other))
            program = next(known, None) or compile_traced(
                self._jitted.trace(*arguments), self._mesh
            )
            self._programs[key] = program
        return program


def compile_on_call(
    jitted: jax.stages.Wrapped, mesh: Mesh | AbstractMesh
) -> CompiledOnCall:
    """Returns a function like `jitted`, whose programs come from `compile_traced`.

    Calling `jitted` itself would lower it without Diamond's rules. Like `jitted`, the
    function compiles once for each combination of its arguments' types and shardings.
    """
    return CompiledOnCall(jitted, mesh)


def _describe(x: Any) -> tuple[Any, Any]:
    """Returns an argument's shape and type, and its sharding if it has one."""
    # For all parameters of a stage, `jax.typeof` would take longer than the call.
    kind = x.aval if hasattr(x, "aval") else jax.typeof(x)
    return (kind.shape, kind.dtype, kind.weak_type), getattr(x, "sharding", None)


def _are_alike(key: tuple[Any, ...], other: tuple[Any, ...]) -> bool:
    """Returns whether two calls' arguments have equal types, and lie alike."""
    return key[0] == other[0] and all(
        kind == other_kind
        and (a == b or bool(a and b and a.is_equivalent_to(b, len(kind[0]))))
        for (kind, a), (other_kind, b) in zip(key[1:], other[1:], strict=True)
    )
