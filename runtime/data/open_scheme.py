"""Opens a scheme's data, including federated data that is spread over processes.

Data can be distributed in two ways. With a `partition`, each *site*, an index along the
outermost replica axis, has different examples. With a table `key`, each *party* has
different columns of the same examples.

If sites have separate files, a process opens only the files of the sites that it hosts.
Processes then exchange metadata such as counts, shapes and digests, but no examples.
"""

import contextlib
import dataclasses
import math
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from diamond.dsl.vocabulary.data import Arrays, Chats, Data, Digits, Table
from diamond.dsl.vocabulary.losses import CrossEntropy, MeanSquaredError
from diamond.dsl.vocabulary.partition import Files
from diamond.dsl.vocabulary.plugins import PluginData
from diamond.dsl.vocabulary.policy import Policy
from diamond.dsl.vocabulary.regime import find_regime
from diamond.dsl.vocabulary.roles import (
    PARTY,
    SITE,
    count_sites,
    find_party_axis,
    get_partition,
    is_masked,
)
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.dsl.vocabulary.sums import has_classes
from diamond.runtime.data import site_data, site_encodings
from diamond.runtime.data.array_dataset import ArrayDataset
from diamond.runtime.data.dataset import (
    NO_TARGET,
    Dataset,
    GatherResults,
    LogFn,
    no_log,
)
from diamond.runtime.data.limits import DataLimits, make_limits
from diamond.runtime.data.open import explain_missing_library, open_data
from diamond.runtime.data.partition import partition_dataset, split_batch, to_rows
from diamond.runtime.data.site_summaries import (
    coalesce,
    combine_local_sites,
    list_local_sites,
)
from diamond.runtime.data.sites import SiteDataset
from diamond.runtime.data.table.scans import check_scan
from diamond.runtime.data.user_datasets import restore_tree
from diamond.runtime.failures import DataError

if TYPE_CHECKING:
    from diamond.runtime.data.table.open import ScannedTable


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
    policies: Sequence[Policy] = (),
) -> Dataset:
    """Opens the part of a scheme's data that this process needs.

    With `partition = files`, the result describes only the local sites until it is
    passed through `gather_site_metadata`.

    Args:
        scheme: A scheme that declares data.
        root: Directory of the scheme. All data files must be inside it.
        rank: Index of this process.
        num_processes: Number of processes. Each hosts a contiguous range of sites.
        log: Receives progress messages, e.g. about slow file conversions.
        gather_results: Runs a function in every process and returns all results.
        policies: Limits on the local sites' data, besides those of the scheme's own
            policy. They are checked before anything is handed to `gather_results`.

    Raises:
        DataError: If the data is missing or invalid, or a policy forbids its use.

    Example:
        >>> from diamond.dsl.vocabulary import Digits
        >>> scheme = Scheme("digits", data=Digits(batch=4))
        >>> open_scheme_data(scheme, Path(".")).batch_at(0)["x"].shape
        (4, 8, 8, 1)
    """
    scheme = _fill_loss_and_batch(scheme)
    config, seed, loss = scheme.data, scheme.train.seed, scheme.train.loss
    assert config is not None
    num_sites = count_sites(scheme)
    local_sites = list_local_sites(rank, num_processes, num_sites)
    limits = make_limits(scheme, root, policies)
    partition = get_partition(scheme)
    has_site_files = isinstance(partition, Files)
    if site_data.is_active() and not has_site_files:
        raise DataError(site_data.NEEDS_SITE_TABLES)
    if isinstance(config, Table) and config.key is not None:
        if config.target is None:
            raise DataError(NO_TARGET)
        with explain_missing_library("table", "pyarrow"):
            from diamond.runtime.data.table.join import Parties, join_tables
        local_parties, num_parties = _find_parties(scheme, rank, num_processes)
        parties = Parties(local_parties, num_parties, gather_results)
        return join_tables(config, root, seed, loss, parties, log)
    if has_site_files:
        return _open_sites(scheme, local_sites, root, log, gather_results, limits)
    # Except with `files`, every process opens the full dataset and splits it.
    data: Dataset
    source = None
    if isinstance(config, Table):
        table = _scan_table(scheme, config, root, log, limits)
        if partition is None:
            data = table.open(seed, log)
        else:
            from diamond.runtime.data.table.sites import partition_table

            data = partition_table(table, partition, num_sites, seed, log)
    else:
        source, data = _open_other(scheme, config, root, log, limits)
        if partition is not None:
            data = partition_dataset(to_rows(data), partition, num_sites)
    if limits and isinstance(data, SiteDataset):
        read_row = table.make_row_reader() if isinstance(config, Table) else None
        for site in local_sites:
            with _name_site_in_errors(site, scheme):
                limits.check_examples(data.datasets[site], read_row)
                limits.check_weights(data.datasets[site])
        data = dataclasses.replace(data, min_rows=limits.min_rows)
    elif limits:
        limits.check_weights(data)
    return restore_tree(source, data) if isinstance(data, SiteDataset) else data


def _fill_loss_and_batch(scheme: Scheme) -> Scheme:
    """Gives the readers a loss and a batch, where the model has no use for them."""
    config, train, regime = scheme.data, scheme.train, find_regime(scheme.model)
    if not isinstance(config, Table | Arrays | Digits):
        return scheme
    if not regime.has_gradients:
        loss = (
            CrossEntropy() if has_classes(scheme.model, config) else MeanSquaredError()
        )
        train = dataclasses.replace(train, loss=loss)
    if regime.step_reads_all_rows:  # One row for each site fits wherever a pass does.
        config = dataclasses.replace(config, batch=count_sites(scheme))
    return dataclasses.replace(scheme, data=config, train=train)


def _scan_table(
    scheme: Scheme, config: Table, root: Path, log: LogFn, limits: DataLimits | None
) -> "ScannedTable":
    """Scans a table, and checks that its statistics may leave."""
    with explain_missing_library("table", "pyarrow"):
        from diamond.runtime.data.table.forms import refuse_close_calls
        from diamond.runtime.data.table.limits import scan_within_limits
        from diamond.runtime.data.table.open import scan_table
    if limits is None:
        table = scan_table(config, root, scheme.train.loss, log, scheme.model)
    else:
        table = scan_within_limits(config, log, limits)
    if scheme.train.privacy:
        refuse_close_calls(table.cohort.blocks, table.cohort.ranges, config)
    return table


def _open_other(
    scheme: Scheme, config: Data, root: Path, log: LogFn, limits: DataLimits | None
) -> tuple[Dataset, Dataset]:
    """Returns data other than a table as opened, and as checked for a run's use."""
    if limits:
        limits.check_sources(config)
    train, base = scheme.train, scheme.train.pretrained
    if isinstance(config, Chats) and train.privacy:
        # Packed, one conversation would decide which rows the others are in.
        config = dataclasses.replace(config, pack=False)
    settings = train.seed, scheme.model, train.loss, log, base
    source = open_data(config, root, *settings, is_private=bool(train.privacy))
    if isinstance(getattr(source, "flat", None), SiteDataset):
        raise DataError("move `partition` from the plugin to the scheme's `data` block")
    data = to_rows(source) if get_partition(scheme) else source
    if limits and isinstance(data, ArrayDataset):
        limits.check_examples(data)
        limits.check_classes(data)
    return source, data


def open_present_sites(
    scheme: Scheme, root: Path, log: LogFn = no_log, policies: Sequence[Policy] = ()
) -> Dataset | None:
    """Opens data for `diamondc explain` on a machine that lacks some sites' files.

    Returns:
        A dataset in which the first available site substitutes for the absent ones,
        which suffices for planning. None if all sites or no sites are absent.

    Raises:
        DataError: If the data is invalid, a policy forbids its use, or a party's files
            are absent.
    """
    scheme = _fill_loss_and_batch(scheme)
    config = scheme.data
    if isinstance(config, Table) and config.key is not None:
        # Parties have different columns, so none can substitute for another.
        parties, _ = _find_parties(scheme, rank=0, num_processes=1)
        for party in parties:
            pattern = config.files.replace(PARTY, str(party))
            if _is_absent(root, pattern):
                raise DataError(
                    f"no file matches `{pattern}` in {root.absolute()}, and the model "
                    f"depends on the columns of party {party}: add a table with these "
                    "columns, your keys and dummy values"
                )
    if config is None or not isinstance(get_partition(scheme), Files):
        return None
    sites = range(count_sites(scheme))
    present = [site for site in sites if _has_files(config, site, root)]
    absent = tuple(site for site in sites if site not in present)
    if not present or not absent:
        return None
    limits = make_limits(scheme, root, policies)
    return _open_sites(scheme, present, root, log, gather_locally, limits, absent)


def _has_files(config: Data, site: int, root: Path) -> bool:
    patterns = _fill_site_patterns(config, site).values()
    return not all(_is_absent(root, pattern) for pattern in patterns)


def _is_absent(root: Path, pattern: str) -> bool:
    try:
        return not any(root.glob(pattern))
    except (ValueError, OSError, NotImplementedError):
        return False  # opening the files reports the invalid pattern


def _open_sites(
    scheme: Scheme,
    sites: Sequence[int],
    root: Path,
    log: LogFn,
    gather_results: GatherResults,
    limits: DataLimits | None,
    absent: tuple[int, ...] = (),
) -> Dataset:
    """Opens the files of `sites`, so that all sites encode their examples alike."""
    num_sites, is_table = count_sites(scheme), isinstance(scheme.data, Table)
    opened: dict[int, Any] = {}
    own: list[Any] = [None] * num_sites
    source = stats = None
    is_private = scheme.train.privacy is not None
    if is_table:
        with explain_missing_library("table", "pyarrow"):
            from diamond.runtime.data.table import sites as tables

    def log_locally(text: str) -> None:
        if not text.startswith("class "):  # Only all sites together number them.
            log(text)

    def scan_sites() -> list[Any]:
        nonlocal source
        # Files are read inside the gather, so that a failure reaches every process.
        for site in sites:
            config = _make_site_config(scheme.data, site, num_sites)
            with _name_site_in_errors(site, scheme):
                if is_table:
                    opened[site] = _scan_table(scheme, config, root, log, limits)
                    own[site] = tables.disclose(opened[site], is_private)
                    continue
                source, data = _open_other(scheme, config, root, log_locally, limits)
                rows = to_rows(data)
                if isinstance(config, PluginData):  # Its batch is the global one.
                    size = split_batch(rows.batch_size, num_sites)
                    rows = dataclasses.replace(rows, batch_size=size)
                opened[site], own[site] = rows, site_encodings.scan_encoding(rows)
        return own

    has_scans = site_encodings.has_scans(scheme)
    by_process = (gather_results if has_scans else gather_locally)(scan_sites)
    check = check_scan if is_table else site_encodings.check_encoding
    scans, first = coalesce(own, by_process, check), sites[0]
    is_whole = all(scans)
    if len(by_process) == 1:  # `explain` estimates the sites whose files are absent.
        scans = [scan or scans[first] for scan in scans]
    if is_table:
        opened = {site: tables.adopt_columns(x, scans) for site, x in opened.items()}
        stats = tables.merge_sites(
            opened[first], scans, is_whole=is_whole, is_masked=is_masked(scheme)
        )
    for site, data in opened.items():
        with _name_site_in_errors(site, scheme):
            site_log = log if site == first else no_log  # All have the same classes.
            if is_table:
                for (
                    error
                ) in data.unmatched.values():  # The site may spell it otherwise.
                    log(f"warning: at site {site}, {error}")
                opened[site] = data.open(scheme.train.seed, site_log, stats)
            elif has_scans:
                opened[site] = site_encodings.adopt_encoding(
                    data, site, scans, site_log
                )
            if limits:
                limits.check_weights(opened[site])
    opened = {s: opened.get(s, opened[first]) for s in sorted((*sites, *absent))}
    data = combine_local_sites(opened, num_sites, scheme, hides_file_names=bool(limits))
    if limits:
        data = dataclasses.replace(data, min_rows=limits.min_rows)
    if is_table and is_whole:
        told = dataclasses.replace(data.fingerprint, scans=dict(enumerate(scans)))
        data = dataclasses.replace(data, fingerprint=told)
    return restore_tree(source, dataclasses.replace(data, absent_sites=absent))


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


def _fill_site_patterns(config: Data, site: int) -> dict[str, str]:
    """Returns the data settings that contain `{site}`, with it replaced."""
    return {
        name: value.replace(SITE, str(site))
        for name, value in dataclasses.asdict(config).items()
        if isinstance(value, str) and SITE in value
    }


def _make_site_config(config: Any, site: int, num_sites: int) -> Any:
    """Specializes the data settings to one site's files and slice of the batch."""
    changes: dict[str, Any] = _fill_site_patterns(config, site)
    if not isinstance(config, PluginData):
        changes["batch"] = config.batch // num_sites
    config = dataclasses.replace(config, **changes, partition=None)
    return site_data.apply_description(config, site)


@contextlib.contextmanager
def _name_site_in_errors(site: int, scheme: Scheme) -> Iterator[None]:
    try:
        with site_data.name_own_columns(site):
            yield
    except DataError as error:
        share = f", which has 1/{count_sites(scheme)} of each batch"
        share = "" if find_regime(scheme.model).step_reads_all_rows else share
        raise DataError(f"site {site}{share}: {error}") from error
