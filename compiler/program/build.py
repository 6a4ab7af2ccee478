"""The compiler's entry point, which turns a scheme and a task into a `Program`.

A scheme is the user's declaration of the mesh and of the exchanges over it. A task
supplies the model, loss and optimizer as pure functions. `diamond.compile` and the
command line call `build_program`, which derives the plan (the intermediate
representation) and assigns devices. XLA compilation is deferred until first use.
"""

import math
from collections.abc import Sequence

import jax
from jax.sharding import Mesh

from diamond.compiler.backend.compat import make_mesh, use_fp32_products
from diamond.compiler.kernels.choice import agree_on_kernels, needs_agreement
from diamond.compiler.passes.trace_task import plan_scheme
from diamond.compiler.plan import Plan
from diamond.compiler.program.executables import Executables
from diamond.compiler.program.kernel_choices import list_kernels
from diamond.compiler.program.overlap_plan import can_overlap, split_devices
from diamond.compiler.program.overlapped import OverlappedExecutables
from diamond.compiler.program.placements import can_stack_blocks, choose_executables
from diamond.compiler.program.program import Program
from diamond.compiler.step.context import fold_plan
from diamond.compiler.step.task import BatchShapes, Task
from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.queries.roles import has_private_files


def build_program(
    scheme: Scheme,
    task: Task,
    batch_shapes: BatchShapes,
    devices: Sequence[jax.Device] | None = None,
    *,
    overlap: bool = False,
    plan: Plan | None = None,
    stacks_blocks: bool = False,
) -> Program:
    """Plans a scheme and binds it to a mesh of devices.

    On the accelerators of several processes, all of them must call this together.

    Args:
        scheme: A scheme that has passed the legality checks.
        task: The model, loss and optimizer to train.
        batch_shapes: Shape and dtype of each array in a global batch.
        devices: Devices in mesh order, by default `jax.devices()`. If they are fewer
            than the mesh has, it is folded onto the most that divide it. Surplus
            devices at the end are ignored.
        overlap: Whether to run delayed averaging concurrently with later steps. Each
            device then needs a second "twin" device that communicates on its behalf.
        plan: A precomputed plan for the scheme, or None to compute it here.
        stacks_blocks: Whether the caller accepts a `StackedLeaf` in a state, with which
            a deep model compiles and steps faster.

    Raises:
        SchemeError: If the scheme refers to tensors that the model does not have.
        ValueError: If there is no device, the batch cannot be sharded evenly, or
            `overlap` is set but lacks its devices or has nothing to overlap.
    """
    # Once the backend has started, compiling can reuse what planning traces.
    available = list(jax.devices() if devices is None else devices)
    if not available:
        raise ValueError("`devices` is empty: pass at least one, or None for all")
    platform = available[0].platform
    if plan is None:
        with use_fp32_products(platform, scheme.train.precision):
            plan = plan_scheme(scheme, task, batch_shapes)
    if overlap and not can_overlap(plan):
        raise ValueError(
            f"no exchange of `{plan.name}` can overlap with compute: overlap requires "
            "an all-reduce with `pipelined` or a delayed `local`, no `offload`, and no "
            "mesh axis partitioned by XLA"
        )
    num_required = 2 * plan.num_devices
    if overlap and len(available) < num_required:
        mesh_text = " x ".join(f"{axis.name} {axis.size}" for axis in plan.axes)
        raise ValueError(
            f"the mesh ({mesh_text}), each with a twin, needs {num_required} devices, "
            f"but found {len(available)}: omit `overlap`, or on a CPU set XLA_FLAGS="
            f"--xla_force_host_platform_device_count={num_required} before JAX starts"
        )
    groups = split_devices(available[:num_required]) if overlap else (available,)
    shape, folding = fold_plan(plan, len(available))
    mesh, *twins = (_make_mesh(scheme, shape, group) for group in groups)
    with use_fp32_products(platform, scheme.train.precision):
        if needs_agreement(mesh):
            device = mesh.abstract_mesh.abstract_device
            agree_on_kernels(list_kernels(plan, task, batch_shapes, device), mesh)
        executables: Executables
        if twins:
            executables = OverlappedExecutables(
                plan, task, mesh, twins[0], batch_shapes
            )
        elif stacks_blocks and can_stack_blocks(plan, mesh):
            executables = Executables(
                plan, task, mesh, batch_shapes, folding, stacks_blocks=True
            )
        else:
            make = choose_executables(plan)
            executables = make(plan, task, mesh, batch_shapes, folding)
        executables.check_steps()
    return Program(scheme, task, plan, mesh, executables)


def _make_mesh(
    scheme: Scheme, shape: dict[str, int], devices: list[jax.Device]
) -> Mesh:
    return make_mesh(
        tuple(shape.values()),
        tuple(shape),
        devices[: math.prod(shape.values())],
        # A process opens the files of a site by its rank, and must hold that site.
        by_process=has_private_files(scheme),
    )
