"""The training state and its sharding over the device mesh.

Replicas need not be identical: along a *loose* mesh axis, as in local SGD or gossip,
each has different parameters. Such state is stored as one global array with a leading
*replica dim* for every axis along which it differs, outermost first. For example, a
`[m, n]` weight on a loose axis `site` of size 2 has shape `[2, m, n]` and spec
`P("site")`. ZeRO and model parallelism additionally shard the trailing dims. Along all
remaining axes an array is replicated. A dim that its devices do not divide ends with
zeros (see `parallelism/padding.py`).
"""

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.sharding import PartitionSpec

from diamond.compiler.parallelism.ensemble import find_ensemble_axis, find_member_axis
from diamond.compiler.parallelism.features import INPUTS_KEY
from diamond.compiler.parallelism.optimizer_state import label_param_shaped
from diamond.compiler.parallelism.sharding import drop_gathered_axes
from diamond.compiler.plan import (
    Plan,
    TensorSpec,
    find_strategy_axis,
    find_zero_codec_axis,
)
from diamond.compiler.plan.cohort import COHORT
from diamond.compiler.plan.scopes import name_strategy_scope
from diamond.compiler.step.bound_exchanges import BoundExchange
from diamond.compiler.step.spikes import SPIKES_KEY
from diamond.compiler.step.task import Params, Task
from diamond.dsl import vocabulary

Tree = Any
# The entry of `State.rules` for `by_loss`, which is updated between compiled steps.
PERIOD_KEY = "period"
# That for the state of all clients, which stays in host memory.
CLIENTS_KEY = "clients"


class State(NamedTuple):
    """The complete training state. The field names are checkpoint keys.

    Attributes:
        step: Number of completed steps. A NumPy `int32[]`, so reading it never blocks
            on a device.
        params: Parameters, with a leading dim for each axis whose replicas may diverge.
        optimizer: Optimizer state, with the same leading dims and one for a parameter
            server's axis, whose replicas own different shards.
        rules: State of each consistency rule, e.g. outer momentum or stale parameters.
            Includes the recent gradient norms under `skip_spikes`, and with `clients`
            what each of them keeps between its rounds.
        mixers: Communication state of each exchange, e.g. error-feedback residuals.
            Includes the residuals of compressed ZeRO, which differ on every device.
        variables: Non-parameter model state such as batch statistics, as a nested dict
            with the same leading dims as `params`, or None.
        average: Moving average of the parameters, or None. It has the same leading dims
            as `params` and is sharded like the optimizer state.
    """

    step: np.ndarray
    params: Tree
    optimizer: Tree
    rules: dict[str, Tree]
    mixers: dict[str, Tree]
    variables: Tree = None
    average: Tree = None

    @property
    def arrays(self) -> StateArrays:
        """The fields that a compiled step takes and returns."""
        on_host = PERIOD_KEY, CLIENTS_KEY
        rules = {key: x for key, x in self.rules.items() if key not in on_host}
        return StateArrays(
            self.params, self.optimizer, rules, self.mixers, self.variables
        )


class StateArrays(NamedTuple):
    """The fields of `State` that a compiled step takes and returns."""

    params: Tree
    optimizer: Tree
    rules: dict[str, Tree]
    mixers: dict[str, Tree]
    variables: Tree = None


class ReplicaDims(NamedTuple):
    """Mesh axis names of the leading dims of each part of the state."""

    params: tuple[str, ...]
    optimizer: tuple[str, ...]
    rules: dict[str, tuple[str, ...]]
    mixers: dict[str, tuple[str, ...]]


def find_replica_dims(plan: Plan, exchanges: tuple[BoundExchange, ...]) -> ReplicaDims:
    """Determines the mesh axes along which each part of the state differs."""
    all_axes = tuple(axis.name for axis in plan.axes)
    optimizer = plan.loose_axes
    rules, mixers = {}, {}
    for bound in exchanges:
        axis = bound.exchange.agreement.axis
        loose_and_current = _sort_axes(plan, {axis, *plan.loose_axes})
        if bound.exchange.subject == "parameters":
            rule_axes = plan.loose_axes
            mixer_axes = loose_and_current
        else:
            # Inner axes have averaged the gradients already, but outer axes have not.
            outer_axes = all_axes[: all_axes.index(axis)]
            mixer_axes = (*outer_axes, axis)
            is_shared = bound.rule.is_shared and bound.mixer.server is None
            rule_axes = outer_axes if is_shared else mixer_axes
        # Exchanges act on local shards, so their state also differs between shards.
        rules[bound.rule_key] = rule_axes + plan.shard_axes
        mixers[bound.mixer_key] = mixer_axes + plan.shard_axes
        if bound.mixer.server:
            # Each member of the server's axis optimizes a different flat shard.
            optimizer = loose_and_current + plan.shard_axes
    if plan.skip_spikes is not None:
        rules[SPIKES_KEY] = plan.loose_axes
    if codec_axis := find_zero_codec_axis(plan.axes):
        mixers[name_strategy_scope(codec_axis)] = all_axes
    return ReplicaDims(plan.loose_axes, optimizer, rules, mixers)


def _sort_axes(plan: Plan, names: set[str]) -> tuple[str, ...]:
    return tuple(axis.name for axis in plan.axes if axis.name in names)


def add_dims(tree: Tree, num_dims: int) -> Tree:
    """Adds `num_dims` leading dims of size 1 to each array."""
    # A user's optimizer may start its count as a number of Python.
    arrays = jax.tree.map(lambda x: x if hasattr(x, "shape") else np.asarray(x), tree)
    return jax.tree.map(lambda x: x.reshape((1,) * num_dims + x.shape), arrays)


def drop_dims(tree: Tree, num_dims: int) -> Tree:
    """Drops `num_dims` leading dims of size 1 of each array."""
    return jax.tree.map(lambda leaf: leaf.reshape(leaf.shape[num_dims:]), tree)


class ArraySpecs(NamedTuple):
    """Partition specs for the inputs and outputs of a program's functions.

    Attributes:
        state: Specs for the state, as a pytree prefix.
        owned: Parameters sharded as the optimizer updates them, with replica dims.
        one_replica: Parameters without replica dims, except for an ensemble's.
        one_replica_variables: The corresponding spec for non-parameter variables.
        consolidated: Like `one_replica`, but also with the dim of a population, whose
            members start as one model and have become several.
        consolidated_variables: The corresponding spec for non-parameter variables.
        per_replica: Parameter-shaped arrays with a dim for every replica axis, such as
            gradients that have not been averaged yet.
        batch: Arrays of a training batch, other than the model input.
        inputs: The model input, whose feature columns may be sharded too.
        metrics: Training metrics, with one value per shard of examples and tokens.
        eval_batch: Arrays of an evaluation batch, replicated over an ensemble.
        eval_inputs: The model input of an evaluation batch.
        per_device: Arrays that differ on every device, with a dim for each axis.
    """

    state: StateArrays
    owned: Params
    one_replica: Params
    one_replica_variables: PartitionSpec
    consolidated: Params
    consolidated_variables: PartitionSpec
    per_replica: Params
    batch: PartitionSpec
    inputs: PartitionSpec
    metrics: PartitionSpec
    eval_batch: PartitionSpec
    eval_inputs: PartitionSpec
    per_device: PartitionSpec

    def for_batch(self, names: Iterable[str]) -> dict[str, PartitionSpec]:
        """Returns the specs of a training batch with the given keys."""
        special = {INPUTS_KEY: self.inputs, COHORT: PartitionSpec()}
        return {name: special.get(name, self.batch) for name in names}

    def for_evaluation(self, names: Iterable[str]) -> dict[str, PartitionSpec]:
        """Returns the specs of an evaluation batch with the given keys."""
        return {
            name: self.eval_inputs if name == INPUTS_KEY else self.eval_batch
            for name in names
        }


def make_specs(plan: Plan, replica_dims: ReplicaDims, task: Task) -> ArraySpecs:
    """Derives the partition specs of a program's arrays.

    Args:
        plan: Provides the mesh axes and the sharding of each parameter.
        replica_dims: Result of `find_replica_dims`.
        task: Provides the pytree structures of the parameters and the optimizer state.
    """
    params = task.abstract_params()
    # Optimizer moments are sharded like their parameters. Under a parameter server they
    # belong to one flat shard instead, so only the replica dims are sharded.
    owned = make_param_specs(params, replica_dims.params, plan.tensors)
    optimizer = PartitionSpec(*replica_dims.optimizer)
    has_server = replica_dims.optimizer != replica_dims.params
    if not has_server and any(tensor.cuts for tensor in plan.tensors):
        opt_state = jax.eval_shape(task.optimizer.init, params)
        whole = jax.tree.broadcast(optimizer, opt_state)
        optimizer = label_param_shaped(opt_state, params, owned, whole)

    # ZeRO-1/2 updates shards, but stores the gathered parameters between steps.
    stored = [drop_gathered_axes(tensor, plan.axes) for tensor in plan.tensors]
    batch_axes = tuple(axis.name for axis in plan.axes if axis.splits_batch)
    # XLA's partitioner gets whole examples, and returns the metrics of a whole replica.
    manual = [axis for axis in plan.axes if axis.name not in plan.partitioned_axes]
    token_axes = tuple(axis.name for axis in manual if axis.splits_tokens)
    batch = PartitionSpec(batch_axes or None)
    if token_axes:
        batch = PartitionSpec(batch_axes or None, token_axes)
    features = find_strategy_axis(plan.axes, vocabulary.Features)
    ensemble = find_ensemble_axis(plan.axes)
    ensemble_axes = (ensemble.name,) if ensemble else ()
    members = find_member_axis(plan.axes)
    member_axes = (members.name,) if members else ()
    eval_axes = tuple(name for name in batch_axes if name not in ensemble_axes) or None
    # The members of a population have the same examples, but losses of their own.
    metric_axes = {*batch_axes, *token_axes, *plan.replica_axes} - plan.partitioned_axes
    feature_axes = (features.name,) if features else ()
    return ArraySpecs(
        state=StateArrays(
            make_param_specs(params, replica_dims.params, stored),
            optimizer,
            {key: PartitionSpec(*axes) for key, axes in replica_dims.rules.items()},
            {key: PartitionSpec(*axes) for key, axes in replica_dims.mixers.items()},
            PartitionSpec(*replica_dims.params),
        ),
        owned=owned,
        one_replica=make_param_specs(params, ensemble_axes, stored),
        one_replica_variables=PartitionSpec(*ensemble_axes),
        consolidated=make_param_specs(params, member_axes, stored),
        consolidated_variables=PartitionSpec(*member_axes),
        per_replica=make_param_specs(params, plan.replica_axes, plan.tensors),
        batch=batch,
        inputs=PartitionSpec(batch_axes or None, features.name) if features else batch,
        metrics=PartitionSpec(*_sort_axes(plan, metric_axes)),
        eval_batch=PartitionSpec(eval_axes),
        # As in training, a device receives only its assigned feature columns.
        eval_inputs=PartitionSpec(eval_axes, *feature_axes),
        per_device=PartitionSpec(*(axis.name for axis in plan.axes)),
    )


def make_param_specs(
    params: Params, leading_axes: Sequence[str], tensors: Sequence[TensorSpec]
) -> Params:
    """Returns the specs of `tensors` with replica dims, structured like `params`."""
    specs = [make_tensor_spec(leading_axes, tensor) for tensor in tensors]
    return jax.tree.unflatten(jax.tree.structure(params), specs)


def make_tensor_spec(leading_axes: Sequence[str], tensor: TensorSpec) -> PartitionSpec:
    """Returns the spec of one tensor with replica dims."""
    return PartitionSpec(*leading_axes, *(axes or None for axes in tensor.cuts))
