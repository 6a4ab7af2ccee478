"""A group: the devices along an axis that share one model.

Its collectives have correct transposes, so that layers written with them can be
differentiated as usual. (Inside a `shard_map` without replication checks, JAX
transposes a sum to a sum.) Values inside a sharded layer differ from device to device;
values outside are equal on all.

    copy_to_group    the identity               its transpose sums the gradients
    sum_over_group   the sum over the devices   its transpose is the identity

Reference: Shoeybi et al., "Megatron-LM: training multi-billion parameter language
models using model parallelism", arXiv 1909.08053, 2019; section 3 calls them f and g.
"""

import functools
from typing import Any, NamedTuple

import jax
from jax.ad_checkpoint import checkpoint_name
from jax.custom_derivatives import custom_vjp

from diamond.compiler.parallelism.layers.precision import move_as_bits, widen_to_fp32
from diamond.compiler.parallelism.layers.remat import SUMMED


class DeviceGroup(NamedTuple):
    """The devices along one mesh axis, inside `shard_map`.

    Attributes:
        axis: Name of the axis.
        size: Devices along it.
        scope: Name that its collectives carry in compiled programs.
    """

    axis: str
    size: int
    scope: str

    @property
    def rank(self) -> jax.Array:
        """This device's index along the axis, `int32[]`."""
        return jax.lax.axis_index(self.axis)

    def copy_to_group(self, x: jax.Array) -> jax.Array:
        """Passes a replicated value to a sharded layer; sums its gradients."""

        @custom_vjp
        def copy(x: jax.Array) -> jax.Array:
            return x

        copy.defvjp(lambda x: (x, None), lambda _, cotangent: (self._sum(cotangent),))
        return copy(x)

    def sum_over_group(self, x: jax.Array) -> jax.Array:
        """Sums the partial results of a sharded layer; leaves the gradient as it is."""

        @custom_vjp
        def sum_parts(x: jax.Array) -> jax.Array:
            return self._sum(x)

        sum_parts.defvjp(
            lambda x: (self._sum(x), None), lambda _, cotangent: (cotangent,)
        )
        total: jax.Array = checkpoint_name(sum_parts(x), SUMMED)
        return total

    def max_over_group(self, x: jax.Array) -> jax.Array:
        """Returns the elementwise maximum over the devices, without a gradient."""
        with jax.named_scope(self.scope):
            largest: jax.Array = jax.lax.pmax(jax.lax.stop_gradient(x), self.axis)
        return largest

    def send_to_next(self, tree: Any) -> Any:
        """Sends arrays to the next device, and returns those of the previous one."""
        pairs = [(rank, (rank + 1) % self.size) for rank in range(self.size)]
        with jax.named_scope(self.scope):
            move = functools.partial(jax.lax.ppermute, axis_name=self.axis, perm=pairs)
            return jax.tree.map(functools.partial(move_as_bits, move), tree)

    def all_to_all(self, x: jax.Array, cut: int, joined: int) -> jax.Array:
        """Shards one dim instead of another; gradients go the opposite way."""

        @custom_vjp
        def exchange(x: jax.Array) -> jax.Array:
            return self._all_to_all(x, cut, joined)

        exchange.defvjp(
            lambda x: (self._all_to_all(x, cut, joined), None),
            lambda _, cotangent: (self._all_to_all(cotangent, joined, cut),),
        )
        received: jax.Array = checkpoint_name(exchange(x), SUMMED)
        return received

    def _all_to_all(self, x: jax.Array, cut: int, joined: int) -> jax.Array:
        with jax.named_scope(self.scope):
            return move_as_bits(
                lambda x: jax.lax.all_to_all(x, self.axis, cut, joined, tiled=True), x
            )

    def _sum(self, x: jax.Array) -> jax.Array:
        with jax.named_scope(self.scope):
            total: jax.Array = jax.lax.psum(widen_to_fp32(x), self.axis)
        return total.astype(x.dtype)
