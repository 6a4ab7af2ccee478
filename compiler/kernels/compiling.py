"""Compiles a traced step with the options of its devices, and the kernels of CPUs."""

import ctypes
from typing import Any

import jax
from jax.sharding import AbstractMesh, Mesh

from diamond.compiler.backend.compat.autotuning import reuse_autotuning
from diamond.compiler.backend.compat.compilation import (
    find_device,
    get_compiler_options,
    is_real_gpu,
    leave_to_user,
)
from diamond.compiler.backend.compat.lowering import ReplaceCollective, lower_traced
from diamond.compiler.backend.compat.meshes import is_on_cpus
from diamond.compiler.backend.processor import is_tuned_for_avx512
from diamond.compiler.kernels.cpu.convolutions import convolve

# Values in a step's arguments from which memory matters more than a few page faults.
_LARGE_STATE = 2**24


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
    lowered: jax.stages.Lowered = lower_traced(traced, mesh, replace, convolve)
    options = get_compiler_options(mesh, lowered)
    # XLA's loops use half of AVX-512's width by default. At the full width `rsqrt`
    # rounds differently, and our choices must not make the hosts' replicas differ.
    if has_all_replicas and is_on_cpus(mesh) and is_tuned_for_avx512():
        options = options | {"xla_cpu_prefer_vector_width": 512}
    device = find_device(mesh)
    with reuse_autotuning(device if is_real_gpu(device) else None) as kept:
        compiled = lowered.compile(compiler_options=options | leave_to_user(kept))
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
