"""Sets apart the parameters that no step changes, such as the base model under LoRA.

They are in `State.params` like all others, but a compiled function takes them as an
argument of their own, which it neither donates nor returns. The same arrays thus pass
from state to state, and the parameter average and simulated replicas can share them.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from diamond.compiler.exchange.payloads.uncompressed import omit_leaves, select_leaves
from diamond.compiler.parallelism.sharding import drop_gathered_axes
from diamond.compiler.plan import Plan, TensorSpec
from diamond.compiler.step.shared_arrays import copy_shared
from diamond.compiler.step.state import StateArrays
from diamond.compiler.step.task import Params


def find_frozen_tensors(plan: Plan) -> tuple[TensorSpec, ...]:
    """Returns the parameters that neither the optimizer nor a collective writes."""
    # A fragment without trained parameters is still exchanged, and a mean may round.
    exchanged = {
        leaf
        for exchange in plan.exchanges
        if exchange.subject == "parameters" or exchange.route == "server"
        for leaf in exchange.leaves
    }
    return tuple(
        tensor
        for leaf, tensor in enumerate(plan.tensors)
        if not tensor.is_updated
        and leaf not in exchanged
        and drop_gathered_axes(tensor, plan.axes).axes == tensor.axes
    )


class FrozenLeaves(NamedTuple):
    """Splits trees that are structured like the parameters. By default, none is frozen.

    Attributes:
        indices: Positions of the frozen parameters among the leaves.
        unread: Those among them whose gradient is not read either.

    Example:
        >>> frozen = FrozenLeaves(frozenset([0]))
        >>> parts = frozen.split({"base": 1, "head": 2})
        >>> parts, frozen.join(*parts)["base"]
        (({'base': None, 'head': 2}, {'base': 1, 'head': None}), 1)
    """

    indices: frozenset[int] = frozenset()
    unread: frozenset[int] = frozenset()

    def split(self, params: Params) -> tuple[Params, Params]:
        """Returns the trained and the frozen part, each with None for the other."""
        if not self.indices:
            return params, None
        leaves, treedef = jax.tree.flatten(params)
        trained = omit_leaves(leaves, self.indices)
        frozen = select_leaves(leaves, self.indices)
        return jax.tree.unflatten(treedef, trained), jax.tree.unflatten(treedef, frozen)

    def join(self, trained: Params, frozen: Params) -> Params:
        """Inverts `split`."""
        if not self.indices:
            return trained
        return jax.tree.map(
            lambda x, y: y if x is None else x,
            trained,
            frozen,
            is_leaf=lambda x: x is None,
        )

    def split_state(self, arrays: StateArrays) -> tuple[StateArrays, Params]:
        """Returns a state without its frozen parameters, and those."""
        trained, frozen = self.split(arrays.params)
        return arrays._replace(params=trained), frozen

    def join_state(self, arrays: StateArrays, frozen: Params) -> StateArrays:
        """Inverts `split_state`."""
        return arrays._replace(params=self.join(arrays.params, frozen))

    def prepare_donation(self, arrays: StateArrays) -> StateArrays:
        """Copies the parameters that are trained here, but shared as frozen ones."""
        trained, frozen = self.split(arrays.params)
        return arrays._replace(params=self.join(copy_shared(trained), frozen))

    def omit(self, arrays: StateArrays) -> StateArrays:
        """Returns a state, or its specs, without the frozen parameters."""
        return self.split_state(arrays)[0]

    def drop_gradients(self, gradients: Params) -> list[Any]:
        """Flattens gradients, with None for the unread ones, which are all zeros."""
        return omit_leaves(jax.tree.leaves(gradients), self.unread)

    def fill_gradients(
        self, gradients: Sequence[Any], tensors: Sequence[TensorSpec]
    ) -> list[jax.Array]:
        """Inverts `drop_gradients`, inside a function in which the zeros are dead."""
        pairs = zip(gradients, tensors, strict=True)
        return [jnp.zeros(t.shape, t.dtype) if g is None else g for g, t in pairs]


def find_frozen_leaves(plan: Plan) -> FrozenLeaves:
    """Returns the positions of `find_frozen_tensors` among a plan's parameters."""
    paths = {tensor.path for tensor in find_frozen_tensors(plan)}
    indices = frozenset(i for i, t in enumerate(plan.tensors) if t.path in paths)
    unread = frozenset(i for i in indices if not plan.tensors[i].needs_gradient)
    return FrozenLeaves(indices, unread)


def widen_frozen(plan: Plan, params: Params) -> Params:
    """Gives the frozen parameters in bf16 the type of all others, as users expect."""
    rounded = {x.path for x in plan.tensors if x.is_frozen and x.dtype == "bfloat16"}

    def widen(keys: tuple[Any, ...], x: jax.Array) -> jax.Array:
        path = jax.tree_util.keystr(keys, simple=True, separator="/")
        return x.astype("float32") if path in rounded else x

    return jax.tree.map_with_path(widen, params)
