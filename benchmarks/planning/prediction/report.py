"""Compares the predictions in a file of the benchmark with its measurements."""

import statistics
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from diamond.dsl.diagnostics.wording import format_seconds, format_table

# Each step time is also predicted for cores that take these multiples of their time in
# the calibration. The witness of a measurement says which applies.
SLOWDOWNS = (0.5, 0.6, 0.7, 0.8, 0.9, 1.0, 1.15, 1.3, 1.5, 1.75, 2.0)


class Outcome(NamedTuple):
    """A scheme on one link.

    Attributes:
        name: The hosts and what they exchange.
        link: Its rate and latency.
        is_wire_bound: Whether waiting was predicted to take more than half of a step.
        measured: Seconds a step.
        slowdown: The witness's time over that in the calibration.
        error: The prediction over the measurement, less 1.
        error_at_speed: The same for the prediction at that slowdown.
    """

    name: str
    link: str
    is_wire_bound: bool
    measured: float
    slowdown: float
    error: float
    error_at_speed: float


def list_outcomes(records: Sequence[dict[str, Any]]) -> list[Outcome]:
    """Returns all that has been measured. The first record is the calibration."""
    schemes = {record["scheme"]: record for record in records if "scheme" in record}
    outcomes = []
    for record in (record for record in records if "timed" in record):
        scheme = schemes[record["timed"]]
        for step, timing in zip(scheme["predictions"], record["timings"], strict=True):
            slowdown = timing["witness"] / records[0]["witness"]
            at_speed = float(np.interp(slowdown, SLOWDOWNS, step["slowed"]))
            measured = timing["seconds"]
            outcome = Outcome(
                scheme["name"],
                f"{timing['rate'] / 1e6:g} Mbit/s, {scheme['latency'] * 1e3:g} ms",
                sum(step["exposed"].values()) > step["seconds"] / 2,
                measured,
                slowdown,
                step["seconds"] / measured - 1,
                at_speed / measured - 1,
            )
            outcomes.append(outcome)
    return outcomes


def format_report(records: Sequence[dict[str, Any]]) -> str:
    """Returns a table of all draws, and one of the median and worst errors."""
    outcomes = list_outcomes(records)
    rows = [
        ["scheme", "link", "bound by", "step", "slowdown", "error", "at that speed"]
    ]
    for x in outcomes:
        bound = "wire" if x.is_wire_bound else "compute"
        figures = f"{x.slowdown:.2f}", f"{x.error:+.1%}", f"{x.error_at_speed:+.1%}"
        rows.append([x.name, x.link, bound, format_seconds(x.measured), *figures])
    groups = {
        "all": outcomes,
        "compute-bound": [x for x in outcomes if not x.is_wire_bound],
        "wire-bound": [x for x in outcomes if x.is_wire_bound],
    }
    summary = [["", "draws", "median", "worst", "median at that speed", "worst"]]
    for name, group in groups.items():
        if group:
            plain = _summarize([x.error for x in group])
            at_speed = _summarize([x.error_at_speed for x in group])
            summary.append([name, str(len(group)), *plain, *at_speed])
    return "\n".join([*format_table(rows), "", *format_table(summary)])


def _summarize(errors: Sequence[float]) -> tuple[str, str]:
    sizes = [abs(error) for error in errors]
    return f"{statistics.median(sizes):.1%}", f"{max(sizes):.1%}"
