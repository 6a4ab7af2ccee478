"""Follows the sites of a served pipeline, to tell the user how each of them is doing.

`coordinator/gateway.py` shows it their messages, and `coordinator/roster.py` publishes
its description, which `monitoring/group.py` reads. It also traces a value that is not
finite to its site.
"""

from collections.abc import Iterable
from typing import Any

import numpy as np

from diamond.dsl.diagnostics.wording import shorten
from diamond.dsl.vocabulary.queries.hosted import HostedPipeline
from diamond.runtime.actors.messages import Message
from diamond.runtime.actors.rounds.protocol import Rollback, StageMessage, Train
from diamond.runtime.federation.generation.protocol import OfferDecoding
from diamond.runtime.federation.messages import protocol
from diamond.runtime.federation.messages.expectations import Expected, accept_any
from diamond.runtime.federation.messages.protocol import FAILURES, StepTimes
from diamond.runtime.federation.messages.site_connection import SiteConnection
from diamond.runtime.federation.network.errors import clean_text
from diamond.runtime.federation.network.server import SiteServer

# The bounds keep every product and ratio of a site's figures finite.
MIN_FIGURE = 1e-15
MAX_FIGURE = 1e15


def _is_figure(value: Any) -> bool:
    return type(value) is float and (not value or MIN_FIGURE < value < MAX_FIGURE)


_MEANS = "step_seconds", "waiting_seconds", "sent_bytes", "received_bytes"
EXPECT_STEP_TIMES = Expected(
    StepTimes.kind,
    dict.fromkeys(_MEANS, _is_figure)
    | {"device": accept_any, "down": lambda x: x is None or _is_figure(x)},
)


def _is_address(value: Any) -> bool:
    return type(value) is str and value == clean_text(value)


def _are_rates(value: Any) -> bool:
    return type(value) is dict and all(map(_is_figure, filter(None, value.values())))


_EXPECT_ADDRESS = Expected(protocol.OfferAddress.kind, {"address": _is_address})
_EXPECT_ROUTES = Expected(protocol.Routes.kind, {"rates": _are_rates})
# Each kind of message here lets a stage send some others, once each. Any message counts
# as progress for `--patience`, so a site may report its times only once for each step.
_ALLOWED_AFTER = {
    protocol.SiteDone.kind: [EXPECT_STEP_TIMES],
    protocol.Hello.kind: [_EXPECT_ADDRESS, Expected(OfferDecoding.kind)],
    protocol.Routes.kind: [_EXPECT_ROUTES],
}


class GroupWatch:
    """Keeps what is known of each site, also while that site is away."""

    def __init__(self, hosted: HostedPipeline) -> None:
        self.hosted = hosted
        self._figures: dict[int, dict[str, Any]] = {}  # by site
        self._training: set[int] = set()  # connections
        # This has each replica's first message with a value that is not finite.
        self._overflows: dict[int, str] = {}

    def allow_next(self, connection: SiteConnection, kind: str) -> None:
        """Accepts the reports that may follow a site's message of some kind."""
        for expected in _ALLOWED_AFTER.get(kind, ()):
            connection.owed.allow(expected)

    def note_sent(self, connection: SiteConnection, message: Message) -> None:
        """Takes note of a message to a site."""
        if isinstance(message, Train):
            if connection.number not in self._training:
                self._overflows.pop(
                    self.hosted.grid.locate(connection.site).replica, None
                )
            self._training.add(connection.number)
        elif isinstance(message, Rollback):
            self._training.discard(connection.number)
        elif isinstance(message, protocol.Neighbors) and message.cards:
            connection.owed.allow(_EXPECT_ROUTES)

    def note_received(
        self, connection: SiteConnection, message: Message, server: SiteServer
    ) -> None:
        """Takes note of a checked message from a site."""
        if isinstance(message, StepTimes):
            self._figures[connection.site] = message.export_fields() | {
                "device": shorten(clean_text(message.device)),
                "up": server.measure_rate(connection.number),
            }
        elif isinstance(message, protocol.Hello):
            # Another machine may have taken this number, with its own card and link.
            self._figures.pop(connection.site, None)
        elif isinstance(message, protocol.OfferAddress):
            connection.address = message.address
        elif isinstance(message, protocol.Routes):
            connection.rates = message.rates
        elif isinstance(message, StageMessage):
            floats = (x for x in message.arrays if x.dtype.kind not in "biu")
            if not all(np.isfinite(x).all() for x in floats):
                where = f"`{message.topic}` from site {connection.site}"
                self._overflows.setdefault(
                    self.hosted.grid.locate(connection.site).replica, where
                )

    def explain_overflow(self, site: int) -> str:
        """Returns why a site has given up, in words that can follow "site 2"."""
        origin = "it arose there, unless it came in a compressed or direct message"
        if where := self._overflows.get(self.hosted.grid.locate(site).replica):
            origin = f"the first such value was in {where}"
        return (
            f"{FAILURES['overflow'][1]}: {origin}; serve with --change and a smaller "
            "learning rate, or set `clip` or `non_finite`"
        )

    def describe(self, connections: Iterable[SiteConnection]) -> list[dict[str, Any]]:
        """Returns each site's place, state and figures, given the live connections."""
        states = {}
        present = {connection.site: connection for connection in connections}
        for connection in present.values():
            idle = "preparing" if connection.saved is None else "waiting"
            is_training = connection.number in self._training
            states[connection.site] = "training" if is_training else idle
        return [
            {
                "place": self.hosted.grid.locate(site),
                "state": states.get(site, "away"),
                **self._figures.get(site, {}),
                **(_describe_routes(site, present) if site in present else {}),
            }
            for site in range(self.hosted.num_hosts)
        ]


def _describe_routes(site: int, present: dict[int, SiteConnection]) -> dict[str, Any]:
    """Returns a site's routes in words, and the rates of its fastest direct ones."""
    connection = present[site]
    routes = {}
    others = [present[x] for x in connection.neighbors if x in present]
    for other in (x for x in others if x.saved is not None):
        cause = "neither has joined with --listen"
        if other.address is None:
            cause = f"site {other.site} has not agreed to direct routes"
        elif offered := sorted(filter(None, (connection.address, other.address))):
            cause = f"no link to {' or '.join(offered)} works; see the sites' output"
        is_direct = str(other.site) in connection.rates and str(site) in other.rates
        routes[str(other.site)] = "direct" if is_direct else f"relayed: {cause}"
    rates = {
        "up": [x.rates.get(str(site)) or 0 for x in others],
        "down": [x or 0 for x in connection.rates.values()],
    }
    return {key: max(x) for key, x in rates.items() if any(x)} | {"routes": routes}
