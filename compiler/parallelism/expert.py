"""Expert parallelism: devices share the experts of mixture-of-experts layers.

Each of the N devices along the axis processes a different shard of the batch and holds
E/N of each layer's E experts. All other parameters are replicated. If the `transformer`
has no `experts` of its own, this strategy's `experts`, `top_k` and `balance` turn its
feed-forward layers into mixtures. Without a `capacity`, no token is dropped.

Given router weights R of shape `[width, E]`, the output for a token x is

    p = softmax(x R)
    e_1 .. e_k  the top-k experts by p, with ties going to the lower index
    w_j = p[e_j] / (p[e_1] + .. + p[e_k]), or w_j = p[e_j] without `top_k_norm`
    y = sum over j of w_j expert[e_j](x)

A device routes T tokens together. By default, it gathers those of all N devices,
applies its experts to the tokens that chose them, and a reduce-scatter returns the
sums. It takes 1.25 k T choices (one token's selection of one expert) at a time, so an
uneven router costs further turns, and no further activations.

With a `capacity`, tokens travel to their experts and back in two all-to-alls of
`[E, C, width]`, and each expert has C = min(T, ceil(capacity k T/E)) slots. A choice
that finds no free slot is dropped. A token with no remaining choice only passes through
the residual connection. Slots are filled in token order, so routing is causal.

The loss includes `balance` times the mean over the layers of

    E sum over e of f_e P_e     f_e: fraction of choices for e, before dropping
                                P_e: mean of p[e]

which is 1 for a balanced router. Tokens are routed and balanced per device and
microbatch. With `sequence`, a device routes only its local tokens, with proportionally
less capacity. The result therefore depends on how the batch is split, but not on where
the experts are stored. If the model declares the experts, f and P are those of each
example, and the term is the mean over the examples. Evaluation omits the balance term.
With a `capacity`, it routes each example separately, and reports the fraction of
dropped choices as `dropped`. A run warns if that exceeds 1 %.

With a tensor axis, each expert is sharded like a dense feed-forward layer, and every
device along that axis sends all tokens.

`predict` drops no token, so that an output does not depend on the rest of the batch.
Held-out metrics and `program.model` keep the capacity.

Cost: a block sends its tokens 4 times for each microbatch, twice forward and twice
back. A device sends `(N - 1) T width` values each time, or with a `capacity` about
`capacity k T width`, which is less if N exceeds `capacity k`. `remat = full` repeats
the forward messages. In a pipeline, recomputation repeats them for every chunk but the
last. Non-expert gradients are all-reduced once per step.

Special cases: with N = 1 it is a mixture on one device, and N devices compute the same
as one device that takes their shards as microbatches. `capacity = E/k` drops nothing
either.

References: Shazeer et al., "Outrageously large neural networks: the sparsely-gated
mixture-of-experts layer", arXiv 1701.06538, 2017; Lepikhin et al., "GShard: scaling
giant models with conditional computation and automatic sharding", arXiv 2006.16668,
2020; Fedus, Zoph, Shazeer, "Switch transformers: scaling to trillion parameter models
with simple and efficient sparsity", arXiv 2101.03961, 2021. GShard assigns slots to all
first choices before any second one, and uses the second expert at random; we do
neither. The balance loss is that of Switch, with k choices per token instead of one.

Implementation: This module assigns tokens to the slots of experts, for the `Mixture`
layer.

Losses are scaled by 1/N. The gradients of replicated parameters are summed over the
axis; expert gradients are already summed by the transposed all-to-all.
"""

import math
from fractions import Fraction

import jax
import jax.numpy as jnp

from diamond.compiler.kernels.grouped_matmul.slots import ExpertSlots
from diamond.dsl.vocabulary.parallelism import Expert


def count_expert_slots(config: Expert, num_tokens: int) -> int:
    """Returns the slots per expert, C, when routing `num_tokens` tokens together.

    Example:
        >>> count_expert_slots(Expert(experts=4, top_k=2, capacity=1.25), num_tokens=16)
        10
    """
    assert config.capacity is not None
    # Use exact decimal arithmetic: a float error just above an integer would be rounded
    # up to an extra slot.
    total_slots = Fraction(str(config.capacity)) * config.top_k * num_tokens
    return min(num_tokens, math.ceil(total_slots / config.experts))


def assign_to_experts(
    choices: jax.Array, num_experts: int, capacity: int
) -> ExpertSlots:
    """Assigns expert slots to routing choices, first come first served.

    Args:
        choices: Expert indices selected by each token, `int32[T, k]`.
        num_experts: Number of experts, E.
        capacity: Slots per expert, C. Further choices of a full expert are dropped.

    Example:
        >>> slots = assign_to_experts(
        ...     jnp.array([[0], [1], [0], [0]]), num_experts=2, capacity=2
        ... )
        >>> slots.slot_of_choice.ravel().tolist(), slots.choice_in_slot.tolist()
        ([0, 2, 1, 4], [0, 2, 1, 4])
    """
    expert_ids = choices.reshape(-1)
    num_slots = num_experts * capacity
    one_hot = jax.nn.one_hot(expert_ids, num_experts, dtype=jnp.int32)
    # The exclusive cumsum counts the earlier choices of the same expert.
    offset = jnp.sum((jnp.cumsum(one_hot, axis=0) - one_hot) * one_hot, axis=1)
    slots = jnp.where(offset < capacity, expert_ids * capacity + offset, num_slots)
    # Invert the mapping. Dropped choices are out of range, so the scatter skips them.
    choice_ids = jnp.arange(len(expert_ids), dtype=jnp.int32)
    empty = jnp.full(num_slots, len(expert_ids), jnp.int32)
    choice_in_slot = empty.at[slots].set(choice_ids, mode="drop")
    return ExpertSlots(slots.reshape(choices.shape), choice_in_slot, capacity)


def compute_balance_loss(probabilities: jax.Array, choices: jax.Array) -> jax.Array:
    """Returns the load-balancing loss E sum_e f_e P_e, which is 1 if balanced.

    Args:
        probabilities: Router softmax, `[T, E]`. The gradient flows through this only.
        choices: Expert indices selected by each token, `int32[T, k]`.

    Example:
        >>> even = jnp.full((4, 2), 0.5)
        >>> float(compute_balance_loss(even, jnp.array([[0], [0], [1], [0]])))
        1.0
    """
    num_experts = probabilities.shape[1]
    one_hot = jax.nn.one_hot(choices.ravel(), num_experts, dtype=probabilities.dtype)
    return num_experts * jnp.sum(one_hot.mean(axis=0) * probabilities.mean(axis=0))
