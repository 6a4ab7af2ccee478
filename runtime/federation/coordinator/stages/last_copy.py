"""Backs up a pipeline's last checkpoint at the coordinator before the sites leave.

The final model has no optimizer, so no training can go on from it. People delete the
directory of a finished run, and without this copy, one such site would send another
round back to the last copy that was made during training.
"""

import time

from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.federation.coordinator.handover import AWAY_SECONDS, Handover
from diamond.runtime.federation.copies import protocol as wire
from diamond.runtime.federation.copies.collector import CopyCollector
from diamond.runtime.federation.stages.spec import PipelineSpec


def copy_last_step(spec: PipelineSpec, handover: Handover) -> None:
    """Returns once the copy is stored, or warns that the sites cannot supply it."""
    gateway = handover.gateway
    # A site that is away or new may leave its stage to one other replica's disk.
    lacks_site = bool(handover.list_awaited()) or any(
        not set(gateway.record.saved[-1:]) <= set(connection.saved or ())
        for connection in handover.list_holders()
    )
    if not (spec.copies_last_step or lacks_site):
        return
    collector = CopyCollector(
        spec, gateway, choose_best=lambda _: handover.step, copy_every=0, is_last=True
    )
    try:
        _collect(collector, handover)
    finally:
        collector.close()
        for last in set(gateway.record.saved[-1:]) - set(collector.list_copies()):
            warning = (
                f"the last step, {last.step:,}, has no copy here, so another round "
                "needs the run directory of each site to go on from it"
            )
            gateway.note(as_warning(warning))


def _collect(collector: CopyCollector, handover: Handover) -> None:
    """Serves the sites while a copy arrives, or while one that is away may bring it."""
    asked_at, gateway = time.monotonic(), handover.gateway
    idle_since: float | None = None
    while collector.is_busy or collector.wants_copy:
        collector.tick(wire.LAST_COPY)
        uploading = collector.list_uploading()
        for connection in uploading:
            gateway.drop_if_hung(connection, asked_at, handover.patience)
        needed = {x.site for x in uploading} or handover.list_awaited()
        if needed or collector.is_busy:
            idle_since = None
        else:
            # A quorum ends without absent sites, but they alone may have this step.
            if not (collector.wants_copy and (needed := handover.list_unanswered())):
                return
            if idle_since is None:
                idle_since = time.monotonic()
                gateway.note(
                    f"the last step, {gateway.record.saved[-1].step:,}, is not copied "
                    f"yet; waiting for site {gateway.label(*sorted(needed))}, or Ctrl-C"
                )
            # The handover would wait for ever under `--stay`, or for a site that
            # connects but never gets ready.
            elif time.monotonic() > idle_since + AWAY_SECONDS:
                return
        handover.receive(needed, collector.receive)
