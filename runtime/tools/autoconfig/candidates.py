"""Predicts the time, money and memory of one way to fill in a file's `auto` settings.

Each `auto` is a *hole*, and a valid set of values for all holes is a *candidate*.
Tracing the model is slow, so candidates that divide it over the devices in the same way
share one trace.
"""

import contextlib
import math
from collections.abc import Callable, Hashable, Sequence
from dataclasses import replace
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

from diamond.compiler.actors.memory import (
    count_least_bytes,
    estimate_replica,
    trains_in_rounds,
)
from diamond.compiler.actors.stages.estimates import StageEstimate
from diamond.compiler.cost.goodput import can_run_as_actors
from diamond.compiler.cost.machine import Engine, Machine
from diamond.compiler.cost.memory import count_peak_bytes, subtract_margin
from diamond.compiler.cost.money import RunCost, list_leading_engines
from diamond.compiler.passes import replan
from diamond.compiler.passes.begin_plan import describe_axis_link, make_mesh_axes
from diamond.compiler.plan import Exchange, Plan
from diamond.compiler.program.estimation.estimates import (
    add_activation_memory,
    add_work_and_activations,
    describe_device,
)
from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.diagnostics.source import Source
from diamond.dsl.holes import load_filled
from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.hardware import Device, find_accelerator
from diamond.dsl.vocabulary.queries.hosted import HostedPipeline, find_hosted_pipeline
from diamond.dsl.vocabulary.queries.site_hardware import (
    list_devices,
    list_stage_devices,
    scale_link,
)
from diamond.dsl.vocabulary.queries.traits import list_periods
from diamond.runtime.assembly.data import open_present_sites
from diamond.runtime.assembly.estimates.run import RunEstimate, estimate_run
from diamond.runtime.assembly.estimates.whole_run import DataSizes, measure_data
from diamond.runtime.assembly.session import open_joined_session, open_session
from diamond.runtime.core.data.dataset import LogFn, no_log
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.tasks.lengths import convert_lengths
from diamond.runtime.core.training.session import Session
from diamond.runtime.extensions.external_models.pretrained.start import (
    warn_of_missing_weights,
)
from diamond.runtime.failures import InvalidSchemeError, wrap_value_errors
from diamond.runtime.gpus import count_usable_bytes
from diamond.runtime.tools.autoconfig import vetting
from diamond.runtime.tools.autoconfig.decisions import Values
from diamond.runtime.tools.autoconfig.priors import Penalty
from diamond.runtime.tools.autoconfig.published import scale_penalty
from diamond.runtime.tools.autoconfig.stages import StageTraces, find_planned_stages
from diamond.runtime.tools.comparison.measures import refuse_engine


class Candidate(NamedTuple):
    """A legal way to fill the holes.

    Attributes:
        values: What is in the holes.
        scheme: The scheme that results.
        plan: Its plan.
        penalty: Its steps to the loss of synchronous training, or None if they
            are unknown, or a measurement did not reach that loss.
        runs: The cost of those steps, with the evaluations and checkpoints between
            them, on each engine and at each tariff. If it fits on only one engine, the
            other is left out.
        memory: Bytes on a device, on any engine that a goal may choose. It is a lower
            bound unless `counts_coding`.
        counts_coding: Whether `memory` includes the temporaries of the exchanges,
            which take long to trace.
        stages: The estimate of each stage of a pipeline, if they have their own hosts.
            `plan` is then that of the first stage, but with all axes of the mesh.
        device: If the stages have unequal devices, the one that is fullest. `memory`
            is then that of its stage.
        is_direct: Whether the stages send straight to each other.
        scaled_at: 0 if it was traced. If its stages were only scaled from those of
            another candidate, this is how many pipelines had been traced by then.
        needs: The bytes on each engine, if they differ.
    """

    values: Values
    scheme: Scheme
    plan: Plan
    penalty: Penalty | None
    runs: Sequence[RunCost]
    memory: int
    counts_coding: bool = False
    stages: Sequence[StageEstimate] = ()
    device: Device | None = None
    is_direct: bool = False
    scaled_at: int = 0
    needs: dict[Engine, int] | None = None

    @property
    def num_parameters(self) -> int:
        """The size of the model. What several stages hold counts for each."""
        plans = [stage.plan for stage in self.stages] or [self.plan]
        return sum(plan.num_parameters for plan in plans)

    @property
    def caution(self) -> float:
        """The factor on its time and money in a ranking, as in `Penalty`."""
        return self.penalty.caution if self.penalty else 1.0

    def scale(self, penalty: Penalty | None) -> Penalty | None:
        """Carries the penalty of a tiny model over to the size of this run."""
        return penalty and scale_penalty(penalty, self.scheme, self.num_parameters)

    @property
    def hosted(self) -> HostedPipeline | None:
        """The pipeline of `stages`, or None if there are none."""
        hosted = find_hosted_pipeline(self.scheme) if self.stages else None
        return hosted and hosted._replace(is_direct=self.is_direct)


class _Layout(NamedTuple):
    """What is traced once for all exchanges, with the bytes of a step's temporaries."""

    session: Session
    plan: Plan
    activations: int


class Rejection(NamedTuple):
    """Values that give no valid scheme, and the error that says why."""

    values: Values
    error: SchemeError | InvalidSchemeError

    @property
    def reason(self) -> str:
        """The first error, in one line."""
        if isinstance(self.error, InvalidSchemeError):
            return str(self.error).splitlines()[0]
        return next(d.message for d in self.error.diagnostics if d.severity == "error")


class Pricer:
    """Prices the candidates of one file, and traces what they share only once.

    Args:
        source: The file.
        overrides: As after `--set`.
        root: Directory against which paths in the scheme are resolved.
        machine: The speeds and the memory of a device.
        engine: The only engine to price, or None for each that can run a scheme.
        note: Receives messages about slow work.
        is_direct: As in `Goal`.

    Attributes:
        announce: Is called with the values of a candidate before that is traced.
    """

    def __init__(
        self,
        source: Source,
        overrides: Sequence[str],
        root: Path,
        machine: Machine,
        engine: Engine | None = None,
        note: LogFn = no_log,
        is_direct: bool = False,
    ) -> None:
        self.announce: Callable[[Values], None] = lambda values: None
        self._is_direct = is_direct
        self.machine, self._engine = machine, engine
        self._source, self._overrides = source, overrides
        self._root, self._note = root, note
        self._layouts: dict[Hashable, _Layout] = {}
        self._routed: dict[Hashable, Plan] = {}
        self._peaks: dict[Hashable, int] = {}
        self._data: DataSizes | None = None
        self.stages = StageTraces(lambda x: self._open(x.scheme, x), machine)

    def load(self, values: Values) -> Scheme:
        """Returns the scheme with these values, or raises `SchemeError`."""
        return load_filled(self._source, self._overrides, values).scheme

    def price(self, values: Values, may_scale: bool = False) -> Candidate | Rejection:
        """Returns the costs of the scheme with these values, or why there is none.

        With `may_scale`, stages are not traced if similar ones have been.
        """
        try:
            scheme, _, source_map = load_filled(self._source, self._overrides, values)
            with source_map.locate_errors(), wrap_value_errors():
                candidate = self._lay_out(scheme, values, may_scale)
            scheme, plan = candidate.scheme, candidate.plan
            vetting.check_choice(scheme, plan, values)
            penalty = candidate.scale(vetting.find_prior(scheme, values))
            vetting.check_quota(scheme, _lengthen(plan, penalty))
        except (SchemeError, InvalidSchemeError) as error:
            return Rejection(values, error)
        candidate = self.reprice(candidate, penalty)
        if not candidate.runs:
            return Rejection(values, refuse_engine(scheme, self._engine))
        return candidate

    def trace_stages(self, values: Values) -> None:
        """Traces any stages on hosts that these values give, to scale others from them.

        If these are the values that win, no further trace is needed.
        """
        with contextlib.suppress(SchemeError):
            if find_planned_stages(self.load(values), self._engine):
                self.price(values)

    def reprice(self, candidate: Candidate, penalty: Penalty | None) -> Candidate:
        """Returns a candidate with another penalty. An unknown one counts as 1."""
        candidate = candidate._replace(penalty=penalty)
        # The end is left out of the ranking. The mesh engine saves to a shared disk,
        # whose link is unknown, so only the actor engine would pay for its upload.
        runs = [whole.to_the_loss for whole in self.estimate(candidate).runs]
        return self._drop_unfit_runs(candidate._replace(runs=runs))

    def estimate(self, candidate: Candidate) -> RunEstimate:
        """Returns a candidate's whole run, with the steps that its penalty adds."""
        assert self._data is not None  # A session was opened for the candidate.
        return estimate_run(
            candidate.scheme,
            _lengthen(candidate.plan, candidate.penalty),
            self.machine,
            self._data,
            stages=candidate.stages,
            engine=self._engine,
            is_direct=candidate.is_direct,
        )

    def _drop_unfit_runs(self, candidate: Candidate) -> Candidate:
        """Keeps the runs that fit, or all if none does, and sets `memory` to theirs."""
        needs, runs = candidate.needs, candidate.runs
        if not needs or not runs:
            return candidate
        usable = self.count_usable_bytes(candidate)
        runs = [run for run in runs if needs[run.engine] <= usable] or runs
        memory = max(needs[engine] for engine in list_leading_engines(runs))
        return candidate._replace(runs=runs, memory=memory)

    def refine(self, candidate: Candidate) -> Candidate | Rejection:
        """Returns a candidate with a more exact estimate, which may take a trace."""
        if not candidate.scaled_at:
            return self.count_coding(candidate)
        # A newer trace may show that this one is not worth its own.
        is_stale = candidate.scaled_at < self.stages.num_traced
        result = self.price(candidate.values, may_scale=is_stale)
        if isinstance(result, Candidate) and result.penalty != candidate.penalty:
            return self.reprice(result, candidate.penalty)  # It has been measured.
        return result

    def count_coding(self, candidate: Candidate) -> Candidate:
        """Returns a candidate whose memory is that of a step with its exchanges."""
        key = replan.make_message_key(candidate.scheme)
        if hosted := candidate.hosted:
            self.announce(candidate.values)
            both = [*self.stages.trace(hosted, counts_coding=True), *candidate.stages]
            return candidate._replace(counts_coding=True, **_find_fullest(hosted, both))
        session = self._layouts[replan.make_layout_key(candidate.scheme)].session
        if key not in self._peaks:
            self.announce(candidate.values)
            plan = add_activation_memory(
                candidate.plan,
                session.task,
                session.data.example_shapes(),
                is_on_cpu=self.machine.platform == "cpu",
                device=describe_device(self.machine.name),
            )
            self._peaks[key] = count_peak_bytes(plan)
        needs, plan = candidate.needs, candidate.plan
        step = max(needs["mesh"] if needs else candidate.memory, self._peaks[key])
        if needs := _bound_needs(candidate.scheme, plan, step):
            # The bound tells apart delays that take different memory.
            key = key, needs["actors"]
            is_wanted = "actors" in list_leading_engines(candidate.runs)
            if is_wanted and key not in self._peaks:
                self._peaks[key] = estimate_replica(plan, session.task, step).peak
            needs["actors"] = self._peaks.get(key, needs["actors"])
        exact = candidate._replace(memory=step, needs=needs, counts_coding=True)
        return self._drop_unfit_runs(exact)

    def count_usable_bytes(self, candidate: Candidate) -> int:
        """Returns the largest estimate that is taken to fit on a device."""
        owner = find_accelerator(candidate.device) if candidate.device else self.machine
        return subtract_margin(self.count_device_bytes(candidate), owner.platform)

    def count_device_bytes(self, candidate: Candidate) -> float:
        """Returns the memory that a run gets of a device, as `explain` states it."""
        if candidate.device:
            return count_usable_bytes(candidate.device)
        plan = candidate.plan
        num_sharing = 1
        if self.machine.platform == "cpu" and plan.axes:
            # Each member of the outermost axis is a machine like this one.
            num_sharing = plan.num_devices // plan.axes[0].size
        return self.machine.memory / num_sharing

    def count_mean_usable_bytes(self, candidate: Candidate) -> float:
        """Returns the mean of `count_usable_bytes` over devices that may be unequal."""
        devices = list_devices(candidate.scheme) or [None]
        variants = (candidate._replace(device=device) for device in devices)
        return fmean(map(self.count_usable_bytes, variants))

    def _lay_out(self, scheme: Scheme, values: Values, may_scale: bool) -> Candidate:
        """Returns a candidate with its plan and its memory, but without its runs."""
        if hosted := find_planned_stages(scheme, self._engine):
            try:
                return self._lay_out_stages(hosted, values, may_scale)
            except SchemeError, InvalidSchemeError, ValueError:
                # A model that cannot be cut into programs may still run as one.
                if self._engine == "actors":
                    raise
        if self._engine == "actors" and not can_run_as_actors(scheme):
            raise refuse_engine(scheme, self._engine)
        scheme, plan = self._plan(scheme, values)
        layout = self._layouts[replan.make_layout_key(scheme)]
        memory = count_peak_bytes(plan) + layout.activations
        # Without exchanges or tiles, `count_coding` would trace the same step again.
        is_whole = not plan.exchanges and not layout.session.task.prefers_tiles
        needs = _bound_needs(scheme, plan, memory)
        return Candidate(values, scheme, plan, None, (), memory, is_whole, needs=needs)

    def _lay_out_stages(
        self, hosted: HostedPipeline, values: Values, may_scale: bool
    ) -> Candidate:
        hosted = hosted._replace(is_direct=self._is_direct)
        scaled = self.stages.scale(hosted) if may_scale else None
        if not scaled and not self.stages.has_traced(hosted):
            self.announce(values)
        scheme, stages = scaled or self.stages.estimate(hosted)
        plan = replace(stages[0].plan, axes=make_mesh_axes(scheme))
        # Without exchanges, a trace leaves nothing to count.
        is_whole = not scheme.replicas and not scaled
        return Candidate(values, scheme, plan, None, (), 0, is_whole, stages)._replace(
            is_direct=hosted.is_direct,
            scaled_at=self.stages.num_traced if scaled else 0,
            **_find_fullest(hosted, stages),
        )

    def _plan(self, scheme: Scheme, values: Values) -> tuple[Scheme, Plan]:
        """Returns a scheme with its epochs as steps, and its plan."""
        layout = replan.make_layout_key(scheme)
        is_new = layout not in self._layouts
        if is_new:
            self.announce(values)
            self._layouts[layout] = self._trace(scheme)
        session, plan, _ = self._layouts[layout]
        scheme = convert_lengths(scheme, session.data)
        key = replan.make_message_key(scheme)
        if key in self._routed:
            return scheme, replan.retime_exchanges(self._routed[key], scheme)
        self._routed[key] = plan if is_new else replan.replan_exchanges(plan, scheme)
        return scheme, self._routed[key]

    def _open(self, scheme: Scheme, hosted: HostedPipeline | None = None) -> Session:
        """Opens a session for planning: with `hosted`, that of its undivided model."""
        # The data's warnings and sizes are the same for every layout.
        note = no_log if self._data else self._note
        # In federated training, this machine may have the files of only some sites.
        data = open_present_sites(scheme, self._root, note)
        lacks_weights = warn_of_missing_weights(scheme, self._root, note)
        reading = ReadOptions(lacks_weights=lacks_weights)
        options: dict[str, Any] = {"user_data": data, "note": note, "reading": reading}
        if hosted:
            session = open_joined_session(hosted, self._root, **options)
        else:
            session = open_session(scheme, self._root, engine=None, **options)
        self._data = self._data or measure_data(session)
        return session

    def _trace(self, scheme: Scheme) -> _Layout:
        session = self._open(scheme)
        is_on_cpu = self.machine.platform == "cpu"
        shapes = session.data.example_shapes()
        plan = session.plan
        step = add_work_and_activations(
            plan,
            session.task,
            shapes,
            is_on_cpu=is_on_cpu,
            device=describe_device(self.machine.name),
        )
        activations = count_peak_bytes(step) - count_peak_bytes(plan)
        plan = replace(plan, work=step.work, idle_shares=step.idle_shares)
        return _Layout(session, plan, activations)

    def price_at(self, candidate: Candidate, axis: str, bandwidth: float) -> Candidate:
        """Returns a candidate as it would be with another bandwidth over an axis."""
        links = (
            scale_link(link, bandwidth) if link.axis == axis else link
            for link in candidate.scheme.hardware
        )
        scheme = replace(candidate.scheme, hardware=tuple(links))

        def move(plan: Plan) -> Plan:
            axes = (replace(x, **describe_axis_link(scheme, x.name)) for x in plan.axes)
            return replace(plan, axes=tuple(axes))

        moved = candidate._replace(
            scheme=scheme,
            plan=move(candidate.plan),
            stages=[x._replace(plan=move(x.plan)) for x in candidate.stages],
        )
        return self.reprice(moved, candidate.penalty)


def _bound_needs(scheme: Scheme, plan: Plan, step: int) -> dict[Engine, int] | None:
    """Returns a candidate's `needs` without a trace, given the bytes on a mesh."""
    if not trains_in_rounds(scheme):
        return None
    return {"mesh": step, "actors": count_least_bytes(plan, step)}


def _find_fullest(hosted: HostedPipeline, stages: list[StageEstimate]) -> Any:
    """Returns a candidate's `memory` and `device`, from one or more lists of stages."""
    if not isinstance(hosted.scheme.device, tuple):
        return {"memory": max(stage.peak_bytes for stage in stages)}
    options: list[dict[str, Any]] = [
        {"memory": stage.peak_bytes, "device": device}
        for index, stage in enumerate(stages)
        for device in list_stage_devices(hosted, index % hosted.axis.size)
    ]
    return max(options, key=lambda x: x["memory"] / count_usable_bytes(x["device"]))


def count_steps(plan: Plan, penalty: Penalty | None) -> int:
    """Returns the steps to the loss that synchronous training has at the plan's end.

    They end as the rarest mean is applied, or the last steps would never be shared.
    """
    steps = math.ceil(plan.steps * penalty.factor) if penalty else plan.steps
    rounds = [x for x in plan.exchanges if x.subject == "parameters"]
    if not rounds:
        return steps
    last = max(rounds, key=lambda x: (_find_longest_period(x), x.offset))
    period = _find_longest_period(last)
    # A longer period keeps only the last of the rounds that it spans.
    first_round = last.agreement.rule_start + last.offset + period - last.every
    return steps + (first_round + last.delay + 1 - steps) % period


def _find_longest_period(exchange: Exchange) -> int:
    return max(exchange.every, *list_periods(exchange.agreement.consistency))


def _lengthen(plan: Plan, penalty: Penalty | None) -> Plan:
    return replace(plan, steps=count_steps(plan, penalty))
