"""Writes the JSON of `diamondc explain` for a replica that is one program."""

from typing import Any

from diamond.compiler.backend.collector import pause_collector
from diamond.compiler.cost.machine import Machine
from diamond.compiler.plan import Plan
from diamond.compiler.plan.text import plan_to_data
from diamond.compiler.program.certificate.certify import Certificate
from diamond.compiler.program.estimation.estimates import add_flops
from diamond.compiler.program.explanation.explain_runs import serialize_runs
from diamond.compiler.program.explanation.interruptions import serialize_interruptions
from diamond.runtime.assembly.disclosures import list_disclosures
from diamond.runtime.core.data.sites.dataset import SiteDataset
from diamond.runtime.core.training.session import Session
from diamond.runtime.extensions.privacy.promise import make_promise
from diamond.runtime.failures import wrap_value_errors


@pause_collector()
def serialize_session(
    session: Session,
    plan: Plan,
    certificate: Certificate | None,
    machine: Machine | None,
) -> dict[str, Any]:
    """Returns the report on a session, given its `plan` with the estimates."""
    # This imports all that a served run needs, which a report on stages does not.
    from diamond.runtime.federation.replicas.link_bytes import estimate_link_bytes

    with wrap_value_errors():
        listed = add_flops(session.plan, session.task, session.step_shapes)
    report: dict[str, Any] = {
        "plan": plan_to_data(listed),
        "wire_bytes_per_step": session.plan.wire_bytes(),
    }
    if link := estimate_link_bytes(session.scheme, session.plan):
        report["served_bytes"] = {
            "per_step": link.step._asdict(),
            "per_exchange": [
                {"name": n, **x._asdict()} for n, x in link.exchanges.items()
            ],
        }
    if machine is not None:
        report |= serialize_runs(session.scheme, plan, machine)
    if session.scheme.interruptions is not None:
        report["interruptions"] = serialize_interruptions(session.scheme)
    if isinstance(session.data, SiteDataset):
        report["sites"] = [
            None if index in session.data.absent_sites else site.to_json()
            for index, site in enumerate(session.data.counts)
        ]
        if names := session.inputs.get("classes"):  # `sites` has their indices.
            report["class_names"] = list(names)
    if promise := make_promise(session.scheme):
        report["privacy"] = promise
    if disclosures := list_disclosures(session):
        report["leaves_a_site"] = disclosures
    if certificate:
        report["certificate"] = [row._asdict() for row in certificate.rows]
        report["certificate_left_out"] = list(certificate.left_out)
        if certificate.replaced:
            report["certificate_replaced"] = [r._asdict() for r in certificate.replaced]
            report["certificate_substitutes"] = [
                row._asdict() for row in certificate.substitutes
            ]
    return report


def serialize_peaks(peaks: dict[str, int]) -> dict[str, Any]:
    """Returns the memory of each program, and the name of the largest."""
    return {"bytes": peaks, "largest": max(peaks, key=peaks.__getitem__)}
