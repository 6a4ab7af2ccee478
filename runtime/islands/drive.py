"""Runs the table: hears the members, and starts others for those that are lost."""

from collections.abc import Callable
from typing import Any, NamedTuple

from diamond.runtime.failures import EndedWith, RunFailed
from diamond.runtime.islands.carriers.carrier import Carrier
from diamond.runtime.islands.table import Table

POLL = 0.05  # seconds between two looks for lost members
REPORTS = ("measured", "saved", "end")
LOST = "lost"


class Event(NamedTuple):
    """What the table is told.

    Attributes:
        time: When.
        member: By whom, or who is lost; -1 if nothing was said for too long.
        kind: The kind of message, or `LOST`.
    """

    time: float
    member: int = -1
    kind: str = ""


def drive(
    table: Table,
    carrier: Carrier,
    num_members: int,
    *,
    hear: Callable[[dict[str, Any]], None] = lambda said: None,
    note: Callable[[str], None] = lambda text: None,
    log: Callable[[Event], None] = lambda event: None,
    look: Callable[[], None] = lambda: None,
    max_restarts: int = 3,
) -> None:
    """Runs a table until all steps are taken and saved.

    Args:
        table: The table.
        carrier: What starts members, and brings their messages.
        num_members: Members to keep alive, with those that wait for a place.
        hear: Is told what members report, such as evaluations.
        note: Is told in a line who was lost.
        log: Is told what the table has heard, and when, by which `replay` follows it.
        look: Is called again and again, and may raise to end the run.
        max_restarts: How many members are started again, one after another, without a
            meeting between.

    Raises:
        EndedWith: If a member has failed as all others would.
        RunFailed: If no member stays, or the last state could not be saved.
    """
    for member in range(num_members):
        carrier.start(member)
    num_started, num_failed, num_meetings = num_members, 0, 0
    while True:
        look()
        now = carrier.now()
        heard = carrier.receive(min(table.deadline - now, POLL))
        now, replies = carrier.now(), []
        if heard is not None:
            member, message = heard
            said = message.head["do"]
            if said == "fail":
                raise EndedWith(message.head["reason"], message.head["code"])
            if said in REPORTS:
                hear(message.head)
                if said == "end" and member == table.leader:
                    for other, reply in table.dismiss():
                        carrier.send(other, reply)
                    return
            else:
                log(Event(now, member, said))
                replies += table.receive(member, message, now)
        if now >= table.deadline:
            log(Event(now))
            replies += table.tick(now)
        for member, reason in carrier.lost().items():
            log(Event(now, member, LOST))
            replies += table.lose(member, now)
            if table.has_ended:
                if table.leader < 0:
                    raise RunFailed(f"member {member} {reason}, and nobody is left")
                continue
            note(f"member {member} {reason}; the others go on")
            if table.num_meetings > num_meetings:
                num_failed, num_meetings = 0, table.num_meetings
            num_failed += 1
            if num_failed > max_restarts:
                raise RunFailed(
                    f"member {member} {reason}, as {num_failed - 1} did before without "
                    "a meeting between; no restart is left"
                )
            carrier.start(num_started)
            num_started += 1
        for member, reply in replies:
            carrier.send(member, reply)
