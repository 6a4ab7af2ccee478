"""Differentiable collectives over one mesh axis, for use in sharded layers.

The training step runs in a `shard_map` without replication checks, where JAX transposes
`psum` to `psum`. That would scale the gradient of a replicated loss by the axis size.
Sharded layers instead mark their boundaries with two operations that have custom VJPs:

                     forward      backward
    copy_to_group    identity     all-reduce
    sum_over_group   all-reduce   identity

Reference: Shoeybi et al., "Megatron-LM: training multi-billion parameter language
models using model parallelism", arXiv 1909.08053, 2019; section 3 calls them f and g.
"""

import functools
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import jax
from jax.ad_checkpoint import checkpoint_name
from jax.custom_derivatives import custom_vjp

from diamond.compiler.backend.labels import label
from diamond.compiler.kernels.precision import move_as_bits, widen_to_fp32
from diamond.compiler.kernels.remat_names import COLLECTIVE_OUTPUT


def apply_linear[T](forward: Callable[[T], T], transpose: Callable[[T], T], x: T) -> T:
    """Returns `forward(x)`, with `transpose` as its backward pass."""
    function = custom_vjp(forward)
    function.defvjp(lambda x: (forward(x), None), lambda _, g: (transpose(g),))
    return function(x)


@dataclass(frozen=True)
class DeviceGroup:
    """The devices along one mesh axis. Methods must run inside `shard_map`.

    Attributes:
        axis: Name of the mesh axis.
        size: Number of devices along the axis.
        scope: `jax.named_scope` that identifies the group's collectives in the HLO.
    """

    axis: str
    size: int
    scope: str

    @property
    def rank(self) -> jax.Array:
        """This device's index along the axis, `int32[]`."""
        return jax.lax.axis_index(self.axis)

    def select_local(self, rows: jax.Array) -> jax.Array:
        """Slices `[rows, ...]` down to this device's `[rows / size, ...]`."""
        num_rows = len(rows) // self.size
        return jax.lax.dynamic_slice_in_dim(rows, self.rank * num_rows, num_rows)

    def copy_to_group(self, x: jax.Array) -> jax.Array:
        """Marks a replicated input of a sharded layer, to all-reduce its gradient."""
        return apply_linear(lambda x: x, self._sum_activations, x)

    def copy_parameter(self, x: jax.Array) -> jax.Array:
        """Like `copy_to_group`, for a parameter, whose gradient travels in fp32."""
        with label("holds", "grads"):
            return apply_linear(lambda x: x, self._sum_in_fp32, x)

    def sum_over_group(self, x: jax.Array) -> jax.Array:
        """All-reduces a sharded layer's partial outputs, with an identity VJP."""
        x = apply_linear(self._sum_activations, lambda g: g, x)
        # The name lets a remat policy save the result instead of communicating again.
        total: jax.Array = checkpoint_name(x, COLLECTIVE_OUTPUT)
        return total

    def gather_from_group(self, x: jax.Array) -> jax.Array:
        """Joins the devices' rows, for a computation that they all repeat."""
        gather = functools.partial(jax.lax.all_gather, axis_name=self.axis, tiled=True)
        return apply_linear(jax.named_scope(self.scope)(gather), self.select_local, x)

    def max_over_group(self, x: jax.Array) -> jax.Array:
        """Returns the elementwise maximum across devices, and stops the gradient."""
        with jax.named_scope(self.scope):
            maximum: jax.Array = jax.lax.pmax(jax.lax.stop_gradient(x), self.axis)
        return maximum

    def sum(self, tree: Any) -> Any:
        """All-reduces a pytree. Use `sum_over_group` in differentiated code."""
        with jax.named_scope(self.scope):
            # With one `psum` per leaf, unused sums are eliminated as dead code.
            return jax.tree.map(lambda x: jax.lax.psum(x, self.axis), tree)

    def sum_unsharded(self, gradients: Any, are_sharded: Sequence[bool]) -> Any:
        """All-reduces the leaves whose parameters are not sharded over the group."""
        leaves, treedef = jax.tree.flatten(gradients)
        pairs = zip(leaves, are_sharded, strict=True)
        with label("holds", "grads"):
            leaves = [g if is_sharded else self.sum(g) for g, is_sharded in pairs]
        return jax.tree.unflatten(treedef, leaves)

    def shift(self, tree: Any, offset: int = 1, *, wrap: bool = True) -> Any:
        """Sends a pytree to `rank + offset` and receives one from `rank - offset`.

        With `wrap=False` the devices form a line instead of a ring, and a device
        without a sender receives zeros.
        """
        pairs = [
            (rank, (rank + offset) % self.size)
            for rank in range(self.size)
            if wrap or 0 <= rank + offset < self.size
        ]
        return self.permute(tree, pairs)

    def permute(self, tree: Any, pairs: Sequence[tuple[int, int]]) -> Any:
        """Sends a pytree along `(source, target)` pairs. Other ranks get zeros."""
        permute = functools.partial(jax.lax.ppermute, axis_name=self.axis, perm=pairs)
        with jax.named_scope(self.scope):
            return jax.tree.map(lambda x: move_as_bits(permute, x), tree)

    def all_to_all(self, x: jax.Array, split_dim: int, concat_dim: int) -> jax.Array:
        """Reshards `x`: `split_dim` shrinks and `concat_dim` grows by `size` times."""
        # The bitcast in `move_as_bits` has no gradient, so the VJP is spelled out.
        x = apply_linear(
            lambda x: self.reshard(x, split_dim, concat_dim),
            lambda g: self.reshard(g, concat_dim, split_dim),
            x,
        )
        y: jax.Array = checkpoint_name(x, COLLECTIVE_OUTPUT)
        return y

    def reshard(self, x: jax.Array, split_dim: int, concat_dim: int) -> jax.Array:
        """Like `all_to_all`, for code that is not differentiated."""

        def send(x: jax.Array) -> Any:
            return jax.lax.all_to_all(x, self.axis, split_dim, concat_dim, tiled=True)

        with jax.named_scope(self.scope):
            return move_as_bits(send, x)

    def _sum_activations(self, x: jax.Array) -> jax.Array:
        """All-reduces activations or their gradient. `TensorGroup` sends less."""
        return self._sum_in_fp32(x)

    def _sum_in_fp32(self, x: jax.Array) -> jax.Array:
        total: jax.Array = self.sum(widen_to_fp32(x))
        return total.astype(x.dtype)
