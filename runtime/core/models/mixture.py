"""A transformer whose feed-forward layers are sparse mixtures of experts.

It replaces the dense transformer if the model has `experts`, or if a mesh axis has the
`expert` strategy. A router sends each token to its top-k experts. With a `capacity`,
every expert has a fixed number of slots, and choices beyond them are dropped. See
`compiler/parallelism/expert.py` for the equations, the slot assignment and the
communication cost. Otherwise `kernels/grouped_matmul/` serves all choices.

The `apply_with_*` functions let losses treat dense models and mixtures uniformly.
"""

import functools
import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from flax import nnx
from jax.ad_checkpoint import checkpoint_name

from diamond.compiler.backend.labels import label
from diamond.compiler.kernels.grouped_matmul.rows import ExpertRows
from diamond.compiler.kernels.grouped_matmul.table import sort_by_expert
from diamond.compiler.kernels.precision import widen_to_fp32
from diamond.compiler.kernels.quantized_matmul.linear import Kernel, apply_kernel
from diamond.compiler.kernels.remat_names import EXPERT_PRODUCT
from diamond.compiler.parallelism.expert import (
    assign_to_experts,
    compute_balance_loss,
    count_expert_slots,
)
from diamond.compiler.parallelism.layers.sharded_experts import apply_sharded_experts
from diamond.compiler.parallelism.layers.token_shares import TokenShares
from diamond.compiler.parallelism.model_axes import UNSHARDED, ModelAxes
from diamond.compiler.plan import EXPERT_DIM
from diamond.dsl.vocabulary.models import Transformer
from diamond.dsl.vocabulary.parallelism import Expert
from diamond.dsl.vocabulary.queries.experts import may_drop_tokens, normalizes_top_k
from diamond.runtime.core.models.expert_layers import (
    ExpertDense,
    Multiply,
    apply_kernels,
)
from diamond.runtime.core.models.factored_logits import FactoringModel
from diamond.runtime.core.models.layers import Dense, make_normal_param, read_kernel
from diamond.runtime.core.models.transformer import (
    BlockBase,
    TransformerModule,
    find_documents,
)

# `(rows, multiply, scales) -> rows` passes rows through their experts, and scales them.
type _Experts = Callable[[jax.Array, Multiply, jax.Array | int], jax.Array]


class RoutingStats(NamedTuple):
    """Load statistics of a router on one batch.

    Attributes:
        imbalance: Scalar load-balancing loss, which is 1 under uniform routing.
        dropped: Fraction of each example's choices that found no slot, `[examples]`.
    """

    imbalance: jax.Array
    dropped: jax.Array


class Mixture(nnx.Module):
    """A top-k router and a stack of SwiGLU or GELU feed-forward experts.

    Args:
        config: Transformer hyperparameters, which set the size of each expert.
        routing: Number of experts, `top_k` and capacity factor.
        axes: Device groups. An expert axis splits the experts, and a tensor axis splits
            the hidden units of each expert.
    """

    def __init__(
        self, config: Transformer, routing: Expert, axes: ModelAxes = UNSHARDED
    ) -> None:
        self.routing = routing
        self.is_gated = config.mlp == "swiglu"
        self.normalizes = normalizes_top_k(config, routing.top_k)
        self.belongs_to_model = config.experts is not None
        width = config.width
        hidden_size = max(1, round(config.width * config.expansion))
        num_local_experts = axes.local_size(EXPERT_DIM, routing.experts)
        local_hidden_size = axes.local_size("mlp", hidden_size)
        self.expert_group = axes.expert
        self.tensor_group = axes.tensor if local_hidden_size != hidden_size else None
        self.router = Dense(
            (width,),
            (routing.experts,),
            ("embed", "router"),
            std=1 / math.sqrt(width),
            use_bias=False,
            fp32_output=True,
        )
        # SwiGLU stacks its gate and value projections along the `gate` dim.
        up = make_normal_param(
            (num_local_experts, width, 2 if self.is_gated else 1, local_hidden_size),
            1 / math.sqrt(width),
            (EXPERT_DIM, "embed", "gate", "mlp"),
        )
        down = make_normal_param(
            (num_local_experts, local_hidden_size, width),
            1 / math.sqrt(2 * config.layers * hidden_size),
            (EXPERT_DIM, "mlp", "embed"),
        )
        # Checkpoints name the kernels of experts that `expert(...)` declares `up` and
        # `down`, so those cannot be layers, whose kernels would be `up/kernel`.
        group = self.tensor_group
        self.up = ExpertDense(up, column_group=group) if config.experts else up
        self.down = ExpertDense(down, row_group=group) if config.experts else down

    @property
    def has_slots(self) -> bool:
        """Whether each expert takes a fixed number of rows, and may drop the rest."""
        is_sent = self.expert_group is not None and self.routing.capacity is not None
        return is_sent or may_drop_tokens(self.routing)

    def __call__(
        self, x: jax.Array, shares: TokenShares | None = None
    ) -> tuple[jax.Array, RoutingStats]:
        """Routes all tokens of `x`, `[examples, tokens, width]`, as one group.

        With `shares`, `x` has only this device's share of them.

        Returns:
            The output, with the same shape as `x`, and the routing statistics.
        """
        x = shares.copy_to_group(x) if shares else x
        tokens = x.reshape(-1, x.shape[-1])
        top_k = self.routing.top_k
        logits = self.router(shares.count_once(tokens) if shares else tokens)
        probabilities = jax.nn.softmax(widen_to_fp32(logits), axis=-1)
        weights, choices = jax.lax.top_k(probabilities, top_k)
        if self.normalizes:
            weights = weights / jnp.sum(weights, axis=1, keepdims=True)
        if self.tensor_group is not None:
            tokens = tokens if shares else self.tensor_group.copy_to_group(tokens)
            weights = self.tensor_group.copy_to_group(weights)
        y, has_slot = self._dispatch_and_combine(
            tokens, weights.astype(x.dtype), choices
        )
        y = y.reshape(x.shape)
        # Under tensor parallelism these are partial sums. Reducing after the combine
        # sends one vector per token instead of one per slot.
        if self.tensor_group is not None:
            y = (shares or self.tensor_group).sum_over_group(y)
        has_slot = has_slot.reshape(len(x), -1)  # [examples, tokens * top_k]
        dropped = 1 - has_slot.mean(axis=1, dtype=probabilities.dtype)
        # A model's own experts are balanced within each example, so that the split of a
        # batch does not matter. The others are balanced over all tokens of `x`.
        num_groups = len(x) if self.belongs_to_model else 1
        imbalances = jax.vmap(compute_balance_loss)(
            probabilities.reshape(num_groups, -1, self.routing.experts),
            choices.reshape(num_groups, -1, top_k),
        )
        return y, RoutingStats(imbalances.mean(), dropped)

    def route_groups(self, x: jax.Array, groups: Any) -> tuple[jax.Array, RoutingStats]:
        """Like `__call__`, but routes each group of token positions separately.

        This reproduces sequence parallelism, in which every device routes only its
        local tokens, on a single device.

        Args:
            x: Activations, `[examples, tokens, width]`.
            groups: A partition of the token positions, `[groups, n]`.
        """
        results = [self(x[:, jnp.asarray(positions)]) for positions in groups]
        outputs, all_stats = zip(*results, strict=True)
        # The inverse permutation restores the original token order.
        order = jnp.argsort(jnp.asarray(groups).ravel())
        return jnp.concatenate(outputs, axis=1)[:, order], _average_stats(all_stats)

    def _dispatch_and_combine(
        self, tokens: jax.Array, weights: jax.Array, choices: jax.Array
    ) -> tuple[jax.Array, jax.Array]:
        """Returns the weighted sum of each token's experts, and which choices count."""
        num_experts, apply = self.routing.experts, self._read_experts()
        if self.has_slots:
            capacity = count_expert_slots(self.routing, len(tokens))
            slots = assign_to_experts(choices, num_experts, capacity)
            outputs = self._apply_to_slots(apply, slots.dispatch(tokens))
            return slots.combine(outputs, weights), slots.has_slot

        def apply_to_tiles(tiles: ExpertRows, x: jax.Array, w: jax.Array) -> jax.Array:
            # The last layer is linear, so its inputs can take the router's weights. The
            # backward pass then needs no copy of its outputs.
            rows, scales = tiles.dispatch(x), tiles.slots.spread(w)
            return tiles.combine(apply(rows, tiles.multiply, scales))

        first = self.up.kernel if isinstance(self.up, ExpertDense) else self.up
        kernels = read_kernel(first)
        if (group := self.expert_group) is None:
            y = apply_to_tiles(sort_by_expert(choices, kernels), tokens, weights)
        else:
            y = apply_sharded_experts(
                group, kernels, apply_to_tiles, tokens, weights, choices
            )
        return y, jnp.ones(choices.shape, bool)

    def _apply_to_slots(self, apply: _Experts, x: jax.Array) -> jax.Array:
        """Maps `[experts, slots, width]` to the same shape, on any devices."""

        def multiply(rows: jax.Array, kernels: Kernel) -> Any:
            product = apply_kernel(jnp.matmul, rows, kernels)
            return checkpoint_name(product, EXPERT_PRODUCT)

        if self.expert_group is None:
            return apply(x, multiply, 1)
        # [E, C, width] -> [E/N, N C, width] on each of N devices, and back.
        x = self.expert_group.all_to_all(x, split_dim=0, concat_dim=1)
        y = apply(x, multiply, 1)
        return self.expert_group.all_to_all(y, split_dim=1, concat_dim=0)

    def _read_experts(self) -> _Experts:
        """Returns this device's experts as a function, which a conditional may call."""
        project_up, project_down = (
            layer.read()
            if isinstance(layer, ExpertDense)
            else functools.partial(apply_kernels, read_kernel(layer))
            for layer in (self.up, self.down)
        )

        def apply(rows: jax.Array, multiply: Multiply, scales: Any) -> jax.Array:
            up = project_up(rows, multiply)
            if self.is_gated:
                gate, up = jnp.split(up, 2, axis=-1)
                hidden = jax.nn.silu(gate) * up
            else:
                hidden = jax.nn.gelu(up)
            return project_down(scales * hidden, multiply)

        return apply


class MixtureBlock(BlockBase):
    """A pre-norm transformer block with a `Mixture` as its feed-forward layer."""

    def __init__(
        self, config: Transformer, routing: Expert, axes: ModelAxes = UNSHARDED
    ) -> None:
        super().__init__(config, axes)
        self.mlp = Mixture(config, routing, axes)

    def __call__(
        self,
        x: jax.Array,
        document_ids: jax.Array | None = None,
        groups: Any = None,
        shares: TokenShares | None = None,
    ) -> tuple[jax.Array, RoutingStats]:
        """Returns the output, shaped like `x`, and the block's routing statistics."""
        x = self.attend(x, document_ids, shares)
        with label("does", "experts"):
            y = self.mlp_norm(x, shares)
            if groups is None:
                y, stats = self.mlp(y, shares)
            else:  # Only the reference engine has groups, and it shards nothing.
                y, stats = self.mlp.route_groups(y, groups)
        return x + self.apply_dropout(y, shares), stats


class MixtureModule(TransformerModule):
    """A transformer of `MixtureBlock`s, which all share one `routing`."""

    def __init__(self, routing: Expert, *args: Any, **options: Any) -> None:
        options["make_block"] = lambda config, axes: MixtureBlock(config, routing, axes)
        super().__init__(*args, **options)
        self.routing = routing

    def compute_features(self, tokens: jax.Array) -> jax.Array:
        """Returns the last block's output."""
        return self.apply_with_routing(tokens)[0]

    def apply_with_routing(
        self, tokens: jax.Array, groups: Any = None
    ) -> tuple[jax.Array, RoutingStats]:
        """Returns the last block's output and the layers' mean routing statistics.

        Args:
            tokens: Token ids, `[examples, tokens]`.
            groups: See `Mixture.route_groups`. None routes all tokens together.
        """
        x = self.embed_tokens(tokens)
        document_ids = find_documents(tokens, self.separator, self.sequence_group)

        def append(past: jax.Array, new: jax.Array) -> jax.Array:
            return jnp.column_stack([past[:, 1:], jnp.broadcast_to(new, len(past))])

        def call(block: Any, carry: Any, shares: TokenShares | None = None) -> Any:
            y, stats = block(carry[0], document_ids, groups, shares)
            return y, jax.tree.map(append, carry[1], stats)

        # Each block's statistics travel on with the activations, `[examples, layers]`.
        # Made of the tokens, they enter a block under `vmap` as they leave it.
        blank = jnp.tile(0 * tokens[:, :1], len(self.blocks))
        blank = widen_to_fp32(blank.astype(x.dtype))
        x, stats = self.pass_blocks(tokens, call, (x, RoutingStats(blank, blank)))
        return x, RoutingStats(stats.imbalance[0].mean(), stats.dropped.mean(axis=1))


def apply_with_penalty(
    module: Any,
    x: Any,
    groups: Any = None,
    apply_head: Callable[[Any, jax.Array], Any] = TransformerModule.compute_logits,
) -> tuple[Any, jax.Array | None]:
    """Returns any module's outputs, and a mixture's weighted balance loss or None.

    Args:
        module: The model.
        x: A batch of inputs.
        groups: See `Mixture.route_groups`. None routes all tokens together.
        apply_head: Maps a built-in transformer and its features to its outputs.
    """
    if type(module) is TransformerModule:
        return apply_head(module, module.compute_features(x)), None
    if not isinstance(module, MixtureModule):
        return module(x), None
    features, stats = module.apply_with_routing(x, groups)
    return apply_head(module, features), module.routing.balance * stats.imbalance


def apply_with_metrics(
    module: Any, x: Any, may_factor: bool = False
) -> tuple[Any, dict[str, jax.Array]]:
    """Applies a model for evaluation and returns its outputs and per-example metrics.

    A mixture with a `capacity` reports `dropped`, the fraction of routing choices that
    exceeded it. Other models report no metrics. With `may_factor`, a long
    sequence gives `WholeLogits`. One device's shard of a transformer takes whole
    examples, and returns the outputs for all of their tokens and classes.
    """
    if may_factor and isinstance(module, FactoringModel):
        return module.compute_factored_logits(x), {}
    cls = TransformerModule
    head = cls.factor_whole_logits if may_factor else cls.gather_logits
    if isinstance(module, cls) and module.sequence_group is not None:
        x = module.sequence_group.select_tokens(x)
    if not _has_capacity(module):
        return apply_with_penalty(module, x, None, head)[0], {}
    # Route examples separately, so that results do not depend on the rest of the batch.
    features, stats = jax.vmap(lambda row: module.apply_with_routing(row[None]))(x)
    return head(module, features[:, 0]), {"dropped": stats.dropped[:, 0]}


def prepare_evaluation(module: Any) -> Any:
    """Returns what a user's loss calls in place of `module` in an evaluation.

    That is `apply_with_metrics` for a transformer's shard, or experts with a capacity.
    """
    is_shard = isinstance(module, TransformerModule) and (
        module.vocab_group or module.sequence_group
    )
    if is_shard or _has_capacity(module):
        return lambda tokens: apply_with_metrics(module, tokens)[0]
    return module


def _has_capacity(module: Any) -> bool:
    """Returns whether a model has experts whose capacity `expert` has set."""
    if not isinstance(module, MixtureModule) or module.routing.capacity is None:
        return False
    return may_drop_tokens(module.routing) or not module.blocks[0].mlp.belongs_to_model


def lift_capacity(model: Any) -> Any:
    """Gives any experts of `model` a slot for every token, so that none is dropped."""
    for _, node in nnx.iter_graph(model):
        if isinstance(node, Mixture):
            node.routing = replace(node.routing, capacity=None)
    return model


def _average_stats(all_stats: Sequence[RoutingStats]) -> RoutingStats:
    mean: RoutingStats = jax.tree.map(
        lambda *values: jnp.mean(jnp.stack(values), axis=0), *all_stats
    )
    return mean
