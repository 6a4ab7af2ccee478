"""Reads the live progress of a running site or coordinator from `presence.json`.

The log of metrics has only every tenth step, which is hours behind if steps are slow,
and a site's log lacks what other sites have measured.
"""

import contextlib
from pathlib import Path

from diamond.runtime.base.storage.sites import LiveFigures, label_sites, read_presence
from diamond.runtime.core.training.metrics import is_number
from diamond.runtime.tools.monitoring.group import read_group


def read_live_figures(run_dir: Path) -> LiveFigures:
    """Returns what a site has published, or empty figures if that is unreadable."""
    with contextlib.suppress(LookupError, TypeError, AttributeError):
        figures = LiveFigures(**read_presence(run_dir)["figures"])
        numbers = [figures.loss, figures.step_seconds, *figures.evaluation.values()]
        has_steps = type(figures.step) is type(figures.evaluated_step) is int
        if has_steps and all(x is None or is_number(x) for x in numbers):
            return figures
    return LiveFigures()


def describe_awaited(run_dir: Path) -> str:
    """Says for which stages a coordinator waits, if that is what it does."""
    if read_presence(run_dir) is None:
        return "starting"
    group = read_group(run_dir)
    parts = []
    for state, aim in (("away", "to join"), ("preparing", "to agree and load")):
        if group and (sites := [x.site for x in group.sites if x.state == state]):
            noun = "sites" if len(sites) > 1 else "site"
            parts.append(f"{noun} {label_sites(run_dir, *sites)} {aim}")
    return f"waiting for {', and '.join(parts)}" if parts else "still running"
