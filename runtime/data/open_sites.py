"""Opens the data of a scheme, whose sites may have examples of their own."""

import dataclasses
import math
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, TypeVar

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
    no_log,
)
from diamond.runtime.data.open import (
    explain_missing_library,
    open_data,
    survey_data,
)
from diamond.runtime.data.partition import partition_dataset
from diamond.runtime.data.sites import (
    SiteCounts,
    SiteDataset,
    count_site,
)
from diamond.runtime.failures import DataError

T = TypeVar("T")
Parts = tuple[T | None, ...]  # of each site; None where another process has it


def call_alone(function: Callable[[], Any]) -> list[Any]:
    """Returns the results of a function in all processes, of which there is one."""
    return [function()]


def open_scheme_data(
    scheme: Scheme,
    root: Path,
    rank: int = 0,
    num_processes: int = 1,
    log: LogFn = no_log,
    gather_results: GatherResults = call_alone,
) -> Dataset:
    """Opens the data that a scheme names.

    With `partition = files` a process opens the files of its own sites and no others;
    see `sync_site_metadata`. With a `key` it opens those of its own parties.

    Args:
        scheme: The scheme, with data.
        root: The scheme's folder, which must contain all files.
        rank: The number of this process.
        num_processes: The number of processes, which share the sites in order.
        log: Reports what takes long, such as converting files.
        gather_results: See `GatherResults`.

    Raises:
        DataError: If the data cannot be used.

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
    if not isinstance(partition, Files):
        if isinstance(scheme.data, Table):
            return _divide_table(scheme, scheme.data, partition, root, log)
        data = _open_term(scheme, scheme.data, root, log)
        assert isinstance(data, ArrayDataset)
        return partition_dataset(data, partition, num_sites)
    # Rounded outwards: several processes may share a site.
    local_sites = range(
        rank * num_sites // num_processes,
        -(-(rank + 1) * num_sites // num_processes),
    )
    terms = tuple(
        _find_site_term(scheme.data, site, num_sites) if site in local_sites else None
        for site in range(num_sites)
    )
    return _open_sites(scheme, terms, root, log, gather_results)


def open_present_sites(scheme: Scheme, root: Path) -> SiteDataset | None:
    """Opens data to plan with, where only some sites have their files here.

    Returns:
        The data, in which the first site that is here stands in for the absent ones;
        None if there is no such site, or none is absent.

    Raises:
        DataError: If the data cannot be used, or the files of a party are absent.
    """
    term = scheme.data
    if isinstance(term, Table) and term.key is not None:
        for party in _find_parties(scheme, 0, 1)[0]:
            if _is_absent(root, pattern := term.files.replace(PARTY, str(party))):
                raise DataError(
                    f"no file matches `{pattern}` in {root.absolute()}, and the model "
                    f"depends on the columns of party {party}: put a table there with "
                    "these columns, your keys and made-up values"
                )
    if term is None or not isinstance(getattr(term, "partition", None), Files):
        return None
    settings = [getattr(term, field.name) for field in dataclasses.fields(term)]
    patterns = [text for text in settings if isinstance(text, str) and SITE in text]
    sites = range(count_sites(scheme))
    absent = tuple(
        site
        for site in sites
        if all(_is_absent(root, text.replace(SITE, str(site))) for text in patterns)
    )
    if len(absent) in (0, len(sites)):
        return None
    terms = [
        None if s in absent else _find_site_term(term, s, len(sites)) for s in sites
    ]
    opened = _open_sites(scheme, terms, root, no_log, call_alone).parts
    first = next(part for part in opened if part is not None)
    parts = tuple(first if part is None else part for part in opened)
    data = _combine(parts, [_describe_part(part) for part in parts])
    return dataclasses.replace(data, absent=absent)


def _is_absent(root: Path, pattern: str) -> bool:
    try:
        return not any(root.glob(pattern))
    except (ValueError, OSError):
        return False  # an error where it is opened


def _open_sites(
    scheme: Scheme,
    terms: Sequence[Data | None],
    root: Path,
    log: LogFn,
    gather_results: GatherResults,
) -> SiteDataset:
    """Opens the files of the sites that have a term."""
    if isinstance(scheme.data, Table):
        parts = _open_site_tables(scheme, terms, root, log, gather_results)
    else:
        parts = _map_sites(lambda term: _open_term(scheme, term, root, log), terms)
    return _combine(parts, [_describe_part(part) for part in parts])


def sync_site_metadata(
    data: Dataset, all_gather: Callable[[Any], list[Any]]
) -> Dataset:
    """Adds to a dataset what other processes know of their sites.

    These are numbers of examples, classes and shapes, and digests of the files.

    Args:
        data: The data, as this process has opened it.
        all_gather: Returns the values of all processes, which are JSON.

    Raises:
        DataError: If the examples of the sites have different shapes.
    """
    if not isinstance(data, SiteDataset) or data.has_all_sites:
        return data
    descriptions = [_describe_part(part) for part in data.parts]
    for of_process in all_gather(descriptions):
        pairs = zip(descriptions, of_process, strict=True)
        descriptions = [mine or other for mine, other in pairs]
    return _combine(data.parts, descriptions)


def _find_parties(
    scheme: Scheme, rank: int, num_processes: int
) -> tuple[list[int], int]:
    """Returns the parties whose devices a process has, and the number of all.

    A process has devices that follow each other, with the innermost axis first.
    """
    axis = find_party_axis(scheme)
    assert axis is not None, "`check_parties` refuses a key without parties"
    sizes = [each.size for each in scheme.mesh]
    index = scheme.mesh.index(axis)
    num_devices, inside = math.prod(sizes), math.prod(sizes[index + 1 :])
    devices = range(
        rank * num_devices // num_processes, (rank + 1) * num_devices // num_processes
    )
    return sorted({device // inside % axis.size for device in devices}), axis.size


def _open_term(scheme: Scheme, term: Data, root: Path, log: LogFn) -> Dataset:
    train = scheme.train
    return open_data(term, root, train.seed, scheme.model, train.loss, log)


def _divide_table(
    scheme: Scheme, term: Table, partition: Partition, root: Path, log: LogFn
) -> Dataset:
    """Divides the rows of a table in memory among the sites."""
    table = survey_data(term, root, scheme.train.seed, scheme.train.loss, log)
    if table.is_large:
        raise DataError(
            f"`partition = {term_name(partition)}` cannot divide a table that is so "
            "large that it is streamed: write files for each site, and use "
            "`partition = files`"
        )
    num_sites, sites = count_sites(scheme), None
    if isinstance(partition, ByColumn):
        values, sites = table.number_values(partition.name)
        listed = [f"{site} has `{value}`" for site, value in enumerate(values[:8])]
        if len(values) != num_sites:
            raise DataError(
                f"column `{partition.name}` has {len(values):,} different values for "
                f"{num_sites} sites, and each site has the rows with one: set the "
                f"size of the mesh's axis to {len(values)}, or use `partition = even`"
            )
        more = ", and so on" if len(values) > len(listed) else ""
        log(f"site {', '.join(listed)}{more}")
    data = table.open(log=log)
    assert isinstance(data, ArrayDataset)
    return partition_dataset(data, partition, num_sites, sites)


def _find_site_term(term: Any, site: int, num_sites: int) -> Data:
    """Returns the data of one site, for its stretch of each batch."""
    changes: dict[str, Any] = {
        field.name: getattr(term, field.name).replace(SITE, str(site))
        for field in dataclasses.fields(term)
        if isinstance(getattr(term, field.name), str)
    }
    changes |= {"partition": None, "batch": term.batch // num_sites}
    site_term: Data = dataclasses.replace(term, **changes)
    return site_term


def _map_sites(function: Callable[[Any], T], values: Sequence[Any]) -> Parts[T]:
    """Calls a function with what each site has; None stands for other processes'."""
    results: list[T | None] = []
    for site, value in enumerate(values):
        try:
            results.append(None if value is None else function(value))
        except DataError as error:
            share = f"which has 1/{len(values)} of each batch"
            raise DataError(f"site {site}, {share}: {error}") from error
    return tuple(results)


def _open_site_tables(
    scheme: Scheme,
    terms: Sequence[Data | None],
    root: Path,
    log: LogFn,
    gather_results: GatherResults,
) -> Parts[Dataset]:
    """Opens the tables of sites, which agree on classes, categories and scales."""
    seed, loss = scheme.train.seed, scheme.train.loss
    tables: list[Any] = []

    def survey_sites() -> list[Any]:
        tables.extend(
            _map_sites(lambda term: survey_data(term, root, seed, loss, log), terms)
        )
        return [table and table.describe() for table in tables]

    surveys: list[Any] = [None] * len(terms)
    for of_process in gather_results(survey_sites):
        surveys = [a or b for a, b in zip(surveys, of_process, strict=True)]
    first = next(site for site, table in enumerate(tables) if table is not None)
    # A site has no survey only in `open_present_sites`.
    whole = tables[first].merge_sites([each or surveys[first] for each in surveys])
    notes = iter([log])  # the classes of all sites are the same
    return _map_sites(lambda table: table.open(whole, next(notes, no_log)), tables)


def _describe_part(part: Dataset | None) -> dict[str, Any] | None:
    """Returns what all processes must know of a site, as JSON."""
    if part is None:
        return None
    counts = count_site(part)
    shapes = {
        name: f"{list(shape.shape[1:])} of {shape.dtype}"
        for name, shape in part.example_shapes().items()
    }
    return {
        "counts": [counts.train, counts.held_out, list(counts.classes.items())],
        "classes": part.classes,
        "shapes": shapes,
        "digests": dict(part.fingerprint.digests),
        "checksums": dict(part.fingerprint.checksums),
    }


def _combine(
    parts: tuple[Any, ...], descriptions: list[dict[str, Any] | None]
) -> SiteDataset:
    """Returns the data of all sites; of some there may be no description yet."""
    known = [(site, each) for site, each in enumerate(descriptions) if each]
    first, expected = known[0]
    for site, each in known:
        if each["shapes"] != expected["shapes"]:
            raise DataError(
                f"the examples of site {site} are {each['shapes']}, and those of site "
                f"{first} are {expected['shapes']}"
            )
    counts = tuple(
        SiteCounts(each["counts"][0], each["counts"][1], dict(each["counts"][2]))
        if each
        else SiteCounts(0, 0, {})
        for each in descriptions
    )
    classes = [each["classes"] for _, each in known]
    digests: dict[str, str] = {}
    checksums: dict[str, str] = {}
    for _, each in known:
        digests |= each["digests"]
        checksums |= each["checksums"]
    preprocessings = [
        part.fingerprint.preprocessing for part in parts if part is not None
    ]
    files = {
        name: file
        for part in parts
        if part is not None
        for name, file in part.fingerprint.files.items()
    }
    return SiteDataset(
        parts,
        counts,
        None if None in classes else max(classes),
        Fingerprint(digests, checksums, files, preprocessing=preprocessings[0]),
    )
