"""Follows which sites are connected, and which of them have agreed to the scheme.

`diamondc status` reads this from a file in the run directory. A site's progress also
decides what becomes of its invitation. Once the site agrees to the scheme, the
invitation is used up. If the site fails before that, the invitation becomes valid
again, so the site may try again from another run directory, with a new key.
"""

import contextlib
import threading
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from diamond.runtime.base.storage.sites import write_presence
from diamond.runtime.base.system.background import repeat_in_background
from diamond.runtime.federation.coordinator.stages.group_watch import GroupWatch
from diamond.runtime.federation.messages import protocol
from diamond.runtime.federation.messages.protocol import Fail, Hello, SiteReady
from diamond.runtime.federation.messages.site_connection import SiteConnection
from diamond.runtime.federation.network.authority import Authority
from diamond.runtime.federation.network.server import SiteServer

POLL_SECONDS = 0.5  # This is the time between two looks for lost connections.
_AFTER_CONSENT = (protocol.SCAN, protocol.ROSTER, protocol.SUMMARY, SiteReady.kind)


class Roster:
    """Infers from a site's messages whether it has agreed to the scheme."""

    def __init__(
        self,
        *,
        connections: Mapping[int, SiteConnection],
        server: SiteServer,
        group: GroupWatch | None,
        authority: Authority,
        run_dir: Path,
        min_sites: int,
    ) -> None:
        self._connections = connections  # The gateway keeps these up to date.
        self._server = server
        self._group = group
        self._authority = authority
        self._run_dir = run_dir
        self._min_sites = min_sites
        self._agreed: set[int] = set()  # the connections whose sites have agreed
        self._published: dict[str, Any] = {}
        self._lock = threading.Lock()

    def note_header(self, connection: SiteConnection, header: dict[str, Any]) -> None:
        """Notes what a checked header says of consent, on its connection's thread."""
        if connection.number in self._agreed:
            return
        # A stage without data sends a summary without a value before it agrees, since
        # it needs the answer to know what it would send.
        if header["kind"] in _AFTER_CONSENT and header.get("value", True) is not None:
            self._authority.mark_invitation(connection.site, "spent")
            self._agreed.add(connection.number)
            self._publish()
        elif header["kind"] == Hello.kind:
            self._authority.mark_invitation(connection.site, "held")
            self._authority.note_arrival(connection.site)
        elif header["kind"] == Fail.kind:
            self._authority.mark_invitation(connection.site, "returned")

    @contextlib.contextmanager
    def publishing(self) -> Iterator[None]:
        """Keeps the file for `status` up to date during the `with` block."""
        self._publish()
        try:
            with repeat_in_background(self._publish, POLL_SECONDS, ignore=OSError):
                yield
        finally:
            write_presence(self._run_dir)

    def _is_absent(self, connection: SiteConnection) -> bool:
        """Returns whether a connection is only kept for its site's return."""
        is_ready = connection.saved is not None  # No other connection is held.
        return is_ready and self._server.get_absence(connection.number) > 0

    def _publish(self) -> None:
        with self._lock:
            connections = list(self._connections.values())
            connections = [
                connection
                for connection in connections
                if not self._is_absent(connection)
            ]
            agreed = {
                connection.site: connection.number in self._agreed
                for connection in connections
            }
            presence = {"has_agreed": agreed, "least": self._min_sites}
            if group := self._group:
                presence["group"] = group.describe(connections)
            if presence != self._published:
                write_presence(self._run_dir, **presence)
                self._published = presence
