"""Holds the estimates of a scheme in which one program has a whole replica."""

from collections.abc import Collection
from dataclasses import dataclass
from typing import Any

from diamond.compiler.cost.machine import Engine, Machine
from diamond.compiler.cost.memory import count_fixed_bytes
from diamond.compiler.program.certificate.certify import Certificate
from diamond.compiler.program.estimation.folded import describe_folding
from diamond.compiler.program.estimation.step_estimate import StepEstimate
from diamond.compiler.program.explanation.explain import describe_heading
from diamond.compiler.program.peak_memory import Peaks, describe_peaks
from diamond.dsl.diagnostics.wording import format_bytes
from diamond.runtime.assembly.estimates.run import RunEstimate, estimate_run
from diamond.runtime.assembly.estimates.step import (
    adapt_peaks,
    judge_estimates,
)
from diamond.runtime.assembly.estimates.whole_run import measure_data
from diamond.runtime.base import targets
from diamond.runtime.core.data.explain import count_epochs
from diamond.runtime.core.training.session import Session
from diamond.runtime.gpus import count_usable_bytes
from diamond.runtime.tools.explanation.json_report import (
    serialize_peaks,
    serialize_session,
)
from diamond.runtime.tools.explanation.sections import explain_session


@dataclass(frozen=True)
class ReplicaReport:
    """The costs of a scheme in which one program holds a whole replica.

    Attributes:
        session: The run.
        machine: The speeds of a device, if the scheme names one.
        engine: The engine for which the memory and the whole run are estimated.
        step: The estimate of a step.
        certificate: The comparison of the compiled program with the plan, if any.
        compiled: The memory of the mesh engine's programs, if they were compiled.
        suited: The engine that suits the scheme's links.
    """

    session: Session
    machine: Machine | None
    engine: Engine
    step: StepEstimate
    certificate: Certificate | None
    compiled: Peaks
    suited: Engine

    @property
    def is_for_target(self) -> bool:
        """Whether the programs were compiled for the scheme's accelerator."""
        return self.certificate is not None and self.session.engine is None

    @property
    def peaks(self) -> Peaks:
        """The memory of each program, by the compiler if that was the device's own."""
        if not self.is_for_target:
            return self.step.peaks
        # Only the mesh's programs are compiled. What actors add to them is estimated.
        return adapt_peaks(self.session, self.compiled, self.engine)

    @property
    def epochs(self) -> float:
        """How often the run reads its data, or 0 if each step reads all of it."""
        if self.session.regime.step_reads_all_rows:
            return 0.0
        return count_epochs(self.session.data, self.session.scheme.train.steps)

    @property
    def estimate(self) -> RunEstimate | None:
        """The whole run, if the scheme names a `device`."""
        if self.machine is None:
            return None
        scheme, data = self.session.scheme, measure_data(self.session)
        return estimate_run(
            scheme, self.step.plan, self.machine, data, engine=self.engine
        )

    def judge(self) -> str:
        """Says whether the run fits, if the scheme names a `device`."""
        if self.machine is None:
            return ""
        if not self.is_for_target:
            return judge_estimates(self.session, self.machine, *self.step)
        size = max(self.peaks.values())
        is_compiled = size in self.compiled.values()
        method = "compiled, not run" if is_compiled else "partly compiled"
        return targets.describe_fits(
            self.session.scheme,
            self.machine,
            size,
            method,
            folded_onto=self.session.folded_onto,
            fixed_bytes=count_fixed_bytes(self.step.plan),
        )

    def describe_folding(self) -> str:
        """Says which of the figures are those of a folded mesh, if it is folded."""
        if not (count := self.session.folded_onto):
            return ""
        plan = self.step.plan
        text = describe_folding(plan, count, self.step.peaks)
        if on_host := sum(item.bytes for item in plan.memory if item.is_on_host):
            size = format_bytes(on_host * plan.num_devices // count)
            text += f", and up to {size} of the host's memory"
        return (
            f"{text}\n  the peaks of memory and whether they fit are for that, and all "
            "else is for the whole mesh"
        )

    def describe(self, topics: Collection[str]) -> str:
        """Returns the sections on these topics, and any certificate."""
        session, sections = self.session, []
        if "time" in topics and (estimate := self.estimate):
            sections.append(estimate.describe(self.judge().splitlines()))
        sections.append(
            explain_session(session, self.machine, self.step, topics, self.engine)
        )
        if self.certificate:
            method = "compiled, not run"
            if (named := session.scheme.accelerator) and not self.is_for_target:
                method = f"compiled for CPUs; for {named}, use --certify alone"
            peaks = describe_peaks(self.compiled, method)
            sections += str(self.certificate), peaks
        if session.student and topics:
            sections.append(describe_heading(session.student.plan))
            sections.append(explain_session(session.student, topics=topics))
        return "\n\n".join(filter(None, sections))

    def serialize(self) -> dict[str, Any]:
        """Returns the report as data for JSON."""
        plan, peaks = self.step
        report = serialize_session(self.session, plan, self.certificate, self.machine)
        report["peak_memory"] = {"estimated": serialize_peaks(peaks)}
        if self.session.folded_onto:
            report["peak_memory"]["folded_onto"] = self.session.folded_onto
        if self.certificate:
            report["peak_memory"]["compiled"] = serialize_peaks(self.compiled)
        if self.is_for_target and (device := self.session.scheme.accelerator):
            size = max(self.peaks.values())
            fits = size <= count_usable_bytes(device)
            report["device"] = {"name": str(device), "bytes": size, "fits": fits}
        return report
