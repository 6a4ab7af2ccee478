"""Builds the training step of one replica that runs in a separate process.

A *member* is one model replica along the outermost mesh axis, and its *rank* is its
index along that axis. An *island* is a member with a private mesh, in which that axis
has size 1. Its state is its slice of the global state, with the same structure and
dims. Collectives over the outermost axis go through a callback (see `split_jaxpr`).

Members can fail or be late, so a *group* of only m of the N members may exchange.
The group then takes the step of the same scheme, planned for m members.
"""

import math
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import jax
import numpy as np

from diamond.compiler.actors.collectives import Array, Contribution, loop_back
from diamond.compiler.actors.mixer_state import (
    advance_round_counters,
    fold_axis_residuals,
)
from diamond.compiler.actors.split_jaxpr import CommunicateFn, StartedCall
from diamond.compiler.actors.step_halves import StepHalves
from diamond.compiler.backend.compat import make_mesh
from diamond.compiler.exchange.contract import Tree
from diamond.compiler.passes.trace_task import plan_scheme
from diamond.compiler.plan import Plan
from diamond.compiler.plan.plan import (
    DueExchanges,
    find_due_exchanges,
    find_starting_exchanges,
    list_step_variants,
)
from diamond.compiler.program.executables import add_shardings
from diamond.compiler.program.placements import choose_executables
from diamond.compiler.program.program import Program
from diamond.compiler.step.accumulation import GradientResult
from diamond.compiler.step.lower import Lowering
from diamond.compiler.step.state import State, StateArrays
from diamond.compiler.step.task import BatchShapes, Metrics, Task, resize_batch
from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.queries.members import resize_members

Batch = Mapping[str, Any]
Group = tuple[int, ...]  # ranks that take part in an exchange, ascending


def uses_outermost_axis(plan: Plan, due: DueExchanges) -> bool:
    """Returns whether a step with `due` exchanges uses the outermost axis."""
    axis = plan.axes[0].name
    # Batch statistics and loss weights are reduced inside the gradient computation. If
    # they use the axis, every step does.
    if any(axis in traffic.axes for traffic in plan.traffic):
        return True
    names = {e.name for e in plan.exchanges if e.agreement.axis == axis}
    # Negative indices mark local work, such as applying a delayed mean.
    return any(name in names and pattern >= 0 for name, pattern in due)


class StartedUpdate(NamedTuple):
    """A step of one `group` whose update half has run up to its collectives."""

    group: Group
    metrics: Metrics
    call: StartedCall


class PendingStep(NamedTuple):
    """The result of `Island.begin_step`, valid for any group.

    Attributes:
        state: The member's state before the step.
        batch: The member's batch shard, on its devices.
        rank: The member's index along the outermost axis.
        gradients: Output of the gradient half, or None if it depends on the group and
            is left to `finish_step`.
        update: The work of `Island.prepare_exchange`, if any.
    """

    state: State
    batch: Batch
    rank: int
    gradients: GradientResult | None
    update: StartedUpdate | None = None


class _GroupStep(NamedTuple):
    """A step specialized to one group."""

    halves: StepHalves
    mixer_shapes: Tree  # shapes and shardings of `State.mixers`, the codecs' state


class Island:
    """The compiled steps of one member, usable for any rank and any group.

    A step is `begin_step` followed by `finish_step`. An island holds no training state.

    Args:
        scheme: The user's training configuration, for all members.
        task: Model, loss and optimizer.
        plan: The compiler's plan for `scheme`.
        batch_shapes: Shapes of the global batch, across all members.
        devices: This member's devices. Surplus devices are not used.
        is_stage: Whether `task` has only the parameters of one stage of a pipeline,
            and thus no whole step.

    Attributes:
        program: Single-member program, used to initialize and evaluate the state.
        full_group: The group of all ranks.
        context: The plan of that group, bound to the member's mesh.
        halves: The step of that group.
    """

    def __init__(
        self,
        scheme: Scheme,
        task: Task,
        plan: Plan,
        batch_shapes: BatchShapes,
        devices: Sequence[jax.Device],
        *,
        is_stage: bool = False,
    ) -> None:
        self._axis, *inner_axes = plan.axes
        self._plan, self._batch_shapes = plan, batch_shapes
        self.full_group: Group = tuple(range(self._axis.size))
        sizes = (1, *(axis.size for axis in inner_axes))
        names = tuple(axis.name for axis in plan.axes)
        mesh = make_mesh(sizes, names, list(devices)[: math.prod(sizes)])
        # A model travels between members without its optimizer's state.
        traits = task.optimizer_traits._replace(has_eval_params=False)
        task = task._replace(optimizer_traits=traits)
        executables = choose_executables(plan)(
            plan, task, mesh, resize_batch(batch_shapes, self._axis.size, 1)
        )
        if not is_stage:
            executables.check_steps()
        member_plan = replace(
            plan,
            axes=(replace(self._axis, size=1), *inner_axes),
            batch=plan.batch // self._axis.size,
        )
        self.program = Program(scheme, task, member_plan, mesh, executables)
        self.halves = StepHalves(plan, task, mesh)
        self.context = self.halves.context
        self._group_steps: dict[Group | int, _GroupStep] = {}
        # If a step uses the axis although no exchange is due, its gradient half does.
        self._gradient_communicates = uses_outermost_axis(plan, due=frozenset())
        # If replicas are kept identical, dropout is keyed by the rank within the group.
        # So are the simulated delays of inner axes.
        uses_rank = task.variables is not None and not self._axis.is_loose
        self._gradient_needs_group = (
            self._gradient_communicates
            or uses_rank
            or bool(self.halves.stale_exchanges)
        )

    def begin_step(self, state: State, batch: Batch, rank: int) -> PendingStep:
        """Runs the part of a step that does not depend on the group.

        Args:
            state: The member's state. Its buffers may be donated.
            batch: The member's shard of the global batch.
            rank: The member's index along the outermost axis.
        """
        step = int(state.step)
        state = self.start_exchanges(state, step)
        return self._start_gradients(
            state, batch, rank, find_due_exchanges(self._plan, step)
        )

    def begin_idle_step(self, state: State, batch: Batch, rank: int) -> PendingStep:
        """Like `begin_step` with zero gradients, unless computing them communicates."""
        state = self.start_exchanges(state, int(state.step))
        batch = dict(self.program.shard(batch))
        jax.block_until_ready(state.params)
        if self._gradient_communicates:
            return PendingStep(state, batch, rank, gradients=None)
        gradients = self.halves.skip_gradient_half(state.arrays, batch)
        return PendingStep(state, batch, rank, gradients)

    def postpone_step(self, pending: PendingStep, step: int) -> PendingStep:
        """Moves a late member's pending step to the `step` its group has reached."""
        state = pending.state
        old_step = int(state.step)
        for skipped_step in range(old_step + 1, step + 1):
            state = self.start_exchanges(state, skipped_step)
        # Stochastic codecs derive their keys from a round counter. Count the skipped
        # exchanges too, because `randomk` must pick the same indices on all members.
        mixers = dict(state.mixers)
        for bound in self.context.exchanges:
            exchange, key = bound.exchange, bound.mixer_key
            num_skipped = exchange.num_due(step) - exchange.num_due(old_step)
            if num_skipped:
                mixers[key] = advance_round_counters(mixers[key], num_skipped)
        state = state._replace(step=np.asarray(step, np.int32), mixers=mixers)
        return pending._replace(state=state, update=None)

    def has_collectives(self, step: int) -> bool:
        """Returns whether a step communicates with the other members."""
        return uses_outermost_axis(self._plan, find_due_exchanges(self._plan, step))

    def prepare_exchange(self, pending: PendingStep, group: Group) -> PendingStep:
        """Computes what a step will first send to `group`, ahead of `finish_step`."""
        step = int(pending.state.step)
        if self._gradient_communicates or not self.has_collectives(step):
            return pending
        update = self._start_update(pending, self._find_due(step, group), group, None)
        return pending._replace(update=update)

    def finish_step(
        self,
        pending: PendingStep,
        group: Group = (),
        communicate: CommunicateFn | None = None,
    ) -> tuple[State, Metrics]:
        """Completes a step, exchanging with `group` if the plan requires it.

        Args:
            pending: Result of `begin_step`. It stays valid if `communicate` raises, so
                the step can be retried with another group.
            group: Ranks that take part, including this member's.
            communicate: Performs the collectives over the outermost axis. Like `group`,
                it is ignored in a purely local step.

        Returns:
            The new state and the step's metrics, as from `Program.step`.
        """
        state = pending.state
        step = int(state.step)
        if not self.has_collectives(step):
            group, communicate = self.full_group, None
        due = self._find_due(step, group)
        arrays, metrics = self._run_remaining_halves(pending, due, group, communicate)
        average, averager = state.average, self.program.executables.average
        if averager is not None:
            average = averager.update(average, arrays.params, step + 1)
        return State(np.asarray(step + 1, np.int32), *arrays, average), metrics

    def warm_up(self, batch: Batch, groups: Sequence[Group]) -> None:
        """Compiles every distinct step for `groups` by running it on a dummy state."""
        state = self.program.init(jax.random.key(0))
        due_sets: dict[Hashable, Sequence[DueExchanges]] = {}
        for group in groups:
            loopback = partial(loop_back, len(group))
            plan = self.get_group_plan(group)
            # Finding the distinct steps scans the whole run. Groups can share the scan
            # unless their cycles of message patterns differ, as they may in gossip.
            cycles = tuple((e.name, e.cycle) for e in plan.exchanges)
            if cycles not in due_sets:
                due_sets[cycles] = list_step_variants(plan)
            for due in due_sets[cycles]:
                pending = self._start_gradients(state, batch, group[0], due)
                is_local = not uses_outermost_axis(self._plan, due)
                arrays, _ = self._run_remaining_halves(
                    pending,
                    due,
                    group=self.full_group if is_local else group,
                    communicate=None if is_local else loopback,
                )
                state = State(state.step, *arrays, state.average)
                del pending  # It would hold the old state beside the next gradients.

    def get_group_plan(self, group: Group) -> Plan:
        """Returns the plan of the scheme for only the members of `group`."""
        return self._get_group_step(group).halves.context.plan

    def trace_collectives(self, step: int, group: Group) -> list[list[Contribution]]:
        """Returns the batches of collectives of a step, without compiling it.

        All members of `group` contribute operands of the same types and shapes, which
        are zeros here.
        """
        batches: list[list[Contribution]] = []

        def record(is_last: bool, contributions: Sequence[Contribution]) -> list[Array]:
            batches.append(list(contributions))
            return []

        halves, mixer_shapes = self._get_group_step(group)
        due = self._find_due(step, group)
        executables = self.program.executables
        arrays = executables.arrays._replace(mixers=mixer_shapes)
        batch: Batch = executables.batch
        callback = record if self._gradient_communicates else None
        _, gradients, variables = halves.run_gradient_half(
            arrays, batch, due, 0, callback
        )
        arrays = arrays._replace(variables=variables)
        halves.start_update_half(arrays, gradients, due, 0).finish(record)
        return batches

    def _find_due(self, step: int, group: Group) -> DueExchanges:
        # Use the group's plan, since fewer members have a shorter gossip cycle.
        return find_due_exchanges(self.get_group_plan(group), step)

    def start_exchanges(self, state: State, step: int) -> State:
        """Initializes the state of exchanges whose schedule phase starts at `step`."""
        starting = find_starting_exchanges(self._plan, step)
        if not starting:
            return state
        arrays = self.program.executables.start_agreements(state.arrays, starting)
        return State(state.step, *arrays, state.average)

    def _start_gradients(
        self, state: State, batch: Batch, rank: int, due: DueExchanges
    ) -> PendingStep:
        """Runs the gradient half, unless it has to wait until the group is known."""
        batch = dict(self.program.shard(batch))
        # Too many steps in flight deadlock XLA on CPUs; see `Program`.
        jax.block_until_ready(state.params)
        if self._gradient_needs_group:
            return PendingStep(state, batch, rank, gradients=None)
        gradients = self.halves.run_gradient_half(state.arrays, batch, due, rank)
        return PendingStep(state, batch, rank, gradients)

    def _run_remaining_halves(
        self,
        pending: PendingStep,
        due: DueExchanges,
        group: Group,
        communicate: CommunicateFn | None,
    ) -> tuple[StateArrays, Metrics]:
        """Runs the gradient half if it is still outstanding, then the update half."""
        _, metrics, call = self._start_update(pending, due, group, communicate)
        arrays, norms = call.finish(communicate)
        # Between steps, the state always has the shapes of the full group.
        if group != self.full_group:
            group_rank = group.index(pending.rank)
            arrays = self._fold_residuals(
                arrays, self.full_group, group_rank, len(group)
            )
        return arrays, metrics | norms

    def _start_update(
        self,
        pending: PendingStep,
        due: DueExchanges,
        group: Group,
        communicate: CommunicateFn | None,
    ) -> StartedUpdate:
        if pending.update is not None and pending.update.group == group:
            return pending.update
        arrays = pending.state.arrays
        halves = self._get_group_step(group).halves
        group_rank = group.index(pending.rank)
        if group != self.full_group:
            arrays = self._fold_residuals(arrays, group, pending.rank, len(group))

        gradient_result = pending.gradients
        if gradient_result is None:
            callback = None
            if communicate is not None and self._gradient_communicates:
                callback = partial(_communicate_midstep, communicate)
            gradient_result = halves.run_gradient_half(
                arrays, pending.batch, due, group_rank, callback
            )
        metrics, gradients, variables = gradient_result
        arrays = arrays._replace(variables=variables)
        call = halves.start_update_half(arrays, gradients, due, group_rank)
        return StartedUpdate(group, metrics, call)

    def _get_group_step(self, group: Group) -> _GroupStep:
        """Returns the step specialized to `group`, planning it on first use."""
        if group == self.full_group:
            return _GroupStep(self.halves, self.program.executables.arrays.mixers)
        program, exchanges = self.program, self.context.exchanges
        # Groups of equal size share a step, unless the mean weights ranks unequally.
        key = group if any(bound.wire.weights for bound in exchanges) else len(group)
        if key not in self._group_steps:
            scheme = resize_members(program.scheme, len(group))
            task = program.task
            if task.site_examples:
                examples = tuple(task.site_examples[rank] for rank in group)
                task = task._replace(site_examples=examples)
            batch = resize_batch(self._batch_shapes, self._axis.size, len(group))
            plan = plan_scheme(scheme, task, batch)
            halves = StepHalves(plan, task, program.mesh)
            shapes = Lowering(halves.context).abstract_state()
            specs = halves.context.specs.state
            mixers = add_shardings(shapes.mixers, specs.mixers, program.mesh)
            self._group_steps[key] = _GroupStep(halves, mixers)
        return self._group_steps[key]

    def _fold_residuals(
        self, arrays: StateArrays, new_group: Group, chunk_index: int, group_size: int
    ) -> StateArrays:
        """Gives the outermost axis' mixers the state shapes that `new_group` needs."""
        shapes = self._get_group_step(new_group).mixer_shapes
        mixers = fold_axis_residuals(
            arrays.mixers, shapes, self._axis.name, chunk_index, group_size
        )
        return arrays._replace(mixers=mixers)


def _communicate_midstep(
    communicate: CommunicateFn, is_last: bool, contributions: Sequence[Contribution]
) -> Sequence[Array]:
    """Communicates for the gradient half, which never sends a step's last batch."""
    return communicate(False, contributions)
