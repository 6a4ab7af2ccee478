"""Compiles a step so that all-to-alls do the work of gloo's slower collectives.

gloo, the library of collectives between CPU processes, passes an all-gather around a
ring of N devices, which costs N - 1 hops in turn. XLA's all-to-all posts all its sends
and receives at once. So an all-to-all in which each device sends a copy of its operand
to every other gives the all-gather's result after one hop.

gloo's reduce-scatter takes several hops too, and much processor time. In its place,
each device sends every other the shard that the other owns, and adds up the shards that
it receives. `plan/transports.py` says when each replacement is faster.

A replacement happens only when the traced step is lowered to XLA. The trace has the
same collectives wherever it runs, so no code that analyzes, differentiates or splits it
is affected.
"""

from collections.abc import Callable, Sequence
from functools import partial, reduce

import jax
import jax.numpy as jnp
from jax.sharding import AbstractMesh, Mesh

from diamond.compiler.backend.compat import get_manual_device_kind, is_on_cpus
from diamond.compiler.exchange.wire import uses_gloo
from diamond.compiler.kernels.compiling import compile_traced
from diamond.compiler.plan import MeshAxis
from diamond.compiler.plan.scopes import DIRECT_GATHER, DIRECT_SCATTER
from diamond.compiler.plan.transports import is_gathered_directly, is_scattered_directly


def compile_with_direct_collectives(
    traced: jax.stages.Traced,
    mesh: Mesh | AbstractMesh,
    axes: Sequence[MeshAxis],
    *,
    has_all_replicas: bool = False,
) -> jax.stages.Compiled:
    """Compiles a traced step, with all-to-alls wherever gloo sends those faster.

    See `compile_traced` for `has_all_replicas`.
    """
    if not is_on_cpus(mesh) or not uses_gloo():
        return compile_traced(traced, mesh, has_all_replicas=has_all_replicas)
    by_names: dict[tuple[str, ...], MeshAxis] = {(axis.name,): axis for axis in axes}

    def replace(
        kind: str, num_bytes: int, names: tuple[str, ...]
    ) -> Callable[..., jax.Array] | None:
        axis = by_names.get(names)
        # A collective is replaced only if it runs over a single axis, and inside a
        # `shard_map` over all axes, where shapes are those of one device. Elsewhere XLA
        # may split the operand further. `num_bytes` would then not be what a device
        # sends, and could not tell which way is faster.
        if axis is None or get_manual_device_kind() is None:
            return None
        if kind == "all-gather" and is_gathered_directly(num_bytes, axis):
            return partial(_gather, axis=axis)
        if kind == "reduce-scatter" and is_scattered_directly(num_bytes, axis):
            return partial(_scatter, axis=axis)
        return None

    return compile_traced(traced, mesh, replace)


def _gather(x: jax.Array, axis: MeshAxis, dim: int, is_tiled: bool) -> jax.Array:
    x = x if is_tiled else jnp.expand_dims(x, dim)
    with jax.named_scope(DIRECT_GATHER):
        copies = jnp.concatenate([x] * axis.size, dim)
        gathered = jax.lax.all_to_all(copies, axis.name, dim, dim, tiled=True)
    # Without the barrier, XLA could fuse the gathered rows into a later sum over them.
    # That sum would then round differently than it does after a real all-gather.
    return jnp.asarray(jax.lax.optimization_barrier(gathered))


def _scatter(x: jax.Array, axis: MeshAxis, dim: int, is_tiled: bool) -> jax.Array:
    if is_tiled:
        x = x.reshape(*x.shape[:dim], axis.size, -1, *x.shape[dim + 1 :])
    with jax.named_scope(DIRECT_SCATTER):
        shards = jax.lax.all_to_all(
            jnp.moveaxis(x, dim, 0), axis.name, 0, 0, tiled=True
        )
    # XLA fuses plain additions with the slices, whereas `sum` would first copy all the
    # shards into one array. The barrier keeps later arithmetic from rounding them
    # differently than it does after a real reduce-scatter.
    return jnp.asarray(jax.lax.optimization_barrier(reduce(jnp.add, shards)))
