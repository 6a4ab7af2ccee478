"""Builds a program from a scheme and a task."""

import math
from collections.abc import Sequence

import jax
from jax.sharding import Mesh

from diamond.compiler.compat import make_mesh
from diamond.compiler.passes.trace_task import plan_scheme
from diamond.compiler.plan import Plan
from diamond.compiler.program.executables import Executables
from diamond.compiler.program.overlap_plan import can_overlap, split_devices
from diamond.compiler.program.overlapped import OverlappedExecutables
from diamond.compiler.program.program import Program
from diamond.compiler.step.task import BatchShapes, Task
from diamond.dsl.vocabulary import Scheme


def build_program(
    scheme: Scheme,
    task: Task,
    batch_shapes: BatchShapes,
    devices: Sequence[jax.Device] | None = None,
    *,
    overlap: bool = False,
    plan: Plan | None = None,
) -> Program:
    """Compiles a scheme for a mesh of devices.

    Args:
        scheme: The scheme, checked.
        task: Model, loss and optimizer.
        batch_shapes: Shape and element type of each array of a global batch.
        devices: By default, `jax.devices()`. The first ones are used.
        overlap: Whether to run delayed exchanges on a second set of devices while the
            next steps are computed. This takes twice as many devices.
        plan: The scheme's plan, if it exists already.

    Raises:
        SchemeError: If the scheme names tensors that the model does not have.
        ValueError: If there are too few devices, the batch size is not a multiple of
            the number that share it, or no exchange can overlap.
    """
    plan = plan or plan_scheme(scheme, task, batch_shapes)
    if overlap and not can_overlap(plan):
        raise ValueError(
            f"no exchange of `{plan.name}` can overlap with compute: this takes "
            "`pipelined`, or `local` with a delay, an all-reduce, and no mesh axis "
            "that XLA partitions"
        )
    available = list(jax.devices() if devices is None else devices)
    needed = plan.num_devices * (2 if overlap else 1)
    if len(available) < needed:
        mesh_text = " x ".join(f"{axis.name} {axis.size}" for axis in plan.axes)
        twice = ", each with a twin," if overlap else ""
        raise ValueError(
            f"the mesh ({mesh_text}){twice} needs {needed} devices, "
            f"but there are {len(available)}; for virtual ones on a CPU, set XLA_FLAGS="
            f"--xla_force_host_platform_device_count={needed} before jax starts"
        )
    if not overlap:
        mesh = _mesh(plan, available)
        executables = Executables(plan, task, mesh, batch_shapes)
    else:
        compute_devices, twin_devices = split_devices(available[:needed])
        mesh = _mesh(plan, compute_devices)
        twin = _mesh(plan, twin_devices)
        executables = OverlappedExecutables(plan, task, mesh, twin, batch_shapes)
    return Program(scheme, task, plan, mesh, executables)


def _mesh(plan: Plan, devices: list[jax.Device]) -> Mesh:
    sizes = tuple(axis.size for axis in plan.axes) or (1,)
    names = tuple(axis.name for axis in plan.axes) or ("device",)
    return make_mesh(sizes, names, devices[: math.prod(sizes)])
