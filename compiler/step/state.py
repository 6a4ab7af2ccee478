"""A program's state, and how its parts lie on the mesh.

An array whose copies differ along some mesh axes has one leading dim for each of these,
outermost first, sharded over that axis. Strategies of parallelism also shard the own
dims of parameters, and of the optimizer's arrays for them. Along all other axes the
copies of an array are equal.
"""

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.sharding import PartitionSpec

from diamond.compiler.parallelism.ensemble import find_ensemble_axis
from diamond.compiler.parallelism.features import INPUTS_KEY, find_features_axis
from diamond.compiler.parallelism.optimizer_state import label_param_arrays
from diamond.compiler.parallelism.sharding import drop_gathered_axes
from diamond.compiler.parallelism.zero_compressed import is_compressed_zero
from diamond.compiler.plan import Plan, TensorSpec
from diamond.compiler.plan.scopes import strategy_scope
from diamond.compiler.step.bound_exchanges import BoundExchange
from diamond.compiler.step.task import Params, Task

Tree = Any


class State(NamedTuple):
    """Everything that training carries from one step to the next.

    Attributes:
        step: Steps done, on the host: `int32[]` of NumPy, so that reading it never
            waits for a device.
        params: The parameters, with a leading dim for each loose axis.
        optimizer: The optimizer's state, with a leading dim for each loose axis, and
            for that of a parameter server, whose members own different shards of it.
        rules: The state of each consistency clause's rule, by its key, with the leading
            dims of `ReplicaDims.rules`.
        mixers: The state of each mixer, by its key, likewise; among them the residuals
            of a codec of `zero`, which differ on every device.
        variables: What the model carries beside its parameters, such as batch
            statistics; a nested dict with the leading dims of `params`, or None.
        average: The average of the parameters over the steps, or None; with their
            leading dims, and sharded like the optimizer's arrays for them.
    """

    step: np.ndarray
    params: Tree
    optimizer: Tree
    rules: dict[str, Tree]
    mixers: dict[str, Tree]
    variables: Tree = None
    average: Tree = None


class StateArrays(NamedTuple):
    """The part of a state that lives on devices."""

    params: Tree
    optimizer: Tree
    rules: dict[str, Tree]
    mixers: dict[str, Tree]
    variables: Tree = None


class ReplicaDims(NamedTuple):
    """The axes for which each part of the state has leading dims, outermost first."""

    params: tuple[str, ...]
    optimizer: tuple[str, ...]
    rules: dict[str, tuple[str, ...]]
    mixers: dict[str, tuple[str, ...]]


def find_replica_dims(plan: Plan, exchanges: tuple[BoundExchange, ...]) -> ReplicaDims:
    """Returns the axes along which a plan's state differs."""
    loose, shards = plan.loose_axes, plan.shard_axes
    everywhere = tuple(axis.name for axis in plan.axes)
    serving = [p.exchange.agreement.axis for p in exchanges if p.mixer.server]
    return ReplicaDims(
        params=loose,
        optimizer=_in_order(plan, {*loose, *serving}) + shards * bool(serving),
        rules={bound.rule_key: _rule_axes(plan, bound) + shards for bound in exchanges},
        mixers={
            **{
                bound.mixer_key: _mixer_axes(plan, bound) + shards
                for bound in exchanges
            },
            **{
                strategy_scope(axis): everywhere
                for axis in plan.axes
                if is_compressed_zero(axis)
            },
        },
    )


def _mixer_axes(plan: Plan, bound: BoundExchange) -> tuple[str, ...]:
    """Returns the axes along which a mixer's residuals differ.

    They are its own, and those along which the values that it is given differ: for
    gradients the outer axes, since those of inner axes have exchanged them already; for
    parameters the loose axes.
    """
    own = bound.exchange.agreement.axis
    if bound.exchange.subject == "gradients":
        return (*_outside(plan, own), own)
    return _in_order(plan, {own, *plan.loose_axes})


def _rule_axes(plan: Plan, bound: BoundExchange) -> tuple[str, ...]:
    if bound.exchange.subject == "parameters":
        return plan.loose_axes
    own = bound.exchange.agreement.axis
    shared = bound.rule.is_shared and bound.mixer.server is None
    return _outside(plan, own) + (() if shared else (own,))


def _outside(plan: Plan, axis: str) -> tuple[str, ...]:
    names = [each.name for each in plan.axes]
    return tuple(names[: names.index(axis)])


def _in_order(plan: Plan, names: set[str]) -> tuple[str, ...]:
    return tuple(axis.name for axis in plan.axes if axis.name in names)


def add_dims(tree: Tree, num: int) -> Tree:
    """Adds `num` leading dims of size 1 to each array."""
    return jax.tree.map(lambda leaf: leaf.reshape((1,) * num + leaf.shape), tree)


def drop_dims(tree: Tree, num: int) -> Tree:
    """Drops `num` leading dims of size 1 of each array."""
    return jax.tree.map(lambda leaf: leaf.reshape(leaf.shape[num:]), tree)


class ArraySpecs(NamedTuple):
    """Partition specs of all arrays of a program.

    Attributes:
        state: The state; where a spec stands for a subtree, it is that of all its
            arrays.
        owned: Parameters as devices update them, with the leading dims of the state.
        one_replica: The parameters of one copy; in an ensemble, of each member, with a
            leading dim.
        one_replica_variables: The model's other variables, likewise.
        per_replica: Arrays like the parameters that differ from copy to copy.
        batch: The arrays of a batch.
        inputs: The array of a batch that models take, whose columns may be sharded.
        losses: The losses, one a share of the batch and of its tokens.
        evaluated: The arrays of an evaluation, which all members of an ensemble see.
        evaluated_inputs: The inputs among them, whose columns may be sharded.
    """

    state: StateArrays
    owned: Params
    one_replica: Params
    one_replica_variables: PartitionSpec
    per_replica: Params
    batch: PartitionSpec
    inputs: PartitionSpec
    losses: PartitionSpec
    evaluated: PartitionSpec
    evaluated_inputs: PartitionSpec

    def for_batch(self, names: Iterable[str]) -> dict[str, PartitionSpec]:
        """Returns the spec of each array of a batch, by its name."""
        return {
            name: self.inputs if name == INPUTS_KEY else self.batch for name in names
        }

    def for_evaluation(self, names: Iterable[str]) -> dict[str, PartitionSpec]:
        """Returns the spec of each array of an evaluation, by its name."""
        return {
            name: self.evaluated_inputs if name == INPUTS_KEY else self.evaluated
            for name in names
        }


def make_specs(
    plan: Plan, replica_dims: ReplicaDims, task: Task, params: Params
) -> ArraySpecs:
    """Returns the partition specs of a program's arrays.

    Args:
        plan: The plan.
        replica_dims: Its state's leading dims.
        task: What is trained.
        params: Shapes of the parameters of one copy, whole.
    """
    kept_tensors = [drop_gathered_axes(tensor, plan.axes) for tensor in plan.tensors]

    def like_params(leading: Sequence[str], tensors: Sequence[TensorSpec]) -> Params:
        specs = [
            PartitionSpec(*leading, *(axes or None for axes in tensor.cuts))
            for tensor in tensors
        ]
        return jax.tree.unflatten(jax.tree.structure(params), specs)

    # The optimizer's arrays for a parameter are sharded like it. Under a server they
    # are those of one flat shard, which has leading dims and no others.
    optimizer: Any = PartitionSpec(*replica_dims.optimizer)
    is_cut = any(tensor.cuts for tensor in plan.tensors)
    if is_cut and replica_dims.optimizer == replica_dims.params:
        opt_state = jax.eval_shape(task.optimizer.init, params)
        labels = like_params(replica_dims.optimizer, plan.tensors)
        optimizer = label_param_arrays(opt_state, labels, optimizer)

    splitting = tuple(axis.name for axis in plan.axes if axis.splits_batch)
    tokens = tuple(axis.name for axis in plan.axes if axis.splits_tokens)
    batch = PartitionSpec(splitting or None, *([tokens] if tokens else []))
    columns, ensemble = find_features_axis(plan.axes), find_ensemble_axis(plan.axes)
    models = (ensemble.name,) if ensemble else ()
    evaluating = tuple(name for name in splitting if name not in models) or None
    parties = (columns.name,) if columns else ()
    return ArraySpecs(
        state=StateArrays(
            like_params(replica_dims.params, kept_tensors),
            optimizer,
            {key: PartitionSpec(*axes) for key, axes in replica_dims.rules.items()},
            {key: PartitionSpec(*axes) for key, axes in replica_dims.mixers.items()},
            PartitionSpec(*replica_dims.params),
        ),
        owned=like_params(replica_dims.params, plan.tensors),
        one_replica=like_params(models, kept_tensors),
        one_replica_variables=PartitionSpec(*models),
        per_replica=like_params(plan.replica_axes, kept_tensors),
        batch=batch,
        inputs=PartitionSpec(splitting or None, columns.name) if columns else batch,
        losses=PartitionSpec(*_in_order(plan, {*splitting, *tokens})),
        evaluated=PartitionSpec(evaluating),
        # Here too, nobody gets the columns of another party.
        evaluated_inputs=PartitionSpec(evaluating, *parties),
    )
