"""Writes the report of `diamondc explain` for a session.

The report describes the run without training it: the plan of a step, its memory and
times, how the data is read, and what leaves each *site*, or holder of data.
"""

import jax

from diamond.compiler.actors.memory import estimate_replica, trains_in_rounds
from diamond.compiler.actors.wire_format import describe_pushes
from diamond.compiler.cost.machine import Machine, find_transport, look_up_slowest
from diamond.compiler.cost.money import estimate_runs
from diamond.compiler.plan import Plan
from diamond.compiler.program.attention import describe_attention, list_attention
from diamond.compiler.program.estimation.estimates import (
    add_flops,
    add_work_on,
    describe_device,
)
from diamond.compiler.program.explanation.explain_runs import describe_times
from diamond.compiler.program.footprints import HeldOut
from diamond.compiler.program.peak_memory import Peaks, describe_peaks, estimate_peaks
from diamond.dsl.support import check_support
from diamond.dsl.vocabulary import Scheme, Table
from diamond.dsl.vocabulary.queries.regime import may_log_norm
from diamond.dsl.vocabulary.queries.roles import (
    count_sites,
    find_site_axis,
    has_private_files,
    is_masked,
)
from diamond.dsl.vocabulary.queries.site_hardware import find_coordinator_link
from diamond.runtime.assembly.estimates.run import Answer, are_apart
from diamond.runtime.assembly.estimates.whole_run import measure_data, price_whole_run
from diamond.runtime.base import targets
from diamond.runtime.core.data.explain import (
    describe_chats,
    describe_corpus,
    describe_parties,
    describe_reading,
    describe_sites,
)
from diamond.runtime.core.data.python.user_datasets import count_held_out
from diamond.runtime.core.data.sites.dataset import SiteDataset
from diamond.runtime.core.training.session import Session
from diamond.runtime.failures import InvalidSchemeError

# Replicas on a link of fewer bits a second are taken to be sites, and not one cluster.
CLUSTER_BANDWIDTH = 10e9


def estimate_session(session: Session, machine: Machine | None) -> tuple[Plan, Peaks]:
    """Returns the plan with all its estimates, and the memory of each program."""
    task, shapes = session.task, session.step_shapes
    plan = add_flops(session.estimate_activations(), task, shapes)
    peaks = estimate_session_peaks(session, plan)
    return add_work_on(machine, plan, task, shapes) if machine else plan, peaks


def find_engine(
    scheme: Scheme, plan: Plan, machine: Machine | None, engine: str | None
) -> str:
    """Returns the `engine` after `--engine`, or else the one that suits the scheme."""
    if machine is None:
        return engine or "mesh"
    runs = estimate_runs(scheme, plan, machine, plan.steps)
    served = [run for run in runs if run.engine == "actors"]
    if engine == "actors" and not served:
        check_support(scheme, "actors", InvalidSchemeError)
        raise InvalidSchemeError(
            "actors are priced only for replicas that each fit one host: omit --engine"
        )
    if not engine and served:
        is_apart = are_apart(scheme, scheme.mesh[:1], CLUSTER_BANDWIDTH)
        engine = "actors" if is_apart or find_coordinator_link(scheme) else None
    return engine or "mesh"


def adapt_peaks(session: Session, peaks: Peaks, engine: str) -> Peaks:
    """Turns the mesh engine's peaks into those of a whole replica on `engine`."""
    has_rounds = engine == "actors" and trains_in_rounds(session.scheme)
    if not has_rounds or session.regime.is_on_host:
        return peaks
    replica = estimate_replica(session.plan, session.task, peaks["step"])
    peaks = peaks | {"exchanging": replica.peak}
    if "evaluating" in peaks:
        peaks["evaluating"] = peaks.pop("evaluating") + replica.ahead
    return peaks


def answer_session(
    session: Session, plan: Plan, machine: Machine, fits: str, engine: str | None
) -> Answer:
    """Returns the first section of the report, unless stages have their own hosts.

    Args:
        session: The run.
        plan: The first result of `estimate_session`.
        machine: The speeds of a device.
        fits: Says whether the run fits.
        engine: As after `--engine`, or None for the one that suits the scheme.
    """
    scheme, data = session.scheme, measure_data(session)
    engine = find_engine(scheme, plan, machine, engine)
    runs = estimate_runs(scheme, plan, machine, plan.steps)
    runs = [run for run in runs if run.engine == engine]
    wholes = [price_whole_run(scheme, plan, run, data) for run in runs]
    step, title = runs[0].step, "as one program (`run` or `launch`)"
    busy = {"computing": step.compute, "coding": sum(step.coding.values())}
    busy["copying to and from the host"] = step.transfers
    busy |= {f"the link of `{name}`": x for name, x in step.wire.items()}
    if links := wholes[0].links:
        title = "with a replica at each site (`serve`)"
        # The cost model has one figure for that axis, which these parts replace.
        trip = busy.pop(f"the link of `{plan.axes[0].name}`", 0.0)
        busy |= links | {"latency": trip - max(links.values())}
    return Answer(scheme, title, fits.splitlines(), wholes, busy)


def explain_session(
    session: Session,
    machine: Machine | None = None,
    estimates: tuple[Plan, Peaks] | None = None,
) -> str:
    """Returns the sections of `diamondc explain` that follow the answer.

    If `machine` describes the hardware's speeds, they also predict times. A caller that
    has the result of `estimate_session` passes it as `estimates`.
    """
    shapes, is_on_cpu = session.step_shapes, session.scheme.accelerator is None
    plan, peaks = estimates or estimate_session(session, machine)
    transport = machine.transport if machine else find_transport(session.scheme)
    sections = [session.method.explain(plan, transport)]
    if not session.regime.is_on_host:
        sections.append(describe_peaks(peaks, "estimated"))
    device = session.scheme.accelerator
    # With a `machine`, the answer has this verdict. A student has no answer of its own.
    if not machine and (known := look_up_slowest(session.scheme)):
        sections.append(judge_estimates(session, known, plan, peaks))
    # On a CPU there is no kernel to choose. Elsewhere, the scheme's `device` counts.
    if device is not None or jax.default_backend() != "cpu":
        choices = list_attention(plan, session.task, shapes, describe_device(device))
        sections.append(describe_attention(choices))
    sections += describe_times(
        session.scheme, plan, session.task, shapes, machine, is_on_cpu
    )
    if isinstance(session.scheme.data, Table) and session.scheme.data.key is not None:
        sections.append(describe_parties(session.scheme.data))
    sections.append(describe_data(session))
    sections.append(describe_pushes(session.scheme, session.plan))
    sections.append(session.task.optimizer_traits.describe())
    axis = find_site_axis(session.scheme)
    data = session.data
    if axis is not None and isinstance(data, SiteDataset) and _has_sites(session):
        sections.append(describe_sites(data, axis.name))
    sections.append(session.method.describe_promise(session))
    if is_masked(session.scheme):
        from diamond.runtime.extensions.policy.disclosure import describe_masks

        sections.append(describe_masks(session.scheme))
    if lines := list_disclosures(session):
        title = "what leaves a site besides its exchanges (`join` prints its own list)"
        sections.append("\n  ".join([title, *lines]))
    return "\n\n".join(filter(None, sections))


def judge_estimates(
    session: Session, machine: Machine, plan: Plan, peaks: Peaks
) -> str:
    """Says whether a run fits, by the results of `estimate_session`."""
    # The trace does not show how XLA's partitioner will divide the activations.
    size, is_whole = max(peaks.values()), not plan.partitioned_axes
    return targets.describe_fits(session.scheme, machine, size, "estimated", is_whole)


def describe_data(session: Session) -> str:
    """Returns the sections on how the examples are read, which no engine changes."""
    reading = describe_reading(session.data.fingerprint.preprocessing)
    corpus = describe_corpus(session.data, session.scheme.train.steps)
    return "\n\n".join(filter(None, [reading, describe_chats(session.data), corpus]))


def find_held_out(session: Session) -> HeldOut:
    """Returns what the devices evaluate, which is nothing if the host does so."""
    if session.regime.is_on_host:
        return HeldOut(0)
    is_by_site = _has_sites(session) and has_private_files(session.scheme)
    return HeldOut(count_held_out(session.data), is_by_site)


def estimate_session_peaks(session: Session, plan: Plan) -> Peaks:
    """Estimates the memory of each program, given the plan with its activations."""
    shapes, held_out = session.step_shapes, find_held_out(session)
    device = describe_device(session.scheme.accelerator)
    return estimate_peaks(plan, session.task, shapes, held_out, device)


def _has_sites(session: Session) -> bool:
    """Returns whether the data is divided among exactly the sites of the scheme."""
    data, count = session.data, count_sites(session.scheme)
    return isinstance(data, SiteDataset) and len(data.counts) == count


def list_disclosures(session: Session) -> list[str]:
    """Lists what leaves a site besides the messages of the training algorithm.

    The list is empty unless there are several sites with their own data or a policy.
    """
    scheme = session.scheme
    if count_sites(scheme) == 1 or not (_has_sites(session) or scheme.policy):
        return []
    from diamond.runtime.extensions.policy.disclosure import (
        describe_metrics,
        describe_statistics,
    )

    # The usual list includes what processes learn by sharing a run directory. Masked
    # sums are for sites that connect to a coordinator and share no directory, so their
    # list is shorter.
    if is_masked(scheme):
        statistics = describe_statistics(scheme, session.data, has_digests=False)
        return [*statistics, "any losses, and the sums of its metrics (masked)"]
    has_norm = may_log_norm(scheme, scheme.policy is not None)
    return [
        "the scheme's settings, the versions of libraries and the name of the host",
        *describe_statistics(scheme, session.data),
        *describe_metrics(scheme, session.data, session.plan),
        *["the norm of its gradients beside each loss"] * has_norm,
        *["how many steps it has skipped"] * bool(scheme.train.skip_spikes),
        "in the run directory, at each checkpoint and at a stop, its parameters "
        "and optimizer state",
    ]
