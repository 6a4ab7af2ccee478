"""Counts the rows that each site has read, excluded and used, for a flow diagram.

A medical paper reports these numbers in a flow diagram, which shows how many patients
were excluded at each stage. A row that was read is either filtered out by the scheme's
conditions, left out as incomplete, held out, or used for training. The counts leave the
site, so its policy may withhold small ones.
"""

from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

from diamond.runtime.base.storage.files import read_regular
from diamond.runtime.base.storage.run_layout import INPUTS_FILE, MAX_INPUTS_BYTES
from diamond.runtime.base.storage.untrusted_json import (
    Count,
    check_type,
    from_json,
    parse_json,
)
from diamond.runtime.failures import as_data_error

# The flow is stored under this key in a run's `inputs.json`, and in the summary of its
# data that a site sends to the others (`summaries.py`).
FLOW = "flow"
KEYS = "site", "read", "filtered_out", "incomplete", "held_out", "used", "events"
# A count is None if the policy withholds it, and `events` is also None for a model that
# counts no events. If one table is divided among the sites, some rows are left out
# before that division. Their flow has None as its `site`.
Flow = dict[str, int | None]


def make_flow(
    site: int | None,
    counts: Mapping[str, int],
    events: Iterable[Any],
    is_withheld: Callable[[int], bool],
) -> Flow:
    """Returns a site's flow, without the counts that `is_withheld` keeps back.

    `counts` has the number of rows under each key of a flow. `events` yields arrays
    with each training row's number of events, such as deaths in a survival model. It
    yields nothing for a model that counts no events.
    """
    flow: Flow = {key: counts.get(key, 0) for key in KEYS}
    flow |= {"site": site, "read": sum(counts.values()), "events": None}
    # Only these two counts of rows may have to be withheld. If the used or the held-out
    # rows were too few, the policy would have refused the whole run.
    for key in ("filtered_out", "incomplete"):
        if is_withheld(counts.get(key, 0)):
            # The total is withheld too, since subtracting from it would give the count.
            flow[key] = flow["read"] = None
    if sums := [(x.sum(), (x != 0).sum(), (x == 0).sum()) for x in events]:
        total, *rows = map(sum, zip(*sums, strict=True))
        flow["events"] = None if any(map(is_withheld, rows)) else round(total)
    return flow


def check_flow(value: Any) -> list[Flow]:
    """Returns untrusted JSON as flows, or raises `ValueError`."""
    for flow in from_json(value, list[dict[str, Count | None]]):
        if flow.keys() != {*KEYS}:
            raise ValueError("the flow of rows has other keys")
    return [{key: flow[key] for key in KEYS} for flow in value]


def read_flow(run_dir: Path) -> list[Flow]:
    """Returns the flow of each site, or an empty list if the run stored no flows.

    Raises:
        DataError: If the run's file is damaged.
    """
    return read_stored(run_dir, FLOW, lambda flow: check_flow([flow])[0])


def read_stored[T](run_dir: Path, key: str, check: Callable[[Any], T]) -> list[T]:
    """Returns a list in a run's `inputs.json`, with `check` applied to each entry.

    Raises:
        DataError: If the file is damaged.
    """
    if not (path := run_dir / INPUTS_FILE).exists():
        return []
    with as_data_error(f"{path} cannot be read", (OSError, ValueError, TypeError)):
        inputs = parse_json(read_regular(run_dir, INPUTS_FILE, MAX_INPUTS_BYTES))
        return [*map(check, check_type(list, check_type(dict, inputs).get(key, [])))]
