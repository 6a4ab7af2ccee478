"""Writes the report of `diamondc explain` for a session.

The report describes the run without training it: the plan of a step, its memory and
times, how the data is read, and what leaves each *site*, or holder of data.
"""

import jax

from diamond.compiler.cost.machine import Machine, find_transport, look_up_slowest
from diamond.compiler.islands.wire_format import describe_pushes
from diamond.compiler.plan import Plan
from diamond.compiler.program.attention import describe_attention, list_attention
from diamond.compiler.program.estimation.estimates import add_flops, describe_device
from diamond.compiler.program.explanation.explain_runs import describe_times
from diamond.compiler.program.footprints import HeldOut
from diamond.compiler.program.peak_memory import Peaks, describe_peaks, estimate_peaks
from diamond.dsl.vocabulary import Table
from diamond.dsl.vocabulary.queries.regime import may_log_norm
from diamond.dsl.vocabulary.queries.roles import (
    count_sites,
    find_site_axis,
    has_private_files,
    is_masked,
)
from diamond.runtime import targets
from diamond.runtime.data.explain import (
    describe_chats,
    describe_corpus,
    describe_parties,
    describe_reading,
    describe_sites,
)
from diamond.runtime.data.python.user_datasets import count_held_out
from diamond.runtime.data.sites.dataset import SiteDataset
from diamond.runtime.training.session import Session


def explain_session(session: Session, machine: Machine | None = None) -> str:
    """Returns the report of `diamondc explain`.

    If `machine` describes the hardware's speeds, the report also predicts times.
    """
    shapes, is_on_cpu = session.step_shapes, session.scheme.accelerator is None
    plan = add_flops(session.estimate_activations(), session.task, shapes)
    transport = machine.transport if machine else find_transport(session.scheme)
    sections = [session.method.explain(plan, transport)]
    peaks = estimate_session_peaks(session, plan)
    if not session.regime.is_on_host:
        sections.append(describe_peaks(peaks, "estimated"))
    device = session.scheme.accelerator
    if known := machine or look_up_slowest(session.scheme):
        # The trace does not show how XLA's partitioner will divide the activations.
        size, is_whole = max(peaks.values()), not plan.partitioned_axes
        fits = targets.describe_fits(session.scheme, known, size, "estimated", is_whole)
        sections.append(fits)
    # On a CPU there is no kernel to choose. Elsewhere, the scheme's `device` counts.
    if device is not None or jax.default_backend() != "cpu":
        choices = list_attention(plan, session.task, shapes, describe_device(device))
        sections.append(describe_attention(choices))
    sections += describe_times(
        session.scheme, plan, session.task, shapes, machine, is_on_cpu
    )
    if isinstance(session.scheme.data, Table) and session.scheme.data.key is not None:
        sections.append(describe_parties(session.scheme.data))
    sections.append(describe_reading(session.data.fingerprint.preprocessing))
    sections.append(describe_chats(session.data))
    sections.append(describe_corpus(session.data, session.scheme.train.steps))
    sections.append(describe_pushes(session.scheme, session.plan))
    sections.append(session.task.optimizer_traits.describe())
    axis = find_site_axis(session.scheme)
    data = session.data
    if axis is not None and isinstance(data, SiteDataset) and _has_sites(session):
        sections.append(describe_sites(data, axis.name))
    sections.append(session.method.describe_promise(session))
    if is_masked(session.scheme):
        from diamond.runtime.policy.disclosure import describe_masks

        sections.append(describe_masks(session.scheme))
    if lines := list_disclosures(session):
        title = "what leaves a site besides its exchanges (`join` prints its own list)"
        sections.append("\n  ".join([title, *lines]))
    return "\n\n".join(filter(None, sections))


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
    from diamond.runtime.policy.disclosure import describe_metrics, describe_statistics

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
