"""What all functions of a program share: plan, task, mesh, and where arrays lie on it.

Each function is one `shard_map`, manual over every mesh axis: inside it a device sees
its own copy and its own share of the batch, and an exchange is the collectives that the
plan lists and nothing else. The one exception is the loss of a caller's own model over
a tensor axis (`xla_partition.py`).
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
from jax.sharding import AbstractMesh, Mesh

from diamond.compiler.plan import Plan
from diamond.compiler.plan.plan import DueExchanges
from diamond.compiler.step.bound_exchanges import (
    ActiveExchanges,
    BoundExchange,
    bind_exchanges,
)
from diamond.compiler.step.clip_and_accumulate import (
    find_sharded_parameters,
    with_clipping,
)
from diamond.compiler.step.replica_gradient import ShardedModel, shard_model
from diamond.compiler.step.state import (
    ArraySpecs,
    ReplicaDims,
    StateArrays,
    add_dims,
    drop_dims,
    find_replica_dims,
    make_specs,
)
from diamond.compiler.step.task import Task
from diamond.compiler.step.xla_partition import XlaPartition, find_partition


class StepContext(NamedTuple):
    """A plan and a task on a mesh.

    Attributes:
        plan: The plan.
        task: What is trained, by an optimizer that clips if the plan says so.
        mesh: The devices.
        exchanges: The plan's exchanges, with their rules and mixers.
        replica_dims: The leading dims of the state.
        model: How the devices that hold one copy compute with it; without the axis of
            `partition`.
        specs: Where the arrays lie.
        partition: The axis that XLA's partitioner cuts layers over, if there is one.
    """

    plan: Plan
    task: Task
    mesh: Mesh | AbstractMesh
    exchanges: tuple[BoundExchange, ...]
    replica_dims: ReplicaDims
    model: ShardedModel
    specs: ArraySpecs
    partition: XlaPartition | None

    def shard_map(
        self, body: Callable[..., Any], in_specs: Any, out_specs: Any
    ) -> Callable[..., Any]:
        """Returns a function of global arrays that runs the body on each device."""
        return jax.shard_map(
            body,
            mesh=self.mesh,
            in_specs=in_specs,
            out_specs=out_specs,
            check_vma=False,
        )

    def select_due(self, due: DueExchanges) -> ActiveExchanges:
        """Returns the exchanges that are due, with patterns, in the plan's order."""
        patterns = dict(due)
        return [
            (bound, patterns[bound.exchange.name])
            for bound in self.exchanges
            if bound.exchange.name in patterns
        ]

    def drop_replica_dims(self, arrays: StateArrays) -> StateArrays:
        """Drops the leading dims, each of size 1, that a device sees in `shard_map`."""
        return self._change_dims(arrays, drop_dims)

    def add_replica_dims(self, arrays: StateArrays) -> StateArrays:
        """Adds the leading dims again."""
        return self._change_dims(arrays, add_dims)

    def _change_dims(
        self, arrays: StateArrays, change: Callable[[Any, int], Any]
    ) -> StateArrays:
        layout = self.replica_dims
        return StateArrays(
            params=change(arrays.params, len(layout.params)),
            optimizer=change(arrays.optimizer, len(layout.optimizer)),
            rules={
                key: change(state, len(layout.rules[key]))
                for key, state in arrays.rules.items()
            },
            mixers={
                key: change(state, len(layout.mixers[key]))
                for key, state in arrays.mixers.items()
            },
            variables=change(arrays.variables, len(layout.params)),
        )


def make_context(plan: Plan, task: Task, mesh: Mesh | AbstractMesh) -> StepContext:
    """Returns what the functions of a program have in common."""
    exchanges = bind_exchanges(plan)
    replica_dims = find_replica_dims(plan, exchanges)
    partition = find_partition(plan.axes, plan.tensors, task)
    params = jax.eval_shape(task.init, jax.eval_shape(lambda: jax.random.key(0)))
    sharding_axes = find_sharded_parameters(plan.axes, plan.tensors)
    return StepContext(
        plan=plan,
        task=task._replace(
            optimizer=with_clipping(
                task.optimizer,
                plan.clip,
                sharding_axes,
                [tensor.needs_gradient for tensor in plan.tensors],
            )
        ),
        mesh=mesh,
        exchanges=exchanges,
        replica_dims=replica_dims,
        model=shard_model(
            [a for a in plan.axes if partition is None or a.name != partition.axis],
            plan.tensors,
            task,
            plan.accumulate,
            plan.remat,
            plan.precision,
            plan.seed,
        ),
        specs=make_specs(plan, replica_dims, task, params),
        partition=partition,
    )
