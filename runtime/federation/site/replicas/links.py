"""Builds the middleware stack between a replica's training loop and its connection.

Each layer is a `Link`: it has `send` and `receive`, does one job, and passes the
message on.
"""

from typing import NamedTuple

from diamond.runtime.actors.transports.interface import Link
from diamond.runtime.federation.replicas.model_store import ModelStore
from diamond.runtime.federation.replicas.relay import PiecewiseLink
from diamond.runtime.federation.replicas.spec import ReplicaSpec
from diamond.runtime.federation.site.leaving import LeavingLink
from diamond.runtime.federation.site.meter import MeteredLink
from diamond.runtime.federation.site.progress import ProgressLink
from diamond.runtime.federation.site.replicas.catch_up import CatchUpLink, IdleState
from diamond.runtime.federation.site.replicas.guard import ReplicaGuard
from diamond.runtime.federation.site.replicas.masking import MaskedLink, SiteMasks
from diamond.runtime.federation.site.state import SiteState
from diamond.runtime.federation.spec.named_device import lacks_named_device


class ReplicaLinks(NamedTuple):
    """The layers of one connection that a replica addresses by name."""

    leaving: LeavingLink
    guard: ReplicaGuard
    progress: ProgressLink


def stack_replica_links(
    metered: MeteredLink,
    spec: ReplicaSpec,
    state: SiteState,
    *,
    models: ModelStore,
    idle: IdleState,
    masks: SiteMasks | None,
) -> ReplicaLinks:
    """Builds the layers in the order in which an arriving message passes them.

    The first is `metered`, which decodes what arrives, and counts and logs what leaves.
    The training loop talks to the last, `progress`.
    """
    # This puts a stop signal off until all sites have saved.
    leaving = LeavingLink(metered, state.progress.note)
    # This cuts an update into pieces, and joins the pieces of the results.
    exchanging: Link = PiecewiseLink(leaving)
    if masks is not None:
        # This hides the site's values from the coordinator, and verifies the totals.
        exchanging = MaskedLink(exchanging, masks, spec, models)
    # This applies the means of the rounds that the site has missed.
    catch_up = CatchUpLink(exchanging, idle, spec.num_steps)
    # This refuses all that the scheme does not call for.
    may_tell_device = not state.meter.policies
    guard = ReplicaGuard(
        catch_up,
        spec=spec,
        site=state.identity.site,
        list_saved=models.list_announced,
        policies=list(state.meter.policies.values()),
        norms=state.dialog.norms,
        lacks_device=may_tell_device and lacks_named_device(spec, state.identity.site),
    )
    # This shows and logs the training.
    progress = ProgressLink(guard, spec, state, metered)
    return ReplicaLinks(leaving=leaving, guard=guard, progress=progress)
