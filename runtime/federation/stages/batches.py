"""Describes the data of a pipeline, so that all machines plan the same run for it.

Each site that has data describes it, and the coordinator merges that into the run's
*description*. Beside the counts and shapes of a summary, it has:

    separator   the token that ends a document, or None
    named       the first row and the number of rows of each held-out text with a name
    files       the number of training examples and a digest of the contents: once, or
                under `partition = files` for each replica
    encoding    a digest of the tokenizer and of the names of the classes
    evaluated   how many held-out examples are evaluated, or None until it is planned

A stored run may lack the last three, and then evaluates all examples. So does a new
run, but a stored one may have fewer, and keeps them to compare its metrics.
The description changes only under `--change`, and then also has `FIRST_STEP`.
"""

import hashlib
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, cast

import numpy as np

from diamond.dsl.diagnostics.wording import format_bytes
from diamond.dsl.vocabulary import Scheme
from diamond.runtime.actors.messages import Array
from diamond.runtime.base.storage.sites import FIRST_STEP
from diamond.runtime.base.storage.untrusted_json import check_count, check_type
from diamond.runtime.core.data import Dataset
from diamond.runtime.core.data.corpus.remote_shards import Versions
from diamond.runtime.core.data.dataset import CONTENTS_KEY, select_rows
from diamond.runtime.core.data.paths import digest_file
from diamond.runtime.core.data.python.user_datasets import (
    FunctionDataset,
    count_held_out,
)
from diamond.runtime.core.data.sites import summaries
from diamond.runtime.core.data.sites.dataset import SiteCounts, SiteDataset
from diamond.runtime.federation.spec.run_spec import count_bytes
from diamond.runtime.federation.spec.summaries import make_stand_in

# These limits bound the memory that site 0 can make the others use. They apply to a
# batch, to the batches of a round, and to the held-out examples.
MAX_BYTES = 2**30
MAX_EXAMPLES = 2**22
_NEWER_KEYS = "files", "encoding", "evaluated"

# `describe_data` lists the keys. It stays JSON, since all machines compare its digest.
DataDescription = dict[str, Any]


@dataclass(frozen=True, slots=True, eq=False)
class PlannedData(FunctionDataset):
    """Has the described shapes and counts, and a reader's values or made-up ones.

    Attributes:
        separator: The token that ends a document, across which the model masks
            attention, or None.
        named: The first row and the number of rows of each held-out text with a name.
    """

    separator: int | None = None
    named: Mapping[str, Sequence[int]] = field(default_factory=dict)

    def held_out_by_name(self) -> dict[str, Array]:
        """Returns the held-out rows of each text that has a name."""
        return {name: start + np.arange(n) for name, (start, n) in self.named.items()}


def describe_data(scheme: Scheme, data: Dataset) -> DataDescription:
    """Returns the JSON from which a machine without `data` builds the same model."""
    counts = SiteCounts(data.num_examples or 1, count_held_out(data), {})
    summary: Any = summaries.summarize(scheme, data, [counts])
    named: dict[str, Array] = getattr(data, "held_out_by_name", dict)()
    separator = getattr(data, "separator", None)
    saved = data.fingerprint.preprocessing
    tokenizer = saved.get("chats") or json.loads(saved.get("tokenizer") or "null")
    contents = list(data.fingerprint.digests.values())
    # A fingerprint has only the shapes of files that are read block by block.
    for blocks in data.fingerprint.files.values():
        if isinstance(blocks, Versions):  # A store's digest covers its tokens.
            continue
        contents.append(digest_file(blocks.path))
    return {key: summary[key] for key in ("counts", "classes", "shapes")} | {
        "separator": None if separator is None else int(separator),
        "named": {name: [int(rows[0]), len(rows)] for name, rows in named.items()},
        "files": [[counts.num_train, _digest(contents)]],
        "encoding": _digest([tokenizer, saved.get("classes")]),
        "evaluated": None,
    }


def merge_descriptions(described: Sequence[DataDescription]) -> DataDescription:
    """Returns the run's description, from that of each replica with other files."""
    if len(described) == 1:
        return described[0]
    num_train, num_held_out, _ = zip(*(x["counts"][0] for x in described), strict=True)
    return described[0] | {
        # Any replica may have to evaluate, with the same messages as the others.
        "counts": [[sum(num_train), min(num_held_out), []]],
        "classes": max(x["classes"] or 0 for x in described) or None,
        "files": [x["files"][0] for x in described],
    }


def is_compatible(own: DataDescription, other: DataDescription) -> bool:
    """Returns whether two descriptions are of examples that suit the same model."""
    keys = "shapes", "separator", "encoding"
    is_alike = all(own.get(key) == other[key] for key in keys if key in other)
    return is_alike and (own["classes"] is None) == (other["classes"] is None)


def is_described(
    own: DataDescription, description: DataDescription, replica: int
) -> bool:
    """Returns whether a replica's `own` data is that of the run's description."""
    if len(files := description.get("files", ())) > 1:
        is_same = own.get("files") == files[replica : replica + 1]
        return is_same and is_compatible(own, description)
    keys = description.keys() - {"evaluated", FIRST_STEP}
    return all(own.get(key) == description[key] for key in keys)


def is_same_data(old: DataDescription, new: DataDescription) -> bool:
    """Returns whether a run has kept its data from one description to another."""
    return all(old.get(key) == new.get(key) for key in ("files", FIRST_STEP))


def check_description(value: Any) -> None:
    """Raises `ValueError` unless `describe_data` could have returned a JSON value.

    The error's text begins with a verb, so that the caller can put "site 0" before it.
    """
    try:
        newer = _NEWER_KEYS if "files" in value else ()
        optional = [FIRST_STEP] if FIRST_STEP in value else []
        summaries.check_summary(value, ("separator", "named", *newer, *optional))
        check_count(value.get(FIRST_STEP, 0))
        [(_, num_held_out, _)] = value["counts"]
        [batch_size] = {shape[0] for _, shape in value["shapes"].values()}
        # Packed chats are separated by a negative number, which is no token.
        is_sound = (
            abs(check_type(int, value["separator"] or 0)) <= summaries.MAX_CLASSES
        )
        for name, (start, count) in check_type(dict, value["named"]).items():
            end = check_count(start) + check_count(count)
            is_sound &= name.isprintable() and start < end <= num_held_out
        if newer:
            sizes, digests = zip(*value["files"], strict=True)
            is_sound &= min(map(check_count, sizes)) > 0
            is_sound &= all(type(x) is str for x in (*digests, value["encoding"]))
        if (count := value.get("evaluated")) is not None:
            is_sound &= len(value["named"]) <= check_count(count) <= num_held_out
    except ValueError, TypeError:
        is_sound = False
    if not is_sound:
        raise ValueError("sent a malformed description of the data")
    num_rows = max(batch_size, num_held_out)
    rows = [(dtype, (num_rows, *x[1:])) for dtype, x in value["shapes"].values()]
    if num_rows > MAX_EXAMPLES or count_bytes(rows) > MAX_BYTES:
        raise ValueError(
            f"has a batch or held-out data of more than {format_bytes(MAX_BYTES)} or "
            f"{MAX_EXAMPLES:,} examples: reduce `batch` or `held_out`"
        )


def open_planned_data(
    scheme: Scheme, description: DataDescription, own: Dataset | None
) -> PlannedData:
    """Returns the data of a description, with the values of a reader's `own` data."""
    summary = cast(summaries.SiteSummary, description | {"template": None})
    stand_in = make_stand_in(scheme, [summary])
    [(_, total, _)] = description["counts"]
    shapes = stand_in.example_shapes()
    count = description.get("evaluated") or total
    named = description["named"]
    rows = spread_rows(total if own is None else count_held_out(own), count, named)
    held_out = {
        name: np.broadcast_to(np.zeros((), x.dtype), (count, *x.shape[1:]))
        for name, x in shapes.items()
    }
    source = stand_in if own is None else own
    if isinstance(own, SiteDataset):
        # Planning may read a whole batch, so this replica's files stand in for all.
        [files] = own.datasets.values()
        source = replace(own, datasets=dict.fromkeys(range(len(own.counts)), files))
    fingerprint = source.fingerprint
    if "files" in description:
        # All machines store the same digest, so a checkpoint is valid at any of them.
        digests = {CONTENTS_KEY: _digest(description["files"])}
        fingerprint = replace(fingerprint, digests=digests, checksums={})
    bounds = {k: rows.searchsorted([x, x + n]).tolist() for k, (x, n) in named.items()}
    return PlannedData(
        read_batch=source.batch_at,
        held_out_batch=held_out if own is None else select_rows(own.held_out(), rows),
        shapes={name: x.shape for name, x in shapes.items()},
        dtypes={name: x.dtype for name, x in shapes.items()},
        fingerprint=fingerprint,
        num_examples=stand_in.num_examples,
        num_classes=stand_in.num_classes,
        separator=description["separator"],
        named={name: (start, stop - start) for name, (start, stop) in bounds.items()},
    )


def spread_rows(total: int, count: int, named: Mapping[str, Sequence[int]]) -> Any:
    """Returns `count` evenly spread rows of `total`, with one of each named text.

    Example:
        >>> spread_rows(100, 5, {"poems": (0, 2)}).tolist()
        [1, 13, 38, 62, 87]
    """
    middles = np.unique([start + n // 2 for start, n in named.values()]).astype(int)
    others = np.delete(np.arange(total), middles)
    num_left = count - len(middles)
    spaced = (2 * np.arange(num_left) + 1) * len(others) // max(2 * num_left, 1)
    return np.union1d(middles, others[spaced])


def _digest(value: Any) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()
