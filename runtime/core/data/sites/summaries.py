"""Defines the summary of its dataset (counts and shapes) that each site shares.

A site is one holder of data. Its summary has its numbers of examples and classes and
the shapes of its arrays, from which the model's input and output sizes follow. The
summary goes either to the other processes of one JAX program, or to a coordinator that
the sites connect to. It comes from another organization, so it is checked like any
untrusted input.
"""

import dataclasses
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Any, NotRequired, TypedDict, cast

import numpy as np

from diamond.dsl.vocabulary.data import Table
from diamond.dsl.vocabulary.losses import CrossEntropy
from diamond.dsl.vocabulary.queries.roles import SITE
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.runtime.base.storage.untrusted_json import Count, from_json
from diamond.runtime.core.data.array_dataset import ArrayDataset
from diamond.runtime.core.data.dataset import (
    CONTENTS_KEY,
    NUMBERED_FILE_KEY,
    Dataset,
    Fingerprint,
    merge_dicts,
)
from diamond.runtime.core.data.sites.dataset import (
    SiteCounts,
    SiteDataset,
    count_examples,
    read_classes,
)
from diamond.runtime.core.data.sites.doubts import DOUBTS, Told, check_doubts
from diamond.runtime.core.data.sites.flow import FLOW, Flow, check_flow
from diamond.runtime.failures import DataError

# These two limits bound the memory that a site can make the others allocate.
MAX_CLASSES, MAX_EXAMPLE_VALUES = 2**22, 2**28
# The label that a loss ignores may be negative.
_Counts = tuple[Count, Count, list[tuple[int, Count]]]
_FILE_KEYS = "digests", "checksums"
_NUMERIC_TYPES = ["bfloat16"]
_NUMERIC_TYPES += [np.dtype(code).name for code in "?bhiqBHIQefdg"]


class SiteSummary(TypedDict):
    """The summary of one site's data, in the form of JSON.

    A coordinator stores it on disk, and later releases must be able to read it, so the
    keys must not be renamed.
    """

    # An entry of `counts` has a site's numbers of training examples, of held-out
    # examples, and of examples by class. Normally the only entry is this site's. If all
    # sites take their shares from one file, there is an entry for each site. The counts
    # by class are pairs, since JSON keys must be strings.
    counts: list[Any]
    classes: Count | None
    shapes: dict[str, Any]  # Each array of a batch has its type and shape here.
    # For a table, this says how many rows each site in `counts` has read, left out and
    # used (`flow.py`).
    flow: NotRequired[list[Flow]]
    # This has the kind and the column of each doubt about a table (`doubts.py`).
    doubts: NotRequired[list[list[str]]]
    # These two keys are sent only between the processes of one program, which compare
    # their files.
    digests: NotRequired[dict[str, str]]
    checksums: NotRequired[dict[str, str]]
    # The remaining keys are sent only to a coordinator, which has to build the model
    # without any data.
    template: NotRequired[Any]
    preprocessing: NotRequired[str]
    columns: NotRequired[dict[str, Any]]
    # This is the number of categorical columns whose values are hashed into the
    # embedding tables of the built-in recommendation model, `clicks`.
    hashed: NotRequired[Count]


def list_local_sites(rank: int, num_processes: int, num_sites: int) -> range:
    """Returns the sites that a process hosts. One site may span several processes."""
    stop = math.ceil((rank + 1) * num_sites / num_processes)
    return range(rank * num_sites // num_processes, stop)


def shares_class_counts(scheme: Scheme) -> bool:
    """Returns whether the loss needs the number of examples in each class."""
    loss = scheme.train.loss
    return isinstance(loss, CrossEntropy) and loss.weights == "balanced"


def summarize(
    scheme: Scheme, data: Dataset, counts: Sequence[SiteCounts]
) -> SiteSummary:
    """Returns a summary without the keys that depend on who receives it.

    The counts by class are included only if the loss needs them.
    """
    is_shared = shares_class_counts(scheme)
    shapes = data.example_shapes().items()
    summary = SiteSummary(
        counts=[
            [
                num_train,
                num_held_out,
                [*map(list, by_class.items() if is_shared else ())],
            ]
            for num_train, num_held_out, by_class in counts
        ],
        classes=data.num_classes,
        shapes={name: [x.dtype.name, list(x.shape)] for name, x in shapes},
    )
    if flow := data.fingerprint.flow:
        summary["flow"] = [*map(dict, flow)]
    if doubts := data.fingerprint.doubts:
        summary["doubts"] = [[kind, column] for _, kind, column in doubts]
    return summary


def check_summary(value: Any, keys: Collection[str], num_sites: int = 1) -> None:
    """Raises a `ValueError` unless `value` is a `SiteSummary`, without quoting it.

    Args:
        value: What a site has sent.
        keys: The optional keys that it must have.
        num_sites: The number of sites. A summary has the counts of either one site or
            all of them.
    """
    try:
        from_json(value, SiteSummary)
        if len(check_flow(value.get(FLOW, []))) > num_sites + 1:
            raise ValueError("the flow of too many sites")
        check_doubts(value.get(DOUBTS, []))
        if value.keys() - {FLOW, DOUBTS} != {*SiteSummary.__required_keys__, *keys}:
            raise ValueError("the summary has other keys")
        if len(value["counts"]) not in (1, num_sites):
            raise ValueError("another number of sites")
        for num_train, _, _ in from_json(value["counts"], list[_Counts]):
            # A site's weight in an average depends on its number of training examples,
            # so a site that has none is refused. The exception is data from a Python
            # function, which has no count. It is recognized by its `template`, which
            # describes the nested structure of its batches.
            if not num_train and value.get("template") is None:
                raise ValueError("no training examples")
        if (value["classes"] or 0) > MAX_CLASSES:
            raise ValueError(f"too many classes: at most {MAX_CLASSES:,}")
        layouts = value["shapes"].values()
        if not layouts or not all(_is_batch(dtype, shape) for dtype, shape in layouts):
            raise ValueError("a batch has no arrays of numbers, or too large ones")
        if value.get("hashed", 0) > MAX_EXAMPLE_VALUES:
            raise ValueError("too many categorical columns")
        for key in _FILE_KEYS:
            for name in value.get(key, {}):
                # A run stores these digests under their names, in the same dict as its
                # settings. The required prefix keeps a site from naming a digest like a
                # setting, and so overwriting that setting.
                if not name.startswith(CONTENTS_KEY):
                    raise ValueError("a digest is not that of a file")
    except TypeError as error:
        raise ValueError(str(error)) from error


def _is_batch(dtype: Any, shape: Any) -> bool:
    """Returns whether a type and a shape describe a numeric array of a sane size."""
    dims = [float(dim) for dim in from_json(shape, list[Count])]
    is_small = bool(dims) and max(*dims, math.prod(dims[1:])) <= MAX_EXAMPLE_VALUES
    return is_small and dtype in _NUMERIC_TYPES


def combine(summaries: Sequence[SiteSummary]) -> tuple[list[SiteCounts], int | None]:
    """Returns the counts in all summaries, and the largest number of classes."""
    rows = [row for summary in summaries for row in summary["counts"]]
    counts = [SiteCounts(a, b, dict(by_class)) for a, b, by_class in rows]
    # A site infers its number of classes from the highest label that it has. If it
    # lacks the last classes, its number is too low, so the largest number of any site
    # is taken.
    classes: list[Any] = [summary["classes"] for summary in summaries]
    return counts, None if None in classes else max(classes)


def combine_flows(summaries: Sequence[SiteSummary | None]) -> list[Flow]:
    """Returns the flow of rows of each site whose summary has one."""
    told = (summary.get("flow") if summary else None for summary in summaries)
    return [flow[0] | {"site": site} for site, flow in enumerate(told) if flow]


def combine_doubts(summaries: Sequence[SiteSummary | None]) -> list[Told]:
    """Returns the doubts in all summaries, each with its site."""
    told = (summary.get("doubts", []) if summary else [] for summary in summaries)
    return [(site, kind, name) for site, own in enumerate(told) for kind, name in own]


def combine_local_sites(
    datasets: Mapping[int, Dataset],
    num_sites: int,
    scheme: Scheme,
    *,
    hides_file_names: bool = False,
) -> SiteDataset:
    """Builds the dataset of the local sites, with what they will tell the others."""
    counts = [SiteCounts(0, 0, {})] * num_sites
    summaries: list[SiteSummary | None] = [None] * num_sites
    for site, data in datasets.items():
        counts[site] = _count_site(data)
        summaries[site] = summary = summarize(scheme, data, [counts[site]])
        summary["digests"] = dict(data.fingerprint.digests)
        summary["checksums"] = dict(data.fingerprint.checksums)
    combined = _combine_sites(datasets, summaries)
    # The keys of a table's digests name each of its files, and are sent to the other
    # sites, so the names are replaced here. For other kinds of data, the keys have only
    # names that the scheme spells out, which every site knows already.
    for site, told in enumerate(summaries):
        if told and hides_file_names and isinstance(scheme.data, Table):
            told["digests"] = _number_files(told["digests"], scheme.data, site)
    return dataclasses.replace(combined, counts=(*counts,), summaries=(*summaries,))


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
    own, check = list(data.summaries), partial(check_summary, keys=_FILE_KEYS)
    whole = _combine_sites(data.datasets, coalesce(own, all_gather(own), check))
    scans, merged = data.fingerprint.scans, data.fingerprint.merged
    fingerprint = dataclasses.replace(whole.fingerprint, scans=scans, merged=merged)
    return dataclasses.replace(whole, fingerprint=fingerprint)


def coalesce(
    own: Sequence[Any], by_process: Sequence[Any], check: Callable[[Any], None]
) -> list[Any]:
    """Returns each site's value, from the first process that hosts the site.

    Args:
        own: This process's value for each site, or None for a remote site.
        by_process: The same from every process, or None for one that is absent.
        check: Raises a `ValueError` if a remote site's value is malformed.

    Raises:
        DataError: If a remote site's value is malformed. The error names the site.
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


def _count_site(data: Dataset) -> SiteCounts:
    if isinstance(data, ArrayDataset):
        return count_examples(data, read_classes(data))
    # Data that is not in memory, such as a streamed table, was counted when it was
    # opened.
    return cast(SiteCounts, cast(Any, data).counts)


def _number_files(digests: dict[str, str], table: Table, site: int) -> dict[str, str]:
    """Replaces file names by numbers in the keys of a site's digests.

    A file that a wildcard has found may be named after a patient. A name that the
    scheme itself spells out is known to all, and stays.
    """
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
    available = {site: summary for site, summary in enumerate(summaries) if summary}
    shapes = {
        site: {
            name: f"{x[1:]} of {dtype}" for name, (dtype, x) in told["shapes"].items()
        }
        for site, told in available.items()
    }
    first_site = min(available)
    for site in available:
        if shapes[site] != shapes[first_site]:
            raise DataError(
                f"site {site} has example shapes {shapes[site]}, but site "
                f"{first_site} has {shapes[first_site]}"
            )
    if len({x[0] for t in available.values() for _, x in t["shapes"].values()}) > 1:
        raise DataError("the sites' batches differ in size: give all the same `batch`")
    known, num_classes = combine(list(available.values()))
    counts = [known.pop(0) if told else SiteCounts(0, 0, {}) for told in summaries]
    digests = merge_dicts(summary["digests"] for summary in available.values())
    checksums = merge_dicts(summary["checksums"] for summary in available.values())
    # A large file is read in blocks, each with a checksum. Sites do not send those
    # checksums, so `files` covers only the files of the local sites. All sites
    # preprocess alike, so the first local site's settings serve for all.
    fingerprints = [data.fingerprint for data in datasets.values()]
    files = merge_dicts(fingerprint.files for fingerprint in fingerprints)
    preprocessing = fingerprints[0].preprocessing
    flow = combine_flows(summaries)
    fingerprint = Fingerprint(digests, checksums, files, preprocessing, flow)
    fingerprint = dataclasses.replace(fingerprint, doubts=combine_doubts(summaries))
    return SiteDataset(datasets, tuple(counts), num_classes, fingerprint)
