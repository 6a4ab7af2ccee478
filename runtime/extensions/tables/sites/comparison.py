"""Compares the sites' tables before training, to find mismatched codes or units.

Training raises no error for a column that is in pounds at one site and in kilograms at
another, but the model is then wrong. This module prints each column's *labels* (its
distinct values), *scale* (its mean and standard deviation) and share of missing values
for all sites side by side, and reports the differences. It uses only the *scans*, which
are the statistics that sites have told each other (`tables/scans.py`). A *grave*
difference suggests that the column means something else at one site (`meanings.py`) and
keeps a new run from starting, or makes a coordinator turn that site away. Other
differences only cause warnings.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from diamond.dsl.diagnostics.wording import (
    escape_text,
    format_table,
    join_words,
    shorten,
)
from diamond.dsl.vocabulary.data import Table
from diamond.dsl.vocabulary.partition import Files
from diamond.dsl.vocabulary.queries.roles import list_event_values
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.core.data.dataset import (
    Fingerprint,
    LogFn,
    fold_name,
    format_value,
    no_log,
)
from diamond.runtime.core.data.sites.doubts import word_doubts
from diamond.runtime.extensions.tables.scans import to_scan
from diamond.runtime.extensions.tables.sites import meanings
from diamond.runtime.extensions.tables.values import select_names
from diamond.runtime.extensions.tables.wildcards import select_columns

WAY_OUT = (
    "give the site's codes and units in its description of its data "
    "(--site-data), or, if the difference is real, list the column in "
    "`may_differ` of the scheme's table"
)
# A column with more labels than this is taken to hold identifiers, which sites need not
# share, so its labels are not compared.
MAX_LABELS = 100
# Two sites' shares of missing values may differ by this many percentage points without
# a warning, and so may their shares of events and of rows that `where` leaves out.
MAX_GAP_POINTS = 30
# The shares of events and of rows left out are compared only among this many rows or
# more, since chance decides too much among fewer.
MIN_FLOW_ROWS = 30
MAX_LINES, SITES_PER_TABLE = 30, 4


class Column(NamedTuple):
    """What one site says of one column.

    `gaps` is the percentage of missing values, or None if the site's policy withholds
    it. `scale` is empty unless the site has sent a mean and a standard deviation.
    `codes` has the value label of each number, such as "dead" for 1, if there is one.
    """

    labels: meanings.Labels = frozenset()
    gaps: int | None = 0
    scale: meanings.Scale = ()
    codes: Mapping[str, str] = {}

    def is_unlike(self, other: Column) -> bool:
        """Returns whether scales or gaps are far apart, or a code has another label."""
        if any(other.codes.get(code, x) != x for code, x in self.codes.items()):
            return True
        scales = self.scale, other.scale
        if all(scales) and meanings.are_far_apart(*scales):
            return True
        if self.gaps is None or other.gaps is None:
            return False
        return abs(self.gaps - other.gaps) > MAX_GAP_POINTS

    def __str__(self) -> str:
        codes = frozenset(f"{code} = {label}" for code, label in self.codes.items())
        parts = [format_labels(codes or self.labels)]
        if self.scale:
            parts.append("{:g} (sd {:g})".format(*self.scale))
        if self.gaps != 0:
            parts.append(f"{self.gaps} % missing" if self.gaps else "some missing")
        return "; ".join(filter(None, parts)) or "-"


class Difference(NamedTuple):
    """How one site differs from the others in one column.

    The `phrase` follows "site N" in a message. The difference is grave if it suggests
    that the column has another meaning there, and not just that the site has a
    different population.
    """

    site: int
    column: str
    phrase: str
    is_grave: bool = False


def format_differences(
    differences: Sequence[Difference], label: Callable[[int], str] = str
) -> list[str]:
    """Returns a line for each of the first `MAX_LINES` differences.

    `label` formats a site's index, and may add the site's name.
    """
    lines = [f"site {label(x.site)} {x.phrase}" for x in differences[:MAX_LINES]]
    if num_hidden := len(differences) - len(lines):
        lines.append(f"the sites differ in {num_hidden:,} more ways")
    return [*map(escape_text, lines)]


def format_labels(labels: meanings.Labels) -> str:
    """Lists the first few labels."""
    listing = ", ".join(shorten(label, 16) for label in sorted(labels)[:4])
    return listing + f" and {len(labels) - 4:,} more" * (len(labels) > 4)


def tabulate(scans: Mapping[int, Any]) -> dict[str, dict[int, Column]]:
    """Returns what each site says of each column, by the column and then the site.

    A column is listed under the spelling that the first site gives it.
    """
    columns: dict[str, dict[int, Column]] = {}
    for site, value in scans.items():
        layout, stats, _, profile, extras = to_scan(value)
        gaps, scales = (
            {**profile.gaps, **extras.gaps},
            {**profile.scales, **extras.scales},
        )
        labels = dict(zip(layout.categories, stats.categories, strict=True))
        labels |= {name: tuple(values) for name, values in extras.labels.items()}
        labels[layout.target] = tuple(format_value(x) for x, _ in stats.target_counts)
        spellings = {fold_name(name): name for name in columns}
        for name in filter(
            None, dict.fromkeys([*layout.numbers, *labels, *scales, *gaps])
        ):
            key = name if name in columns else spellings.get(fold_name(name), name)
            columns.setdefault(key, {})[site] = Column(
                frozenset(labels.get(name, ())),
                gaps.get(name, 0),
                scales.get(name, ()),
                extras.codes.get(name, {}),
            )
    return columns


def compare_sites(
    scans: Mapping[int, Any], config: Any, log: LogFn, label: Callable[[int], str] = str
) -> tuple[list[Difference], list[Difference]]:
    """Logs the sites' columns side by side, and warns of mild differences.

    The result is two lists: the grave differences and the mild ones. Nothing is logged
    or raised for the grave ones, so the caller must report them and decide whether
    training may start. Both leave out the columns for which the user has accepted
    differences, in the table's `may_differ` setting.
    """
    columns = tabulate(dict(sorted(scans.items())))
    patterns = getattr(config, "may_differ", ())
    accepted = select_columns(patterns, columns)
    event = getattr(config, "event", None)
    differences = [
        difference
        for name, by_site in columns.items()
        for difference in _compare(name, by_site, is_event=name == event)
    ]
    if event in columns:
        differences += _find_uncensored(config, columns[event])
    unusual = {each.column for each in differences}
    shown = sorted(columns, key=lambda name: name not in unusual)[:MAX_LINES]
    lines = ["the sites' tables:"]
    for start in range(0, len(scans), SITES_PER_TABLE):
        sites = sorted(scans)[start : start + SITES_PER_TABLE]
        rows = [["site", *map(label, sites)]]
        rows.append(["rows", *(f"{to_scan(scans[x]).stats.num_rows:,}" for x in sites)])
        for name in shown:
            rows.append([name, *(str(columns[name].get(x, "-")) for x in sites)])
        lines += format_table(rows)
    if num_hidden := len(columns) - len(shown):
        lines.append(f"and {num_hidden:,} more columns")
    if any(each.scale for name in shown for each in columns[name].values()):
        lines.append("means and sd are rough: the outer 2 % at each end are clipped")
    log("\n  ".join(map(escape_text, lines)))
    for pattern in patterns:
        if not select_columns([pattern], columns):
            log(as_warning(f"`may_differ` names `{pattern}`, which is not compared"))
    differences = [each for each in differences if each.column not in accepted]
    doubts = [each for each in differences if not each.is_grave]
    for line in format_differences(doubts, label):
        log(as_warning(line))
    return [each for each in differences if each.is_grave], doubts


def compare_flows(flows: Sequence[Mapping[str, Any]], config: Table) -> Iterator[str]:
    """Yields a line for each site with an unusual share of events or of excluded rows.

    These shares reveal what values and scales cannot, such as swapped codes of the
    event. Masks hide the numbers of events, but not those of the excluded rows. Each
    site then compares its own share of events with the total (`profile.py`).
    """
    tested = [*dict.fromkeys(condition.column for condition in config.where)]
    for part, whole, names, text in (
        (
            "events",
            "used",
            [config.event] if config.event else [],
            "has the event in {} % of its rows",
        ),
        ("filtered_out", "read", tested, "leaves out {} % of its rows by `where`"),
    ):
        known = (
            x for x in flows if x[part] is not None and (x[whole] or 0) >= MIN_FLOW_ROWS
        )
        shares = sorted((round(100 * x[part] / x[whole]), x["site"]) for x in known)
        if not (shares and names) or select_columns(config.may_differ, names):
            continue
        usual, other = shares[(len(shares) - 1) // 2]
        for share, site in shares:
            if abs(share - usual) > MAX_GAP_POINTS:
                yield (
                    f"site {site} {text.format(share)}, but site {other} {usual} %: "
                    f"check the codes and units of {join_words(names, 'and')}"
                )


def list_doubts(config: Table, fingerprint: Fingerprint) -> list[str]:
    """Returns a line for each doubt of a site, and each difference between sites."""
    lines = word_doubts(fingerprint.doubts)
    if len(fingerprint.scans) > 1:
        grave, mild = compare_sites(fingerprint.scans, config, no_log)
        lines += format_differences(grave + mild)
    if config.partition == Files():
        lines += compare_flows(fingerprint.flow, config)
    return lines


def make_judge(
    by_site: Mapping[int, Column], *, is_event: bool
) -> Callable[[Column, Column], bool]:
    """Returns a test of whether two sites mean different things by a column.

    The test needs the column at all sites, since two sites with different labels are
    not in conflict if a third site has labels of both. All three then probably use one
    coding, and each has only some of its values. That excuse does not hold for the
    numbers of a survival study's event, which `is_event` marks. A binary target needs
    no such exception, since it cannot have the three classes that the excuse takes.
    """
    label_sets = {column.labels for column in by_site.values()}

    def conflict(a: Column, b: Column) -> bool:
        # One value label stands on different numbers, as with 0 = dead and 1 = dead.
        numbers = {label: code for code, label in b.codes.items()}
        if any(numbers.get(label, code) != code for code, label in a.codes.items()):
            return True
        if is_event and meanings.have_other_event_codes(a.labels, b.labels):
            return True
        # The scale of an event or of two classes is a share, which has no unit.
        if a.scale and b.scale and not (a.labels and meanings.is_binary(a.scale)):
            return meanings.have_other_units(a.scale, b.scale)
        if a.labels == b.labels or max(len(a.labels), len(b.labels)) > MAX_LABELS:
            return False
        elsewhere = frozenset[str]().union(*label_sets - {a.labels, b.labels})
        return meanings.have_other_codes(a.labels, b.labels, elsewhere)

    return conflict


def _find_uncensored(
    config: Table, by_site: Mapping[int, Column]
) -> Iterator[Difference]:
    """Yields a difference for each site that seems to lack a code for censored rows.

    A site withholds a rare value of the event's column, and then also its number of
    events. If it writes 1 for alive and 2 for its few deaths, the others thus learn
    only of a 1, which conflicts with nothing. Nor do its 1 and 2 conflict with the 0, 1
    and 2 of a registry that has two causes of death. Such a site may truly have no
    censored rows, so these differences are not grave.
    """
    values = list_event_values(config) or (1,)
    events = [fold_name(x) if isinstance(x, str) else x for x in values]
    has_censored = {
        site: len(select_names(events, column.labels)) < len(column.labels)
        for site, column in by_site.items()
        if column.labels
    }
    phrase = (
        f"has the event in nearly all its rows: check the codes of `{config.event}`"
    )
    for site in has_censored if any(has_censored.values()) else ():
        if not has_censored[site]:
            yield Difference(site, str(config.event), phrase)
    label_sets = [column.labels for column in by_site.values()]
    for site in filter(has_censored.get, by_site):
        own = by_site[site].labels
        if any(meanings.have_other_event_codes(own, other) for other in label_sets):
            continue  # That conflict is reported already.
        if "1" in own and any("0" in other - own for other in label_sets):
            phrase = f"has no 0 in `{config.event}`, unlike others: check its codes"
            yield Difference(site, str(config.event), phrase)


def _compare(
    name: str, by_site: Mapping[int, Column], *, is_event: bool
) -> Iterator[Difference]:
    """Yields a difference for each site at which a column departs from the others."""
    conflict = make_judge(by_site, is_event=is_event)
    rivals = {
        site: [other for other in by_site if conflict(own, by_site[other])]
        for site, own in by_site.items()
    }
    # Of two sites in conflict, the one that conflicts with fewer sites is taken to be
    # right. A tie goes to the site with the lower index. The sites are ranked in this
    # way, except that those which have sent a scale come first. A site has a grave
    # difference if it conflicts with an earlier one that has none.
    ranking = sorted(by_site, key=lambda x: (not by_site[x].scale, len(rivals[x])))
    admitted: list[int] = []
    for site in ranking:
        own = by_site[site]
        winners = [other for other in admitted if other in rivals[site]]
        if not winners:
            admitted.append(site)
        other = (winners or ranking)[0]
        usual = by_site[other]
        phrase = f"has `{name}` as {own}, but site {other} as {usual}"
        elsewhere = (by_site[x].labels for x in by_site if x != site)
        alone = own.labels.difference(*elsewhere)
        if winners or own.is_unlike(usual):
            doubted = "codes" if own.scale and meanings.is_binary(own.scale) else "unit"
            advice = "" if winners else f": check its {doubted} and its missing values"
            yield Difference(site, name, phrase + advice, is_grave=bool(winners))
        elif alone and not rivals[site] and len(own.labels) <= MAX_LABELS:
            phrase = f"is the only one with {format_labels(alone)} in `{name}`"
            yield Difference(site, name, phrase)
