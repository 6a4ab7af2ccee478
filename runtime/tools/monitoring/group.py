"""Works out how the sites of a served pipeline are doing, and which sets the pace.

A site has three *resources*: its device, its upload and its download. Each is busy for
some seconds of a step, which for a link are the step's bytes over its measured rate.
The busiest one sets the pace. But what is left of a step once all of a replica's
resources have had their turn is latency, which sets the pace if it is longer still.
"""

from collections import defaultdict
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from diamond.runtime.base.storage.sites import read_presence, read_site_names
from diamond.runtime.base.storage.untrusted_json import check_type


@dataclass(slots=True)
class SiteStatus:
    """One site, whose figures are None until it has reported them.

    Attributes:
        site: Its number.
        name: Its name, if its invitation has one.
        replica: The pipeline that it belongs to.
        stage: Its place in that pipeline.
        state: `"away"`, `"preparing"` until it has compiled, `"waiting"` for other
            sites or for its state, or `"training"`.
        device: The kind of its devices, in its own words.
        computing: The share of its recent steps in which it has not waited.
        waiting: The share in which it has waited for a message.
        up_bits_per_second: What its upload achieves while it is busy.
        down_bits_per_second: The same for its download.
        routes: By the number of each neighbor that is ready, `"direct"`, or
            `"relayed: "` and the reason.
    """

    site: int
    name: str | None
    replica: int
    stage: int
    state: str
    device: str | None = None
    computing: float | None = None
    waiting: float | None = None
    up_bits_per_second: float | None = None
    down_bits_per_second: float | None = None
    routes: dict[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class PaceStatus:
    """What limits the steps.

    Attributes:
        site: The site that sets the pace, or None for latency.
        cause: `"device"`, `"upload"`, `"download"` or `"latency"`.
        share: The part of a step that the cause takes.
        step_seconds: The duration of a step.
    """

    site: int | None
    cause: str
    share: float
    step_seconds: float


@dataclass(frozen=True, slots=True)
class GroupStatus:
    """The sites of a pipeline that is being served.

    Attributes:
        sites: All sites, in order.
        replicas_out: The replicas that do not train.
        pace: What limits the other replicas, once all their sites have reported.
    """

    sites: list[SiteStatus]
    replicas_out: list[int]
    pace: PaceStatus | None

    @property
    def is_training(self) -> bool:
        """Whether any replica trains."""
        return any(x.replica not in self.replicas_out for x in self.sites)


def read_group(run_dir: Path) -> GroupStatus | None:
    """Returns the group that a live coordinator has published, if it is readable."""
    names = read_site_names(run_dir)
    try:
        presence = read_presence(run_dir)
        rows = presence["group"]
        sites = [_read_site(i, names.get(str(i)), row) for i, row in enumerate(rows)]
        out = _list_replicas_out(sites, presence["least"])
        pace = _find_pace([x for x in sites if x.replica not in out], rows)
    except LookupError, TypeError, ValueError, ArithmeticError:
        return None
    for site in sites:
        # Such a site is in the middle of a step, which it cannot finish for now.
        if site.replica in out and site.state == "training":
            site.state = "waiting"
    return GroupStatus(sites, out, pace)


def _list_replicas_out(sites: list[SiteStatus], min_sites: int) -> list[int]:
    """Returns the replicas that lack a site, or all if too few others remain."""
    out = {x.replica for x in sites if x.state != "training"}
    has_enough = sum(x.replica not in out for x in sites) >= min_sites
    return sorted(out if has_enough else {x.replica for x in sites})


def _read_site(number: int, name: str | None, row: Any) -> SiteStatus:
    replica, stage = (check_type(int, x) for x in row["place"])
    site = SiteStatus(number, name, replica, stage, _check_text(row["state"]))
    routes = check_type(dict, row.get("routes", {}))
    site.routes = {str(int(x)): _check_text(route) for x, route in routes.items()}
    if seconds := row.get("step_seconds"):
        site.device = _check_text(row["device"])
        site.waiting = min(float(row["waiting_seconds"] / seconds), 1.0)
        site.computing = 1 - site.waiting
        site.up_bits_per_second = float(row["up"] or 0) or None
        site.down_bits_per_second = float(row["down"] or 0) or None
    return site


def _check_text(value: Any) -> str:
    if not check_type(str, value).isprintable():
        raise ValueError("a text has control characters")
    return str(value)


def _find_pace(sites: list[SiteStatus], rows: Any) -> PaceStatus | None:
    """Returns what limits the steps of `sites`, which make up whole replicas."""
    if not sites or any(x.computing is None for x in sites):
        return None
    busy: dict[tuple[int | None, str], float] = {}
    by_replica = defaultdict[int, float](float)
    for site in sites:
        row = rows[site.site]
        own = {"device": row["step_seconds"] * site.computing}
        if site.up_bits_per_second:
            own["upload"] = 8 * row["sent_bytes"] / site.up_bits_per_second
        if site.down_bits_per_second:
            own["download"] = 8 * row["received_bytes"] / site.down_bits_per_second
        busy |= {(site.site, cause): seconds for cause, seconds in own.items()}
        by_replica[site.replica] += sum(own.values())
    step_seconds = max(rows[x.site]["step_seconds"] for x in sites)
    busy[None, "latency"] = step_seconds - max(by_replica.values())
    limit = max(busy, key=busy.__getitem__)
    return PaceStatus(*limit, min(busy[limit] / step_seconds, 1.0), step_seconds)
