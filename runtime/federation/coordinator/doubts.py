"""Shows and records the warnings that sites report about their data.

Sites report warnings about their data. Each such *doubt* can change a result, and comes
in a site's summary, without any value (`data/sites/doubts.py`). The run's record keeps
them, so that the report has them too.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from diamond.dsl.vocabulary import Scheme, Table
from diamond.dsl.vocabulary.queries.roles import has_private_files
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.core.data.dataset import LogFn, no_log
from diamond.runtime.core.data.sites.doubts import word_doubts
from diamond.runtime.core.data.sites.summaries import combine_doubts, combine_flows
from diamond.runtime.extensions.tables.sites import comparison
from diamond.runtime.federation.state.record import Record


class DoubtLog:
    """Warns of each doubt once."""

    def __init__(self, scheme: Scheme, record: Record, note: LogFn) -> None:
        self._scheme = scheme
        self._record = record
        self._note = note
        self._has_lost_site = False
        self._early_lines = set[str]()

    def note_lost_site(self) -> None:
        """Notes that a site has failed or left before training."""
        self._has_lost_site = True

    def compare(
        self, scans: Mapping[int, Any], label: Callable[[int], str]
    ) -> tuple[list[comparison.Difference], list[comparison.Difference]]:
        """Compares the tables aloud, and returns the grave and the mild differences.

        The mild ones replace all earlier doubts in the record.
        """
        grave, mild = comparison.compare_sites(
            scans, self._scheme.data, self._note, label
        )
        for line in comparison.format_differences(grave, label):
            self._note(line)
        self._record.doubts = comparison.format_differences(mild)
        return grave, mild

    def add_summaries(self, summaries: Sequence[Any]) -> None:
        """Warns of the doubts in the sites' summaries, and records them.

        `summaries` has one for each site, or None for a site to skip.
        """
        lines = word_doubts(combine_doubts(summaries))
        config = self._scheme.data
        if isinstance(config, Table) and has_private_files(self._scheme):
            lines += comparison.compare_flows(combine_flows(summaries), config)
        for line in lines:
            if line not in self._record.doubts:
                self._record.doubts.append(line)
                self._note(as_warning(line))

    def compare_early(
        self, scans: Mapping[int, Any], label: Callable[[int], str]
    ) -> None:
        """Warns of conflicts among the tables so far, while a failed site is awaited.

        The other sites can then mend their faults at the same time. None is dropped,
        since the missing site may decide which of them is right.
        """
        config = self._scheme.data
        is_partial = len(scans) < self._scheme.mesh[0].size
        if isinstance(config, Table) and self._has_lost_site and is_partial:
            grave, _ = comparison.compare_sites(scans, config, no_log)
            lines = set(comparison.format_differences(grave, label)) - self._early_lines
            self._early_lines |= lines
            for line in sorted(lines):
                self._note(as_warning(f"so far, {line}"))
