"""The two halves of one member's step, each cut where members meet.

    differentiate    (arrays, batch) -> losses, gradients, the model's other variables
    update           (arrays, gradients) -> arrays, with all exchanges that are due

The first takes most of the time, to run and to compile, and seldom depends on who else
is there. So when a group changes, only the second is compiled and run again.
"""

from collections.abc import Callable
from functools import cache
from typing import Any

import jax
from jax.sharding import Mesh, PartitionSpec

from diamond.compiler.compat import compiler_options, dce_jaxpr
from diamond.compiler.islands.split_jaxpr import CommunicateFn, SplitJaxpr
from diamond.compiler.plan import Plan
from diamond.compiler.plan.plan import DueExchanges
from diamond.compiler.step.context import make_context
from diamond.compiler.step.lower import make_partitioned_gradient
from diamond.compiler.step.member_step import apply_gradients, compute_gradients
from diamond.compiler.step.state import StateArrays, add_dims, drop_dims
from diamond.compiler.step.task import Batch, Params, Task

# (rank, exchange, *global arrays) -> global arrays
Half = Callable[..., Any]


class StepHalves:
    """The halves of the steps of a plan, compiled on first use.

    Args:
        plan: The plan of all members of a group.
        task: What is trained.
        mesh: One member's devices, with one place along the outermost axis.

    Attributes:
        context: Plan and task on that mesh.
        views: The names of exchanges whose rules take gradients at older parameters.
    """

    def __init__(self, plan: Plan, task: Task, mesh: Mesh) -> None:
        self.context, self._mesh = make_context(plan, task, mesh), mesh
        self.views = {b.exchange.name for b in self.context.exchanges if b.rule.view}
        # Before any exchange, each device has gradients of its own.
        self._num_dims = len(plan.axes)
        self._gradient_specs: Any = PartitionSpec(*mesh.axis_names)
        if self.context.partition is not None:
            self._num_dims = len(plan.replica_axes)
            self._gradient_specs = self.context.specs.per_replica
        self._first_halves = cache(self._make_first_half)
        self._second_halves = cache(self._make_second_half)

    def differentiate(self, due: DueExchanges) -> Half:
        """Returns the first half of a step with some exchanges."""
        return self._first_halves(frozenset(p for p in due if p[0] in self.views))

    def update(self, due: DueExchanges) -> Half:
        """Returns the second half, which donates the state unless members meet."""
        return self._second_halves(due)

    def _make_first_half(self, due: DueExchanges) -> Half:
        context, specs = self.context, self.context.specs
        active = context.select_due(due)
        if context.partition is not None:
            # Such a loss has no collectives of its own, so there is nothing to cut.
            whole = jax.jit(
                make_partitioned_gradient(context, context.partition, active),
                compiler_options=compiler_options(),
            )
            return lambda rank, exchange, *arguments: (*whole(*arguments), None)

        def body(arrays: StateArrays, batch: Batch) -> Any:
            local = context.drop_replica_dims(arrays)
            losses, gradients, variables = compute_gradients(
                local, batch, context.model, active
            )
            return (
                add_dims(losses, len(specs.losses)),
                add_dims(gradients, self._num_dims),
                add_dims(variables, len(context.replica_dims.params)),
            )

        out_specs = specs.losses, self._gradient_specs, specs.state.variables
        return self._cut(body, specs.for_batch, out_specs, donates=False)

    def _make_second_half(self, due: DueExchanges) -> Half:
        context, active = self.context, self.context.select_due(due)

        def body(arrays: StateArrays, gradients: Params) -> StateArrays:
            local = apply_gradients(
                context.drop_replica_dims(arrays),
                drop_dims(gradients, self._num_dims),
                context.task,
                context.model,
                active,
            )
            return context.add_replica_dims(local)

        return self._cut(
            body,
            lambda gradients: self._gradient_specs,
            context.specs.state,
            donates=True,
        )

    def _cut(
        self,
        body: Callable[[StateArrays, Any], Any],
        find_specs: Callable[[Any], Any],
        out_specs: Any,
        *,
        donates: bool,
    ) -> Half:
        """Returns a function of global arrays, which is traced at its first call.

        Args:
            body: What one device does with its state and one more argument.
            find_specs: That argument -> its specs.
            out_specs: The specs of the results.
            donates: Whether the state is donated, if nothing crosses.
        """
        sizes = [(axis.name, axis.size) for axis in self.context.plan.axes]
        cut: SplitJaxpr | None = None
        out_shapes: Any = None

        def run(
            rank: int, exchange: CommunicateFn, arrays: StateArrays, other: Any
        ) -> Any:
            nonlocal cut, out_shapes
            leaves, tree = jax.tree.flatten((arrays, other))
            if cut is None:
                specs = self.context.specs.state, find_specs(other)
                in_specs = _list_specs(specs, (arrays, other))
                local_shapes = [
                    jax.ShapeDtypeStruct(
                        jax.NamedSharding(self._mesh, spec).shard_shape(leaf.shape),
                        leaf.dtype,
                    )
                    for leaf, spec in zip(leaves, in_specs, strict=True)
                ]
                # With the size that the outermost axis has in the plan, not the mesh.
                trace = jax.make_jaxpr(body, axis_env=sizes, return_shape=True)
                traced, out_shapes = trace(*jax.tree.unflatten(tree, local_shapes))
                are_used = [True] * len(traced.jaxpr.outvars)
                cut = SplitJaxpr(
                    dce_jaxpr(traced.jaxpr, are_used, instantiate=True)[0],
                    traced.consts,
                    in_specs,
                    _list_specs(out_specs, out_shapes),
                    sizes[0][0],
                    self._mesh,
                    num_donated=len(jax.tree.leaves(arrays)) if donates else 0,
                )
            values = cut(leaves, rank, exchange)
            return jax.tree.unflatten(jax.tree.structure(out_shapes), values)

        return run


def _list_specs(specs: Any, tree: Any) -> list[PartitionSpec]:
    """Returns the spec of each leaf; one may stand for a whole subtree."""
    whole = jax.tree.map(
        lambda spec, part: jax.tree.map(lambda leaf: spec, part),
        specs,
        tree,
        is_leaf=lambda node: isinstance(node, PartitionSpec),
    )
    return jax.tree.leaves(whole, is_leaf=lambda n: isinstance(n, PartitionSpec))
