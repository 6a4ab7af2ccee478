"""The program of one member, whose exchanges over the outermost axis leave the mesh.

It has a mesh of its own: the plan's, with one place along the outermost axis. Its state
is its share of the state over all devices, with the same names and dims.

A meeting of m of the N members is the step of the same scheme with m members. Only one
part of the state depends on their number: where each member averages one chunk of a
vector, it has a residual s of that chunk beside the residual e of what it sends. Before
and after such a meeting

    e[chunk] <- e[chunk] + m s        s <- 0

by which the next mean gets what it is owed.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import jax
import numpy as np

from diamond.compiler.compat import make_mesh
from diamond.compiler.exchange.payloads.compressed_mean import FeedbackState
from diamond.compiler.islands.collectives import (
    Array,
    Contribution,
    evaluate_collective,
)
from diamond.compiler.islands.split_jaxpr import CommunicateFn
from diamond.compiler.islands.step_halves import StepHalves
from diamond.compiler.passes.trace_task import plan_scheme
from diamond.compiler.plan import Plan
from diamond.compiler.plan.plan import (
    DueExchanges,
    distinct_due_exchanges,
    due_exchanges,
    find_starting_exchanges,
)
from diamond.compiler.program.executables import Executables, add_shardings
from diamond.compiler.program.program import Program
from diamond.compiler.step.clip_and_accumulate import Gradients
from diamond.compiler.step.lower import lower
from diamond.compiler.step.state import State, StateArrays
from diamond.compiler.step.task import BatchShapes, Metrics, Task
from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.members import resize_members

Batch = Mapping[str, Any]
Group = tuple[int, ...]  # places along the outermost axis, in order


def needs_sync(plan: Plan, due: DueExchanges) -> bool:
    """Whether anything crosses the outermost axis in a step with some exchanges."""
    axis = plan.axes[0].name
    # Batch statistics and the weight of a loss cross a tight axis within the gradient.
    if any(axis in traffic.axes for traffic in plan.traffic):
        return True
    names = {each.name for each in plan.exchanges if each.agreement.axis == axis}
    return any(name in names and pattern >= 0 for name, pattern in due)


class PendingStep(NamedTuple):
    """A step as far as a member can take it without knowing whom it meets.

    Attributes:
        state: The state before it.
        batch: The member's examples, on its devices.
        rank: The member's place along the outermost axis.
        gradients: None if they depend on the group.
    """

    state: State
    batch: Batch
    rank: int
    gradients: Gradients | None


class Island:
    """The compiled steps of a member. It has no state, and can take any place.

    Args:
        scheme: The scheme of all members.
        task: What is trained.
        plan: Its plan.
        batch_shapes: Shapes of a global batch of all members.
        devices: The member's.

    Attributes:
        program: Initializes and evaluates the member's state.
        everybody: The group of all places.
    """

    def __init__(
        self,
        scheme: Scheme,
        task: Task,
        plan: Plan,
        batch_shapes: BatchShapes,
        devices: Sequence[jax.Device],
    ) -> None:
        self._axis, *inner = plan.axes
        self._plan, self._batch_shapes = plan, batch_shapes
        self.full_group: Group = tuple(range(self._axis.size))
        sizes = (1, *(axis.size for axis in inner))
        names = tuple(axis.name for axis in plan.axes)
        mesh = make_mesh(sizes, names, list(devices)[: math.prod(sizes)])
        executables = Executables(plan, task, mesh, self._share_batch(1))
        own = replace(
            plan,
            axes=(replace(self._axis, size=1), *inner),
            batch=plan.batch // self._axis.size,
        )
        self.program = Program(scheme, task, own, mesh, executables)
        self._pieces = StepHalves(plan, task, mesh)
        self._smaller: dict[Any, tuple[StepHalves, Any]] = {}
        self._always_meets = needs_sync(plan, frozenset())
        # On a tight axis dropout goes by rank, as do the delays of inner axes.
        has_ranks = task.variables is not None and not self._axis.is_loose
        self._needs_group = self._always_meets or has_ranks or bool(self._pieces.views)

    def begin_step(self, state: State, batch: Batch, rank: int) -> PendingStep:
        """Takes the part of a step that is the same in every group; donates the state.

        Args:
            state: The member's.
            batch: Its share of a batch.
            rank: Its place.
        """
        state = self._start_agreements(state, int(state.step))
        return self._begin(
            state, batch, rank, due_exchanges(self._plan, int(state.step))
        )

    def postpone_step(self, pending: PendingStep, step: int) -> PendingStep:
        """Makes the step of a member that is late into a later one of the others."""
        state, start = pending.state, int(pending.state.step)
        for skipped in range(start + 1, step + 1):
            state = self._start_agreements(state, skipped)
        # Random codecs draw by their count of uses: `randomk` needs the same at all.
        mixers = dict(state.mixers)
        for bound in self._pieces.context.exchanges:
            if num := bound.exchange.num_due(step) - bound.exchange.num_due(start):
                mixers[bound.mixer_key] = _add_uses(mixers[bound.mixer_key], num)
        state = state._replace(step=np.asarray(step, np.int32), mixers=mixers)
        return pending._replace(state=state)

    def finish_step(
        self,
        pending: PendingStep,
        group: Group = (),
        exchange: CommunicateFn | None = None,
    ) -> tuple[State, Metrics]:
        """Returns the state after a step, and its losses, as `Program.step` does.

        Args:
            pending: The step. If `exchange` raises, it can be finished again.
            group: The places that meet, if the step has a meeting.
            exchange: Sends the member's parts of collectives, and returns what it gets.
        """
        state, step = pending.state, int(pending.state.step)
        if not needs_sync(self._plan, due_exchanges(self._plan, step)):
            group = self.full_group
        # By the group's own plan: fewer members have a shorter cycle of partners.
        due = due_exchanges(self._find_plan(group), step)
        arrays, metrics = self._finish(pending, due, group, exchange)
        mean, average = state.average, self.program.executables.average
        if average is not None:
            mean = average.update(mean, arrays.params, step + 1)
        return State(np.asarray(step + 1, np.int32), *arrays, mean), metrics

    def warm_up(self, batch: Batch, groups: Sequence[Group]) -> None:
        """Compiles all steps for some groups, by meeting copies of oneself."""
        state = self.program.init(jax.random.key(0))
        for group in groups:

            def echo(
                _: bool, parts: Sequence[Contribution], g: Group = group
            ) -> list[Array]:
                return [evaluate_collective([part] * len(g))[0] for part in parts]

            for due in distinct_due_exchanges(self._find_plan(group)):
                pending = self._begin(state, batch, group[0], due)
                arrays, _ = self._finish(pending, due, group, echo)
                state = State(state.step, *arrays, state.average)

    def _find_plan(self, group: Group) -> Plan:
        if group == self.full_group:
            return self._plan
        return self._build_smaller(group)[0].context.plan

    def _start_agreements(self, state: State, step: int) -> State:
        begun = find_starting_exchanges(self._plan, step)
        if not begun:
            return state
        arrays = self.program.executables.start_agreements(
            StateArrays(*state[1:-1]), begun
        )
        return State(state.step, *arrays, state.average)

    def _begin(
        self, state: State, batch: Batch, rank: int, due: DueExchanges
    ) -> PendingStep:
        batch, gradients = dict(self.program.shard(batch)), None
        # Too many steps in flight deadlock XLA on CPUs; see `Program`.
        jax.block_until_ready(state.params)
        if not self._needs_group:
            differentiate = self._pieces.differentiate(due)
            gradients = differentiate(rank, None, StateArrays(*state[1:-1]), batch)
        return PendingStep(state, batch, rank, gradients)

    def _finish(
        self,
        pending: PendingStep,
        due: DueExchanges,
        group: Group,
        exchange: CommunicateFn | None,
    ) -> tuple[StateArrays, Metrics]:
        meets = needs_sync(self._plan, due)
        group = group if meets else self.full_group
        arrays, pieces = StateArrays(*pending.state[1:-1]), self._pieces
        group_rank, size = group.index(pending.rank), len(group)
        if group != self.full_group:
            pieces, shapes = self._build_smaller(group)
            arrays = self._fold_residuals(arrays, shapes, pending.rank, size)
        # What crosses within the gradient is never the last of a step.
        early: CommunicateFn | None = None
        if exchange is not None and self._always_meets:
            early = lambda is_last, parts: exchange(False, parts)  # noqa: E731
        metrics, gradients, variables = pending.gradients or pieces.differentiate(due)(
            group_rank, early, arrays, pending.batch
        )
        arrays = arrays._replace(variables=variables)
        arrays = pieces.update(due)(
            group_rank, exchange if meets else None, arrays, gradients
        )
        if group != self.full_group:
            shapes = self.program.executables.arrays.mixers
            arrays = self._fold_residuals(arrays, shapes, group_rank, size)
        return arrays, metrics

    def _build_smaller(self, group: Group) -> tuple[StepHalves, Any]:
        """Returns the steps of a smaller group, and the shapes of its mixers' state."""
        program, exchanges = self.program, self._pieces.context.exchanges
        # Only its size matters, unless places have weights.
        key = group if any(bound.wire.weights for bound in exchanges) else len(group)
        if key not in self._smaller:
            scheme, task = resize_members(program.scheme, len(group)), program.task
            if examples := task.site_examples:
                task = task._replace(site_examples=tuple(examples[p] for p in group))
            plan = plan_scheme(scheme, task, self._share_batch(len(group)))
            pieces = StepHalves(plan, task, program.mesh)
            shapes, specs = lower(pieces.context).shapes(), pieces.context.specs.state
            mixers = add_shardings(shapes.mixers, specs.mixers, program.mesh)
            self._smaller[key] = pieces, mixers
        return self._smaller[key]

    def _share_batch(self, num_members: int) -> BatchShapes:
        """Returns the shapes of the examples of some members."""
        return {
            name: jax.ShapeDtypeStruct(
                (shape.shape[0] // self._axis.size * num_members, *shape.shape[1:]),
                shape.dtype,
            )
            for name, shape in self._batch_shapes.items()
        }

    def _fold_residuals(
        self, arrays: StateArrays, shapes: Any, chunk: int, size: int
    ) -> StateArrays:
        """Adds s to its chunk of e, and gives both the shapes of another group."""

        def fold(state: Any, like: Any) -> Any:
            if not isinstance(state, FeedbackState) or state.worker is None:
                return state
            # The vector is padded to whole chunks, so its length changes, too.
            old, new = state.worker.shape[-1], like.worker.shape[-1]
            worker = np.zeros(
                (*like.worker.shape[:-1], max(old, new)), like.worker.dtype
            )
            worker[..., :old] = state.worker
            if state.server is not None:
                start, stop = (n * state.server.shape[-1] for n in (chunk, chunk + 1))
                worker[..., start:stop] += size * np.asarray(state.server)
            server = None
            if like.server is not None:
                server = np.zeros(like.server.shape, like.server.dtype)
            placed = jax.device_put((worker[..., :new], server), like.worker.sharding)
            return state._replace(worker=placed[0], server=placed[1])

        folded = {
            key: jax.tree.map(
                fold, state, shapes[key], is_leaf=lambda n: isinstance(n, FeedbackState)
            )
            for key, state in arrays.mixers.items()
            if key.startswith(f"{self._axis.name}.")
        }
        return arrays._replace(mixers=arrays.mixers | folded)


def _add_uses(state: Any, num: int) -> Any:
    """Returns the state of a mixer that has counted some more exchanges."""
    return jax.tree.map_with_path(
        lambda path, leaf: leaf + num if str(path[-1]) == ".uses" else leaf, state
    )
