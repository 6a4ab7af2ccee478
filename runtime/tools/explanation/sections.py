"""Writes the sections that `diamondc explain --show` adds to its first screen.

Each belongs to a *topic*, which is a value of that option. Only the topics that were
asked for are computed.
"""

from collections.abc import Collection, Iterator
from dataclasses import dataclass

import jax

from diamond.compiler.actors.wire_format import describe_pushes
from diamond.compiler.cost.machine import (
    Engine,
    Machine,
    find_transport,
    look_up_slowest,
)
from diamond.compiler.plan.transports import Transport
from diamond.compiler.program.estimation.estimates import add_flops, describe_device
from diamond.compiler.program.estimation.step_estimate import StepEstimate
from diamond.compiler.program.explanation import explain
from diamond.compiler.program.explanation.explain_clients import describe_clients
from diamond.compiler.program.explanation.explain_runs import describe_times
from diamond.compiler.program.kernel_choices import describe_kernels, list_kernels
from diamond.compiler.program.peak_memory import describe_peaks
from diamond.dsl.vocabulary import Table
from diamond.dsl.vocabulary.queries.roles import find_site_axis, is_masked
from diamond.runtime.assembly.disclosures import list_disclosures
from diamond.runtime.assembly.estimates.step import estimate_session, judge_estimates
from diamond.runtime.core.data.explain import (
    describe_data,
    describe_parties,
    describe_sites,
)
from diamond.runtime.core.data.sites.dataset import SiteDataset
from diamond.runtime.core.tasks.user_code.user_codec import describe_own_codecs
from diamond.runtime.core.training.session import Session
from diamond.runtime.failures import wrap_value_errors
from diamond.runtime.tools.explanation.topics import TOPICS


def explain_session(
    session: Session,
    machine: Machine | None = None,
    estimates: StepEstimate | None = None,
    topics: Collection[str] = TOPICS,
    engine: Engine | None = None,
) -> str:
    """Returns the sections on a session.

    Args:
        session: The run.
        machine: The speeds of a device, without which no times are predicted.
        estimates: The result of `estimate_session`, if the caller has it.
        topics: The topics to cover.
        engine: The only engine whose times are given, or None for all.
    """
    step = estimates or estimate_session(session, machine)
    writer = _SectionWriter(session, machine, step, engine)
    by_topic = {
        "equations": writer.iter_equations,
        "timeline": writer.iter_timeline,
        "traffic": writer.iter_traffic,
        "memory": writer.iter_memory,
        "time": writer.iter_time,
        "data": writer.iter_data,
        "privacy": writer.iter_privacy,
        "serving": writer.iter_serving,
    }
    sections = [text for x in TOPICS if x in topics for text in by_topic[x]()]
    # A statistical model has one text on its passes, in place of those on a plan.
    if session.regime.is_on_host and {"equations", "traffic", "privacy"} & {*topics}:
        sections.insert(0, session.method.explain(step.plan, writer.transport))
    return "\n\n".join(filter(None, sections))


@dataclass(frozen=True)
class _SectionWriter:
    """Has a method for each topic, which yields its sections. These may be empty."""

    session: Session
    machine: Machine | None
    step: StepEstimate
    engine: Engine | None

    @property
    def transport(self) -> Transport:
        machine = self.machine
        return machine.transport if machine else find_transport(self.session.scheme)

    @property
    def has_gradients(self) -> bool:
        return not self.session.regime.is_on_host

    def iter_equations(self) -> Iterator[str]:
        if self.has_gradients:
            yield explain.describe_equations(self.step.plan)
        yield self.session.task.optimizer_traits.describe()

    def iter_timeline(self) -> Iterator[str]:
        yield explain.describe_timeline(self.step.plan)

    def iter_traffic(self) -> Iterator[str]:
        # Between actors, the links take other times than between a mesh's devices.
        is_timed = self.engine != "actors"
        if self.has_gradients:
            plan = self.step.plan
            yield explain.describe_traffic(plan, self.transport, is_timed=is_timed)
        yield describe_own_codecs(self.session.scheme)

    def iter_memory(self) -> Iterator[str]:
        session, (plan, peaks) = self.session, self.step
        if self.has_gradients:
            yield explain.describe_memory(plan, self.transport)
            yield describe_peaks(peaks, "estimated")
        # With a `machine`, the first screen has this verdict. A student has none.
        if not self.machine and (known := look_up_slowest(session.scheme)):
            yield judge_estimates(session, known, plan, peaks)
        device = session.scheme.accelerator
        # On a CPU there is no kernel to choose. Elsewhere, `device` decides.
        if device is not None or jax.default_backend() != "cpu":
            shapes, target = session.step_shapes, describe_device(device)
            yield describe_kernels(list_kernels(plan, session.task, shapes, target))

    def iter_time(self) -> Iterator[str]:
        scheme, task, plan = self.session.scheme, self.session.task, self.step.plan
        shapes, is_on_cpu = self.session.step_shapes, scheme.accelerator is None
        yield from describe_times(
            scheme, plan, task, shapes, self.machine, is_on_cpu, self.engine
        )
        if self.has_gradients:
            with wrap_value_errors():
                yield explain.describe_work(add_flops(plan, task, shapes))

    def iter_data(self) -> Iterator[str]:
        session = self.session
        yield describe_data(session.data, session.scheme.train.steps)
        yield describe_clients(session.plan, session.task)
        axis = find_site_axis(session.scheme)
        if axis and isinstance(session.data, SiteDataset) and session.has_sites:
            yield describe_sites(session.data, axis.name)

    def iter_privacy(self) -> Iterator[str]:
        session, scheme = self.session, self.session.scheme
        if isinstance(scheme.data, Table) and scheme.data.key is not None:
            yield describe_parties(scheme.data)
        if self.has_gradients:
            yield explain.describe_egress(self.step.plan)
        yield session.method.describe_promise(session)
        if is_masked(scheme):
            from diamond.runtime.extensions.policy.disclosure import describe_masks

            yield describe_masks(scheme)
        if lines := list_disclosures(session):
            title = "what leaves a site besides its exchanges"
            yield "\n  ".join([f"{title} (`join` prints its own list)", *lines])

    def iter_serving(self) -> Iterator[str]:
        # This imports all that a served run needs, which the other topics do not.
        from diamond.runtime.federation.replicas.link_bytes import describe_link

        yield describe_link(self.session.scheme, self.session.plan)
        yield describe_pushes(self.session.scheme, self.session.plan)
