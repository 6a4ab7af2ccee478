"""The flow of rows: how many each site read, left out and used."""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from diamond.runtime.failures import as_data_error
from diamond.runtime.storage.files import read_regular
from diamond.runtime.storage.run_layout import INPUTS_FILE, MAX_INPUTS_BYTES
from diamond.runtime.storage.untrusted_json import check_count, check_type, parse_json

FLOW = "flow"  # key in `inputs.json`, and in a site's summary
KEYS = "site", "read", "filtered_out", "incomplete", "held_out", "used", "events"
# A count is None if it is withheld or has no meaning. The site is None for rows that
# were left out before a table was dealt to the sites.
Flow = dict[str, int | None]


def is_withheld(count: int, min_rows: int) -> bool:
    """Returns whether a count must stay at a site whose policy has `min_rows`."""
    # Under `rows = 2`, a gap could otherwise only stand for 1.
    return min_rows > 1 and 0 < count < max(min_rows, 3)


def make_flow(site: int | None, counts: Mapping[str, int], min_rows: int) -> Flow:
    """Adds up a site's rows. A withheld count takes the total with it.

    Example:
        >>> flow = make_flow(0, {"filtered_out": 9, "incomplete": 2, "used": 50}, 5)
        >>> flow["read"], flow["filtered_out"], flow["incomplete"], flow["used"]
        (None, 9, None, 50)
    """
    flow: Flow = {key: counts.get(key, 0) for key in KEYS}
    flow |= {"site": site, "read": sum(counts.values()), "events": None}
    for key in (
        "filtered_out",
        "incomplete",
    ):  # A policy refuses too few of the others.
        if is_withheld(counts.get(key, 0), min_rows):
            flow[key] = flow["read"] = None
    return flow


def count_events(chunks: Iterable[Any], min_rows: int) -> int | None:
    """Adds up each row's events, unless too few rows have one or have none."""
    sums = [(x.sum(), (x != 0).sum(), (x == 0).sum()) for x in chunks]
    if not sums:
        return None
    total, *rows = map(sum, zip(*sums, strict=True))
    return None if any(is_withheld(x, min_rows) for x in rows) else round(total)


def check_flow(value: Any) -> list[Flow]:
    """Returns untrusted JSON as flows, or raises `ValueError` or `TypeError`."""
    for flow in check_type(list, value):
        if check_type(dict, flow).keys() != {*KEYS}:
            raise ValueError("the flow of rows has other keys")
        for count in flow.values():
            check_count(0 if count is None else count)
    return [{key: flow[key] for key in KEYS} for flow in value]


def read_flow(run_dir: Path) -> list[Flow]:
    """Returns a record for each site of a run, or none if it has not counted rows.

    Raises:
        DataError: If the run's file is damaged.
    """
    if not (path := run_dir / INPUTS_FILE).exists():
        return []
    with as_data_error(f"{path} cannot be read", (OSError, ValueError, TypeError)):
        inputs = parse_json(read_regular(run_dir, INPUTS_FILE, MAX_INPUTS_BYTES))
        return check_flow(check_type(dict, inputs).get(FLOW, []))
