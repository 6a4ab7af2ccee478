"""What a site says about its data, and the stand-in that a coordinator plans with.

A summary has counts and shapes, which decide the model's size, and no digest of a file.
"""

import dataclasses
import hashlib
import json
from collections.abc import Sequence
from typing import Any

import ml_dtypes
import numpy as np

from diamond.dsl.vocabulary import Scheme, Table
from diamond.dsl.vocabulary.roles import has_private_files
from diamond.dsl.vocabulary.sums import learns_by_sums
from diamond.runtime.data import Batch, Dataset
from diamond.runtime.data.array_dataset import ArrayDataset
from diamond.runtime.data.dataset import Fingerprint
from diamond.runtime.data.site_summaries import shares_class_counts
from diamond.runtime.data.sites import (
    SiteCounts,
    SiteDataset,
    count_examples,
    read_classes,
)
from diamond.runtime.data.user_datasets import (
    FunctionDataset,
    UserDataset,
    count_held_out,
    flatten_dataset,
)
from diamond.runtime.federation.protocol import is_count
from diamond.runtime.sums.columns import COLUMNS, describe_columns, read_columns

Summary = dict[str, Any]
# Both bound what a site can make its coordinator allocate.
MAX_CLASSES, MAX_EXAMPLE_VALUES = 2**22, 2**28
_KEYS = {"counts", "classes", "shapes", "template", "preprocessing"}


def summarize(scheme: Scheme, data: Dataset, site: int) -> Summary:
    """Returns the JSON summary of the data that `site` has opened."""
    template = data.template if isinstance(data, UserDataset) else None
    data, _ = flatten_dataset(data, scheme.train.precision)
    if isinstance(data, SiteDataset):
        counts = [data.counts[site]] if has_private_files(scheme) else [*data.counts]
    elif isinstance(data, ArrayDataset) and template is None:
        counts = [count_examples(data, read_classes(data))]
    else:
        counts = [SiteCounts(data.num_examples or 0, count_held_out(data), {})]
    if not shares_class_counts(scheme):
        counts = [each._replace(by_class={}) for each in counts]
    # Private files may be read in different dialects, but have merged statistics.
    preprocessing = {} if has_private_files(scheme) else data.fingerprint.preprocessing
    text = json.dumps(preprocessing, sort_keys=True)
    shapes = data.example_shapes().items()
    summary = {
        "counts": [[a, b, list(by_class.items())] for a, b, by_class in counts],
        "classes": data.num_classes,
        "shapes": {name: [x.dtype.name, x.shape] for name, x in shapes},
        "template": template,
        "preprocessing": hashlib.sha256(text.encode()).hexdigest(),
    }
    if learns_by_sums(scheme.model):  # The coordinator builds the model from these.
        columns = describe_columns(scheme, data)._replace(num_rows=0)
        # Arrays only number their classes, and a site may lack the highest.
        is_table = isinstance(scheme.data, Table)
        summary[COLUMNS] = (
            columns if is_table else columns._replace(classes=())
        )._asdict()
    return summary


def check_summary(summary: Any, num_sites: int) -> None:
    """Raises `ValueError` unless a JSON value has the form of a summary."""
    try:
        classes, counts = summary["classes"], summary["counts"]
        is_valid = (
            summary.keys() - {COLUMNS} == _KEYS
            and (COLUMNS not in summary or read_columns(summary))
            and (classes is None or is_count(classes, MAX_CLASSES))
            and len(counts) in (1, num_sites)
            and all(
                is_count(number)
                for train, held_out, by_class in counts
                for number in (
                    train,
                    held_out,
                    *dict(by_class),
                    *dict(by_class).values(),
                )
            )
            # Only a function has no count, and a weight of 0 could not be normalized.
            and (summary["template"] is not None or all(x[0] for x in counts))
            and summary["shapes"]
            and all(_is_batch(*layout) for layout in summary["shapes"].values())
        )
    except (TypeError, ValueError, LookupError, AttributeError):
        is_valid = False
    if not is_valid:
        raise ValueError("sent a malformed summary of its data")


def _is_batch(dtype: str, shape: list[int]) -> bool:
    is_numeric = dtype == "bfloat16" or np.dtype(dtype).kind in "biuf"
    has_dims = bool(shape) and all(is_count(dim, MAX_EXAMPLE_VALUES) for dim in shape)
    return (
        is_numeric
        and has_dims
        and np.prod(shape[1:], dtype=float) <= MAX_EXAMPLE_VALUES
    )


def find_difference(summary: Summary, other: Summary, other_site: int) -> str | None:
    """Returns why two sites cannot train one model, as a phrase, or None."""
    if (summary["shapes"], summary["template"]) != (other["shapes"], other["template"]):
        return (
            f"has batches of {summary['shapes']}, but site {other_site} of "
            f"{other['shapes']}"
        )
    if (summary["classes"] is None) != (other["classes"] is None):
        return f"has another kind of target than site {other_site}: classes or numbers"
    if any(summary.get(key) != other.get(key) for key in ("preprocessing", COLUMNS)):
        return (
            f"has other classes, statistics or tokens than site {other_site}; tables "
            "merge theirs under `partition = files`"
        )
    return None


def complete(scheme: Scheme, data: Dataset, summaries: Sequence[Summary]) -> Dataset:
    """Adds the other sites' counts and classes to a site's own data."""
    if not has_private_files(scheme):
        return data
    assert isinstance(data, SiteDataset)
    counts = tuple(_read_counts(summary)[0] for summary in summaries)
    return dataclasses.replace(
        data, counts=counts, num_classes=_count_classes(summaries)
    )


def make_stand_in(scheme: Scheme, summaries: Sequence[Summary]) -> Dataset:
    """Returns a dataset with the sites' shapes and counts, and made-up values."""
    first, num_sites = summaries[0], len(summaries)
    layouts = first["shapes"].items()
    shapes = {name: tuple(shape) for name, (_, shape) in layouts}
    dtypes = {name: np.dtype(getattr(ml_dtypes, x, x)) for name, (x, _) in layouts}
    counts = _read_counts(first)
    if has_private_files(scheme):
        counts = [_read_counts(summary)[0] for summary in summaries]

    # The form of a user-defined loss is found by trying it on a batch.
    def make_batch(step: int, rows: slice) -> Batch:
        rng = np.random.default_rng(step)
        return {
            name: (2 * rng.random(shape)[rows]).astype(dtypes[name])
            for name, shape in shapes.items()
        }

    classes, fingerprint = _count_classes(summaries), Fingerprint({})
    if COLUMNS in first:
        fingerprint = Fingerprint({}, preprocessing={COLUMNS: first[COLUMNS]})
    if first["template"] is not None:
        held_out = make_batch(0, slice(counts[0].num_held_out))
        num_train = counts[0].num_train or None
        flat = FunctionDataset(
            make_batch, held_out, shapes, dtypes, fingerprint, num_train, classes
        )
        return UserDataset(flat, first["template"], dtypes)
    shards = {
        name: (size // num_sites, *rest) for name, (size, *rest) in shapes.items()
    }
    shard = FunctionDataset(make_batch, {}, shards, dtypes, fingerprint)
    counts += [SiteCounts(0, 0, {})] * (num_sites - len(counts))
    return SiteDataset({0: shard}, tuple(counts), classes, fingerprint)


def _read_counts(summary: Summary) -> list[SiteCounts]:
    return [SiteCounts(a, b, dict(by_class)) for a, b, by_class in summary["counts"]]


def _count_classes(summaries: Sequence[Summary]) -> int | None:
    # A site may lack the highest classes.
    classes = [summary["classes"] for summary in summaries]
    return None if None in classes else int(max(classes))
