"""Formats the log lines and warnings about an evaluation."""

from collections.abc import Iterator, Sequence

from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.core.training.evaluation.site_metrics import find_worst_site
from diamond.runtime.core.training.metrics import Metrics, format_metrics

# Experts that drop more than this share of their tokens get a warning.
MAX_DROPPED = 0.01


def describe_evaluation(
    step: int, metrics: Metrics, site_metrics: Sequence[Metrics]
) -> Iterator[str]:
    """Yields the notes on an evaluation. A warning's text is the same at every step."""
    if metrics:
        yield f"step {step:,}: held-out {format_metrics(metrics)}"
    if (worst := find_worst_site(site_metrics)) is not None:
        summary = format_metrics(site_metrics[worst])
        yield f"step {step:,}: worst site, {worst}: {summary}"
    if metrics.get("dropped", 0) > MAX_DROPPED:
        yield as_warning(
            f"the experts have no room for over {MAX_DROPPED:.0%} of their tokens "
            "(`dropped`), which skip them: raise or remove `capacity` of `expert`"
        )
