"""Opens a scheme's data, including federated data that is spread over processes.

Data can be distributed in two ways. With a `partition`, each *site*, an index along the
outermost replica axis, has different examples. With a table `key`, each *party* has
different columns of the same examples.

If sites have separate files, a process opens only the files of the sites that it hosts.
Processes then exchange metadata such as counts, shapes and digests, but no examples.
"""

import dataclasses
import math
from collections.abc import Callable, Container, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypedDict, TypeVar

from diamond.dsl.legality.parallelism.features import PARTY, find_party_axis
from diamond.dsl.legality.sites import SITE, count_sites
from diamond.dsl.vocabulary.data import Data, Table
from diamond.dsl.vocabulary.partition import ByColumn, Files, Partition
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.dsl.vocabulary.tables import term_name
from diamond.runtime.data.array_dataset import ArrayDataset
from diamond.runtime.data.dataset import (
    Dataset,
    Fingerprint,
    GatherResults,
    LogFn,
    log_only_first,
    no_log,
)
from diamond.runtime.data.open import explain_missing_library, open_data, scan_data
from diamond.runtime.data.partition import partition_dataset
from diamond.runtime.data.sites import SiteCounts, SiteDataset, count_site_examples
from diamond.runtime.failures import DataError

if TYPE_CHECKING:
    from diamond.runtime.data.table.open import ScannedTable

MAX_LISTED_SITES = 8
T = TypeVar("T")
PerSite = tuple[T | None, ...]  # None for a site that another process has opened


class _SiteSummary(TypedDict):
    """The metadata of a site that is sent to the other processes as JSON."""

    num_train: int
    num_held_out: int
    class_counts: list[tuple[int, int]]  # pairs, since JSON keys must be strings
    classes: int | None
    shapes: dict[str, str]
    digests: dict[str, str]
    checksums: dict[str, str]


def gather_locally(function: Callable[[], Any]) -> list[Any]:
    """Implements `GatherResults` for a single process."""
    return [function()]


def open_scheme_data(
    scheme: Scheme,
    root: Path,
    rank: int = 0,
    num_processes: int = 1,
    log: LogFn = no_log,
    gather_results: GatherResults = gather_locally,
) -> Dataset:
    """Opens the part of a scheme's data that this process needs.

    With `partition = files`, the result describes only the local sites until it is
    passed through `sync_site_metadata`.

    Args:
        scheme: A scheme that declares data.
        root: Directory of the scheme. All data files must be inside it.
        rank: Index of this process.
        num_processes: Number of processes. Each hosts a contiguous range of sites.
        log: Receives progress messages, e.g. about slow file conversions.
        gather_results: Runs a function in every process and returns all results.

    Raises:
        DataError: If the data is missing or invalid.

    Example:
        >>> from diamond.dsl.vocabulary import Digits
        >>> scheme = Scheme("digits", data=Digits(batch=4))
        >>> open_scheme_data(scheme, Path(".")).batch_at(0)["x"].shape
        (4, 8, 8, 1)
    """
    assert scheme.data is not None
    partition = getattr(scheme.data, "partition", None)
    num_sites = count_sites(scheme)
    if isinstance(scheme.data, Table) and scheme.data.key is not None:
        parties, num_parties = _find_parties(scheme, rank, num_processes)
        seed, loss = scheme.train.seed, scheme.train.loss
        with explain_missing_library("table", "pyarrow"):
            from diamond.runtime.data.table.join import join_tables
        return join_tables(
            scheme.data, root, seed, loss, parties, num_parties, log, gather_results
        )
    if partition is None:
        return _open_term(scheme, scheme.data, root, log)
    # Except with `files`, every process opens the full dataset and splits it.
    if not isinstance(partition, Files):
        if isinstance(scheme.data, Table):
            return _partition_table(scheme, scheme.data, partition, root, log)
        data = _open_term(scheme, scheme.data, root, log)
        assert isinstance(data, ArrayDataset)
        return partition_dataset(data, partition, num_sites)
    # Round outwards, because one site may span several processes.
    stop = math.ceil((rank + 1) * num_sites / num_processes)
    local_sites = range(rank * num_sites // num_processes, stop)
    return _open_sites(scheme, local_sites, root, log, gather_results)


def open_present_sites(scheme: Scheme, root: Path) -> SiteDataset | None:
    """Opens data for `diamondc explain` on a machine that lacks some sites' files.

    Returns:
        A dataset in which the first available site substitutes for the absent ones,
        which suffices for planning. None if all sites or no sites are absent.

    Raises:
        DataError: If the data is invalid or a party's files are absent.
    """
    term = scheme.data
    if isinstance(term, Table) and term.key is not None:
        # Parties have different columns, so none can substitute for another.
        parties, _ = _find_parties(scheme, rank=0, num_processes=1)
        for party in parties:
            pattern = term.files.replace(PARTY, str(party))
            if _is_absent(root, pattern):
                raise DataError(
                    f"no file matches `{pattern}` in {root.absolute()}, and the model "
                    f"depends on the columns of party {party}: add a table with these "
                    "columns, your keys and dummy values"
                )
    if term is None or not isinstance(getattr(term, "partition", None), Files):
        return None
    patterns = _find_site_patterns(term).values()
    sites = range(count_sites(scheme))
    absent = tuple(
        site
        for site in sites
        if all(_is_absent(root, text.replace(SITE, str(site))) for text in patterns)
    )
    if len(absent) in (0, len(sites)):
        return None
    present = [site for site in sites if site not in absent]
    local_parts = _open_sites(scheme, present, root, no_log, gather_locally).parts
    substitute = next(part for part in local_parts if part is not None)
    parts = tuple(substitute if part is None else part for part in local_parts)
    data = _combine_sites(parts, [_summarize_site(part) for part in parts])
    return dataclasses.replace(data, absent=absent)


def _is_absent(root: Path, pattern: str) -> bool:
    try:
        return not any(root.glob(pattern))
    except (ValueError, OSError):
        return False  # opening the files reports the invalid pattern


def _open_sites(
    scheme: Scheme,
    sites: Container[int],
    root: Path,
    log: LogFn,
    gather_results: GatherResults,
) -> SiteDataset:
    """Opens the files of the given sites."""
    num_sites = count_sites(scheme)
    terms = [
        _make_site_term(scheme.data, site, num_sites) if site in sites else None
        for site in range(num_sites)
    ]
    if isinstance(scheme.data, Table):
        parts = _open_site_tables(scheme, terms, root, log, gather_results)
    else:
        parts = _map_sites(lambda term: _open_term(scheme, term, root, log), terms)
    return _combine_sites(parts, [_summarize_site(part) for part in parts])


def _open_site_tables(
    scheme: Scheme,
    terms: Sequence[Table | None],
    root: Path,
    log: LogFn,
    gather_results: GatherResults,
) -> PerSite[Dataset]:
    """Opens tables with merged statistics, so that all sites encode rows alike."""
    seed, loss = scheme.train.seed, scheme.train.loss
    tables: PerSite[ScannedTable] = ()

    def scan_sites() -> list[Any]:
        # Files are read inside the gather, so that a failure reaches every process.
        nonlocal tables
        tables = _map_sites(lambda term: scan_data(term, root, seed, loss, log), terms)
        return [None if table is None else table.to_json() for table in tables]

    site_stats = _coalesce(gather_results(scan_sites))
    first_table = next(table for table in tables if table is not None)
    # Statistics are missing only for the absent sites of `open_present_sites`.
    site_stats = [first_table.to_json() if s is None else s for s in site_stats]
    merged = first_table.merge_sites(site_stats)
    logs = log_only_first(log)  # all sites would log the same class names
    return _map_sites(lambda table: table.open(merged, next(logs)), tables)


def sync_site_metadata(
    data: Dataset, all_gather: Callable[[Any], list[Any]]
) -> Dataset:
    """Completes a dataset with the counts, classes and digests of remote sites.

    Every process must call this. Data without remote sites is returned unchanged.

    Args:
        data: Result of `open_scheme_data` in this process.
        all_gather: Gathers one JSON-serializable value from every process.

    Raises:
        DataError: If example shapes differ between sites.
    """
    if not isinstance(data, SiteDataset) or data.has_all_sites:
        return data
    summaries = [_summarize_site(part) for part in data.parts]
    return _combine_sites(data.parts, _coalesce([summaries, *all_gather(summaries)]))


def _coalesce(by_process: Sequence[Sequence[Any]]) -> list[Any]:
    """Returns, for each site, the first value from any process that is not None."""
    return [next(filter(None, site), None) for site in zip(*by_process, strict=True)]


def _find_parties(
    scheme: Scheme, rank: int, num_processes: int
) -> tuple[list[int], int]:
    """Returns the parties that process `rank` hosts, and the total party count."""
    axis = find_party_axis(scheme)
    assert axis is not None, "`check_parties` rejects a key without parties"
    sizes = [mesh_axis.size for mesh_axis in scheme.mesh]
    index = scheme.mesh.index(axis)
    num_devices, stride = math.prod(sizes), math.prod(sizes[index + 1 :])
    # Each process owns a contiguous range of devices, in row-major mesh order.
    devices = range(
        rank * num_devices // num_processes, (rank + 1) * num_devices // num_processes
    )
    return sorted({device // stride % axis.size for device in devices}), axis.size


def _open_term(scheme: Scheme, term: Data, root: Path, log: LogFn) -> Dataset:
    train = scheme.train
    return open_data(term, root, train.seed, scheme.model, train.loss, log)


def _partition_table(
    scheme: Scheme, term: Table, partition: Partition, root: Path, log: LogFn
) -> Dataset:
    """Loads a table into memory and splits its rows among the sites."""
    table = scan_data(term, root, scheme.train.seed, scheme.train.loss, log)
    if table.is_large:
        raise DataError(
            f"`partition = {term_name(partition)}` cannot split a table that is large "
            "enough to be streamed: write separate files for each site and use "
            "`partition = files`"
        )
    num_sites = count_sites(scheme)
    site_of_row = None
    if isinstance(partition, ByColumn):
        values, site_of_row = table.factorize_column(partition.name)
        if len(values) != num_sites:
            raise DataError(
                f"column `{partition.name}` has {len(values):,} distinct values for "
                f"{num_sites} sites, expected one value per site: set the size of the "
                f"mesh axis to {len(values)}, or use `partition = even`"
            )
        listed = values[:MAX_LISTED_SITES]
        entries = [f"{site} has `{value}`" for site, value in enumerate(listed)]
        suffix = ", and so on" if len(values) > len(entries) else ""
        log(f"site {', '.join(entries)}{suffix}")
    data = table.open(log=log)
    assert isinstance(data, ArrayDataset)
    return partition_dataset(data, partition, num_sites, site_of_row)


def _find_site_patterns(term: Data) -> dict[str, str]:
    """Returns the fields of a data term that contain the `{site}` placeholder."""
    values = dataclasses.asdict(term)
    return {k: v for k, v in values.items() if isinstance(v, str) and SITE in v}


def _make_site_term(term: Any, site: int, num_sites: int) -> Any:
    """Specializes a data term to one site's files and slice of the batch."""
    patterns = _find_site_patterns(term)
    files = {name: text.replace(SITE, str(site)) for name, text in patterns.items()}
    batch = term.batch // num_sites
    return dataclasses.replace(term, **files, partition=None, batch=batch)


def _map_sites(function: Callable[[Any], T], values: Sequence[Any]) -> PerSite[T]:
    """Maps over per-site values, skipping None and naming the site in errors."""
    results: list[T | None] = []
    for site, value in enumerate(values):
        try:
            results.append(None if value is None else function(value))
        except DataError as error:
            detail = f"which has 1/{len(values)} of each batch"
            raise DataError(f"site {site}, {detail}: {error}") from error
    return tuple(results)


def _summarize_site(part: Dataset | None) -> _SiteSummary | None:
    if part is None:
        return None
    counts = count_site_examples(part)
    shapes = part.example_shapes()
    return _SiteSummary(
        num_train=counts.train,
        num_held_out=counts.held_out,
        class_counts=list(counts.classes.items()),
        classes=part.classes,
        shapes={key: f"{list(x.shape[1:])} of {x.dtype}" for key, x in shapes.items()},
        digests=dict(part.fingerprint.digests),
        checksums=dict(part.fingerprint.checksums),
    )


def _combine_sites(
    parts: PerSite[Dataset], summaries: Sequence[_SiteSummary | None]
) -> SiteDataset:
    """Builds the dataset of all sites. A site without a summary counts as empty."""
    available = [(site, summary) for site, summary in enumerate(summaries) if summary]
    first_site, expected = available[0]
    counts = [SiteCounts(0, 0, {})] * len(parts)
    digests: dict[str, str] = {}
    checksums: dict[str, str] = {}
    for site, summary in available:
        if summary["shapes"] != expected["shapes"]:
            raise DataError(
                f"site {site} has example shapes {summary['shapes']}, but site "
                f"{first_site} has {expected['shapes']}"
            )
        counts[site] = SiteCounts(
            summary["num_train"], summary["num_held_out"], dict(summary["class_counts"])
        )
        digests |= summary["digests"]
        checksums |= summary["checksums"]
    # A site may lack the highest classes, so take the maximum over sites.
    classes: list[Any] = [summary["classes"] for _, summary in available]
    num_classes = None if None in classes else max(classes)
    # Only local files have block checksums. Preprocessing is the same at all sites.
    local = [part.fingerprint for part in parts if part is not None]
    files = {name: file for f in local for name, file in f.files.items()}
    preprocessing = local[0].preprocessing
    fingerprint = Fingerprint(digests, checksums, files, preprocessing=preprocessing)
    return SiteDataset(parts, tuple(counts), num_classes, fingerprint)
