"""Makes all sites use the same ids for classes, tokens and columns.

Sites, the separate holders of data, exchange a *scan*, a short description of their
files, before training. This module handles the scans of images, text, chats and a
plugin's data, and `tables/scans.py` those of tables. A scan here is
`[digests, class names]`. The three digests cover the tokenizer, the token that
separates documents in a text, and the names of the columns, and must be equal at all
sites. The class names may differ: every site sorts the names from all sites into one
list, and numbers its classes by their positions in that list.
"""

import hashlib
import json
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from diamond.dsl.diagnostics.wording import shorten
from diamond.dsl.vocabulary import Arrays, Scheme
from diamond.dsl.vocabulary.plugins import PluginData
from diamond.dsl.vocabulary.queries.clients import find_client_block
from diamond.dsl.vocabulary.queries.roles import count_sites, has_private_files
from diamond.runtime.core.data.array_dataset import ArrayDataset
from diamond.runtime.core.data.dataset import (
    CONTENTS_KEY,
    Dataset,
    Fingerprint,
    LogFn,
    fold_name,
    format_classes,
    order_classes,
)
from diamond.runtime.core.data.python.user_arrays import read_forms
from diamond.runtime.core.data.sites.partition import split_batch, to_rows
from diamond.runtime.core.data.source import OpenSite, ScanFormat
from diamond.runtime.failures import DataError

_DIFFERENCES = (  # Each phrase is the error for one digest that differs.
    "has another tokenizer than site {}: give all sites the same file, and for "
    "`chats` the same template",
    "differs from site {} in whether the `separator` occurs inside a file: set "
    "`split_files = true`, or choose a token that no file contains",
    "has other arrays or columns than site {}: give them the same names and order",
)


def has_scans(scheme: Scheme) -> bool:
    """Returns whether the sites exchange scans before they open their data.

    They do if each has files of its own, unless these are NumPy arrays, which have no
    names or tokenizer to agree on.
    """
    return has_private_files(scheme) and not isinstance(scheme.data, Arrays)


def scan_encoding(examples: Dataset) -> list[Any]:
    """Returns the scan of a site's examples."""
    data = to_rows(examples)
    saved = data.fingerprint.preprocessing
    columns = {name: form.columns for name, form in read_forms(saved).items()}
    tokenizer = saved.get("chats") or json.loads(saved.get("tokenizer", "null"))
    parts = tokenizer, data.separator, columns
    return [[*map(_digest, parts)], saved.get("classes", [])]


def check_encoding(scan: Any) -> None:
    """Raises a `ValueError` unless another site's JSON is a scan of this kind.

    The JSON is not trusted, so the message quotes nothing of it.
    """
    match scan:
        case [[str(), str(), str()], list(names)] if {*map(type, names)} <= {str}:
            return
    raise ValueError("expected three digests and the names of classes")


def compare_encodings(scan: Any, other_scan: Any, site: int) -> str | None:
    """Returns why a site cannot train with another `site`, as a phrase, or None."""
    (own_digests, own_names), (digests, names) = scan, other_scan
    for own, other, phrase in zip(own_digests, digests, _DIFFERENCES, strict=True):
        if own != other:
            return phrase.format(site)
    spellings = {fold_name(name): name for name in {*names} - {*own_names}}
    for name in sorted({*own_names} - {*names}):
        if other := spellings.get(fold_name(name)):
            return (
                f"has the class {name!a}, which site {site} spells {other!a}: give "
                "their directories the same name"
            )
    return None


ENCODINGS = ScanFormat(check_encoding, compare_encodings)


def agree(
    scheme: Scheme, sites: Mapping[int, Dataset], scans: Sequence[Any], is_whole: bool
) -> OpenSite:
    """Returns a function that opens a local site with the classes of all sites.

    `sites` has the data of the sites that run in this process. `scans` has every site's
    scan, or None for a site that has sent none. `is_whole` is unused here, and is taken
    only to match the signature of `Source.agree`.
    """

    def open_site(site: int, log: LogFn) -> Dataset:
        rows = to_rows(sites[site])
        # The dataset of a plugin has the batch size of all sites together, so each site
        # takes its share of that size. Of clients, only those of a round share it.
        if isinstance(scheme.data, PluginData):
            count = count_sites(scheme) if find_client_block(scheme) else len(scans)
            rows = replace(rows, batch_size=split_batch(rows.batch_size, count))
        return _adopt_encoding(rows, site, scans, log) if has_scans(scheme) else rows

    return open_site


def _adopt_encoding(
    data: ArrayDataset, site: int, scans: Sequence[Any], log: LogFn
) -> ArrayDataset:
    """Numbers a site's classes as all sites do, or raises `DataError`."""
    own, known = scan_encoding(data), {i: x for i, x in enumerate(scans) if x}
    for other, scan in known.items():
        if difference := compare_encodings(own, scan, other):
            raise DataError(f"it {difference}")
    names = sorted({name for _, classes in known.values() for name in classes})
    if unknown := {*own[1]} - {*names}:
        raise DataError(
            f"the run began without this site and its class `{min(unknown)}`: move "
            "that directory away, or ask for a new run"
        )
    old, saved = data.fingerprint, dict(data.fingerprint.preprocessing)
    if own[1]:
        names = order_classes(names, getattr(data, "head_labels", ()))
        # Other sites' class names are not trusted, so control characters are escaped.
        log(format_classes([repr(name)[1:-1] for name in names]))
        for other, (_, classes) in known.items():
            if lacks := sorted({*names} - {*classes}):
                log(f"site {other} has no images of {shorten(str(lacks)[1:-1], 60)}")
        saved["classes"], numbers = names, {name: i for i, name in enumerate(names)}
        labels = np.take([numbers[x] for x in own[1]], np.asarray(data.arrays["y"]))
        arrays = {**data.arrays, "y": labels.astype(np.int32)}
        data = replace(data, arrays=arrays, num_classes=len(names))
    # The run recognizes this site's data by one digest of all its files and the class
    # names. Other sites may see that digest, so its key has no file name, which could
    # be that of a patient.
    key = f"{CONTENTS_KEY} of site {site}"
    digests = {key: _digest([old.digests, names])}
    files = {f"{name} of site {site}": file for name, file in old.files.items()}
    return replace(data, fingerprint=Fingerprint(digests, {}, files, saved))


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()
