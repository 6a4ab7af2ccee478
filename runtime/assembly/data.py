"""Opens a scheme's data, including federated data that is spread over processes.

Data can be distributed in two ways. With a `partition`, each *site*, an index along the
outermost replica axis, has different examples. Alternatively, each *party* has
different columns of the same table. The table's setting `key` then names the column of
IDs by which the parties' rows are matched.

If sites have separate files, a process opens only the files of the sites that it hosts.
Processes then exchange metadata such as counts, shapes and digests, but no examples.
"""

import contextlib
import dataclasses
import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from diamond.dsl.vocabulary.data import Arrays, Data, Digits, Table
from diamond.dsl.vocabulary.losses import CrossEntropy, MeanSquaredError
from diamond.dsl.vocabulary.partition import Files
from diamond.dsl.vocabulary.plugins import PluginData
from diamond.dsl.vocabulary.policy import Policy
from diamond.dsl.vocabulary.queries.clients import (
    convert_rounds,
    count_data_holders,
    find_client_block,
)
from diamond.dsl.vocabulary.queries.regime import find_regime
from diamond.dsl.vocabulary.queries.roles import (
    PARTY,
    SITE,
    count_sites,
    find_party_axis,
    find_person_column,
    get_partition,
    is_masked,
)
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.dsl.vocabulary.site_data import Descriptions
from diamond.dsl.vocabulary.sums import has_classes
from diamond.runtime.assembly.sources import find_scan_format, find_source
from diamond.runtime.assembly.unscaled import check_scale
from diamond.runtime.base.storage.bucket_paths import is_copy
from diamond.runtime.core.data.array_dataset import ArrayDataset
from diamond.runtime.core.data.dataset import (
    NO_TARGET,
    Dataset,
    GatherResults,
    LogFn,
    gather_locally,
    no_log,
)
from diamond.runtime.core.data.open import explain_missing_library
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.data.paths import is_absent
from diamond.runtime.core.data.python.user_datasets import restore_tree
from diamond.runtime.core.data.rules import CURRENT, Rules
from diamond.runtime.core.data.sites.clients import follow_rounds, make_clients
from diamond.runtime.core.data.sites.dataset import SiteDataset
from diamond.runtime.core.data.sites.encodings import has_scans
from diamond.runtime.core.data.sites.partition import MAX_UNCHECKED_CLIENTS, split_batch
from diamond.runtime.core.data.sites.summaries import (
    coalesce,
    combine_local_sites,
    list_local_sites,
)
from diamond.runtime.failures import DataError

if TYPE_CHECKING:
    from diamond.runtime.extensions.policy.limits import DataLimits


def open_scheme_data(
    scheme: Scheme,
    root: Path,
    rank: int = 0,
    num_processes: int = 1,
    log: LogFn = no_log,
    gather_results: GatherResults = gather_locally,
    policies: Sequence[Policy] = (),
    rules: Rules = CURRENT,
    descriptions: Descriptions | None = None,
) -> Dataset:
    """Opens the part of a scheme's data that this process needs.

    If each site has files of its own (`partition = files`), the result describes only
    this process's sites until it is passed through `gather_site_metadata`.

    Args:
        scheme: A scheme that declares data.
        root: Directory of the scheme. All data files must be inside it.
        rank: Index of this process.
        num_processes: Number of processes. Each hosts a contiguous range of sites.
        log: Receives progress messages, e.g. about slow file conversions.
        gather_results: Runs a function in every process and returns all results.
        policies: Limits on the local sites' data, besides those of the scheme's own
            policy. They are checked before any statistic of the data is sent to another
            process.
        rules: How a resumed run departs from a new one.
        descriptions: Gives a site's own file names, column names, codes and units, for
            a table that differs from what the scheme expects (`--site-data`).

    Raises:
        DataError: If the data is missing or invalid, or a policy forbids its use.

    Example:
        >>> from diamond.dsl.vocabulary import Digits
        >>> scheme = Scheme("digits", data=Digits(batch=4))
        >>> open_scheme_data(scheme, Path(".")).batch_at(0)["x"].shape
        (4, 8, 8, 1)
    """
    scheme = _fill_loss_and_batch(scheme)
    config, num_sites = scheme.data, count_data_holders(scheme)
    assert config is not None
    local_sites = list_local_sites(rank, num_processes, num_sites)
    opener = _make_opener(scheme, root, log, policies, rules, descriptions)
    if opener.options.partition == Files():
        _check_last_client(config, local_sites, root)
        data = _place(opener.open_sites(local_sites, gather_results), scheme, rules)
    elif not isinstance(config, Table) or config.key is None:
        data = _place(opener.open_whole(local_sites), scheme, rules)
    elif config.target is None:
        raise DataError(NO_TARGET)
    else:
        with explain_missing_library("table", "pyarrow"):
            from diamond.runtime.extensions.tables.sites.join import (
                Parties,
                join_tables,
            )
        parties = Parties(*_find_parties(scheme, rank, num_processes), gather_results)
        data = join_tables(config, opener.options, parties)
    if isinstance(config, Table | Arrays):
        check_scale(data, scheme, log)
    return data


def _place(data: Dataset, scheme: Scheme, rules: Rules) -> Dataset:
    """Has the batches follow the rounds of any clients, or else the run's place."""
    if find_client_block(scheme) is None:
        return _move_rows(data, rules)
    return restore_tree(data, follow_rounds(getattr(data, "flat", data), scheme))


def _move_rows(data: Dataset, rules: Rules) -> Dataset:
    """Has a dataset of rows go on from the run's place. A corpus does so by itself."""
    if (offset := rules.place.row_offset) and isinstance(data, SiteDataset):
        moved: Any = {site: _move_rows(x, rules) for site, x in data.datasets.items()}
        return replace(data, datasets=moved)
    return replace(data, row_offset=offset) if isinstance(data, ArrayDataset) else data


def _fill_loss_and_batch(scheme: Scheme) -> Scheme:
    """Returns the scheme with a loss and a batch size that the readers can go by.

    A model that learns by sums has neither. The readers still need a loss to tell
    whether the targets are classes, and a batch size to build a dataset.
    """
    config, train, regime = scheme.data, scheme.train, find_regime(scheme.model)
    if not isinstance(config, Table | Arrays | Digits):
        return scheme
    if not regime.has_gradients:
        loss = (
            CrossEntropy() if has_classes(scheme.model, config) else MeanSquaredError()
        )
        train = replace(train, loss=loss)
    # Readers refuse a batch that is larger than the data. If a step reads all rows, the
    # batch size is otherwise unused, so it is set to one row for each site.
    if regime.step_reads_all_rows:
        config = replace(config, batch=count_sites(scheme))
    return replace(scheme, data=config, train=train)


def open_present_sites(
    scheme: Scheme, root: Path, log: LogFn = no_log, policies: Sequence[Policy] = ()
) -> Dataset | None:
    """Opens data for `diamondc explain` on a machine that lacks some sites' files.

    Returns:
        A dataset in which the first available site substitutes for the absent ones,
        which suffices for planning. The result is None if no site is absent, since no
        substitute is needed, and if all are, since there is none. The caller then opens
        the data in the usual way, which reports any missing files.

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
            if is_absent(root, pattern):
                raise DataError(
                    f"no file matches `{pattern}` in {root.absolute()}, and the model "
                    f"depends on the columns of party {party}: add a table with these "
                    "columns, your keys and dummy values"
                )
    if config is None or not isinstance(get_partition(scheme), Files):
        return None
    sites = range(count_data_holders(scheme))
    _check_last_client(config, sites, root)
    present = [site for site in sites if _has_files(config, site, root)]
    absent = tuple(site for site in sites if site not in present)
    if not present or not absent:
        return None
    opener = _make_opener(scheme, root, log, policies)
    return _place(opener.open_sites(present, gather_locally, absent), scheme, CURRENT)


def _check_last_client(config: Data, clients: range, root: Path) -> None:
    """Refuses more clients than files, before anything is set up for each of them."""
    # A plugin's settings need not be the names of files.
    if len(clients) <= MAX_UNCHECKED_CLIENTS or isinstance(config, PluginData):
        return
    if not _has_files(config, clients[-1], root):
        raise DataError(
            f"client {clients[-1]} has no files in {root.absolute()}: set `clients` to "
            "the number of those that have files"
        )


def _has_files(config: Data, site: int, root: Path) -> bool:
    patterns = fill_site_patterns(config, site).values()
    return not all(is_absent(root, pattern) for pattern in patterns)


@dataclasses.dataclass(frozen=True)
class _Opener:
    """Opens a scheme's data with the functions for its kind of data, its `Source`.

    If the local sites have policies, `limits` is checked as the files are read, before
    any statistic of the files is sent to other sites.
    """

    scheme: Scheme
    options: ReadOptions
    limits: "DataLimits | None"
    descriptions: Descriptions | None

    def open_whole(self, local_sites: Sequence[int]) -> Dataset:
        """Opens data that every process reads whole, and divides it among any sites."""
        config: Any = self.scheme.data
        whole, num_sites = self._read(config), count_data_holders(self.scheme)
        data = find_source(config).open(whole, self.options, num_sites)
        if self.limits is None:
            return data
        if not isinstance(sites := getattr(data, "flat", data), SiteDataset):
            self.limits.check_weights(data)
            return data
        from diamond.runtime.extensions.policy.admission import check_share

        for site in local_sites:
            with self._name_site_in_errors(site):
                check_share(self.limits, sites.datasets[site], whole)
        return restore_tree(data, replace(sites, min_rows=self.limits.min_rows))

    def open_sites(
        self, sites: Sequence[int], gather: GatherResults, absent: tuple[int, ...] = ()
    ) -> Dataset:
        """Opens the files of `sites`, so that all sites encode their examples alike.

        `absent` lists the sites whose files `diamondc explain` lacks on this machine.
        The first of `sites` stands in for them.
        """
        scheme, limits, first = self.scheme, self.limits, sites[0]
        config: Any = scheme.data
        source, read = find_source(config), dict[int, Any]()
        own: list[Any] = [None] * count_data_holders(scheme)

        def scan_sites() -> list[Any]:
            # A *scan* is the summary of a site's data that the others need in order to
            # encode theirs alike, such as its classes. `gather` runs this function on
            # every process, and raises on all if it fails on one. The files are read in
            # here so that no process waits for another that could not read them.
            for site in sites:
                site_config = self._make_site_config(site)
                with self._name_site_in_errors(site):
                    read[site] = self._read(site_config)
                    own[site] = source.scan(read[site])
            return own

        by_process = (gather if has_scans(scheme) else gather_locally)(scan_sites)
        scans = coalesce(own, by_process, find_scan_format(config).check)
        is_whole = all(scans)
        # With a single process, a site lacks a scan only if `diamondc explain` has not
        # found its files. The first site's scan then stands in for it.
        if len(by_process) == 1:
            scans = [scan or scans[first] for scan in scans]
        open_site, opened = source.agree(scheme, read, scans, is_whole), {}
        for site in sites:
            with self._name_site_in_errors(site):
                # All sites have the same classes, so only the first site logs them.
                log = self.options.log if site == first else no_log
                opened[site] = open_site(site, log)
                if limits:
                    limits.check_weights(opened[site])
        opened = {s: opened.get(s, opened[first]) for s in sorted((*sites, *absent))}
        data = combine_local_sites(
            opened, len(own), scheme, hides_file_names=bool(limits)
        )
        told = replace(
            data.fingerprint, scans=dict(enumerate(scans)) if is_whole else {}
        )
        min_rows = limits.min_rows if limits else 1
        data = replace(data, fingerprint=told, min_rows=min_rows, absent_sites=absent)
        if (num_drawn := self.options.num_drawn) and not isinstance(config, PluginData):
            data = make_clients(data, num_drawn, split_batch(config.batch, num_drawn))
        return restore_tree(read[first], data)

    def _read(self, config: Data) -> Any:
        """Reads the files that `config` names, within the limits of any policy."""
        source = find_source(config)
        if self.limits is None:
            return source.read(config, self.options)
        from diamond.runtime.extensions.policy.admission import read_within_limits

        return read_within_limits(self.limits, source, config, self.options)

    def _make_site_config(self, site: int) -> Any:
        """Specializes the data's settings to one site's files and share of a batch."""
        config: Any = self.scheme.data
        changes: dict[str, Any] = fill_site_patterns(config, site)
        if not isinstance(config, PluginData):
            # A client may have fewer examples than it takes in a step.
            share = config.batch // count_sites(self.scheme)
            changes["batch"] = 1 if self.options.num_drawn else share
        config = replace(config, **changes, partition=None)
        if self.descriptions is None:
            return config
        from diamond.runtime.extensions.tables.description import apply_description

        return apply_description(config, self.descriptions(site), site)

    @contextlib.contextmanager
    def _name_site_in_errors(self, site: int) -> Iterator[None]:
        """Adds the site's index to a `DataError`.

        The error names columns as the scheme does. If the site's files call a column
        something else, that name is added too.
        """
        try:
            yield
        except DataError as error:
            text = str(error)
            if self.descriptions:
                from diamond.runtime.extensions.tables.description import (
                    name_own_columns,
                )

                text = name_own_columns(text, self.descriptions(site))
            share = f", which has 1/{count_sites(self.scheme)} of each batch"
            share = "" if find_regime(self.scheme.model).step_reads_all_rows else share
            raise DataError(f"site {site}{share}: {text}") from error


def _make_opener(
    scheme: Scheme,
    root: Path,
    log: LogFn,
    policies: Sequence[Policy],
    rules: Rules = CURRENT,
    descriptions: Descriptions | None = None,
) -> _Opener:
    train, partition, limits = scheme.train, get_partition(scheme), None
    if policies or scheme.policy:
        from diamond.runtime.extensions.policy.limits import make_limits

        limits = make_limits(scheme, root, policies)
    if descriptions and not (isinstance(scheme.data, Table) and partition == Files()):
        raise DataError(
            "--site-data is not built yet for other data than a table with "
            "`partition = files`: omit it, or change the scheme"
        )
    options = ReadOptions(
        root,
        seed=train.seed,
        steps=convert_rounds(scheme).train.steps,
        num_drawn=count_sites(scheme) if find_client_block(scheme) else None,
        log=log,
        model=scheme.model,
        loss=train.loss,
        pretrained=train.pretrained,
        partition=partition,
        is_private=train.privacy is not None,
        has_persons=find_person_column(scheme) is not None,
        is_masked=is_masked(scheme),
        precision=train.precision,
        rules=rules,
    )
    if is_copy(root):
        from diamond.runtime.extensions.buckets.ranges import open_remote

        remote = open_remote(root, scheme, log)
        # The ranges that a private run asked for would betray its secret samples.
        if options.is_private:
            remote.download(remote.files)
        else:
            options = replace(options, remote=remote)
    return _Opener(scheme, options, limits, descriptions)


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


def fill_site_patterns(config: Data, site: int) -> dict[str, str]:
    """Returns the data settings that contain `{site}`, with it replaced."""
    return {
        name: value.replace(SITE, str(site))
        for name, value in dataclasses.asdict(config).items()
        if isinstance(value, str) and SITE in value
    }
