"""Traces the programs of each stage from shapes alone, for their work and their memory.

A stage always holds its state and the sums of its gradients. Beside those, each of its
programs allocates temporaries, which are estimated from the program's trace, or taken
from XLA's compiler. An evaluation has no sums, but may hold the mean of the replicas'
trained parameters in their place.

A stage that keeps its products is counted with as many microbatches as may be under
way, so the peak does not depend on the links. `timing.py` turns the work into times.
"""

from collections import Counter
from collections.abc import Callable, Hashable, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import jax
from jax.sharding import AbstractDevice, PartitionSpec

from diamond.compiler.actors.stages.cut import StagePart, find_holders
from diamond.compiler.actors.stages.delayed import (
    can_defer,
    count_bytes_in_flight,
    select_deferred,
    select_sending,
)
from diamond.compiler.actors.stages.passes import StagePasses, find_codec
from diamond.compiler.actors.stages.program import StagePlan, plan_stage
from diamond.compiler.actors.stages.traffic import (
    count_shared_bytes,
    trace_microbatches,
)
from diamond.compiler.actors.stages.update import (
    make_arrival,
    make_mean,
    make_reduce,
    make_update,
    split_state,
)
from diamond.compiler.backend.collector import pause_collector
from diamond.compiler.backend.compat import (
    compile_traced,
    dce_jaxpr,
    make_abstract_mesh,
    make_mesh,
)
from diamond.compiler.passes.count_collectives import count_traffic
from diamond.compiler.passes.count_memory import count_bytes
from diamond.compiler.passes.route_exchanges import to_shapes
from diamond.compiler.plan import Plan, StrategyTraffic, Work
from diamond.compiler.plan.plan import DueExchanges, list_step_variants
from diamond.compiler.program import peak_memory
from diamond.compiler.program.batches import count_examples
from diamond.compiler.program.estimation.count_work import count_work
from diamond.compiler.program.estimation.liveness import estimate_peak_bytes
from diamond.compiler.program.executables import add_shardings
from diamond.compiler.program.footprints import count_shard_bytes
from diamond.compiler.step.context import StepContext, make_context
from diamond.compiler.step.lower import Lowering
from diamond.compiler.step.offload.layers import IN_UPDATE
from diamond.compiler.step.task import BatchShapes, Task, make_zeros, resize_batch
from diamond.dsl.vocabulary import Rotated
from diamond.dsl.vocabulary.queries.hosted import HostedPipeline
from diamond.dsl.vocabulary.queries.stages import find_listed_bits


class StageEstimate(NamedTuple):
    """What is known of a stage before its devices and links are.

    Attributes:
        part: What the stage computes and holds.
        plan: The sharding of its parameters, their exchanges, and its state's memory.
        programs: For `forward`, `backward` and `update`, the work of one call, and its
            collectives within the stage. The last stage has no `forward`.
        temporaries: The bytes that each program allocates on a device, and those of
            `evaluate`. If they are compiled, `reduce` and `update` have an entry each.
            A deferred exchange adds those of `mean` and `arrival`.
        sums: The bytes of the sums of the gradients on a device.
        activations: The shapes of a microbatch's message to the next stage.
        gradients: The shapes of its answer to the previous stage.
        shared: The bytes that it sends in a step for parameters that others train too.
        start: The peak of its initialization, or 0 unless that has been compiled.
        kept: The bytes of the blocks' inputs that a device leaves on the host between
            the passes of one microbatch. The temporaries of both passes include them.
        products: The bytes that stay on the device instead, if it keeps its products.
            The temporaries of both passes include those of all microbatches under way.
        held_out: The bytes that it gets for each example of an evaluation.
    """

    part: StagePart
    plan: Plan
    programs: dict[str, tuple[Work, tuple[StrategyTraffic, ...]]]
    temporaries: dict[str, int]
    sums: int
    activations: list[Any]
    gradients: list[Any]
    shared: int = 0
    start: int = 0
    kept: int = 0
    products: int = 0
    held_out: float = 0.0

    def plan_program(self, name: str) -> Plan:
        """Returns a plan for the cost model, whose step is one call of a program."""
        work, traffic = self.programs[name]
        return replace(self.plan, work=work, traffic=traffic)

    @property
    def peak_bytes(self) -> int:
        """The most memory that one of the stage's devices needs."""
        plan = self.plan
        state = peak_memory.count_state_bytes(plan)
        outer = plan.axes[0]
        far = [x for x in plan.exchanges if x.agreement.axis == outer.name]
        frozen = sum(t.nbytes for t in plan.local_tensors if not t.is_updated)
        copies = {"gradients": self.sums, "parameters": state - frozen}
        # An optimizer's state in host memory visits the device during the update.
        visiting = sum(item.bytes for item in plan.memory if item.name == IN_UPDATE)
        update = self.temporaries["update"] + visiting
        extra = largest = max(update, *self.temporaries.values())
        for exchange in far if outer.size > 1 else ():
            if can_defer(plan, exchange):  # It goes on beside the next steps' passes.
                extra = max(extra, largest + count_bytes_in_flight(plan, exchange))
            elif exchange.subject == "gradients" or outer.has_quorum or visiting:
                # The gradients' sums are kept until the other replicas have answered. A
                # quorum keeps the old state, to repeat an exchange after a loss, and so
                # does an update that takes the layers in turn.
                beside = largest if exchange.delay else update
                extra = max(extra, beside + copies[exchange.subject])
        return max(state + self.sums + extra, self.start)

    @property
    def state_bytes(self) -> int:
        """The part of that peak which smaller microbatches would not shrink."""
        return self.peak_bytes - max(self.temporaries.values())


def estimate_stages(
    hosted: HostedPipeline,
    task: Task,
    batch_shapes: BatchShapes,
    parts: Sequence[StagePart],
    device: AbstractDevice | None = None,
) -> list[StageEstimate]:
    """Returns the estimate of each stage of one pipeline, as `StageEstimator` does."""
    return StageEstimator(task, batch_shapes, device).estimate(hosted, parts)


class StageEstimator:
    """Estimates the stages of pipelines that differ at most in their cut and codec.

    Args:
        task: The whole model, without a pipeline.
        batch_shapes: The shapes of a global batch, across all replicas.
        device: The accelerator whose kernels are traced, or None for a CPU.
        counts_coding: Whether the temporaries include those of the exchanges.
        counts_memory: Whether to estimate any temporaries. The time needs none.
        devices: If given, the memory is compiled for these. They need not exist, and
            must suffice for one stage of every replica.
        updates: Collects a traced stage for each kind of update. Estimators may share
            it if their schemes differ only in microbatches and `remat`, on which no
            update depends.
    """

    def __init__(
        self,
        task: Task,
        batch_shapes: BatchShapes,
        device: AbstractDevice | None = None,
        *,
        counts_coding: bool = True,
        counts_memory: bool = True,
        devices: Sequence[jax.Device] = (),
        updates: dict[Hashable, StageEstimate] | None = None,
    ) -> None:
        if not devices:
            # Only the shapes count here, and a deep model's sampling is slow to trace.
            shapes = task.abstract_params()
            task = task._replace(init=jax.jit(lambda key: make_zeros(shapes)))
        self._task, self._batch_shapes = task, batch_shapes
        self._device, self._devices = device, devices
        self._counts_coding = counts_coding and counts_memory
        self._counts_memory = counts_memory
        self._plans: dict[Hashable, StagePlan] = {}
        self._estimates: dict[Hashable, StageEstimate] = {}
        self._updates = {} if updates is None else updates
        self._passes: dict[bool, StagePasses] = {}
        self._microbatches: Any = None
        self._cuts: dict[Hashable, Any] = {}

    @pause_collector()
    def estimate(
        self, hosted: HostedPipeline, parts: Sequence[StagePart]
    ) -> list[StageEstimate]:
        """Returns the estimate of each stage, given the result of `cut_model`."""
        return [self._estimate(hosted, parts, stage) for stage in range(len(parts))]

    def _estimate(
        self, hosted: HostedPipeline, parts: Sequence[StagePart], stage: int
    ) -> StageEstimate:
        part = parts[stage]
        if (key := (hosted.scheme.replicas, part)) not in self._plans:
            self._plans[key] = plan_stage(hosted, self._task, self._batch_shapes, part)
        _, own, plan = self._plans[key]
        # Stages in the middle share one trace if their blocks and cuts are alike.
        holders = find_holders(parts)
        tensors = Counter(
            (x.shape, x.needs_gradient, x.path in holders) for x in plan.tensors
        )
        # Under `remat`, a stage keeps no products, and so its room plays no part.
        room = part.room if plan.remat == "none" else 0
        place = part.is_first, part.is_last, room, part.form, part.kinds
        traced = hosted if self._devices else _even_out_bits(hosted)
        kind = traced.pipeline.compression, place, frozenset(tensors.items())
        if kind not in self._estimates:
            tracer = self._make_tracer(traced, part, own, plan)
            update = hosted.scheme.replicas, part.paths, part.borrowed
            estimate = tracer.estimate(
                is_on_cpu=self._device is None,
                counts_coding=self._counts_coding,
                counts_memory=self._counts_memory,
                like=self._updates.get(update),
            )
            self._updates[update] = estimate
            estimate = tracer.compile(estimate) if self._devices else estimate
            shared = count_shared_bytes(hosted, plan, tracer.passes, parts, stage)
            self._estimates[kind] = estimate._replace(shared=shared)
        # Stages that share a trace may still differ in the bits of their messages.
        (_, answer), (sent, _) = self._trace_ends(hosted, part)
        return self._estimates[kind]._replace(
            part=part,
            plan=plan,
            activations=_select_replica(hosted, sent),
            gradients=_select_replica(hosted, answer),
        )

    def _make_tracer(
        self, hosted: HostedPipeline, part: StagePart, own: Task, plan: Plan
    ) -> "_StageTracer":
        """Returns a stage's tracer, with what others have traced of the whole model."""
        mesh: Any = make_abstract_mesh(plan.mesh_shape, self._device)
        if self._devices:
            sizes = plan.axis_sizes
            mesh = make_mesh((*sizes.values(),), (*sizes,), list(self._devices))
        context, shapes = make_context(plan, own, mesh), self._batch_shapes
        passes = StagePasses(context, self._task, hosted, part)
        for other in self._passes.values():
            passes.adopt_traces(other)
        self._passes.setdefault(passes.keeps_inputs, passes)
        if self._microbatches is None:
            self._microbatches = trace_microbatches(context, passes, shapes, part)
        messages = self._microbatches, *self._trace_ends(hosted, part)
        return _StageTracer(context, passes, hosted, shapes, messages, part)

    def _trace_ends(self, hosted: HostedPipeline, part: StagePart) -> tuple[Any, Any]:
        """Like `StagePasses.trace_ends`, but traces each kind of cut only once."""
        passes = next(iter(self._passes.values()))  # Any stage knows all cuts.

        def trace_cut(cut: int, block: int) -> Any:
            codec = find_codec(hosted, cut)
            # Between equal blocks, all cuts have the same arrays.
            key = codec, block if part.form else None
            if key not in self._cuts:
                self._cuts[key] = passes.trace_cut(self._microbatches, block, codec)
            return self._cuts[key]

        blocks = part.blocks
        before = ([], []) if part.is_first else trace_cut(part.stage - 1, blocks.start)
        after = ([], []) if part.is_last else trace_cut(part.stage, blocks.stop)
        return before, after


def _even_out_bits(hosted: HostedPipeline) -> HostedPipeline:
    """Returns the pipeline whose trace stands for all choices of bits by cut.

    The bits hardly change the work of coding, and the planner tries many of them.
    """
    codec = hosted.pipeline.compression
    if isinstance(codec, Rotated) and (codec.gradient_bits or find_listed_bits(codec)):
        codec = replace(codec, bits=4, gradient_bits=4 if codec.gradient_bits else None)
    return hosted._replace(pipeline=replace(hosted.pipeline, compression=codec))


def _select_replica(hosted: HostedPipeline, message: list[Any]) -> list[Any]:
    """Returns one replica's part of a message on a mesh with the devices of all."""
    return [
        jax.ShapeDtypeStruct((x.shape[0] // hosted.num_replicas, *x.shape[1:]), x.dtype)
        for x in message
    ]


class _Call(NamedTuple):
    """A program of a stage, and the sharded shapes of its arguments."""

    function: Callable[..., Any]
    arguments: tuple[Any, ...]


class _StageTracer:
    """Calls the programs of one stage as `StageProgram` does, but on shapes.

    `messages` has the shapes of the microbatches, and the two results of `trace_ends`.
    """

    def __init__(
        self,
        context: StepContext,
        passes: StagePasses,
        hosted: HostedPipeline,
        batch_shapes: BatchShapes,
        messages: tuple[Any, Any, Any],
        part: StagePart,
    ) -> None:
        self._context, self._part = context, part
        self._clip = hosted.scheme.train.clip
        self.passes = passes
        specs, mesh = context.specs, context.mesh
        batches, *ends = messages
        (inputs, _), (_, answers) = add_shardings(ends, specs.metrics, mesh)
        batches, self._sums = add_shardings(
            (batches, jax.eval_shape(passes.make_sums)), specs.per_device, mesh
        )
        state = add_shardings(Lowering(context).abstract_state(), specs.state, mesh)
        index = add_shardings(jax.ShapeDtypeStruct((), "int32"), PartitionSpec(), mesh)
        where = (state.params, state.variables), batches, index, inputs
        self._passes, kept = {}, []
        if not part.is_last:
            self._passes["forward"] = forward = _Call(passes.forward, where)
            _, kept = jax.eval_shape(forward.function, *where)
        kept = add_shardings(kept, passes.kept_spec, mesh)
        arguments = self._sums, *where, kept, answers
        self._passes["backward"] = _Call(passes.backward, arguments)
        self._kept_bytes = count_shard_bytes(kept)
        # So much of what is kept lies on the device during a pass.
        self._held_bytes = self._kept_bytes
        if not passes.keeps_inputs:
            self._held_bytes *= passes.count_under_way(self._kept_bytes)
        # A mean is decoded between two passes, where only products stay on the device.
        self._product_bytes = 0 if passes.keeps_inputs else self._held_bytes
        self._state = state
        self._evaluation = self._plan_evaluation(batch_shapes)
        # The step with the most exchanges is taken to need the most memory.
        self._busiest = max(list_step_variants(context.plan), key=len)

    def estimate(
        self,
        is_on_cpu: bool,
        counts_coding: bool,
        *,
        counts_memory: bool = True,
        like: StageEstimate | None = None,
    ) -> StageEstimate:
        """Returns the stage's estimate, without its messages and `shared` bytes.

        `like` is a stage with the same update, which is then not traced again.
        """
        plan, programs, temporaries = self._context.plan, {}, {}
        calls = dict(self._passes)
        if like is None:
            calls["update"] = self._join_update(frozenset())
        else:
            programs["update"] = like.programs["update"]
            temporaries["update"] = like.temporaries["update"]
        # A single device has nobody to exchange with.
        is_alone = plan.num_devices == 1
        counts_coding &= not is_alone
        for name, call in calls.items():
            jaxpr = _trace(call)
            work = count_work(jaxpr, is_on_cpu=is_on_cpu)
            programs[name] = work, () if is_alone else count_traffic(plan, jaxpr)
            if name == "update" and counts_coding and self._busiest:
                jaxpr = _trace(self._join_update(self._busiest))
            kept = self._held_bytes if name in self._passes else 0
            peak = estimate_peak_bytes(jaxpr, []) if counts_memory else 0
            temporaries[name] = peak + kept
        for name, call in self._list_deferred().items() if counts_coding else ():
            kept = self._product_bytes if name == "mean" else 0
            temporaries[name] = estimate_peak_bytes(_trace(call), []) + kept
        if counts_memory:
            temporaries["evaluate"] = estimate_peak_bytes(_trace(self._evaluation), [])
        summed = self._context.frozen.drop_gradients(to_shapes(self.passes.summed))
        sums = count_bytes(summed)
        _, rows, inputs = self._evaluation.arguments
        held_out = count_bytes(inputs) / count_examples(rows)
        estimate = StageEstimate(
            part=self._part,
            plan=plan,
            programs=programs,
            temporaries=temporaries,
            sums=sums,
            activations=[],
            gradients=[],
            held_out=held_out,
        )
        if self.passes.keeps_inputs:
            return estimate._replace(kept=self._kept_bytes)
        return estimate._replace(products=self._kept_bytes)

    def compile(self, estimate: StageEstimate) -> StageEstimate:
        """Returns an estimate whose memory is that which XLA's compiler allocates."""
        context, temporaries = self._context, {}
        reduce, update = self._list_updates(self._busiest)
        calls = self._passes | {"reduce": reduce, "update": update}
        calls["evaluate"] = self._evaluation
        deferred = self._list_deferred()
        for name, (function, arguments) in (calls | deferred).items():
            donated = () if name in ("forward", "evaluate", "mean") else (0,)
            traced = jax.jit(function, donate_argnums=donated).trace(*arguments)
            compiled = compile_traced(traced, context.mesh)
            temporaries[name] = peak_memory.count_allocated_bytes(compiled, context)
        if deferred:  # `peak_bytes` already counts what is sent, and its mean.
            size = count_shard_bytes(deferred["mean"].arguments[1])
            temporaries["mean"] += self._product_bytes - size
            temporaries["update"] -= size
        temporaries["backward"] += self._held_bytes  # XLA counts them as arguments.
        if "forward" in temporaries:
            temporaries["forward"] += self._held_bytes - self._kept_bytes
        [start] = peak_memory.compile_start(context).values()
        return estimate._replace(temporaries=temporaries, start=start)

    def _plan_evaluation(self, batch_shapes: BatchShapes) -> _Call:
        """Returns the call for one microbatch of held-out examples."""
        context, passes = self._context, self.passes
        specs, mesh = context.specs, context.mesh
        params = add_shardings(context.trace_stored_params(), specs.one_replica, mesh)
        rows = dict(resize_batch(batch_shapes, context.plan.accumulate, 1))
        rows = add_shardings(rows, specs.for_evaluation(rows), mesh)
        start = self._part.blocks.start
        inputs = [] if self._part.is_first else passes.trace_held_out(rows, start)
        inputs = add_shardings(inputs, specs.metrics, mesh)
        return _Call(passes.measure, ((params, self._state.variables), rows, inputs))

    def _list_updates(self, due: DueExchanges) -> tuple[_Call, _Call]:
        """Returns the calls of `make_reduce` and of `make_update`."""
        context, arguments = self._context, (self._sums.gradients, self._state)
        reduce = context.shard_map(*make_reduce(context, self.passes, due))
        # The caller traces it again, which `jit` answers from this first trace.
        reduce = jax.jit(reduce, inline=True)
        update = context.shard_map(*make_update(context, self._clip, due))
        results = jax.eval_shape(reduce, *arguments)[1:]
        results = add_shardings(results, context.specs.per_device, context.mesh)
        state = split_state(context, due, self._state)
        return _Call(reduce, arguments), _Call(update, (*state, *results))

    def _list_deferred(self) -> dict[str, _Call]:
        """Returns the calls of `make_mean` and `make_arrival`, if a step makes any."""
        context, due = self._context, self._busiest
        states = select_sending(context, due, self._state)
        tensors, sizes = context.plan.local_tensors, context.plan.axis_sizes.values()
        calls, sent = {}, {}
        for bound, _ in select_deferred(context, due):
            own = [tensors[index] for index in bound.exchange.leaves]
            shapes = [x.update(shape=(*sizes, *x.shape)) for x in to_shapes(own)]
            name = bound.exchange.name
            sent[name] = add_shardings(shapes, context.specs.per_device, context.mesh)
            means = to_shapes(context.plan.list_sent(bound.exchange))
            means = [x.update(shape=(*sizes, *x.shape)) for x in means]
            means = add_shardings(means, context.specs.per_device, context.mesh)
            arguments = states.rules[bound.rule_key], sent[name], means
            arrival = context.shard_map(*make_arrival(context, bound))
            calls["arrival"] = _Call(arrival, arguments)
        mean = _Call(context.shard_map(*make_mean(context, due)), (states, sent))
        return calls | {"mean": mean} if sent else {}

    def _join_update(self, due: DueExchanges) -> _Call:
        """Returns both of those as one call."""
        reduce, update = self._list_updates(due)

        def run(first: Any, second: Any) -> Any:
            return reduce.function(*first), update.function(*second)

        return _Call(run, (reduce.arguments, update.arguments))


def _trace(call: _Call) -> Any:
    """Returns the jaxpr of a call, without dead code."""
    jaxpr = jax.make_jaxpr(call.function)(*call.arguments).jaxpr
    return dce_jaxpr(jaxpr, [True] * len(jaxpr.outvars), instantiate=True)[0]
