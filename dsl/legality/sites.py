"""Legality rules for federated training on partitioned data.

A *site* is one index along the outermost replica axis of the mesh. The `partition`
setting gives each site a separate dataset. Sites may then be weighted by dataset size,
and a drift *correction* (SCAFFOLD or FedProx) can compensate for non-IID data.

The `check_*` functions are run by `rules.check_legality` and yield one `Finding` (a
diagnostic) per violation.
"""

from collections.abc import Iterator

from diamond.dsl.legality.finding import Finding
from diamond.dsl.legality.timeline import iter_phases, iter_segments
from diamond.dsl.vocabulary.arguments import fields_of
from diamond.dsl.vocabulary.centralization import AllReduce, ParameterServer
from diamond.dsl.vocabulary.compression import OneBit
from diamond.dsl.vocabulary.consistency import Proximal, Scaffold
from diamond.dsl.vocabulary.data import Table
from diamond.dsl.vocabulary.parallelism import Ensemble
from diamond.dsl.vocabulary.partition import ByColumn, Files
from diamond.dsl.vocabulary.scheme import Axis, Scheme
from diamond.dsl.vocabulary.tables import term_name

SITE = "{site}"  # Placeholder in file names, replaced by the site index.


def find_site_axis(scheme: Scheme) -> Axis | None:
    """Returns the outermost replica axis.

    Returns None if there are no replicas, or if the scheme trains an ensemble, whose
    models never synchronize.

    Example:
        >>> from diamond.dsl.vocabulary import Replicas
        >>> mesh = (Axis("site", 4), Axis("host", 2))
        >>> replicas = (Replicas("host"), Replicas("site"))
        >>> find_site_axis(Scheme("a", mesh=mesh, replicas=replicas)).name
        'site'
    """
    if any(isinstance(block.strategy, Ensemble) for block in scheme.parallelism):
        return None
    names = {replicas.axis for replicas in scheme.replicas}
    return next((axis for axis in scheme.mesh if axis.name in names), None)


def count_sites(scheme: Scheme) -> int:
    """Returns the number of sites, which is 1 if there is no site axis."""
    axis = find_site_axis(scheme)
    return axis.size if axis else 1


def check_partition(scheme: Scheme) -> Iterator[Finding]:
    """Rejects a `partition` if there is no site axis."""
    partition = getattr(scheme.data, "partition", None)
    if partition is not None and find_site_axis(scheme) is None:
        has_only_strategies = bool(scheme.parallelism) and not scheme.replicas
        yield Finding(
            "D144",
            f"`partition = {term_name(partition)}` has no sites to divide the examples "
            "among",
            ("data", "partition"),
            expected="`replicas over` an axis, whose members are the sites",
            help="leave `partition` out"
            if has_only_strategies
            else "add `mesh { site = 4 }` and `replicas over site { }`",
            depends_on=(("mesh",), ("replicas",)),
        )


def check_partition_column(scheme: Scheme) -> Iterator[Finding]:
    """Checks a partition by column: it needs a table and must differ from `group`.

    Rows are held out by `group`, so using the same column would hold out entire sites.
    """
    term, partition = scheme.data, getattr(scheme.data, "partition", None)
    if not isinstance(partition, ByColumn):
        return
    if not isinstance(term, Table):
        yield Finding(
            "D154",
            f"`{term_name(term)}` has no columns that could divide the examples",
            ("data", "partition"),
            expected="`data table`, or another partition such as `even`",
        )
    elif term.group == partition.name:
        yield Finding(
            "D166",
            f"`group = {partition.name}` holds out whole sites: each has the rows with "
            f"one `{partition.name}`",
            ("data", "group"),
            expected="a column whose values differ within a site, such as `patient`",
            help="leave `group` out to hold out rows of every site",
            labels=((("data", "partition"), "sites by the same column"),),
        )


def check_site_files(scheme: Scheme) -> Iterator[Finding]:
    """Requires `partition = files` and the `{site}` placeholder to appear together."""
    # Data sources name their path arguments differently, so search all strings.
    string_arguments = {
        field.name: value
        for field in (fields_of(type(scheme.data)) if scheme.data else ())
        if isinstance(value := getattr(scheme.data, field.name), str)
    }
    has_files = isinstance(getattr(scheme.data, "partition", None), Files)
    per_site_arguments = [
        name for name, value in string_arguments.items() if SITE in value
    ]
    if has_files and not per_site_arguments:
        example = (
            f'files = "site{SITE}/*.parquet"'
            if isinstance(scheme.data, Table)
            else f'file = "site{SITE}/records.npz"'
        )
        yield Finding(
            "D148",
            "`partition = files` needs the name of a file for each site",
            ("data", "partition"),
            expected=f"`{SITE}` in a name, such as `{example}`",
            help="use `data table` or `data arrays`, whose files have names"
            if not string_arguments
            else None,
        )
    if has_files:
        return
    for name in per_site_arguments:
        yield Finding(
            "D148",
            f"`{SITE}` in `{name}` stands for the number of a site, but all sites draw "
            "from all examples",
            ("data", name),
            expected="`partition = files`",
            help="add it to `data`, or name the file in full",
        )


def check_example_weights(scheme: Scheme) -> Iterator[Finding]:
    """Restricts `weights = examples` to the site axis of partitioned data."""
    site_axis = find_site_axis(scheme)
    for phase, term in iter_phases(scheme, AllReduce):
        if term.weights != "examples" or site_axis is None:
            continue
        if phase.axis != site_axis.name:
            reason = f"only the members of `{site_axis.name}`, the outermost axis with "
            reason += "replicas, have examples of their own"
            fix = f"leave `weights` out, or move it to `{site_axis.name}`"
        # Data supplied from Python is None here and is checked by the compiler.
        elif scheme.data is not None and not getattr(scheme.data, "partition", None):
            reason = "all of them draw from all examples"
            fix = "add a `partition` to `data`, or leave `weights` out"
        else:
            continue
        yield Finding(
            "D145",
            f"`weights = examples` has no numbers for `{phase.axis}`: {reason}",
            (*phase.path, "weights"),
            expected="`equal`, the default",
            help=fix,
            depends_on=(("data",),),
        )


def check_corrections(scheme: Scheme) -> Iterator[Finding]:
    """Checks that SCAFFOLD gets a true mean and FedProx gets per-replica gradients."""
    for segment in iter_segments(scheme, "centralization", "consistency"):
        topology, rule = segment.phases
        correction = getattr(rule.term, "correction", None)
        reduce = getattr(topology.term, "reduce", "mean")
        if isinstance(correction, Scaffold) and reduce != "mean":
            yield Finding(
                "D146",
                f"`correction = scaffold` over `{segment.axis}` needs the mean of the "
                f"copies, which `reduce = {reduce}` does not form",
                (*rule.path, "correction"),
                expected="`correction = proximal`, or `reduce = mean`",
                help="change one of the two",
                labels=(((*topology.path, "reduce"), "here"),),
            )
        if not isinstance(correction, Proximal):
            continue
        # The proximal term is added to the gradient. On any axis, a server leaves only
        # a shard of the gradient, and 1-bit Adam exchanges momentum instead.
        for phase, term in iter_phases(scheme, ParameterServer, OneBit):
            name = term_name(term)
            yield Finding(
                "D146",
                f"`correction = proximal` over `{segment.axis}` needs the gradient of "
                f"each copy, which `{name}` over `{phase.axis}` does not form",
                (*rule.path, "correction"),
                expected="`correction = scaffold`",
                help=f"use it, or another choice than `{name}`",
                labels=((phase.path, f"`{name}` here"),),
            )
