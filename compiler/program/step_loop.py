"""Takes several steps of a program in one call, as the trials of a small model do.

Dispatching a step from Python can take longer than computing it. A `StepLoop` has one
executable, which loops over a stack of batches. The host still decides which exchanges
are due, and passes for each step the index of its branch in a `lax.switch`. The number
of steps is an argument too, so the results do not depend on where the calls end.

The loop is only for a single device, onto which a mesh may be folded. It thus has no
collectives, which must never stand in a conditional.
"""

from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import PartitionSpec

from diamond.compiler.backend.collector import pause_collector
from diamond.compiler.kernels.compiling import compile_traced
from diamond.compiler.parallelism.model_axes import find_model_axes
from diamond.compiler.plan import Plan
from diamond.compiler.plan.plan import (
    DueExchanges,
    find_due_exchanges,
    find_starting_exchanges,
    list_step_variants,
)
from diamond.compiler.program.batches import cast_batch, check_batch
from diamond.compiler.program.executables import Executables
from diamond.compiler.step.batch_tree import flatten_batch
from diamond.compiler.step.lower import Lowering
from diamond.compiler.step.state import State, StateArrays
from diamond.compiler.step.task import Batch, Metrics, Params

# Every call copies a whole stack, even if it uses only some of its batches.
MAX_STEPS, MAX_STACK_BYTES = 32, 2**20


def can_loop(plan: Plan) -> bool:
    """Returns whether the host does nothing for a step but to pass it a batch."""
    sequence = find_model_axes(plan.axes).sequence
    rearranges_batch = plan.repeats > 1 or (sequence and sequence.method == "ring")
    return not (
        rearranges_batch
        or plan.tables
        or plan.offload != "none"
        or plan.example_clip is not None
        or plan.adaptive_agreement
    )


class StepLoop:
    """The executable that takes several steps, for a plan that `can_loop`.

    Attributes:
        is_compiled: Whether `run` can begin without compiling.
    """

    def __init__(self, executables: Executables) -> None:
        self._context, self._executables = executables.context, executables
        self._variants = list_step_variants(self._context.plan)
        shapes = executables.batch_shapes.values()
        batch_bytes = sum(x.size * x.dtype.itemsize for x in shapes)
        self._capacity = min(max(MAX_STACK_BYTES // batch_bytes, 1), MAX_STEPS)
        self._shapes = {**executables.batch_shapes, **executables.cohort}
        self.is_compiled = False

    def find_last_step(self, step: int) -> int:
        """Returns how far one call can take a state that has taken `step` steps."""
        # Where a schedule switches algorithms, the host gives them a fresh state.
        starts = [each.start for each in self._context.plan.agreements]
        # So it does for each round's clients, if they have any.
        if (clients := self._executables.clients).own_leaves:
            starts.append(step + clients.round_steps - step % clients.round_steps)
        last: int = min([step + self._capacity, *(x for x in starts if x > step)])
        return last

    def run(
        self, state: State, batches: Sequence[Mapping[str, Any]]
    ) -> tuple[State, list[dict[str, np.ndarray]]]:
        """Like `Program.step` for each batch, but waits for the metrics of all steps.

        Raises:
            ValueError: If a batch does not match the compiled shapes and dtypes.
        """
        plan, executables = self._context.plan, self._executables
        frozen_leaves, first = executables.frozen, int(state.step)
        steps = range(first, first + len(batches))
        stack = self._stack(batches, first)
        branches = np.zeros(self._capacity, np.int32)
        branches[: len(steps)] = [
            self._variants.index(find_due_exchanges(plan, step)) for step in steps
        ]
        arrays = frozen_leaves.prepare_donation(state.arrays)
        if new_exchanges := find_starting_exchanges(plan, first):
            arrays = executables.start_agreements(arrays, new_exchanges)
        first_batch = {name: x[0] for name, x in stack.items()}
        arrays, stored = executables.clients.load(arrays, state.rules, first_batch)
        arrays, frozen = frozen_leaves.split_state(arrays)
        average, shared = None, None
        if state.average is not None:
            average, shared = frozen_leaves.split(state.average)
        bounds = np.array([first, len(steps)], np.int32)
        (arrays, average), metrics = self._compiled(
            (arrays, average), frozen, stack, branches, bounds
        )
        arrays = arrays._replace(rules={**arrays.rules, **stored})
        state = State(
            np.asarray(steps.stop, np.int32),
            *frozen_leaves.join_state(arrays, frozen),
            average and frozen_leaves.join(average, shared),
        )
        stacked = {name: np.asarray(x) for name, x in metrics.items()}
        rows = range(len(steps))
        return state, [{name: x[i] for name, x in stacked.items()} for i in rows]

    def _stack(
        self, batches: Sequence[Mapping[str, Any]], first: int
    ) -> dict[str, np.ndarray]:
        shapes = self._executables.batch_shapes
        template = self._context.task.batch_template
        if template is None:
            template = {name: name for name in shapes}
        stack = {
            name: np.zeros((self._capacity, *x.shape), x.dtype)
            for name, x in self._shapes.items()
        }
        for index, batch in enumerate(batches):
            examples, cohort = self._executables.clients.split_batch(batch)
            self._executables.clients.check_step(cohort, first + index)
            arrays = flatten_batch(template, examples, "the batch")
            check_batch(arrays, shapes, slice(0, self._context.plan.batch))
            for name, array in (cast_batch(arrays, shapes) | cohort).items():
                stack[name][index] = array
        return stack

    @cached_property
    @pause_collector()
    def _compiled(self) -> jax.stages.Compiled:
        context, executables = self._context, self._executables
        arrays, frozen = executables.frozen.split_state(executables.arrays)
        average = None
        if executables.average is not None:
            average = executables.average.init_shapes(executables.arrays.params)
            average, _ = executables.frozen.split(average)
        trained = arrays, average
        stack = {
            name: jax.ShapeDtypeStruct((self._capacity, *x.shape), x.dtype)
            for name, x in self._shapes.items()
        }
        shardings = (
            jax.tree.map(lambda x: x.sharding, trained),
            context.make_shardings(PartitionSpec()),
        )
        jitted = jax.jit(self._take_steps, donate_argnums=0, out_shardings=shardings)
        branches, bounds = np.zeros(self._capacity, np.int32), np.zeros(2, np.int32)
        traced = jitted.trace(trained, frozen, stack, branches, bounds)
        compiled = compile_traced(traced, context.mesh, has_all_replicas=True)
        self.is_compiled = True
        return compiled

    def _take_steps(
        self,
        trained: tuple[StateArrays, Params],
        frozen: Params,
        stack: Batch,
        branches: jax.Array,
        bounds: jax.Array,
    ) -> tuple[tuple[StateArrays, Params], Metrics]:
        """Returns the new state and average, and each step's metrics in a row."""
        first, count = bounds
        averager = self._executables.average
        steps = [self._make_step(due) for due in self._variants]

        def take_step(index: jax.Array, carry: Any) -> Any:
            (arrays, average), rows = carry
            batch = {name: x[index] for name, x in stack.items()}
            arrays, metrics = jax.lax.switch(
                branches[index], steps, arrays, frozen, batch
            )
            if averager is not None:
                step = first + index.astype(first.dtype) + 1
                average = averager.blend(average, arrays.params, step)
            rows = {name: x.at[index].set(metrics[name]) for name, x in rows.items()}
            return (arrays, average), rows

        batch = {name: x[0] for name, x in stack.items()}
        _, metrics = jax.eval_shape(steps[0], trained[0], frozen, batch)
        rows = {
            name: jnp.zeros((self._capacity, *x.shape), x.dtype)
            for name, x in metrics.items()
        }
        # With an unsigned index, JAX adds no code for negative ones.
        start, stop = jnp.uint32(0), count.astype(jnp.uint32)
        trained, rows = jax.lax.fori_loop(start, stop, take_step, (trained, rows))
        return trained, rows

    def _make_step(self, due: DueExchanges) -> Any:
        run_step, frozen = Lowering(self._context).make_step(due), self._context.frozen

        def step(arrays: StateArrays, base: Params, batch: Batch) -> Any:
            arrays, metrics = run_step(frozen.join_state(arrays, base), batch)
            return frozen.omit(arrays), metrics

        # The loop can then reuse the trace that finds the shapes of the metrics.
        return jax.jit(step)
