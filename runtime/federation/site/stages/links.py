"""Builds the middleware stack between a stage's training loop and its connection.

Each layer is a `Link`: it has `send` and `receive`, does one job, and passes the
message on.
"""

from typing import NamedTuple

from diamond.runtime.actors.rounds.protocol import StageMessage
from diamond.runtime.actors.transports.interface import Link
from diamond.runtime.federation.copies.site_link import CopyLink
from diamond.runtime.federation.disclosure.stages import COPIES, PACE
from diamond.runtime.federation.site.leaving import LeavingLink
from diamond.runtime.federation.site.meter import MeteredLink
from diamond.runtime.federation.site.progress import ProgressLink
from diamond.runtime.federation.site.stages.guard import StageGuard
from diamond.runtime.federation.site.stages.routes import SiteRoutes
from diamond.runtime.federation.site.stages.step_times import StepTimesLink
from diamond.runtime.federation.site.state import SiteState
from diamond.runtime.federation.spec.named_device import lacks_named_device
from diamond.runtime.federation.stages.spec import PipelineSpec
from diamond.runtime.federation.state.site_store import SiteStore


class StageLinks(NamedTuple):
    """The layers of one connection that a stage addresses by name."""

    metered: MeteredLink
    routes: SiteRoutes
    copies: CopyLink
    leaving: LeavingLink
    guard: StageGuard
    progress: ProgressLink


def stack_stage_links(
    metered: MeteredLink, spec: PipelineSpec, state: SiteState, store: SiteStore
) -> StageLinks:
    """Builds the layers in the order in which an arriving message passes them.

    The first is `metered`, which decodes what arrives, and counts and logs what leaves.
    The training loop talks to the last, `progress`.
    """
    site = state.identity.site
    note = state.progress.note

    def is_due(message: StageMessage) -> bool:
        return guard.is_due(message)

    # This sends to neighbors directly, and holds back what has come too early.
    routes = SiteRoutes(metered, spec, state, is_due=is_due)
    # This takes out the transfers of checkpoints, which have checks of their own.
    copies = CopyLink(
        routes,
        metered=metered,
        spec=spec,
        site=site,
        store=store,
        may_copy=COPIES in state.dialog.optional,
        note=note,
    )
    # This puts a stop signal off until all stages have saved.
    leaving = LeavingLink(copies, note, is_stage=True, end_hold=metered.end_hold)
    # This refuses all that the scheme does not call for, in both directions.
    may_tell_device = PACE in state.dialog.optional
    guard = StageGuard(
        leaving,
        spec,
        site,
        list_saved=store.list_announced,
        norms=state.dialog.norms,
        lacks_device=may_tell_device and lacks_named_device(spec, site),
    )
    # This times the steps for the coordinator's `status`, if the user has agreed.
    timed: Link = guard
    if PACE in state.dialog.optional:
        mesh = spec.get_program(spec.grid.locate(site).stage).island.program.mesh
        timed = StepTimesLink(
            guard,
            devices=[device.device_kind for device in mesh.devices.flat],
            round_length=max(spec.find_round_end(0), 1),
            measure_rate=metered.measure_rate,
        )
    # This shows and logs the training.
    progress = ProgressLink(timed, spec, state, metered)
    return StageLinks(
        metered=metered,
        routes=routes,
        copies=copies,
        leaving=leaving,
        guard=guard,
        progress=progress,
    )
