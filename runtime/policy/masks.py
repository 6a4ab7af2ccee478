"""Says what masked sums hide of a site, and what they do not."""

from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.queries.roles import count_sites, is_masked


def describe_masks(scheme: Scheme) -> str:
    """Returns a paragraph for `explain` and for a site's consent, or ""."""
    if not is_masked(scheme):
        return ""
    others = count_sites(scheme) - 1
    who = "the other site" if others == 1 else f"the other {others} sites together"
    lines = (
        f"under `serve`, the coordinator learns only totals over {others + 1} sites",
        "masked: each site's exchanges, losses, metrics and moments of columns",
        "not masked: its numbers of rows, its names of columns, values and classes, "
        "and whether its files have changed or a value of it is not finite",
        f"the totals and the model can still reveal examples, and {who} can subtract "
        "their own values",
        "if a site is missing, all wait; no cryptographer has reviewed the protocol",
    )
    return "\n  ".join(lines)
