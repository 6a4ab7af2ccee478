"""Legality rules for the standard errors and the penalties of a regression."""

from collections.abc import Iterator

from diamond.dsl.legality.finding import Finding
from diamond.dsl.vocabulary.data import Table
from diamond.dsl.vocabulary.partition import ByColumn, Files
from diamond.dsl.vocabulary.plugins import PluginSums
from diamond.dsl.vocabulary.scheme import Scheme


def check_inference(scheme: Scheme) -> Iterator[Finding]:
    """Rejects conflicting options of a regression, and clusters that span sites.

    At most one of three options may be set, since their combinations are not built: the
    ridge penalty `l2`, `firth`, which corrects the coefficients' bias in small samples,
    and a choice of `errors`, the way to compute standard errors, other than
    `classical`.

    With `errors = clustered`, the rows with the same value in the table's `group`
    column form a *cluster*, such as the visits of one patient, and may be correlated.
    All rows of a cluster must be at one site.
    """
    model, data = scheme.model, scheme.data
    # A user's own model may use the same names for other settings, so it is not
    # checked.
    if isinstance(model, PluginSums):
        return
    errors = getattr(model, "errors", "classical")
    settings = [name for name in ("l2", "firth") if getattr(model, name, None)]
    settings += [] if errors == "classical" else ["errors"]
    if len(settings) > 1:
        yield Finding(
            "D178",
            f"`{settings[1]}` cannot be used with `{settings[0]}`",
            ("model", settings[1]),
            help="remove one of them",
            is_unbuilt=True,
        )
    if errors != "clustered":
        return
    if not isinstance(data, Table) or data.group is None:
        yield Finding(
            "D179",
            "`errors = clustered` needs a `group` in `data table`",
            ("model", "errors"),
            help="add `group = COLUMN`, with the patient, household or school of a row",
            depends_on=(("data",),),
        )
    elif not isinstance(data.partition, Files | ByColumn | None):
        yield Finding(
            "D178",
            "`errors = clustered` needs all rows of a group at one site, but this "
            "`partition` deals them out to several",
            ("data", "partition"),
            help="remove it, or use `files` or `column`",
        )
