"""Collects the sums of the sites' metrics, and averages those of each evaluation.

Each site evaluates its own held-out rows and reports only sums over them. The sites
report at different times, and one may be lost before it has reported.
"""

from collections.abc import Iterable, Iterator

from diamond.runtime.actors.protocol import Measured
from diamond.runtime.core.training.evaluation.site_metrics import Sums, average_sums
from diamond.runtime.federation.messages.protocol import MetricSums
from diamond.runtime.federation.replicas.spec import ReplicaSpec


class OpenEvaluations:
    """The evaluations for which some sites have sent their sums.

    Args:
        spec: The planned run.
        min_sites: The fewest sites with which the run goes on.
    """

    def __init__(self, spec: ReplicaSpec, min_sites: int) -> None:
        self._spec = spec
        self._min_sites = min_sites
        self._sums: dict[int, dict[int, Sums]] = {}  # by step, then by site

    def add(self, site: int, report: MetricSums) -> bool:
        """Keeps a site's sums, or returns False if no examples can have them."""
        sums = Sums(report.sums, report.count if report.sums else 0, report.arrays)
        try:
            average_sums(self._spec.session.task, [sums])
        except ArithmeticError, ValueError:
            return False
        self._sums.setdefault(report.step, {})[site] = sums
        return True

    def close(self, awaited: Iterable[int | None]) -> Iterator[Measured]:
        """Yields the metrics of each step for which no site's sums are `awaited`."""
        spec = self._spec
        for step in sorted(self._sums.keys() - set(awaited)):
            sums = self._sums.pop(step)
            # If fewer than `min_sites` sites have reported, the run is about to go back
            # to its last checkpoint. The metrics of those few are dropped, since they
            # could otherwise decide which checkpoint the setting `keep` retains as the
            # best.
            if len(sums) < self._min_sites and step < spec.num_steps:
                continue
            by_site = [sums.get(site, Sums({}, 0)) for site in range(spec.num_sites)]
            overall, sites = average_sums(spec.session.task, by_site)
            yield Measured(step, overall, list(sites))
