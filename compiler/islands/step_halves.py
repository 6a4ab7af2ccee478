"""Compiles the gradient half and the update half of a training step separately.

    gradient    (arrays, batch) -> losses, gradients, non-parameter model variables
    update      (arrays, gradients) -> arrays, after the optimizer and due exchanges

`Island` uses this to run one member (model replica) of the outermost mesh axis in a
separate process. The gradient half dominates both run time and compile time, and rarely
depends on which other members are alive. When that group changes mid-step, only the
update half has to be recompiled and rerun.

An *exchange* is a scheduled synchronization of gradients or parameters over a mesh
axis. Each half is specialized to the set of exchanges that are due in a step.
"""

from collections.abc import Callable
from functools import cache
from typing import Any

import jax
from jax.sharding import Mesh, PartitionSpec

from diamond.compiler.compat import dce_jaxpr, get_compiler_options
from diamond.compiler.islands.split_jaxpr import CommunicateFn, SplitJaxpr
from diamond.compiler.plan import Plan
from diamond.compiler.plan.plan import DueExchanges
from diamond.compiler.step.context import make_context
from diamond.compiler.step.lower import make_partitioned_gradient
from diamond.compiler.step.member_step import apply_gradients, compute_gradients
from diamond.compiler.step.state import StateArrays, add_dims, drop_dims
from diamond.compiler.step.task import Batch, Params, Task

# Called as `half(rank, communicate, arrays, batch_or_gradients)` with global arrays.
# See `SplitJaxpr.__call__` for the first two arguments.
StepHalfFn = Callable[[int, CommunicateFn | None, StateArrays, Any], Any]


class StepHalves:
    """Builds and caches the two step halves for one group of members.

    Args:
        plan: The compiler's plan, whose outermost axis has the size of the group.
        task: Model, loss and optimizer.
        mesh: Device mesh of one member, whose outermost axis has size 1.

    Attributes:
        context: The plan and the task bound to `mesh`.
        stale_exchanges: Names of the exchanges whose consistency rule evaluates the
            gradient at older parameters.
    """

    def __init__(self, plan: Plan, task: Task, mesh: Mesh) -> None:
        self.context = make_context(plan, task, mesh)
        self._mesh = mesh
        self.stale_exchanges = {
            bound.exchange.name for bound in self.context.exchanges if bound.rule.view
        }
        # Unreduced gradients differ on every device, so they pass between the halves
        # with one leading dim per mesh axis. An automatically partitioned loss yields
        # one gradient per replica instead.
        self._num_leading_dims = len(plan.axes)
        self._gradient_specs: Any = PartitionSpec(*mesh.axis_names)
        if self.context.partition is not None:
            self._num_leading_dims = len(plan.replica_axes)
            self._gradient_specs = self.context.specs.per_replica
        self._gradient_cache = cache(self._build_gradient_fn)
        self._update_cache = cache(self._build_update_fn)

    def gradient_fn(self, due: DueExchanges) -> StepHalfFn:
        """Returns the gradient half for a step in which `due` exchanges happen."""
        # Only stale exchanges affect the gradient, so the cache key omits all others.
        stale = {(name, index) for name, index in due if name in self.stale_exchanges}
        return self._gradient_cache(frozenset(stale))

    def update_fn(self, due: DueExchanges) -> StepHalfFn:
        """Returns the update half, which donates `arrays` unless it communicates."""
        return self._update_cache(due)

    def _build_gradient_fn(self, due: DueExchanges) -> StepHalfFn:
        context, specs = self.context, self.context.specs
        active = context.select_due(due)
        if context.partition is not None:
            # An automatically partitioned loss has no explicit collectives to split at.
            gradient_fn = jax.jit(
                make_partitioned_gradient(context, context.partition, active),
                compiler_options=get_compiler_options(),
            )
            # The trailing None stands for the non-parameter variables.
            return lambda rank, communicate, *args: (*gradient_fn(*args), None)

        def body(arrays: StateArrays, batch: Batch) -> Any:
            local = context.drop_replica_dims(arrays)
            losses, gradients, variables = compute_gradients(
                local, batch, context.model, active
            )
            return (
                add_dims(losses, len(specs.metrics)),
                add_dims(gradients, self._num_leading_dims),
                add_dims(variables, len(context.replica_dims.params)),
            )

        out_specs = specs.metrics, self._gradient_specs, specs.state.variables
        return self._split(body, specs.for_batch, out_specs, donates=False)

    def _build_update_fn(self, due: DueExchanges) -> StepHalfFn:
        context = self.context
        active = self.context.select_due(due)

        def body(arrays: StateArrays, gradients: Params) -> StateArrays:
            local = apply_gradients(
                context.drop_replica_dims(arrays),
                drop_dims(gradients, self._num_leading_dims),
                context.task,
                context.model,
                active,
            )
            return context.add_replica_dims(local)

        in_specs, out_specs = self._gradient_specs, context.specs.state
        return self._split(body, lambda _: in_specs, out_specs, donates=True)

    def _abstract_shard(self, array: jax.Array, spec: PartitionSpec) -> Any:
        """Returns the shape and dtype of one device's shard of `array`."""
        shape = jax.NamedSharding(self._mesh, spec).shard_shape(array.shape)
        return jax.ShapeDtypeStruct(shape, array.dtype)

    def _split(
        self,
        body: Callable[[StateArrays, Any], Any],
        find_specs: Callable[[Any], Any],
        out_specs: Any,
        *,
        donates: bool,
    ) -> StepHalfFn:
        """Wraps a per-device function in a `SplitJaxpr`, traced on the first call.

        Args:
            body: Per-device function of the state and one operand (batch or gradients).
            find_specs: Maps the operand to its partition specs.
            out_specs: Partition specs of the outputs, as a pytree prefix.
            donates: Whether to donate the state if `body` does not communicate.
        """
        axis_env = [(axis.name, axis.size) for axis in self.context.plan.axes]
        traced: tuple[SplitJaxpr, Any] | None = None

        def trace(arrays: StateArrays, operand: Any) -> tuple[SplitJaxpr, Any]:
            """Returns the split `body` and the tree structure of its outputs."""
            args = (arrays, operand)
            prefix = (self.context.specs.state, find_specs(operand))
            in_specs = jax.tree.broadcast(prefix, args)
            local_args = jax.tree.map(self._abstract_shard, args, in_specs)
            # Trace with the plan's axis sizes. Under `shard_map` the outermost axis
            # would have size 1, and means over it would be wrong.
            make_jaxpr = jax.make_jaxpr(body, axis_env=axis_env, return_shape=True)
            closed, out_shapes = make_jaxpr(*local_args)
            # Remove dead code, or unused collectives would still be sent.
            used_outputs = [True] * len(closed.jaxpr.outvars)
            split = SplitJaxpr(
                dce_jaxpr(closed.jaxpr, used_outputs, instantiate=True)[0],
                closed.consts,
                in_specs=jax.tree.leaves(in_specs),
                out_specs=jax.tree.leaves(jax.tree.broadcast(out_specs, out_shapes)),
                axis=self._mesh.axis_names[0],
                mesh=self._mesh,
                num_donated=len(jax.tree.leaves(arrays)) if donates else 0,
            )
            return split, jax.tree.structure(out_shapes)

        def run(rank: int, communicate: CommunicateFn | None, *args: Any) -> Any:
            nonlocal traced
            if traced is None:
                traced = trace(*args)
            split, out_treedef = traced
            outputs = split(jax.tree.leaves(args), rank, communicate)
            return jax.tree.unflatten(out_treedef, outputs)

        return run
