"""Applies experts that are spread over a group of devices, and drops no token.

Messages have fixed sizes, and a router may send all tokens to one device. So each
device gathers the tokens of the whole group, applies its own experts to those that
chose them, and a reduce-scatter returns the sums.

Rows for all of these tokens would need the group's size times the memory of an even
load. A device therefore works in *turns* of somewhat more than an even load. A balanced
router needs only the first. Later turns run only if some device needs them, and their
backward pass computes them again, so they save no activations.
"""

import math
from collections.abc import Callable

import jax
import jax.numpy as jnp

from diamond.compiler.kernels.grouped_matmul.rows import ExpertRows
from diamond.compiler.kernels.grouped_matmul.table import sort_by_expert
from diamond.compiler.kernels.quantized_matmul.linear import Kernel
from diamond.compiler.parallelism.layers.group import DeviceGroup
from diamond.compiler.parallelism.layers.token_shares import TokenShares
from diamond.compiler.plan.scopes import RARE_SCOPE

# A turn holds this many times the choices of an even load.
_TURN_LOAD = 1.25
# `(tiles, tokens, weights) -> outputs` sums the weighted outputs of each token's tiles.
type ApplyExperts = Callable[[ExpertRows, jax.Array, jax.Array], jax.Array]


def apply_sharded_experts(
    group: DeviceGroup,
    kernels: Kernel,
    apply: ApplyExperts,
    tokens: jax.Array,
    weights: jax.Array,
    choices: jax.Array,
) -> jax.Array:
    """Returns the weighted sum of each token's experts, `[T, width]`.

    Args:
        group: The devices, each with equally many consecutive experts.
        kernels: This device's, as for `sort_by_expert`.
        apply: Applies this device's experts. It must send no message.
        tokens: This device's tokens, `[T, width]`.
        weights: The router's weights, `[T, k]`.
        choices: The experts that each token has selected, `int32[T, k]`.
    """
    num_tokens, top_k = group.size * len(tokens), choices.shape[1]
    num_local = kernels.shape[0]
    most = num_tokens * min(top_k, num_local)
    size = min(most, math.ceil(_TURN_LOAD * choices.size))
    of_tokens = TokenShares(group, (num_tokens, tokens.shape[1]))
    of_choices = TokenShares(group, (num_tokens, top_k))
    tokens, weights = of_tokens.copy_to_group(tokens), of_choices.copy_to_group(weights)
    owners, experts = jnp.divmod(of_choices.gather(choices), num_local)
    is_own = owners == group.rank
    turns = (jnp.cumsum(is_own).reshape(is_own.shape) - 1) // size
    # All devices take the same branches. They wait for the busiest one in any case, and
    # a folded mesh would compute both sides of a condition that differs among them.
    highest_load = jnp.bincount(owners.ravel(), length=group.size).max()

    def take_turn(turn: jax.Array | int) -> jax.Array:
        chosen = jnp.where(is_own & (turns == turn), experts, num_local)
        return apply(sort_by_expert(chosen, kernels, size), tokens, weights)

    def add_turn(total: jax.Array, turn: jax.Array) -> tuple[jax.Array, None]:
        is_needed = highest_load > turn * size
        return jax.lax.cond(
            is_needed, lambda y: y + take_turn(turn), _keep, total
        ), None

    def add_later_turns(total: jax.Array) -> jax.Array:
        later = jnp.arange(1, math.ceil(most / size))
        return jax.lax.scan(jax.checkpoint(add_turn), total, later)[0]

    @jax.checkpoint
    def add_if_needed(total: jax.Array) -> jax.Array:
        with jax.named_scope(RARE_SCOPE):
            y: jax.Array = jax.lax.cond(
                highest_load > size, add_later_turns, _keep, total
            )
        return y

    outputs = take_turn(0)
    return of_tokens.sum_over_group(add_if_needed(outputs) if most > size else outputs)


def _keep(total: jax.Array) -> jax.Array:
    return total
