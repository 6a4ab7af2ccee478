"""Expert parallelism: devices share the experts of mixture-of-experts layers.

Each device of the axis takes its own shard of the batch and holds E/N of the E experts
of each layer; everything else is replicated. With R the router, `[width, E]`, a token x

    p = softmax(x R)
    e_1 .. e_k  the experts of the k largest p, the first of equals
    w_j = p[e_j] / (p[e_1] + .. + p[e_k]), and w_1 = p[e_1] where k = 1
    y = sum over j of w_j expert[e_j](x)

is sent to its experts and back in two all-to-alls of `[E, C, width]`. Of T tokens that
are routed together an expert takes C = ceil(capacity k T/E), at most T. Choices beyond
that are dropped, so that the token only passes through the residual connection. Slots
are assigned in the order of tokens, and then of each token's choices, so a token never
depends on a later one.

The loss includes `balance` times the mean over the layers of

    E sum over e of f_e P_e     f_e: share of the choices that name e, room or not
                                P_e: mean of p[e]

which is 1 for a balanced router. The tokens that a device processes at once, one
microbatch of its shard, are routed and balanced together; with `sequence` these are a
part of each row, with proportional capacity. So the result depends on how the batch is
split, but not on which device holds which expert. In evaluation each whole example is
routed separately: `dropped` is the fraction of dropped choices, and the loss has no
balance term.

Losses are scaled by 1/N. The gradients of replicated parameters are summed over the
axis; those of an expert are sums already, through the transpose of the all-to-all. With
a tensor axis each expert is sharded like any feed-forward layer, and each device of
that axis sends all tokens.

Cost: a block sends 4 all-to-alls of `E C width` values for each microbatch, two forward
and two back, about `capacity k T width` each; `remat = full` repeats the forward ones.
In a pipeline all chunks but the last repeat the forward ones, at F. Each step sums the
gradients of everything but the experts once.

Special cases: with N = 1 it is a mixture on one device, and N devices compute the same
as one device that takes their shards as microbatches. With `capacity = E/k` nothing is
dropped.

References: Shazeer, Mirhoseini, Maziarz, Davis, Le, Hinton, Dean, "Outrageously large
neural networks: the sparsely-gated mixture-of-experts layer", arXiv 1701.06538, 2017;
Lepikhin et al., "GShard: scaling giant models with conditional computation and
automatic sharding", arXiv 2006.16668, 2020; Fedus, Zoph, Shazeer, "Switch transformers:
scaling to trillion parameter models with simple and efficient sparsity", arXiv
2101.03961, 2021. GShard assigns slots to all first choices before any second one, and
uses the second expert at random; we do neither. The balance loss is that of Switch,
with k choices per token instead of one.
"""

import math
from collections.abc import Sequence
from fractions import Fraction
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.custom_derivatives import custom_vjp

from diamond.compiler.parallelism.layers.group import DeviceGroup
from diamond.dsl.vocabulary.parallelism import Expert

EXPERT_DIM = "expert"


class ExpertGroup(DeviceGroup):
    """The devices along an axis that hold some experts each, inside `shard_map`."""

    def to_experts(self, inputs: jax.Array) -> jax.Array:
        """Gives each expert its tokens: `[E, C, width]` -> `[E/N, N C, width]`."""
        return self.all_to_all(inputs, 0, 1)

    def from_experts(self, outputs: jax.Array) -> jax.Array:
        """Gives each device its tokens back: `[E/N, N C, width]` -> `[E, C, width]`."""
        return self.all_to_all(outputs, 1, 0)

    def sum_unsharded(self, is_cut: Sequence[bool], gradients: Any) -> Any:
        """Sums gradients over the devices, except those of experts."""
        leaves, tree = jax.tree.flatten(gradients)
        with jax.named_scope(self.scope):
            sums = [
                g if cut else jax.lax.psum(g, self.axis)
                for g, cut in zip(leaves, is_cut, strict=True)
            ]
        return jax.tree.unflatten(tree, sums)


class ExpertSlots(NamedTuple):
    """The slots of the choices of T tokens: C at each of E experts.

    Attributes:
        slot_of_choice: Slot of each choice, `int32[T, k]`; E C if it is dropped.
        choice_in_slot: Number of the choice in each slot, `int32[E C]`, those
            of a token next to each other; T k where it is empty.
        capacity: C.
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
        rows = self.choice_in_slot // self.slot_of_choice.shape[1]
        dispatched = _take_rows(tokens, rows, self.slot_of_choice)
        return dispatched.reshape(-1, self.capacity, dispatched.shape[1])

    def combine(self, outputs: jax.Array, weights: jax.Array) -> jax.Array:
        """Returns the weighted sum of the experts' outputs for each token.

        Args:
            outputs: `[E, C, width]`, of the experts.
            weights: `[T, k]`.
        """
        flat = outputs.reshape(-1, outputs.shape[2])
        choices = _take_rows(
            flat, self.slot_of_choice.reshape(-1), self.choice_in_slot[:, None]
        )
        return jnp.einsum("tk,tkw->tw", weights, choices.reshape(*weights.shape, -1))


def expert_capacity(term: Expert, tokens: int) -> int:
    """Returns the number of tokens that an expert takes.

    Example:
        >>> expert_capacity(Expert(experts=4, top_k=2, capacity=1.25), tokens=16)
        10
    """
    room = Fraction(str(term.capacity)) * term.top_k * tokens / term.experts
    return min(tokens, math.ceil(room))


def assign_to_experts(choices: jax.Array, experts: int, capacity: int) -> ExpertSlots:
    """Assigns slots to choices in order, until an expert has none left.

    Args:
        choices: Each token's experts, `int32[T, k]`.
        experts: E.
        capacity: C.

    Example:
        >>> slots = assign_to_experts(
        ...     jnp.array([[0], [1], [0], [0]]), experts=2, capacity=2
        ... )
        >>> slots.slot_of_choice.ravel().tolist(), slots.choice_in_slot.tolist()
        ([0, 2, 1, 4], [0, 2, 1, 4])
    """
    flat, num_slots = choices.reshape(-1), experts * capacity
    one_hot = jax.nn.one_hot(flat, experts, dtype=jnp.int32)
    num_earlier = jnp.sum((jnp.cumsum(one_hot, axis=0) - one_hot) * one_hot, axis=1)
    slots = jnp.where(num_earlier < capacity, flat * capacity + num_earlier, num_slots)
    numbers = jnp.arange(len(flat), dtype=jnp.int32)
    empty = jnp.full(num_slots, len(flat), jnp.int32)
    choice_in_slot = empty.at[slots].set(numbers, mode="drop")
    return ExpertSlots(slots.reshape(choices.shape), choice_in_slot, capacity)


def balance_loss(probabilities: jax.Array, choices: jax.Array) -> jax.Array:
    """Returns E times the sum of f_e P_e: 1 for a balanced router.

    Args:
        probabilities: `[T, E]`.
        choices: Each token's experts, `int32[T, k]`.

    Example:
        >>> even = jnp.full((4, 2), 0.5)
        >>> float(balance_loss(even, jnp.array([[0], [0], [1], [0]])))
        1.0
    """
    experts = probabilities.shape[1]
    one_hot = jax.nn.one_hot(choices.reshape(-1), experts, dtype=probabilities.dtype)
    return experts * jnp.sum(one_hot.mean(axis=0) * probabilities.mean(axis=0))


@custom_vjp
def _take_rows(x: jax.Array, rows: jax.Array, uses: jax.Array) -> jax.Array:
    """Returns some rows of `x`; zeros for indices beyond the last one.

    Its gradient is a gather too, for which `uses` is the inverse of `rows`. JAX would
    use a scatter-add, which is slow, and nondeterministic on GPUs.

    Args:
        x: `[n, width]`.
        rows: For each row of the result its index in `x`, `int32[m]`.
        uses: For each row of `x` its indices in the result, `int32[n, times]`; m for
            none.
    """
    return jnp.take(x, rows, axis=0, mode="fill", fill_value=0)


def _take_rows_fwd(x: jax.Array, rows: jax.Array, uses: jax.Array) -> tuple[Any, Any]:
    return _take_rows(x, rows, uses), (uses,)


def _take_rows_bwd(residuals: Any, gradient: jax.Array) -> tuple[jax.Array, None, None]:
    [uses] = residuals
    gradients = jnp.take(gradient, uses, axis=0, mode="fill", fill_value=0)
    return gradients.sum(axis=1), None, None


_take_rows.defvjp(_take_rows_fwd, _take_rows_bwd)
