"""The collectives of `tensor`, and the division of a batch's tokens among its devices.

An all-reduce consists of two halves. A reduce-scatter leaves each device with the sums
of some rows, and an all-gather then gives all rows to every device. Norms, dropout and
residual connections treat each token alone, so they can stand between those halves.
Each device then computes and saves them only for its *share* of the tokens:

                     forward           backward
    copy_to_group    all-gather        reduce-scatter
    sum_over_group   reduce-scatter    all-gather

Reference: Korthikanti et al., "Reducing activation recomputation in large transformer
models", arXiv 2205.05198, 2022, section 4.2.2.
"""

import functools
import math
from dataclasses import dataclass

import jax
import jax.numpy as jnp
from jax.ad_checkpoint import checkpoint_name

from diamond.compiler.kernels.precision import move_as_bits, widen_to_fp32
from diamond.compiler.kernels.remat_names import COLLECTIVE_OUTPUT
from diamond.compiler.parallelism.layers.group import DeviceGroup, apply_linear


@dataclass(frozen=True)
class TensorGroup(DeviceGroup):
    """The devices along a `tensor` axis, whose sums of bf16 also travel in bf16."""

    def _sum_activations(self, x: jax.Array) -> jax.Array:
        if x.dtype != jnp.bfloat16:
            return self._sum_in_fp32(x)
        shares = TokenShares(self, x.shape)
        return shares.gather(shares.scatter(x))


@dataclass(frozen=True)
class TokenShares:
    """Divides the tokens of all examples into one share for each device of a group.

    A share is `[rows, width]`, with a row for each token. If the tokens do not divide
    evenly, the last shares end in rows of padding, which reach no result and no
    gradient. Methods must run inside `shard_map`. `select`, `gather` and `scatter` only
    move values, and the others are for code that is differentiated.

    Attributes:
        group: The devices.
        shape: That of the whole activations, such as `[examples, tokens, width]`.
    """

    group: DeviceGroup
    shape: tuple[int, ...]

    def divide(self, x: jax.Array) -> jax.Array:
        """Returns this device's share of activations that all devices hold alike."""
        return apply_linear(self.select, self.gather, x)

    def join(self, share: jax.Array) -> jax.Array:
        """Inverts `divide`, for a computation that all devices repeat."""
        return apply_linear(self.gather, self.select, share)

    def copy_to_group(self, share: jax.Array) -> jax.Array:
        """Gathers the input of a sharded layer, and sums the parts of its gradient."""
        return apply_linear(self.gather, self.scatter, share)

    def sum_over_group(self, x: jax.Array) -> jax.Array:
        """Returns this device's share of the sum of a layer's partial outputs."""
        share = apply_linear(self.scatter, self.gather, x.reshape(self.shape))
        # The name lets a remat policy save the result instead of communicating again.
        named: jax.Array = checkpoint_name(share, COLLECTIVE_OUTPUT)
        return named

    def count_once(self, x: jax.Array) -> jax.Array:
        """Passes a result of `copy_to_group` to a layer that is not sharded.

        Every device gets the whole gradient from such a layer, so only the first one
        may add it to the sum.
        """
        return jnp.where(self.group.rank == 0, x, jax.lax.stop_gradient(x))

    def select(self, x: jax.Array) -> jax.Array:
        """Slices this device's share out of the whole activations."""
        # XLA would merge an all-reduce and this slice into a collective that the plan
        # does not list.
        return self.group.select_local(jax.lax.optimization_barrier(self._pad_rows(x)))

    def gather(self, share: jax.Array) -> jax.Array:
        """Returns the whole activations, given each device's share."""
        axis = self.group.axis
        all_gather = functools.partial(jax.lax.all_gather, axis_name=axis, tiled=True)
        with jax.named_scope(self.group.scope):
            rows = move_as_bits(all_gather, share)
        return rows[: math.prod(self.shape[:-1])].reshape(self.shape)

    def scatter(self, x: jax.Array) -> jax.Array:
        """Sums whole activations over the devices, and returns this one's share."""
        group, rows = self.group, self._pad_rows(x)
        if x.dtype != jnp.bfloat16:
            with jax.named_scope(group.scope):
                return jnp.asarray(jax.lax.psum_scatter(rows, group.axis, tiled=True))
        # A reduce-scatter of bf16 may round after each addition, and a CPU would send
        # it in fp32. An all-to-all has the same bytes, and lets the receiver add.
        terms = jnp.split(group.reshard(rows, 0, 0), group.size)
        # XLA fuses plain additions, whereas `sum` may first store all terms in fp32.
        return functools.reduce(jnp.add, map(widen_to_fp32, terms)).astype(x.dtype)

    def _pad_rows(self, x: jax.Array) -> jax.Array:
        rows = x.reshape(-1, x.shape[-1])
        padding = -len(rows) % self.group.size
        return jnp.pad(rows, ((0, padding), (0, 0))) if padding else rows
