"""Reads the state of a coordinator's members from the event log, for `status`."""

from dataclasses import dataclass
from pathlib import Path

from diamond.runtime.storage.event_log import iter_events

_EVENTS = ("started", "begun", "joined", "lost", "saved")


@dataclass(slots=True)
class MemberStatus:
    """One rank of the outermost mesh axis, in the run's latest launch.

    Attributes:
        rank: Its index along the axis, which for a site is the site's number.
        state: `"awaited"` until it first trains, then `"present"` or `"lost"`.
        since_step: The step at which it got into that state.
        times_lost: How often it was lost.
    """

    rank: int
    state: str = "awaited"
    since_step: int | None = None
    times_lost: int = 0


def read_members(run_dir: Path, num_ranks: int) -> tuple[list[MemberStatus], int]:
    """Returns each rank's status, and the step that the members last saved, or 0.

    Raises:
        OSError: If the event log cannot be read.
    """
    members = [MemberStatus(rank) for rank in range(num_ranks)]
    saved_step = 0
    for event in iter_events(run_dir, _EVENTS):
        name, step = event["event"], event.get("step")
        if name == "started":
            members = [MemberStatus(rank) for rank in range(num_ranks)]
        if type(step) is not int:
            continue
        if name in ("begun", "saved"):
            saved_step = step
        ranks = event.get("places", [event.get("place")])
        for member in members:
            is_named = isinstance(ranks, list) and member.rank in ranks
            if is_named or (name == "begun" and member.state == "present"):
                is_present = is_named and name != "lost"
                member.state = "present" if is_present else "lost"
                member.since_step = step
                member.times_lost += not is_present
    return members, saved_step
