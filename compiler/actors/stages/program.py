"""Holds a pipeline stage's compiled functions, which each step calls in this order:

    split_batch     places the batch, and cuts it into microbatches
    forward         for each microbatch, when the previous stage's message is there
    backward        for each microbatch, when the next stage's answer is there
    reduce          averages the gradient over the replicas, and measures its norm
    start_update    clips by the norm of all stages, and runs the optimizer and any
                    exchange of parameters that has no delay
    average         runs an exchange with a delay, while the next steps compute
    receive         enters its mean into the state, in one of those steps

As for any island, collectives over the outermost axis go through the host. That axis
holds the replicas of this same stage. `groups.py` makes these calls if some are
missing.
"""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import jax
import numpy as np

from diamond.compiler.actors.collectives import Contribution, loop_back
from diamond.compiler.actors.island import Group, Island
from diamond.compiler.actors.split_jaxpr import CommunicateFn, SplitJaxpr, StartedCall
from diamond.compiler.actors.stages.cut import StagePart
from diamond.compiler.actors.stages.delayed import (
    ExchangeStates,
    ExchangeValues,
    select_sending,
)
from diamond.compiler.actors.stages.kept_inputs import HostMemory
from diamond.compiler.actors.stages.passes import StagePasses, Sums
from diamond.compiler.actors.stages.products import limit_room
from diamond.compiler.actors.stages.update import (
    DeviceFunction,
    make_arrival,
    make_mean,
    make_reduce,
    make_update,
    split_state,
)
from diamond.compiler.actors.subprogram_turns import locate_layers
from diamond.compiler.backend.collector import pause_collector
from diamond.compiler.backend.compat import get_compiler_options
from diamond.compiler.kernels.compiling import compile_on_call
from diamond.compiler.passes.run_passes import WholeModel
from diamond.compiler.passes.trace_task import list_tensors, plan_scheme
from diamond.compiler.plan import Plan, TensorSpec
from diamond.compiler.plan.plan import (
    DueExchanges,
    find_due_exchanges,
    list_step_variants,
)
from diamond.compiler.program.footprints import count_shard_bytes
from diamond.compiler.program.kernel_choices import warn_of_slow_kernel
from diamond.compiler.step.member_step import select_exchanges
from diamond.compiler.step.state import State, StateArrays
from diamond.compiler.step.task import (
    KEEPS_PART,
    Batch,
    BatchShapes,
    Params,
    Task,
    declare_shapes,
    resize_batch,
)
from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.queries.hosted import HostedPipeline
from diamond.dsl.vocabulary.queries.members import resize_members


class StagePlan(NamedTuple):
    """One stage, described as a model that trains without a pipeline.

    Attributes:
        scheme: The pipeline's microbatches are its `accumulate`. It has no `clip`,
            since that needs the gradients of all stages.
        task: Initializes, loads and updates the stage's parameters. Its losses still
            need the whole model's.
        plan: The sharding of those parameters, and their exchanges.
    """

    scheme: Scheme
    task: Task
    plan: Plan


def make_stage_scheme(hosted: HostedPipeline) -> Scheme:
    """Returns `StagePlan.scheme`, which is the same for all stages."""
    scheme = hosted.join_stages()
    num_microbatches = scheme.train.accumulate * hosted.pipeline.microbatches
    train = replace(scheme.train, accumulate=num_microbatches, clip=None)
    return replace(scheme, train=train)


def plan_stage(
    hosted: HostedPipeline,
    task: Task,
    batch_shapes: BatchShapes,
    part: StagePart,
    tensors: Sequence[TensorSpec] = (),
) -> StagePlan:
    """Plans one stage of the whole model `task`, without using any device.

    A caller that plans many stages may pass `list_tensors(task)` as `tensors`.
    """
    scheme = make_stage_scheme(hosted)

    def init(key: jax.Array) -> Params:
        # What only other stages hold is dead code here, and is never allocated.
        with KEEPS_PART(True):
            return part.select(task.init(key))

    declare_shapes(init, part.select(task.abstract_params()))
    own = task._replace(init=init, dims=part.select(task.dims))
    part_of = WholeModel(tensors or list_tensors(task), part.borrowed)
    plan = plan_scheme(scheme, own, batch_shapes, part_of=part_of)
    return StagePlan(scheme, own, plan)


class StageProgram:
    """Compiles a stage on first use. It holds no training state.

    Args:
        hosted: The pipeline.
        task: The whole model, without a pipeline.
        batch_shapes: The shapes of a global batch, across all replicas.
        part: What the stage computes and holds.
        devices: The stage's devices.

    Attributes:
        island: Initializes and describes the stage's state.
        passes: The uncompiled passes.
        measure: `StagePasses.measure`, compiled.
        host_memory: Holds any kept inputs between the passes.
    """

    def __init__(
        self,
        hosted: HostedPipeline,
        task: Task,
        batch_shapes: BatchShapes,
        part: StagePart,
        devices: Sequence[jax.Device],
    ) -> None:
        self.part, self._clip = part, hosted.scheme.train.clip
        stage = plan_stage(hosted, task, batch_shapes, part)
        self.island = Island(*stage, batch_shapes, devices, is_stage=True)
        context = self._context = self.island.context
        part = part._replace(room=limit_room(part.room, context.mesh.local_devices))
        passes = self.passes = StagePasses(context, task, hosted, part)
        jit = partial(jax.jit, compiler_options=get_compiler_options(context.mesh))
        self.make_sums = jit(passes.make_sums)
        self.measure = jit(passes.measure)
        self._forward = compile_on_call(jax.jit(passes.forward), context.mesh)
        backward = jax.jit(passes.backward, donate_argnums=0)
        self._backward = compile_on_call(backward, context.mesh)
        self.host_memory = HostMemory()
        self._split: dict[Any, SplitJaxpr] = {}
        self._arguments = hosted, task, batch_shapes, devices
        self._smaller: dict[Any, StageProgram] = {}

    def resize(self, group: Group) -> StageProgram:
        """Returns the program of this stage if only the replicas of `group` train."""
        hosted, task, shapes, devices = self._arguments
        if group == self.island.full_group:
            return self
        # Groups of equal size share a program, unless their data weights the mean.
        examples = tuple(
            x for rank, x in enumerate(task.site_examples) if rank in group
        )
        if (key := (len(group), examples)) not in self._smaller:
            shapes = resize_batch(shapes, hosted.num_replicas, len(group))
            scheme = resize_members(hosted.scheme, len(group))
            hosted = hosted._replace(scheme=scheme, axes=scheme.mesh[:2])
            task = task._replace(site_examples=examples)
            self._smaller[key] = StageProgram(hosted, task, shapes, self.part, devices)
        return self._smaller[key]

    def split_batch(self, batch: Any, rank: int, communicate: CommunicateFn) -> Batch:
        """Returns a step's microbatches.

        Args:
            batch: The replica's shard of the global batch, on the host.
            rank: The index of the replica.
            communicate: Performs any collectives with the other replicas.
        """
        arrays = dict(self.island.program.shard(batch))
        return self._split_batch(arrays, rank, communicate)

    def forward(self, *arguments: Any) -> Any:
        """Runs `StagePasses.forward`, and moves any kept inputs to the host."""
        sent, kept = self._forward(*arguments)
        if not self.passes.keeps_inputs:
            return sent, kept
        # The copy must have ended before the next pass asks for the device's memory.
        return sent, self.host_memory.store(kept)

    def backward(self, *arguments: Any) -> Any:
        """Fetches any kept inputs for `StagePasses.backward`. It donates the sums."""
        *others, kept, gradients = arguments
        kept = self.host_memory.fetch(kept) if self.passes.keeps_inputs else kept
        return self._backward(*others, kept, gradients)

    def reduce(
        self,
        state: State,
        sums: Sums,
        rank: int,
        communicate: CommunicateFn,
        due: DueExchanges | None = None,
    ) -> tuple[State, list[Any], jax.Array]:
        """Returns the state, the step's gradients, and their squared norm by device.

        It donates the sums. `due` overrides the exchanges that the step calls for.
        """
        context, args = self._context, (sums.gradients, state.arrays)
        due = find_due_exchanges(context.plan, int(state.step)) if due is None else due
        active = select_exchanges(context.select_due(due), "gradients")
        key = "reduce", *((bound.exchange.name, x) for bound, x in active)
        function = make_reduce(context, self.passes, due)
        split = self._get_split(key, function, args, donates=True)
        call = split.start(args, rank)
        changed, gradients, square = finish_call(call, communicate)
        return changed.put_into(state), gradients, square

    def start_update(
        self,
        state: State,
        gradients: list[Any],
        square: Any,
        rank: int,
        due: DueExchanges | None = None,
    ) -> StartedCall:
        """Begins to apply the gradients.

        The outputs are the state's new arrays, and the other results of `make_update`.
        `square` is the sum of all stages' squared norms. The call donates the state,
        unless it waits for an exchange that a `quorum` may repeat. If the optimizer's
        state is in host memory, no call that waits for an exchange donates it.
        """
        context, frozen = self._context, self._context.frozen
        due = find_due_exchanges(context.plan, int(state.step)) if due is None else due
        arrays, base, unchanged = split_state(context, due, state.arrays)
        args = arrays, base, unchanged, gradients, square
        function = make_update(context, self._clip, due)
        layers = locate_layers(context, arrays)
        in_place = not (context.plan.axes[0].has_quorum or layers)
        split = self._get_split(
            due, function, args, donates=True, in_place=in_place, layers=layers
        )

        def join(new: StateArrays, *others: Any) -> Any:
            return frozen.join_state(unchanged.put_into(new), base), *others

        return split.start(args, rank).map(join)

    def average(
        self,
        states: ExchangeStates,
        sent: ExchangeValues,
        rank: int,
        communicate: CommunicateFn,
        due: DueExchanges,
    ) -> tuple[ExchangeValues, ExchangeStates]:
        """Runs `make_mean`, and returns the means and `states` with the new mixers."""
        function, args = make_mean(self._context, due), (states, sent)
        split = self._get_split(("mean", due), function, args)
        means, mixers = finish_call(split.start(args, rank), communicate)
        return means, states._replace(mixers=states.mixers | mixers)

    def receive(
        self, sent: ExchangeValues, means: ExchangeValues, states: ExchangeStates
    ) -> ExchangeStates:
        """Returns what an exchange has changed, given the results of `average`.

        It donates the states of the rules that have sent.
        """
        rules = {}
        for bound in self._context.exchanges:
            if (name := bound.exchange.name) in sent:
                function = make_arrival(self._context, bound)
                args = states.rules[bound.rule_key], sent[name], means[name]
                split = self._get_split(("arrival", name), function, args, donates=True)
                rules[bound.rule_key] = split(args, 0, None)
        return states._replace(rules=rules)

    @pause_collector()
    def compile_passes(self, batch: Any) -> int:
        """Compiles both passes without a state, and returns what a microbatch keeps.

        That is in bytes for each device. On a GPU, XLA chooses kernels by timing them
        on arrays of its own, for which the weights may leave no room later.
        """
        communicate = partial(loop_back, len(self.island.full_group))
        batches = self.split_batch(batch, 0, communicate)
        inputs, answer = self._make_blank_messages(batches)
        state = self.island.program.abstract_state
        model = (state.params, state.variables)
        index = np.int32(0)
        kept = []
        if not self.part.is_last:
            _, kept = self._forward.compile(model, batches, index, inputs).out_info
        sums = self.make_sums()
        self._backward.compile(sums, model, batches, index, inputs, kept, answer)
        return count_shard_bytes(kept)

    def warm_up(self, state: State, batch: Any, num_waiting: int = 1) -> None:
        """Compiles all that training needs, by running it alone. Donates `state`.

        `num_waiting` microbatches go forward before the first goes backward. With 0,
        the passes are compiled without being run.
        """
        communicate = partial(loop_back, len(self.island.full_group))
        state = self.island.start_exchanges(state, int(state.step))
        if num_waiting:
            self._run_blank_passes(state, batch, num_waiting)
        else:
            self.compile_passes(batch)
        for due in list_step_variants(self._context.plan):
            state, gradients, square = self.reduce(
                state, self.make_sums(), 0, communicate, due
            )
            call = self.start_update(state, gradients, np.asarray(square), 0, due)
            arrays, _, sent = finish_call(call, communicate)
            if sent:
                states = select_sending(self._context, due, arrays)
                results = self.average(states, sent, 0, communicate, due)
                arrays = self.receive(sent, *results).put_into(arrays)
                del states, results
            state = state._replace(**arrays._asdict())
            del call, gradients, arrays, sent  # The next turn needs their memory.
            jax.block_until_ready(state.params)

    def _run_blank_passes(self, state: State, batch: Any, num_waiting: int) -> None:
        communicate = partial(loop_back, len(self.island.full_group))
        batches = self.split_batch(batch, 0, communicate)
        where = (state.params, state.variables), batches, np.int32(0)
        inputs, answer = self._make_blank_messages(batches)
        sums = self.make_sums()
        waiting = [
            jax.block_until_ready(self.forward(*where, inputs))[1]
            for _ in range(0 if self.part.is_last else num_waiting)
        ]
        kept = self.host_memory.fetch(waiting[0]) if waiting else []
        arguments = sums, *where, inputs, kept, answer
        if self.island.program.executables.platform != "cpu":
            traced = jax.jit(self.passes.backward).trace(*arguments)
            warn_of_slow_kernel(traced.jaxpr.jaxpr)
        jax.block_until_ready(self.backward(*arguments))

    def trace_collectives(
        self, due: DueExchanges
    ) -> list[tuple[bool, Sequence[Contribution]]]:
        """Returns the arguments of each call of `communicate` in a step.

        Nothing is compiled, and the operands are zeros that take no memory.
        """
        calls: list[tuple[bool, Sequence[Contribution]]] = []

        def record(is_last: bool, contributions: Sequence[Contribution]) -> list[Any]:
            calls.append((is_last, contributions))
            return []

        # A pipeline without replicas has nobody to exchange with.
        if len(self.island.full_group) > 1:
            own, sums = self.island.program, jax.eval_shape(self.passes.make_sums)
            self._split_batch(dict(own.executables.batch), 0, record)
            state = own.abstract_state
            state, gradients, square = self.reduce(state, sums, 0, record, due)
            call = self.start_update(state, gradients, square, 0, due)
            if sent := finish_call(call, record)[2]:
                states = select_sending(self._context, due, state.arrays)
                self.average(states, sent, 0, record, due)
        return calls

    def _make_blank_messages(self, batches: Batch) -> tuple[Any, Any]:
        """Returns zeros for the messages from the previous and the next stage."""
        shapes = self.passes.trace_ends(batches)
        zeros = jax.tree.map(lambda x: np.zeros(x.shape, x.dtype), shapes)
        (inputs, _), (_, answer) = zeros
        return inputs, answer

    def _split_batch(
        self, arrays: dict[str, Any], rank: int, communicate: CommunicateFn
    ) -> Batch:
        """Returns the microbatches of a batch that is on the stage's devices."""
        specs = self._context.specs
        function = DeviceFunction(
            self.passes.split_batch, (specs.for_batch(arrays),), specs.per_device
        )
        split = self._get_split("batch", function, (arrays,))
        batches: Batch = finish_call(split.start((arrays,), rank), communicate)
        return batches

    def _get_split(
        self,
        key: Any,
        function: DeviceFunction,
        args: tuple[Any, ...],
        *,
        donates: bool = False,
        in_place: bool = False,
        layers: dict[str, list[int]] | None = None,
    ) -> SplitJaxpr:
        """Returns a function, cut at its collectives, that may donate `args[0]`."""
        if key not in self._split:
            body, in_specs, out_specs = function
            num_donated = len(jax.tree.leaves(args[0])) if donates else 0
            self._split[key] = self.island.halves.split_at_collectives(
                body, args, in_specs, out_specs, num_donated, layers, in_place=in_place
            )
        return self._split[key]


def finish_call(call: StartedCall, communicate: CommunicateFn) -> Any:
    """Returns the outputs of a call, and communicates only if it has collectives."""
    return call.finish(communicate if call.num_batches else None)
