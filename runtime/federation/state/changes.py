"""Decides what happens when a site comes late, or returns with other data.

If there is no checkpoint yet, all sites describe their data anew, and the run starts
again from step 0. The same happens at any time to a model that learns by sums, since
all its passes over the data must read the same rows. Any other run goes on from its
checkpoint. Its numeric columns are still scaled by the same means and deviations, and
its columns of categories keep the same lists of values. A site whose data conflicts
with these is refused or warned, as `review_table` decides.
"""

from collections.abc import Iterator
from typing import Any

from diamond.dsl.vocabulary import Scheme, Table
from diamond.dsl.vocabulary.queries.regime import find_regime
from diamond.runtime.extensions.tables.scans import to_scan
from diamond.runtime.extensions.tables.sites import comparison
from diamond.runtime.extensions.tables.sites.meanings import have_other_event_codes
from diamond.runtime.extensions.tables.wildcards import select_columns
from diamond.runtime.federation.state.record import Record

ADDED = "was added"
CHANGED = "has changed its data or its folder"
_ANEW = "all sites describe their data anew, for step 0"


class RestartError(Exception):
    """The run must start over, and ask the sites for their data's statistics again.

    Args:
        cause: What has happened, as a clause.
        port: The port on which to serve again.
        outcome: What follows from it, as a clause.
    """

    def __init__(self, cause: str, port: int, outcome: str = _ANEW) -> None:
        super().__init__(f"{cause}; {outcome}")
        self.port = port


def must_restart(scheme: Scheme, record: Record) -> bool:
    """Returns whether a change of a site's rows sends the run back to step 0."""
    return not record.saved or find_regime(scheme.model).step_reads_all_rows


def review_table(
    config: Table, first: list[Any], record: Record, site: int, scan: Any
) -> Iterator[str]:
    """Compares a site's new or changed table with the others, and yields warnings.

    `scan` has the table's statistics, and `first` has those of all sites when the run
    began. Each warning begins with a verb, so that the caller can put "site 2" before
    it.

    Raises:
        ValueError: If the table's target has a class that the run began without. It is
            also raised if a column seems to have another unit, or other codes for its
            categories, than in every table seen so far, unless the scheme's setting
            `may_differ` names that column. For new codes of the event, a conflict with
            one other site is enough.
    """
    known = {int(other): each for other, each in record.scans.items() if each}
    num_stored_parts = len(known.get(site, scan))
    # Only the first three parts of a scan decide how rows are encoded.
    merged = {other: each[:3] for other, each in enumerate(first) if each}
    encoded = comparison.tabulate(merged | {-1: scan[:3]})
    columns = comparison.tabulate(known | {-1: scan})
    accepted = select_columns(config.may_differ, columns)
    for name, by_site in columns.items():
        conflict = comparison.make_judge(by_site, is_event=name == config.event)
        own = by_site.pop(-1, comparison.Column())
        told = {other: x for other, x in by_site.items() if x.labels or x.scale}
        if not told:
            continue
        other = site if site in told else min(told)
        subject = "before" if other == site else f"site {other}"
        phrase = f"has `{name}` as {own}, but {subject} as {told[other]}"
        fits = not all(conflict(own, x) for x in told.values())
        # New codes of the event must suit every other site, since one site with many
        # codes would otherwise excuse any of them.
        if name == config.event and (other != site or own.labels != told[site].labels):
            others = (x.labels for each, x in told.items() if each != site)
            fits &= not any(have_other_event_codes(own.labels, x) for x in others)
        # An earlier release compared no column if it stored fewer than four parts of a
        # scan, and only the inputs and the target if it stored four. The model may have
        # been trained on a conflict in any other column all along, so such a conflict
        # causes a warning, and the site is not refused.
        was_compared = num_stored_parts >= (4 if site in by_site else 5)
        if was_compared and not (fits or name in accepted):
            raise ValueError(f"{phrase}: {comparison.WAY_OUT}")
        if conflict(own, told[other]) or own.is_unlike(told[other]):
            yield phrase
    for name, by_site in encoded.items():
        labels = by_site.pop(-1, comparison.Column()).labels
        if new := labels.difference(*(x.labels for x in by_site.values())):
            listing = comparison.format_labels(new)
            phrase = f"has {listing} in `{name}`, which the run began without"
            if name == to_scan(scan).layout.target:
                raise ValueError(f"{phrase}: recode or omit those rows, or start anew")
            yield f"{phrase}: those rows count as having no `{name}`"
