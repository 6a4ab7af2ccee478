"""Compiles the gradient half and the update half of a training step separately.

    gradient    (arrays, batch) -> losses, gradients, non-parameter model variables
    update      (arrays, gradients) -> arrays after the due exchanges, and the norm

`Island` uses this to run one member (model replica) of the outermost mesh axis in a
separate process. The gradient half dominates both run time and compile time, and rarely
depends on which other members are alive. When that group changes mid-step, only the
update half has to be recompiled and rerun.

An *exchange* is a scheduled averaging of gradients or parameters over a mesh
axis. Each half is specialized to the set of exchanges that are due in a step.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial

import jax
import jax.numpy as jnp
from jax.sharding import Mesh, PartitionSpec

from diamond.compiler.actors.axis_analysis import inline_calls
from diamond.compiler.actors.split_jaxpr import (
    CommunicateFn,
    SplitJaxpr,
    StartedCall,
    SubprogramTrace,
    is_abstract,
)
from diamond.compiler.actors.subprogram_turns import SubprogramTurns, locate_layers
from diamond.compiler.backend.compat import dce_jaxpr, promise_manual_devices
from diamond.compiler.exchange.contract import Tree
from diamond.compiler.kernels.compiling import compile_on_call
from diamond.compiler.kernels.derivatives import declare_derivatives
from diamond.compiler.parallelism.padding import find_padded_shape
from diamond.compiler.passes.count_memory import list_gradient_tensors
from diamond.compiler.plan import Plan
from diamond.compiler.plan.plan import DueExchanges
from diamond.compiler.program.kernel_choices import warn_of_slow_kernel
from diamond.compiler.step.accumulation import GradientResult
from diamond.compiler.step.context import make_context
from diamond.compiler.step.lower import Lowering, make_partitioned_gradient
from diamond.compiler.step.member_step import apply_gradients, compute_gradients
from diamond.compiler.step.state import StateArrays, add_dims, drop_dims
from diamond.compiler.step.task import EXAMPLE_INDICES, Batch, Params, Task
from diamond.compiler.step.weighted_loss import WEIGHT

# Called like a `SplitJaxpr`, with `args = (arrays, batch)`.
GradientFn = Callable[[Tree, int, CommunicateFn | None], Tree]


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
        self._gradient_specs: Tree = PartitionSpec(*mesh.axis_names)
        if self.context.partition is not None:
            outermost = plan.axes[0].name
            shared = {t.name for t in plan.traffic if outermost in t.axes}
            if task.weighted_loss is None:  # Members report no auxiliary `Mean`.
                shared.discard(f"{outermost}.{WEIGHT}")
            if shared:
                raise ValueError(
                    "XLA partitions this model, so its loss cannot share weights, "
                    f"statistics or outputs between the processes of `{outermost}`; "
                    "support for this is not built yet: use `local`, or `diamondc run`"
                )
            self._num_leading_dims = len(plan.replica_axes)
            self._gradient_specs = self.context.frozen.drop_gradients(
                self.context.specs.per_replica
            )
        self._gradient_fns: dict[DueExchanges, GradientFn] = {}
        self._update_fns: dict[DueExchanges, SplitJaxpr] = {}
        self._idle_fn: GradientFn | None = None

    def run_gradient_half(
        self,
        arrays: StateArrays,
        batch: Batch,
        due: DueExchanges,
        rank: int,
        communicate: CommunicateFn | None = None,
    ) -> GradientResult:
        """Computes the flat gradients of a step in which `due` exchanges happen."""
        # Only stale exchanges affect the gradient, so the cache key omits all others.
        due = frozenset(
            (name, pattern) for name, pattern in due if name in self.stale_exchanges
        )
        if due not in self._gradient_fns:
            self._gradient_fns[due] = self._build_gradient_fn(due, arrays, batch)
        outputs = self._gradient_fns[due]((arrays, batch), rank, communicate)
        return GradientResult(*outputs)

    def skip_gradient_half(self, arrays: StateArrays, batch: Batch) -> GradientResult:
        """Returns zero gradients, and computes only what the model's variables need."""
        if self._idle_fn is None:
            zero = partial(jax.tree.map, jnp.zeros_like)
            self._idle_fn = self._build_gradient_fn(frozenset(), arrays, batch, zero)
        return GradientResult(*self._idle_fn((arrays, batch), 0, None))

    def start_update_half(
        self, arrays: StateArrays, gradients: Params, due: DueExchanges, rank: int
    ) -> StartedCall:
        """Begins to apply the gradients.

        The call's outputs are the new `arrays`, and the metrics of the gradient's norm.
        Finishing it donates `arrays`, unless the step communicates.
        """
        context = self.context

        def body(arrays: StateArrays, operands: Tree) -> Tree:
            frozen, gradients = operands
            local_arrays = context.drop_replica_dims(
                context.frozen.join_state(arrays, frozen)
            )
            leaves = context.frozen.fill_gradients(
                drop_dims(gradients, self._num_leading_dims),
                list_gradient_tensors(context.plan),
            )
            gradients = jax.tree.unflatten(
                jax.tree.structure(local_arrays.params), leaves
            )
            local_arrays, norms = apply_gradients(
                local_arrays,
                gradients,
                context.task,
                context.model,
                context.select_due(due),
            )
            arrays = context.frozen.omit(context.add_replica_dims(local_arrays))
            return arrays, add_dims(norms, len(context.specs.per_device))

        arrays, frozen = context.frozen.split_state(arrays)
        args = arrays, (frozen, gradients)
        if due not in self._update_fns:
            specs, frozen_specs = context.frozen.split_state(context.specs.state)
            self._update_fns[due] = self.split_at_collectives(
                body,
                args,
                in_specs=(specs, (frozen_specs, self._gradient_specs)),
                out_specs=(specs, context.specs.per_device),
                num_donated=len(jax.tree.leaves(arrays)),
                layers=locate_layers(context, arrays),
            )
        call = self._update_fns[due].start(args, rank)
        join = context.frozen.join_state
        return call.map(lambda new, norms: (join(new, frozen), norms))

    def trace_update_half(self, due: DueExchanges) -> list[SubprogramTrace]:
        """Returns the subprograms of an update. The mesh may be an abstract one."""
        context, sizes = self.context, self._mesh.shape
        dims, tensors = [*sizes.values()], list_gradient_tensors(context.plan)
        if context.partition is not None:
            dims = [sizes[name] for name in context.plan.replica_axes]
            tensors = [
                replace(x, shape=find_padded_shape(x, sizes))
                for x in context.plan.tensors
            ]
        shapes = [jax.ShapeDtypeStruct((*dims, *t.shape), t.dtype) for t in tensors]
        gradients = context.frozen.drop_gradients(shapes)
        self.start_update_half(Lowering(context).abstract_state(), gradients, due, 0)
        return self._update_fns[due].traces

    def _build_gradient_fn(
        self,
        due: DueExchanges,
        arrays: StateArrays,
        batch: Batch,
        mask: Callable[[Tree], Tree] = lambda outputs: outputs,
    ) -> GradientFn:
        context, specs = self.context, self.context.specs
        exchanges = context.select_due(due)
        if context.partition is not None:
            compute = make_partitioned_gradient(context, context.partition, exchanges)

            @jax.jit
            def gradient_fn(arrays: StateArrays, batch: Batch, rank: int) -> Tree:
                if arrays.variables is not None:  # The mesh does not know the rank.
                    size = len(next(iter(batch.values())))
                    shard = jnp.uint32(rank // context.plan.axes[0].repeats)
                    indices = shard * size + jnp.arange(size, dtype=jnp.uint32)
                    batch = {**batch, EXAMPLE_INDICES: indices}
                metrics, gradients, variables = compute(arrays, batch)
                metrics, gradients = mask((metrics, gradients))
                return metrics, context.frozen.drop_gradients(gradients), variables

            compiled_fn = compile_on_call(gradient_fn, context.mesh)

            def run(args: Tree, rank: int, communicate: CommunicateFn | None) -> Tree:
                if is_abstract(args):
                    return jax.eval_shape(gradient_fn, *args, rank)
                return compiled_fn(*args, rank)

            return run

        def body(arrays: StateArrays, batch: Batch) -> Tree:
            local_arrays = context.drop_replica_dims(arrays)
            losses, gradients, variables = compute_gradients(
                local_arrays, batch, context.model, exchanges
            )
            losses, gradients = mask((losses, context.frozen.drop_gradients(gradients)))
            return (
                add_dims(losses, len(specs.metrics)),
                add_dims(gradients, self._num_leading_dims),
                add_dims(variables, len(context.replica_dims.params)),
            )

        in_specs = specs.state, specs.for_batch(batch)
        out_specs = specs.metrics, self._gradient_specs, specs.state.variables
        return self.split_at_collectives(body, (arrays, batch), in_specs, out_specs)

    def _to_shard_shape(
        self, array: jax.Array, spec: PartitionSpec
    ) -> jax.ShapeDtypeStruct:
        """Returns the shape and dtype of one device's shard of `array`."""
        shape = jax.NamedSharding(self._mesh, spec).shard_shape(array.shape)
        return jax.ShapeDtypeStruct(shape, array.dtype)

    def split_at_collectives(
        self,
        body: Callable[..., Tree],
        example_args: tuple[Tree, ...],
        in_specs: Tree,
        out_specs: Tree,
        num_donated: int = 0,
        layers: dict[str, list[int]] | None = None,
        *,
        in_place: bool = False,
    ) -> SplitJaxpr:
        """Traces a per-device function and wraps it in a `SplitJaxpr`.

        Args:
            body: Per-device function, such as one of the state and a batch.
            example_args: Global arrays, of which only the shapes and dtypes are used.
            in_specs: Partition specs of the arguments, as a pytree prefix.
            out_specs: Partition specs of the outputs, as a pytree prefix.
            num_donated: Number of leading leaves to donate unless `body` communicates.
            layers: The result of `locate_layers`, if `body` updates the state.
            in_place: Whether to donate even if it communicates; see `SplitJaxpr`.
        """
        in_specs = jax.tree.broadcast(in_specs, example_args)
        shard_shapes = jax.tree.map(self._to_shard_shape, example_args, in_specs)
        # Trace with the plan's axis sizes. Under `shard_map` the outermost axis would
        # have size 1, and means over it would be wrong.
        axis_env = [(axis.name, axis.size) for axis in self.context.plan.axes]
        make_jaxpr = jax.make_jaxpr(body, axis_env=axis_env, return_shape=True)
        # The subprograms will run on this member's devices, and may use their kernels.
        device = self._mesh.devices.flat[0] if isinstance(self._mesh, Mesh) else None
        kind = device.device_kind if device and not self.context.partition else None
        derivatives = declare_derivatives(self.context.task.has_own_derivatives)
        with promise_manual_devices(kind), derivatives:
            closed_jaxpr, out_shapes = make_jaxpr(*shard_shapes)
        if device and device.platform != "cpu":
            warn_of_slow_kernel(closed_jaxpr.jaxpr)
        closed_jaxpr = inline_calls(closed_jaxpr, axis_env, bool(layers))
        # Remove dead code, or unused collectives would still be sent.
        used_outputs = [True] * len(closed_jaxpr.jaxpr.outvars)
        jaxpr, _ = dce_jaxpr(closed_jaxpr.jaxpr, used_outputs, instantiate=True)
        return SplitJaxpr(
            jaxpr,
            closed_jaxpr.consts,
            in_specs=jax.tree.leaves(in_specs),
            out_specs=jax.tree.broadcast(out_specs, out_shapes),
            mesh=self._mesh,
            num_donated=num_donated,
            in_place=in_place,
            turns=SubprogramTurns(jaxpr, layers, self._mesh) if layers else None,
        )
