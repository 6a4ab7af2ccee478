"""Holds what the coordinator knows of one connection of a site."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

from diamond.runtime.actors.transports.interface import LossReason
from diamond.runtime.federation.messages import protocol
from diamond.runtime.federation.messages.checkpoint_id import CheckpointId
from diamond.runtime.federation.messages.expectations import (
    Expectations,
    Expected,
    accept_any,
)

EXPECT_HELLO = Expected(protocol.Hello.kind, {"version": accept_any})


@dataclass
class SiteConnection:
    """One connection of a site.

    Attributes:
        number: The number that the `SiteServer` gave the connection.
        site: The site's index, as its certificate shows it.
        owed: The messages that the site may send next.
        awaits: The kind of the question whose answer the site waits for, if any.
        saved: The site's checkpoints, or None until it is ready to train.
        dropped_for: Why it was dropped, after which its messages are ignored.
        warnings: The warnings about the site's data, which go out with each answer.
        offer: The site's latest public keys for the masks of the rounds.
        is_dismissed: Whether the site has been told that it may leave.
        backup: What this connection has told the site of the record.
        base: The digests of the pretrained parameters that a stage has reported.
        address: Where neighbors can dial the stage. It is empty if the stage only dials
            out, and None if it has not agreed to direct routes.
        neighbors: The sites with which it could have such routes.
        introduced: Those whose cards it has ever been given.
        rates: Those with which it has routes now, as in its latest `Routes`.
        last_instruction: The header of its latest instruction, if it gets those as
            `InstructionDelta`s.
    """

    number: int
    site: int
    owed: Expectations = field(default_factory=lambda: Expectations(EXPECT_HELLO))
    awaits: str | None = None
    saved: list[CheckpointId] | None = None
    dropped_for: LossReason = ""
    warnings: list[str] = field(default_factory=list)
    offer: list[str] = field(default_factory=list)
    is_dismissed: bool = False
    backup: dict[str, Any] = field(default_factory=dict)
    base: dict[str, str] = field(default_factory=dict)
    address: str | None = None
    neighbors: list[int] = field(default_factory=list)
    introduced: set[int] = field(default_factory=set)
    rates: dict[str, float | None] = field(default_factory=dict)
    last_instruction: dict[str, Any] | None = None


def list_holdings(
    connections: Iterable[SiteConnection],
) -> dict[int, list[CheckpointId]]:
    """Returns the checkpoints that some ready sites have, by site."""
    return {connection.site: connection.saved or [] for connection in connections}
