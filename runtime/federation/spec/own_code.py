"""Detects sites whose plugin code computes something other than the coordinator's.

A plugin may import code of which each site has another copy. The coordinator therefore
compares what that code computes before it admits a site.
"""

from diamond.runtime.core.tasks.user_code.digests import Likeness, compare_code
from diamond.runtime.core.training.session import Session


def list_code_disclosures(session: Session) -> list[str]:
    """Returns the line by which a site agrees to send its digests, if it has any."""
    return ["digests of what its plugins compute"] if session.code_digests else []


def compare_site_code(session: Session, received: object) -> tuple[Likeness, str]:
    """Works like `compare_code`, but runs probes only if the traces do not decide."""
    likeness, parts = compare_code(session.code_digests, received)
    if likeness == Likeness.UNKNOWN:
        return compare_code(session.probed_code_digests, received)
    return likeness, parts
