"""Makes meshes, and tells for which devices the code inside one is traced."""

import contextlib
from collections.abc import Iterator, Sequence
from typing import Any

import jax
from jax.sharding import AbstractDevice, AbstractMesh, AxisType, Mesh

from diamond.compiler.backend.compat.cache import guard_cache
from diamond.compiler.backend.compat.private import (
    get_private,
)
from diamond.compiler.backend.device_grid import arrange_devices

# JAX keys its cached traces by this context, which it would not do for a `ContextVar`.
_promised_kind = jax.make_user_context(None)


def make_mesh(
    sizes: tuple[int, ...],
    names: tuple[str, ...],
    devices: Sequence[jax.Device],
    *,
    by_process: bool = False,
) -> Mesh:
    """Returns a mesh with `Auto` axes, over any number of machines and slices.

    `jax.make_mesh` refuses devices of several slices, and XLA takes every CPU or GPU
    machine for one. See `arrange_devices` for the layout and for `by_process`.
    """
    guard_cache()
    omit_source_locations(devices)
    grid = arrange_devices(sizes, devices, by_process=by_process)
    return Mesh(grid, names, axis_types=(AxisType.Auto,) * len(names))


def make_virtual_devices(count: int) -> list[jax.Device]:
    """Returns CPU devices to compile for, however many JAX's own backend has."""
    client = get_private("xla_client.make_cpu_client")(num_devices=count)
    return list(client.devices())


def omit_source_locations(devices: Sequence[jax.Device]) -> None:
    """Keeps Python's files and lines out of programs for the CPUs of several processes.

    Under JAX 0.12, two processes exchange values only if their programs are equal,
    including these locations. Hosts that have installed Diamond in different folders,
    or that compile a step from different lines, would wait for each other for ever.
    """
    if len({x.process_index for x in devices}) > 1 and devices[0].platform == "cpu":
        jax.config.update("jax_traceback_in_locations_limit", 0)


def make_abstract_mesh(
    axis_sizes: dict[str, int], device: AbstractDevice | None = None
) -> AbstractMesh:
    """Returns a device-free mesh for tracing, given a map of axis names to sizes.

    `device` is the kind of device to trace for, by default that of this machine.
    """
    # Starting the backend here would fix the number of virtual devices too early.
    if device is None and has_started_backend():
        # JAX's tracing caches are keyed by the mesh, including its kind of device. With
        # the real kind, compiling a step reuses the operations traced for its plan.
        device = Mesh(jax.devices()[:1], ("device",)).abstract_mesh.abstract_device
    axis_types = (AxisType.Auto,) * len(axis_sizes)
    return AbstractMesh(
        tuple(axis_sizes.values()),
        tuple(axis_sizes),
        axis_types=axis_types,
        abstract_device=device,
    )


def has_started_backend() -> bool:
    """Returns whether JAX has started a backend, without starting one."""
    return bool(get_private("backends_are_initialized")())


def is_on_cpus(mesh: Mesh | AbstractMesh) -> bool:
    """Returns whether a mesh has real devices, and these are CPUs."""
    return isinstance(mesh, Mesh) and mesh.devices.flat[0].platform == "cpu"


def is_traced_for_cpu() -> bool:
    """Returns whether the enclosing `shard_map`, or else JAX's default, is on CPUs."""
    device = jax.sharding.get_abstract_mesh().abstract_device
    return (jax.default_backend() if device is None else device.device_kind) == "cpu"


def is_traced_for_one_device() -> bool:
    """Returns whether a device computes the traced code by itself.

    Where XLA partitions a program instead, it might move a reshaped array between
    devices.
    """
    is_alone = jax.sharding.get_abstract_mesh().size <= 1
    return is_alone or get_manual_device_kind() is not None


def is_traced_for_one_cpu() -> bool:
    """Returns whether a CPU device computes the traced code by itself."""
    return is_traced_for_cpu() and is_traced_for_one_device()


@contextlib.contextmanager
def promise_manual_devices(kind: str | None) -> Iterator[None]:
    """Declares that what is traced here without a mesh will run in a `shard_map`."""
    with _promised_kind(kind):
        yield


def get_manual_device_kind() -> str | None:
    """Returns the kind of device inside a `shard_map` over all axes, or else None.

    Anywhere else, XLA may have to partition an operation, and cannot do so to a kernel.
    """
    mesh = jax.sharding.get_abstract_mesh()
    if mesh.empty:
        kind: str | None = _promised_kind.value
        return kind
    if mesh.abstract_device is None or set(mesh.manual_axes) != set(mesh.axis_names):
        return None
    return str(mesh.abstract_device.device_kind)


def get_varying_axes(array: Any) -> frozenset[str]:
    """Returns the mesh axes an array varies over in `shard_map(check_vma=True)`."""
    return frozenset(jax.typeof(array).manual_axis_type.varying)
