"""A training step and its initial state, cut into turns.

    offload      turns of a step
    optimizer    the whole gradient; the update of each layer; the rest
    parameters   each block forwards; each block backwards; the update of each layer

The optimizer is traced on the whole model, as without `offload`, and a layer's turn has
the operations that its results need. Masks, schedules and clipping thus need no care.

Reference: Rajbhandari et al., "ZeRO-Infinity: breaking the GPU memory wall for extreme
scale deep learning", arXiv 2104.07857, 2021. Here the device runs the optimizer.
"""

from collections import defaultdict
from typing import Any

import jax
import optax
from jax.sharding import NamedSharding

from diamond.compiler.exchange.payloads.uncompressed import average_uncompressed
from diamond.compiler.offload.gradient import differentiate_by_blocks
from diamond.compiler.offload.layers import count_updated_values
from diamond.compiler.offload.turns import HOST, Stop, Turns
from diamond.compiler.parallelism.optimizer_state import label_param_arrays
from diamond.compiler.plan.plan import DueExchanges
from diamond.compiler.plan.scopes import name_program
from diamond.compiler.step import member_step
from diamond.compiler.step.bound_exchanges import ActiveExchanges
from diamond.compiler.step.context import StepContext
from diamond.compiler.step.lower import Lowering
from diamond.compiler.step.state import StateArrays, add_dims
from diamond.compiler.step.task import Batch, BatchShapes, Params
from diamond.dsl.legality.layers import get_layer_name

Tree = Any
_SHARED = ""  # In place of a layer's name, for state such as the count of steps.


class OffloadedLowering(Lowering):
    """Adds the functions in turns.

    Attributes:
        arrays: The state as `ShapeDtypeStruct`s, whose shardings name their memory.
        layers: The name of each parameter's layer, structured like the parameters.

    Raises:
        ValueError: If XLA partitions the model.
    """

    def __init__(self, context: StepContext) -> None:
        super().__init__(context)
        plan, shapes = context.plan, self.abstract_state()
        if context.partition is not None:
            raise ValueError(
                "`offload` cannot cut a step that XLA partitions, as it does for "
                f"`tensor over {context.partition.axis}` of your own model; support "
                "for this is not built yet: use `zero`"
            )
        names = [get_layer_name(tensor.path) for tensor in plan.tensors]
        self.layers = jax.tree.unflatten(jax.tree.structure(shapes.params), names)
        self._optimizer_layers = label_param_arrays(
            shapes.optimizer, self.layers, _SHARED
        )
        shardings = context.make_shardings(
            jax.tree.broadcast(context.specs.state, shapes)
        )
        shardings = shardings._replace(
            optimizer=jax.tree.map(_place, shardings.optimizer, self._optimizer_layers)
        )
        if plan.offload == "parameters":
            params = jax.tree.map(_place, shardings.params, self.layers)
            shardings = shardings._replace(params=params)
        self.shardings = shardings
        self.arrays: StateArrays = jax.tree.map(_describe, shapes, shardings)

    def make_init_turns(self, params: Params, variables: Tree) -> Turns:
        """Returns `(None, params, variables) -> state`, without frozen parameters."""
        frozen = self._context.frozen

        def init(_: None, params: Params, variables: Tree) -> Any:
            state = frozen.omit(self._init_local(params, variables))
            return state, lambda state: self._list_updates(state, None)

        model = jax.tree.map(lambda x: _describe(x, x.sharding), (params, variables))
        shardings = frozen.omit(self.shardings)
        return Turns(init, (None, *model), shardings, self._context.mesh, "init")

    def make_step_turns(self, due: DueExchanges, batch: BatchShapes) -> Turns:
        """Returns `(state, frozen, batch) -> (state, metrics)`, as `Executables` runs.

        Raises:
            ValueError: If the update of one layer needs the optimizer state of another.
        """
        context, frozen = self._context, self._context.frozen
        is_streamed = context.plan.offload == "parameters"
        run = self._run_by_blocks if is_streamed else self._run_whole

        def step(arrays: StateArrays, base: Params, batch: Batch) -> Any:
            state = context.drop_replica_dims(frozen.join_state(arrays, base))
            state, metrics, stops, updates = run(state, batch, context.select_due(due))
            state = frozen.omit(context.add_replica_dims(state))

            def list_stops(results: Any) -> list[Stop]:
                new = results[0].params if is_streamed else updates
                return [*stops, *self._list_updates(results[0], new)]

            return (state, add_dims(metrics, len(context.specs.metrics))), list_stops

        batch = jax.tree.map(
            _describe,
            dict(batch),
            context.make_shardings(context.specs.for_batch(batch)),
        )
        metrics = context.make_shardings(context.specs.metrics)
        turns = Turns(
            step,
            (*frozen.split_state(self.arrays), batch),
            (frozen.omit(self.shardings), metrics),
            context.mesh,
            name_program(step, context.plan, due).__name__,
        )
        by_layer = _group(self._optimizer_layers, turns.variables[0].optimizer)
        by_layer.pop(_SHARED, None)
        for turn in turns.turns:
            inputs = set(turn.inputs)
            names = [name for name, state in by_layer.items() if inputs & set(state)]
            if len(names) > 1:
                raise ValueError(
                    "`offload` brings the optimizer state of one layer at a time, but "
                    f"this step needs that of `{names[0]}` and `{names[1]}` together; "
                    "support for this is not built yet: use an optimizer that updates "
                    "each layer alone, such as `adamw`"
                )
        return turns

    def _run_whole(
        self, state: StateArrays, batch: Batch, active: ActiveExchanges
    ) -> Any:
        """Runs the usual step, and notes the gradients and the optimizer's updates."""
        model, task = self._context.model, self._context.task
        old = set(map(id, jax.tree.leaves(state)))
        stops: list[Stop] = []
        updates: list[Params] = []

        def update(gradients: Params, *args: Any) -> Any:
            stops.append(Stop((gradients, metrics, changed)))
            result = task.optimizer.update(gradients, *args)
            updates.append(result[0])
            return result

        metrics, gradients, variables = member_step.compute_gradients(
            state, batch, model, active
        )
        gradients, mixers = model.reduce_compressed(gradients, state.mixers)
        state = state._replace(variables=variables, mixers=mixers)
        state, leaves = member_step.exchange_gradients(
            state, jax.tree.leaves(gradients), model, active
        )
        changed = [x for x in jax.tree.leaves(state) if id(x) not in old]
        noting = optax.GradientTransformation(task.optimizer.init, update)
        state = member_step.update_and_exchange(
            state, leaves, task.with_optimizer(noting), model, active
        )
        return state, metrics, stops, updates[0]

    def _run_by_blocks(
        self, state: StateArrays, batch: Batch, active: ActiveExchanges
    ) -> Any:
        """Runs a step whose only exchanges are plain means of the gradients."""
        context = self._context
        result = differentiate_by_blocks(context.model, state.params, batch)
        leaves, treedef = jax.tree.flatten(result.gradients)
        for bound, _ in active:
            with bound.named_scope():
                for i in bound.exchange.leaves if bound.wire.size > 1 else ():
                    [leaves[i]] = average_uncompressed([leaves[i]], bound.wire)
        gradients = jax.tree.unflatten(treedef, leaves)
        by_layer = _group(self.layers, gradients)
        spills_inputs = context.plan.remat == "offload"
        stops = [Stop(x, x if spills_inputs else None) for x in result.inputs]
        stops += [Stop(x, [by_layer[n] for n in names]) for x, names in result.backward]
        updates, optimizer = context.task.optimizer.update(
            gradients, state.optimizer, state.params
        )
        params = optax.apply_updates(state.params, updates)
        state = state._replace(params=params, optimizer=optimizer)
        return state, result.metrics, stops, None

    def _list_updates(self, state: StateArrays, params: Params) -> list[Stop]:
        """Returns a stop for each layer's optimizer state and its part of `params`."""
        optimizer = _group(self._optimizer_layers, state.optimizer)
        own = _group(self.layers, params) if params else defaultdict(list)
        names = (_SHARED, *count_updated_values(self._context.plan))
        return [Stop((optimizer[name], own[name])) for name in names]


def _place(sharding: Any, layer: str) -> Any:
    if layer == _SHARED:
        return sharding
    if (placed := sharding.with_memory_kind(HOST)).memory_kind == HOST:
        return placed
    # Devices that are only compiled for have no memories, and drop the kind.
    return NamedSharding(sharding.mesh.abstract_mesh, sharding.spec, memory_kind=HOST)


def _describe(x: Any, sharding: Any) -> jax.ShapeDtypeStruct:
    return jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=sharding)


def _group(layers: Tree, tree: Tree) -> dict[str, list[Any]]:
    """Returns the leaves of a tree by the names in `layers`. It may have Nones."""
    groups = defaultdict(list)
    jax.tree.map(lambda name, x: groups[name].append(x), layers, tree)
    return groups
