"""Traces the programs of each stage from shapes alone, for their work and their memory.

A stage always holds its state and the sums of its gradients. Beside those, each of its
programs allocates temporaries, which are estimated from the program's trace, or taken
from XLA's compiler. An evaluation has no sums, but may hold the mean of the replicas'
trained parameters in their place.

A stage that keeps its products is counted with as many microbatches as may be under
way, so the peak does not depend on the links. `timing.py` turns the work into times.

A deep stage's plan has all its blocks, but its programs are traced with only a few of
them where that shows the costs of all (`shallow.py`).
"""

from collections import Counter
from collections.abc import Callable, Hashable, Sequence
from dataclasses import replace
from functools import cached_property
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
from diamond.compiler.actors.stages.shallow import ShallowStage, shorten_stage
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
from diamond.compiler.backend.compat import dce_jaxpr, make_abstract_mesh, make_mesh
from diamond.compiler.kernels.compiling import compile_traced
from diamond.compiler.passes.count_collectives import count_traffic
from diamond.compiler.passes.count_memory import count_bytes
from diamond.compiler.passes.route_exchanges import to_shapes
from diamond.compiler.passes.trace_task import list_tensors
from diamond.compiler.plan import Plan, StrategyTraffic, Work
from diamond.compiler.plan.plan import DueExchanges, list_step_variants
from diamond.compiler.program import peak_memory
from diamond.compiler.program.batches import count_examples
from diamond.compiler.program.estimation.count_work import count_work
from diamond.compiler.program.estimation.liveness import estimate_peak_bytes
from diamond.compiler.program.estimation.repeats import NO_REPEATS, IrregularError
from diamond.compiler.program.executables import add_shardings
from diamond.compiler.program.footprints import count_shard_bytes
from diamond.compiler.step.context import StepContext, make_context
from diamond.compiler.step.lower import Lowering
from diamond.compiler.step.offload.layers import IN_UPDATE
from diamond.compiler.step.task import (
    BatchShapes,
    Task,
    declare_shapes,
    make_zeros,
    resize_batch,
)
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
        self._task, self._batch_shapes = task, batch_shapes
        self._tensors = list_tensors(task)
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
        plan = self._plan(hosted, part).plan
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
            tracer = self._make_tracer(traced, part)
            update = hosted.scheme.replicas, part.paths, part.borrowed
            estimate = tracer.estimate(
                is_on_cpu=self._device is None,
                counts_coding=self._counts_coding,
                counts_memory=self._counts_memory,
                like=self._updates.get(update),
                stand_in=self._make_stand_in(traced, tracer, part, plan),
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

    def _plan(self, hosted: HostedPipeline, part: StagePart) -> StagePlan:
        if (key := (hosted.scheme.replicas, part)) not in self._plans:
            self._plans[key] = plan_stage(
                hosted, self._task, self._batch_shapes, part, self._tensors
            )
        return self._plans[key]

    def _make_stand_in(
        self, hosted: HostedPipeline, deep: _StageTracer, part: StagePart, plan: Plan
    ) -> _StageTracer:
        """Returns the tracer of a stage's shallow version, or else `deep` itself."""
        # The compiler needs the deep traces anyway. Whether a stage with room to spare
        # keeps its products also follows only from those.
        if self._devices or deep.passes.count_spare_bytes():
            return deep
        shallow = shorten_stage(part._replace(room=0), plan, self._task.block_use.path)
        return self._make_tracer(hosted, shallow.part, shallow) if shallow else deep

    def _make_tracer(
        self,
        hosted: HostedPipeline,
        part: StagePart,
        shallow: ShallowStage | None = None,
    ) -> _StageTracer:
        """Returns a stage's tracer, with what others have traced of the whole model."""
        _, own, plan = self._plan(hosted, part)
        mesh: Any = make_abstract_mesh(plan.mesh_shape, self._device)
        if self._devices:
            sizes = plan.axis_sizes
            mesh = make_mesh((*sizes.values(),), (*sizes,), list(self._devices))
        else:
            # Only the shapes count here, and a deep model's sampling is slow to trace.
            params = own.abstract_params()
            own = own._replace(
                init=declare_shapes(lambda _: make_zeros(params), params)
            )
        context, shapes = make_context(plan, own, mesh), self._batch_shapes
        passes = StagePasses(
            context, self._task, hosted, part, [*self._passes.values()]
        )
        self._passes.setdefault(passes.keeps_inputs, passes)
        if self._microbatches is None:
            self._microbatches = trace_microbatches(context, passes, shapes, part)
        messages = self._microbatches, *self._trace_ends(hosted, part)
        return _StageTracer(context, passes, hosted, shapes, messages, part, shallow)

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
        no_cut: tuple[list[Any], list[Any]] = [], []
        before = no_cut if part.is_first else trace_cut(part.stage - 1, blocks.start)
        after = no_cut if part.is_last else trace_cut(part.stage, blocks.stop)
        return before, after


def _even_out_bits(hosted: HostedPipeline) -> HostedPipeline:
    """Returns the pipeline whose trace stands for all choices of bits by cut.

    The bits hardly change the work of coding, and the planner tries many of them. These
    are its most usual ones, whose messages then need no trace of their own.
    """
    codec = hosted.pipeline.compression
    if isinstance(codec, Rotated) and (codec.gradient_bits or find_listed_bits(codec)):
        bits, gradient_bits = 3 if codec.predict else 4, codec.gradient_bits and 3
        codec = replace(codec, bits=bits, gradient_bits=gradient_bits)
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


class _KeptBytes(NamedTuple):
    """The bytes of what a stage keeps from its forward passes, on one device.

    Attributes:
        microbatch: Those of one microbatch.
        in_pass: All that lie on the device during a pass.
        between_passes: All that stay there while a mean is decoded.
    """

    microbatch: int
    in_pass: int
    between_passes: int


class _StageTracer:
    """Calls the programs of one stage as `StageProgram` does, but on shapes.

    `messages` has the shapes of the microbatches, and the two results of `trace_ends`.
    With `shallow`, it traces that stage, and returns the figures of the deep one.
    """

    def __init__(
        self,
        context: StepContext,
        passes: StagePasses,
        hosted: HostedPipeline,
        batch_shapes: BatchShapes,
        messages: tuple[Any, Any, Any],
        part: StagePart,
        shallow: ShallowStage | None,
    ) -> None:
        self._context, self._part, self._shallow = context, part, shallow
        self._clip, self._batch_shapes = hosted.scheme.train.clip, batch_shapes
        self.passes, self._messages = passes, messages
        # The step with the most exchanges is taken to need the most memory.
        self._busiest = max(list_step_variants(context.plan), key=len)

    # A stage that has a stand-in may need none of these, so each is traced on demand.
    @cached_property
    def _state(self) -> Any:
        context = self._context
        state = Lowering(context).abstract_state()
        return add_shardings(state, context.specs.state, context.mesh)

    @cached_property
    def _sums(self) -> Any:
        context, sums = self._context, jax.eval_shape(self.passes.make_sums)
        return add_shardings(sums, context.specs.per_device, context.mesh)

    @cached_property
    def _passes(self) -> dict[str, _Call]:
        """The calls of `backward`, and at all stages but the last of `forward`."""
        passes, specs, mesh = self.passes, self._context.specs, self._context.mesh
        batches, *ends = self._messages
        (inputs, _), (_, answers) = add_shardings(ends, specs.metrics, mesh)
        batches = add_shardings(batches, specs.per_device, mesh)
        index = add_shardings(jax.ShapeDtypeStruct((), "int32"), PartitionSpec(), mesh)
        where = (self._state.params, self._state.variables), batches, index, inputs
        calls, kept = {}, []
        if not self._part.is_last:
            calls["forward"] = forward = _Call(passes.forward, where)
            _, kept = jax.eval_shape(forward.function, *where)
        kept = add_shardings(kept, passes.kept_spec, mesh)
        arguments = self._sums, *where, kept, answers
        return calls | {"backward": _Call(passes.backward, arguments)}

    @cached_property
    def _kept(self) -> _KeptBytes:
        *_, kept, _ = self._passes["backward"].arguments
        size = count_shard_bytes(kept)
        if not self.passes.keeps_inputs:
            held = size * self.passes.count_under_way(size)
            return _KeptBytes(size, held, held)
        if shallow := self._shallow:  # Each block but the last has an entry.
            start, stop = (
                x - self._part.blocks.start
                for x in (shallow.blocks.start, shallow.blocks.stop)
            )
            size += (shallow.copies - 1) * count_shard_bytes(kept[start:stop])
        return _KeptBytes(size, size, 0)

    def estimate(
        self,
        is_on_cpu: bool,
        counts_coding: bool,
        *,
        counts_memory: bool,
        like: StageEstimate | None,
        stand_in: _StageTracer,
    ) -> StageEstimate:
        """Returns the stage's estimate, without its messages and `shared` bytes.

        `like` is a stage with the same update, which is then not traced again. Each
        program without exchanges is taken from `stand_in`, if its trace allows that.
        """
        plan, programs, temporaries = self._context.plan, {}, {}
        # A single device has nobody to exchange with.
        counts_coding &= plan.num_devices > 1
        names, kept = [*stand_in._passes], stand_in._kept
        if like is None:
            names.append("update")
        else:
            programs["update"] = like.programs["update"]
            temporaries["update"] = like.temporaries["update"]
        for name in names + ["evaluate"] * counts_memory:
            exchanges = name == "update" and counts_coding and self._busiest
            options = name, is_on_cpu, counts_memory and not exchanges
            try:
                program, peak = stand_in._price(*options)
            except IrregularError:
                program, peak = self._price(*options)
            if exchanges:
                peak = estimate_peak_bytes(_trace(self._join_update(self._busiest)), [])
            programs |= {name: program} if program else {}
            temporaries[name] = peak + kept.in_pass * (name in stand_in._passes)
        for name, call in self._list_deferred().items() if counts_coding else ():
            peak = estimate_peak_bytes(_trace(call), [])
            temporaries[name] = peak + kept.between_passes * (name == "mean")
        summed = self._context.frozen.drop_gradients(to_shapes(self.passes.summed))
        _, rows, inputs = stand_in._evaluation.arguments
        estimate = StageEstimate(
            part=self._part,
            plan=plan,
            programs=programs,
            temporaries=temporaries,
            sums=count_bytes(summed),
            activations=[],
            gradients=[],
            held_out=count_bytes(inputs) / count_examples(rows),
        )
        if self.passes.keeps_inputs:
            return estimate._replace(kept=kept.microbatch)
        return estimate._replace(products=kept.microbatch)

    def _price(
        self, name: str, is_on_cpu: bool, counts_memory: bool
    ) -> tuple[Any, int]:
        """Returns a program's entry in `StageEstimate.programs`, if any, and its peak.

        Raises:
            IrregularError: If the stage is shallow, and its trace does not show them.
        """
        if name == "update":
            call = self._join_update(frozenset())
        else:
            call = self._evaluation if name == "evaluate" else self._passes[name]
        jaxpr, plan, repeats = _trace(call), self._context.plan, NO_REPEATS
        if self._shallow:
            repeats = self._shallow.mark(jaxpr, call.arguments, plan)
        peak = estimate_peak_bytes(jaxpr, [], repeats=repeats) if counts_memory else 0
        if name == "evaluate":
            return None, peak
        work = count_work(jaxpr, is_on_cpu=is_on_cpu, repeats=repeats)
        is_alone = plan.num_devices == 1
        return (
            work,
            () if is_alone else count_traffic(plan, jaxpr, repeats.count),
        ), peak

    def compile(self, estimate: StageEstimate) -> StageEstimate:
        """Returns an estimate whose memory is that which XLA's compiler allocates."""
        context, temporaries = self._context, {}
        reduce, update = self._list_updates(self._busiest)
        calls = self._passes | {"reduce": reduce, "update": update}
        calls["evaluate"] = self._evaluation
        deferred, kept = self._list_deferred(), self._kept
        for name, (function, arguments) in (calls | deferred).items():
            donated = () if name in ("forward", "evaluate", "mean") else (0,)
            traced = jax.jit(function, donate_argnums=donated).trace(*arguments)
            compiled = compile_traced(traced, context.mesh)
            temporaries[name] = peak_memory.count_allocated_bytes(compiled, context)
        if deferred:  # `peak_bytes` already counts what is sent, and its mean.
            size = count_shard_bytes(deferred["mean"].arguments[1])
            temporaries["mean"] += kept.between_passes - size
            temporaries["update"] -= size
        temporaries["backward"] += kept.in_pass  # XLA counts them as arguments.
        if "forward" in temporaries:
            temporaries["forward"] += kept.in_pass - kept.microbatch
        [start] = peak_memory.compile_start(context).values()
        return estimate._replace(temporaries=temporaries, start=start)

    @cached_property
    def _evaluation(self) -> _Call:
        """The call for one microbatch of held-out examples."""
        context, passes = self._context, self.passes
        specs, mesh = context.specs, context.mesh
        params = add_shardings(context.trace_stored_params(), specs.one_replica, mesh)
        rows = dict(resize_batch(self._batch_shapes, context.plan.accumulate, 1))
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
        if not (deferred := select_deferred(context, due)):
            return {}
        states = select_sending(context, due, self._state)
        tensors, sizes = context.plan.local_tensors, context.plan.axis_sizes.values()
        calls, sent = {}, {}
        for bound, _ in deferred:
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
        return calls | {"mean": mean}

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
