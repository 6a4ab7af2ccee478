"""Compiles a step so that its small all-gathers between CPUs take one hop.

gloo, the library of collectives between CPU processes, passes an all-gather around a
ring of N devices, which costs N - 1 hops in turn. XLA's all-to-all posts all its sends
and receives at once. So an all-to-all in which each device sends a copy of its operand
to every other gives the all-gather's result after one hop. `plan/transports.py` says
when that is faster.

The replacement happens only when the traced step is lowered to XLA. The trace has the
same all-gathers wherever it runs, so no code that analyzes, differentiates or splits it
is affected.
"""

from collections.abc import Callable, Sequence
from functools import partial

import jax
import jax.numpy as jnp
from jax.sharding import AbstractMesh, Mesh

from diamond.compiler.compat import compile_traced, get_manual_device_kind
from diamond.compiler.exchange.wire import uses_gloo
from diamond.compiler.plan import MeshAxis
from diamond.compiler.plan.scopes import DIRECT_GATHER
from diamond.compiler.plan.transports import is_gathered_directly


def compile_with_direct_gathers(
    traced: jax.stages.Traced, mesh: Mesh | AbstractMesh, axes: Sequence[MeshAxis]
) -> jax.stages.Compiled:
    """Compiles a traced step, with all-to-alls in place of gloo's small all-gathers."""
    is_on_cpus = isinstance(mesh, Mesh) and mesh.devices.flat[0].platform == "cpu"
    if not is_on_cpus or not uses_gloo():
        return compile_traced(traced, mesh)
    by_names: dict[tuple[str, ...], MeshAxis] = {(axis.name,): axis for axis in axes}

    def replace_gather(
        num_bytes: int, names: tuple[str, ...]
    ) -> Callable[..., jax.Array] | None:
        axis = by_names.get(names)
        # A gather is replaced only if it runs over a single axis, and inside a
        # `shard_map` over all axes, where shapes are those of one device. Elsewhere XLA
        # may split the operand further. `num_bytes` would then not be what a device
        # sends, and could not tell whether the gather is small.
        if axis is None or get_manual_device_kind() is None:
            return None
        is_direct = is_gathered_directly(num_bytes, axis)
        return partial(_gather, axis=axis) if is_direct else None

    return compile_traced(traced, mesh, replace_gather)


def _gather(x: jax.Array, axis: MeshAxis, dim: int, is_tiled: bool) -> jax.Array:
    x = x if is_tiled else jnp.expand_dims(x, dim)
    with jax.named_scope(DIRECT_GATHER):
        copies = jnp.concatenate([x] * axis.size, dim)
        gathered = jax.lax.all_to_all(copies, axis.name, dim, dim, tiled=True)
    # Without the barrier, XLA could fuse the gathered rows into a later sum over them.
    # That sum would then round differently than it does after a real all-gather.
    return jnp.asarray(jax.lax.optimization_barrier(gathered))
