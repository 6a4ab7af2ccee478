"""Declares the interfaces that checkpoint transfers need of a coordinator and a site.

Both ends build on this package, so it cannot import their classes.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Protocol

from diamond.runtime.actors.messages import Array, Message
from diamond.runtime.actors.transports.interface import Link, LossReason
from diamond.runtime.base.system.notes import NoteFn
from diamond.runtime.federation.base_model.served_model import ServedModel
from diamond.runtime.federation.messages.site_connection import SiteConnection
from diamond.runtime.federation.network.server import SiteServer
from diamond.runtime.federation.network.spool import Spool
from diamond.runtime.federation.state.record import Record


class Gateway(Protocol):
    """The coordinator's connections, as `coordinator/gateway.py` provides them."""

    server: SiteServer
    connections: dict[int, SiteConnection]
    record: Record
    run_dir: Path
    spool: Spool
    note: NoteFn
    model: ServedModel

    def label(self, *sites: int) -> str:
        """Formats the numbers of some sites with their names."""

    def list_ready(self) -> list[SiteConnection]:
        """Returns the connections whose sites are ready to train."""

    def send(self, connection: SiteConnection, message: Message) -> None:
        """Queues a message for a site."""

    def receive(
        self, timeout: float
    ) -> tuple[SiteConnection, Message | LossReason] | None:
        """Returns the next message or loss of a ready site, if one comes in time."""

    def drop(self, connection: SiteConnection, reason: str) -> None:
        """Ends a connection."""


class AuditedLink(Link, Protocol):
    """A site's link to the coordinator, as `site/meter.py` provides it."""

    def log_block(self, kind: str, block: Array) -> None:
        """Enters bytes in the audit log that are about to leave in many pieces."""

    def divert(self, take: Callable[[Message], bool]) -> None:
        """Lets `take` have some messages as they arrive, before they are decoded."""
