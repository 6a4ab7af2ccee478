"""The transformer whose feed-forward layers are mixtures of experts.

The equations, the routing and what crosses between devices stand in
`compiler/parallelism/expert.py`.
"""

import functools
import math
from collections.abc import Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx

from diamond.compiler.parallelism.expert import (
    EXPERT_DIM,
    ExpertSlots,
    assign_to_experts,
    balance_loss,
    expert_capacity,
)
from diamond.compiler.parallelism.layers.remat import checkpoint_block
from diamond.compiler.parallelism.model_axes import UNSHARDED, ModelAxes
from diamond.compiler.step.task import TokenGroups
from diamond.dsl.vocabulary.models import Transformer
from diamond.dsl.vocabulary.parallelism import Expert
from diamond.runtime.models.layers import Dense, normal_param
from diamond.runtime.models.transformer import AttentionHalf, EmbedAndHead


class RoutingStats(NamedTuple):
    """How the tokens of a batch were routed.

    Attributes:
        imbalance: The balance loss, a scalar: 1 where all experts get as much, else
            more.
        dropped: Share of each example's choices that found no slot, `[examples]`.
    """

    imbalance: jax.Array
    dropped: jax.Array


class Mixture(nnx.Module):
    """A router and its experts, each a feed-forward layer: `swiglu` or `gelu`."""

    def __init__(
        self, term: Transformer, experts: Expert, axes: ModelAxes = UNSHARDED
    ) -> None:
        self.experts = experts
        self.gated = term.mlp == "swiglu"
        width, hidden = term.width, max(1, round(term.width * term.expansion))
        num_local = axes.local_size(EXPERT_DIM, experts.experts)
        units = axes.local_size("mlp", hidden)
        self.group = axes.expert
        self.tensor = axes.tensor if units != hidden else None
        self.router = Dense(
            (width,),
            (experts.experts,),
            ("embed", "router"),
            std=1 / math.sqrt(width),
            bias=False,
            wide=True,
        )
        self.up = normal_param(
            (num_local, width, 1 + self.gated, units),
            1 / math.sqrt(width),
            (EXPERT_DIM, "embed", "gate", "mlp"),
        )
        self.down = normal_param(
            (num_local, units, width),
            1 / math.sqrt(2 * term.layers * hidden),
            (EXPERT_DIM, "mlp", "embed"),
        )

    def __call__(self, x: jax.Array) -> tuple[jax.Array, RoutingStats]:
        """Maps `[examples, tokens, width]` to the same, routing all tokens together."""
        tokens, top_k = x.reshape(-1, x.shape[-1]), self.experts.top_k
        logits = self.router(tokens)
        wide = jnp.promote_types(logits.dtype, jnp.float32)
        probabilities = jax.nn.softmax(logits.astype(wide), axis=-1)
        weights, chosen = jax.lax.top_k(probabilities, top_k)
        if top_k > 1:
            weights = weights / jnp.sum(weights, axis=1, keepdims=True)
        capacity = expert_capacity(self.experts, len(tokens))
        slots = assign_to_experts(chosen, self.experts.experts, capacity)
        y = self._combine_experts(tokens, weights.astype(x.dtype), slots)
        dropped = 1 - slots.has_slot.reshape(len(x), -1).mean(axis=1, dtype=wide)
        routing = RoutingStats(balance_loss(probabilities, chosen), dropped)
        return y.reshape(x.shape), routing

    def route_groups(
        self, x: jax.Array, groups: TokenGroups
    ) -> tuple[jax.Array, RoutingStats]:
        """Maps the same, routing each group of tokens by itself.

        So one device computes what the devices of a sequence axis do, which route the
        part of each row that they hold.

        Args:
            x: `[examples, tokens, width]`.
            groups: Positions of the tokens in a row, group by group, as many in each.
        """
        outputs, routings = zip(*(self(x[:, np.array(g)]) for g in groups), strict=True)
        order = np.argsort(np.concatenate(groups))
        return jnp.concatenate(outputs, axis=1)[:, order], _mean(routings)

    def _combine_experts(
        self, tokens: jax.Array, weights: jax.Array, slots: ExpertSlots
    ) -> jax.Array:
        """Sends tokens to their experts, and adds up the weighted outputs, a token."""
        if self.tensor is not None:
            tokens = self.tensor.copy_to_group(tokens)
            weights = self.tensor.copy_to_group(weights)
        x = slots.dispatch(tokens)
        if self.group is None:
            y = self._apply_experts(x)
        else:
            y = self.group.from_experts(self._apply_experts(self.group.to_experts(x)))
        combined = slots.combine(y, weights)
        # Over a tensor axis these are partial sums. They are added up here, where there
        # are fewest of them: one vector a token, and not one for each of its experts.
        return combined if self.tensor is None else self.tensor.sum_over_group(combined)

    def _apply_experts(self, x: jax.Array) -> jax.Array:
        """Maps `[local experts, slots, width]` to the same shape."""
        experts, width, gates, units = self.up.shape
        kernel = self.up[...].reshape(experts, width, gates * units)
        up = jnp.einsum("esw,ewh->esh", x, kernel)
        if self.gated:
            gate, up = jnp.split(up, 2, axis=-1)
            hidden = jax.nn.silu(gate) * up
        else:
            hidden = jax.nn.gelu(up)
        return jnp.einsum("esh,ehw->esw", hidden, self.down[...])


class MixtureBlock(AttentionHalf):
    """x + attention(norm(x)), then x + mixture(norm(x))."""

    def __init__(
        self, term: Transformer, experts: Expert, axes: ModelAxes = UNSHARDED
    ) -> None:
        super().__init__(term, axes)
        self.mlp = Mixture(term, experts, axes)

    def __call__(
        self, x: jax.Array, groups: TokenGroups | None = None
    ) -> tuple[jax.Array, RoutingStats]:
        """Maps `[examples, tokens, width]` to the same; see `Mixture.route_groups`."""
        x = self.attend(x)
        y = self.mlp_norm(x)
        y, routing = self.mlp.route_groups(y, groups) if groups else self.mlp(y)
        return x + y, routing


class MixtureModule(EmbedAndHead):
    """Maps tokens `[examples, tokens]` to logits `[examples, tokens, vocabulary]`.

    Over an expert axis a device holds some experts of each layer; over other axes it is
    sharded like `TransformerModule`.
    """

    def __init__(
        self,
        term: Transformer,
        experts: Expert,
        vocab: int,
        axes: ModelAxes = UNSHARDED,
        *,
        remat: str = "none",
    ) -> None:
        super().__init__(term, vocab, axes)
        self.remat, self.experts = remat, experts
        blocks = (MixtureBlock(term, experts, axes) for _ in range(term.layers))
        self.blocks = nnx.List(blocks)

    def __call__(self, tokens: jax.Array) -> jax.Array:
        """Returns the logits of the token after each one."""
        return self.apply_with_routing(tokens)[0]

    def apply_with_routing(
        self, tokens: jax.Array, groups: TokenGroups | None = None
    ) -> tuple[jax.Array, RoutingStats]:
        """Returns the logits and the mean routing statistics of the layers.

        Args:
            tokens: Integers `[examples, tokens]`.
            groups: As in `Mixture.route_groups`; all tokens are one group where None.
        """
        x, routings = self.embed_tokens(tokens), []
        for block in self.blocks:
            apply = functools.partial(block, groups=groups)
            x, routing = checkpoint_block(apply, self.remat)(x)
            routings.append(routing)
        return self.compute_logits(x), _mean(routings)


def _mean(routings: Sequence[RoutingStats]) -> RoutingStats:
    mean: RoutingStats = jax.tree.map(
        lambda *values: jnp.mean(jnp.stack(values), axis=0), *routings
    )
    return mean
