"""Describes the examples of each site, and what parties tell each other of theirs."""

from collections.abc import Sequence

from diamond.dsl.diagnostics.wording import format_table, join_words
from diamond.dsl.legality.parallelism.features import list_shared_columns
from diamond.dsl.vocabulary.data import Table
from diamond.runtime.data.sites import SiteCounts

MAX_CLASSES = 4  # in a row of the table
ABSENT = (
    "?: its files are not here, and figures assume those of the first site that is;",
    "   further classes or categories there make the model and its messages larger",
)


def describe_sites(
    counts: Sequence[SiteCounts], axis: str, absent: Sequence[int] = ()
) -> str:
    """Returns a table of the examples and classes of each member of an axis.

    Example:
        >>> print(describe_sites([SiteCounts(4, 1, {7: 3, 2: 1})], "site"))
        examples of each member of `site`
          site  to train on  held out  classes  most common
          0     4            1         2        7: 75 %, 2: 25 %
    """
    rows = [[axis, "to train on", "held out", "classes", "most common"]]
    for index, site in enumerate(counts):
        if index in absent:
            rows.append([str(index), "?", "?", "?", "?"])
            continue
        most_common = [
            f"{label}: {number / site.train:.0%}".replace("%", " %")
            for label, number in list(site.classes.items())[:MAX_CLASSES]
        ]
        numbers = f"{site.train:,}", f"{site.held_out:,}", str(len(site.classes) or "")
        rows.append([str(index), *numbers, ", ".join(most_common)])
    title = f"examples of each member of `{axis}`"
    return "\n  ".join([title, *format_table(rows), *(ABSENT if absent else ())])


def describe_parties(term: Table) -> str:
    """Returns what parties tell each other of their tables, before the first step.

    Example:
        >>> print(describe_parties(Table("party{party}.csv", "sick", key="patient")))
        what each party tells the others of its table, before the first step
          names of its columns, and a digest of each file
          a digest of each `patient`: who can guess one can look it up
          all of `sick`, if it has this column
    """
    shared = join_words(dict.fromkeys(list_shared_columns(term).values()), "and")
    lines = [
        "what each party tells the others of its table, before the first step",
        "names of its columns, and a digest of each file",
        f"a digest of each `{term.key}`: who can guess one can look it up",
        f"all of {shared}, if it has this column",
    ]
    return "\n  ".join(lines)
