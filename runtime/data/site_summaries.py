"""What sites with separate files tell each other of their examples.

A summary has counts, shapes and digests. It comes from another organization, so it is
checked like any untrusted input.
"""

import dataclasses
import math
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypedDict, cast

from diamond.dsl.vocabulary.data import Table
from diamond.dsl.vocabulary.losses import CrossEntropy
from diamond.dsl.vocabulary.roles import SITE
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.runtime.data.array_dataset import ArrayDataset
from diamond.runtime.data.dataset import (
    CONTENTS_KEY,
    NUMBERED_FILE_KEY,
    Dataset,
    Fingerprint,
    merge_dicts,
)
from diamond.runtime.data.sites import (
    SiteCounts,
    SiteDataset,
    count_examples,
    read_classes,
)
from diamond.runtime.failures import DataError
from diamond.runtime.storage.untrusted_json import check_count, check_type

if TYPE_CHECKING:
    from diamond.runtime.data.table.stream import StreamedTable


class SiteSummary(TypedDict):
    """The metadata of a site that is sent to the other processes as JSON."""

    num_train: int
    num_held_out: int
    class_counts: list[tuple[int, int]]  # pairs, since JSON keys must be strings
    classes: int | None
    shapes: dict[str, str]
    digests: dict[str, str]
    checksums: dict[str, str]


def list_local_sites(rank: int, num_processes: int, num_sites: int) -> range:
    """Returns the sites that a process hosts. One site may span several processes."""
    stop = math.ceil((rank + 1) * num_sites / num_processes)
    return range(rank * num_sites // num_processes, stop)


def shares_class_counts(scheme: Scheme) -> bool:
    """Returns whether the loss needs the number of examples in each class."""
    loss = scheme.train.loss
    return isinstance(loss, CrossEntropy) and loss.weights == "balanced"


def combine_local_sites(
    datasets: Mapping[int, Dataset],
    num_sites: int,
    scheme: Scheme,
    *,
    hides_file_names: bool = False,
) -> SiteDataset:
    """Builds the dataset of the local sites, with what they will tell the others."""
    summaries = [
        _summarize(datasets[site]) if site in datasets else None
        for site in range(num_sites)
    ]
    data = _combine_sites(datasets, summaries)
    for site, summary in enumerate(summaries):
        if summary and not shares_class_counts(scheme):
            summary["class_counts"] = []
        # Only a table can have files that the scheme does not name.
        if summary and hides_file_names and isinstance(scheme.data, Table):
            summary["digests"] = _number_files(summary["digests"], scheme.data, site)
    return dataclasses.replace(data, summaries=tuple(summaries))


def gather_site_metadata(
    data: Dataset, all_gather: Callable[[Any], list[Any]]
) -> Dataset:
    """Completes a dataset with the counts, classes and digests of remote sites.

    Every process must call this. Data without remote sites is returned unchanged.

    Args:
        data: Result of `open_scheme_data` in this process.
        all_gather: Gathers one JSON-serializable value from every process.

    Raises:
        DataError: If example shapes differ between sites, or a summary is malformed.
    """
    if not isinstance(data, SiteDataset) or data.has_all_sites:
        return data
    own = list(data.summaries)
    return _combine_sites(data.datasets, coalesce(own, all_gather(own), check_summary))


def coalesce(
    own: Sequence[Any], by_process: Sequence[Any], check: Callable[[Any], None]
) -> list[Any]:
    """Returns each site's value, from the first process that hosts the site.

    Args:
        own: This process's value for each site, or None for a remote site.
        by_process: The same from every process, or None for one that is absent.
        check: Raises a `ValueError` if a remote site's value is malformed.

    Raises:
        DataError: If that is so. It names the site.
    """
    values = list(own)
    for rank, sent in enumerate(by_process):
        for site in list_local_sites(rank, len(by_process), len(own)):
            if values[site] is not None or sent is None:
                continue
            try:
                if not isinstance(sent, list) or len(sent) != len(own):
                    raise ValueError(f"expected a list of {len(own)} sites")
                if sent[site] is not None:
                    check(sent[site])
            except ValueError as error:
                raise DataError(
                    f"site {site} sent a malformed description of its data ({error}): "
                    "check its data, and that it runs the same version of diamondc"
                ) from error
            values[site] = sent[site]
    return values


def check_summary(value: Any) -> None:
    """Raises a `ValueError` unless `value` is a `SiteSummary` after a JSON round trip.

    The message quotes nothing from `value`.
    """
    try:
        if check_type(dict, value).keys() != SiteSummary.__annotations__.keys():
            raise ValueError("the summary has other keys")
        if not check_count(value["num_train"]):
            raise ValueError("no training examples")
        check_count(value["num_held_out"])
        for pair in check_type(list, value["class_counts"]):
            label, count = check_type(list, pair)
            check_type(int, label)
            check_count(count)
        if value["classes"] is not None and check_count(value["classes"]) >= 2**31:
            raise ValueError("too many classes")
        for key in ("shapes", "digests", "checksums"):
            for text in check_type(dict, value[key]).values():
                check_type(str, text)
        # They are stored among a run's settings, and must not replace one of those.
        names = (*value["digests"], *value["checksums"])
        if not all(name.startswith(CONTENTS_KEY) for name in names):
            raise ValueError("a digest is not that of a file")
    except TypeError as error:
        raise ValueError(str(error)) from error


def _summarize(data: Dataset) -> SiteSummary:
    if isinstance(data, ArrayDataset):
        counts = count_examples(data, read_classes(data))
    else:  # counted when it was opened; importing its class would require pyarrow
        counts = cast("StreamedTable", data).counts
    shapes = data.example_shapes().items()
    return SiteSummary(
        num_train=counts.num_train,
        num_held_out=counts.num_held_out,
        class_counts=list(counts.by_class.items()),
        classes=data.num_classes,
        shapes={name: f"{list(x.shape[1:])} of {x.dtype}" for name, x in shapes},
        digests=dict(data.fingerprint.digests),
        checksums=dict(data.fingerprint.checksums),
    )


def _number_files(digests: dict[str, str], table: Table, site: int) -> dict[str, str]:
    """Replaces the names that a wildcard has found, such as a patient's, by numbers."""
    patterns = (str(table.files), str(table.held_out))
    known = {f"{CONTENTS_KEY} of {each.replace(SITE, str(site))}" for each in patterns}
    return {
        key if key in known else f"{NUMBERED_FILE_KEY}{index} of site {site}": digest
        for index, (key, digest) in enumerate(digests.items(), 1)
    }


def _combine_sites(
    datasets: Mapping[int, Dataset], summaries: Sequence[SiteSummary | None]
) -> SiteDataset:
    """Builds the dataset of all sites. A site without a summary counts as empty."""
    available = [(site, summary) for site, summary in enumerate(summaries) if summary]
    first_site, expected = available[0]
    counts = [SiteCounts(0, 0, {})] * len(summaries)
    for site, summary in available:
        if summary["shapes"] != expected["shapes"]:
            raise DataError(
                f"site {site} has example shapes {summary['shapes']}, but site "
                f"{first_site} has {expected['shapes']}"
            )
        counts[site] = SiteCounts(
            summary["num_train"], summary["num_held_out"], dict(summary["class_counts"])
        )
    digests = merge_dicts(summary["digests"] for _, summary in available)
    checksums = merge_dicts(summary["checksums"] for _, summary in available)
    # A site may lack the highest classes, so take the maximum over sites.
    classes_per_site: list[Any] = [summary["classes"] for _, summary in available]
    num_classes = None if None in classes_per_site else max(classes_per_site)
    # Only local files have block checksums. Preprocessing is the same at all sites.
    fingerprints = [data.fingerprint for data in datasets.values()]
    files = merge_dicts(fingerprint.files for fingerprint in fingerprints)
    preprocessing = fingerprints[0].preprocessing
    fingerprint = Fingerprint(digests, checksums, files, preprocessing=preprocessing)
    return SiteDataset(datasets, tuple(counts), num_classes, fingerprint)
