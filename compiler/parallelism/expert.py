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
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.custom_derivatives import custom_vjp

from diamond.dsl.vocabulary.parallelism import Expert


class ExpertSlots(NamedTuple):
    """A two-way mapping between the T k routing choices and the E C expert slots.

    Missing entries are out-of-range indices, so that gathers fill them with zeros.

    Attributes:
        slot_of_choice: Slot index of each choice, `int32[T, k]`, or E C if dropped.
        choice_in_slot: Row-major index into `[T, k]` of each slot's choice,
            `int32[E C]`, or T k if the slot is empty.
        capacity: Number of slots per expert, C.
    """

    slot_of_choice: jax.Array
    choice_in_slot: jax.Array
    capacity: int

    @property
    def has_slot(self) -> jax.Array:
        """Whether each choice has a slot, `bool[T, k]`."""
        return self.slot_of_choice < len(self.choice_in_slot)

    def dispatch(self, tokens: jax.Array) -> jax.Array:
        """Puts tokens into slots: `[T, width]` -> `[E, C, width]`, zeros if empty."""
        top_k = self.slot_of_choice.shape[1]
        token_in_slot = self.choice_in_slot // top_k
        dispatched = _take_rows(tokens, token_in_slot, self.slot_of_choice)
        return dispatched.reshape(-1, self.capacity, dispatched.shape[1])

    def combine(self, outputs: jax.Array, weights: jax.Array) -> jax.Array:
        """Returns each token's weighted sum of expert outputs, `[T, width]`.

        Args:
            outputs: Expert outputs, `[E, C, width]`.
            weights: Router weights, `[T, k]`. Dropped choices contribute zero.
        """
        slot_outputs = outputs.reshape(-1, outputs.shape[2])
        slots = self.slot_of_choice.reshape(-1)
        gathered = _take_rows(slot_outputs, slots, self.choice_in_slot[:, None])
        return jnp.einsum("tk,tkw->tw", weights, gathered.reshape(*weights.shape, -1))

    def spread(self, weights: jax.Array) -> jax.Array:
        """Gives each slot the weight of its choice: `[T, k]` -> `[E C, 1]`."""
        readers = self.slot_of_choice.reshape(-1, 1)
        return _take_rows(weights.reshape(-1, 1), self.choice_in_slot, readers)

    def add_up(self, outputs: jax.Array) -> jax.Array:
        """Like `combine`, for `[E C, width]` outputs that are already weighted."""
        token_in_slot = self.choice_in_slot // self.slot_of_choice.shape[1]
        return _add_rows(outputs, self.slot_of_choice, token_in_slot)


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


@custom_vjp
def _take_rows(x: jax.Array, rows: jax.Array, inverse: jax.Array) -> jax.Array:
    """Gathers `x[rows]`, with zeros for out-of-range indices.

    The custom VJP is also a gather. JAX's default is a scatter-add, which is slow, and
    nondeterministic on GPUs.

    Args:
        x: Source array, `[n, width]`.
        rows: Source row of each output row, `int32[m]`.
        inverse: Output rows that read each source row, `int32[n, max_reads]`, padded
            with m.
    """
    return jnp.take(x, rows, axis=0, mode="fill", fill_value=0)


def _take_rows_bwd(inverse: jax.Array, grad: jax.Array) -> tuple[jax.Array, None, None]:
    grad_per_read = jnp.take(grad, inverse, axis=0, mode="fill", fill_value=0)
    return grad_per_read.sum(axis=1), None, None


_take_rows.defvjp(
    lambda x, rows, inverse: (_take_rows(x, rows, inverse), inverse), _take_rows_bwd
)


@custom_vjp
def _add_rows(x: jax.Array, rows: jax.Array, inverse: jax.Array) -> jax.Array:
    """Sums `x[rows[i]]` for each i. This is the transpose of `_take_rows`."""
    return _take_rows_bwd(rows, x)[0]


_add_rows.defvjp(
    lambda x, rows, inverse: (_add_rows(x, rows, inverse), (inverse, rows)),
    lambda indices, grad: (_take_rows(grad, *indices), None, None),
)
