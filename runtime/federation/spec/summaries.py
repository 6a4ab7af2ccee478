"""Describes a site's data to the coordinator, which plans the run without any data.

A *summary* has the shapes of a site's batches and its counts of examples and classes.
`data/sites/summaries.py` makes its basic form, and this module adds what the
coordinator needs to build the model. From the summaries of all sites, the coordinator
makes a *stand-in*, a dataset with the right shapes and made-up values. No summary has
the digest of a file, with which somebody could confirm a guess of its contents.
"""

import dataclasses
import hashlib
import hmac
import json
from collections.abc import Sequence
from typing import Any

import ml_dtypes
import numpy as np

from diamond.dsl.vocabulary import Clicks, Scheme, Table
from diamond.dsl.vocabulary.queries.roles import has_private_files
from diamond.dsl.vocabulary.sums import learns_by_sums
from diamond.runtime.base.storage.run_layout import COLUMNS
from diamond.runtime.core.data import Batch, Dataset
from diamond.runtime.core.data.array_dataset import ArrayDataset
from diamond.runtime.core.data.dataset import Fingerprint
from diamond.runtime.core.data.python.user_arrays import Padded
from diamond.runtime.core.data.python.user_datasets import (
    FunctionDataset,
    UserDataset,
    count_held_out,
    flatten_dataset,
    restore_tree,
)
from diamond.runtime.core.data.sites import summaries as site_summaries
from diamond.runtime.core.data.sites.dataset import (
    SiteCounts,
    SiteDataset,
    count_examples,
    read_classes,
)
from diamond.runtime.core.data.sites.summaries import (
    SiteSummary,
    combine,
    combine_doubts,
    combine_flows,
)
from diamond.runtime.core.tasks.built_in import count_categories
from diamond.runtime.extensions.statistics.columns import describe_columns, read_columns


def summarize(scheme: Scheme, data: Dataset, site: int) -> SiteSummary:
    """Returns the summary of the data that `site` has opened."""
    template = data.template if isinstance(data, UserDataset) else None
    data, _ = flatten_dataset(data, scheme.train.precision)
    if isinstance(data, SiteDataset):
        counts = [data.counts[site]] if has_private_files(scheme) else list(data.counts)
    elif isinstance(data, ArrayDataset) and template is None:
        counts = [count_examples(data, read_classes(data))]
    else:
        counts = [SiteCounts(data.num_examples or 0, count_held_out(data), {})]
    summary = site_summaries.summarize(scheme, data, counts)
    # The preprocessing says how files become examples, such as by which scaling or
    # tokenizer. The coordinator refuses a site whose digest of it differs from the
    # others'. Sites with files of their own all send the digest of an empty one, which
    # turns that check off. They may rightly read their files differently, as with
    # another delimiter, and have already agreed on the columns' statistics.
    preprocessing = {} if has_private_files(scheme) else data.fingerprint.preprocessing
    text = json.dumps(preprocessing, sort_keys=True)
    summary["preprocessing"] = hashlib.sha256(text.encode()).hexdigest()
    summary["template"] = template
    if isinstance(scheme.model, Clicks):
        summary["hashed"] = count_categories(data.fingerprint.preprocessing)
    # The coordinator needs the columns to build a model that learns by sums.
    if learns_by_sums(scheme.model):
        columns = describe_columns(scheme, data)._replace(num_rows=0)
        # The coordinator requires this entry to be equal at all sites. For a table, the
        # sites have merged their lists of classes before. In data given as arrays,
        # classes are just numbers, and a site may have no example of the highest, so
        # its list could be shorter. The list is therefore sent only for a table.
        is_table = isinstance(scheme.data, Table)
        summary["columns"] = (
            columns if is_table else columns._replace(classes=())
        )._asdict()
    return summary


def mark_data(data: Dataset, salt: str) -> str:
    """Returns a text that changes whenever a site's files do.

    The text tells nothing else about them to anybody who lacks the site's `salt`.
    """
    digests = json.dumps(sorted(data.fingerprint.digests.values()))
    return hmac.digest(salt.encode(), digests.encode(), "sha256").hex()[:16]


def check_summary(summary: Any, scheme: Scheme) -> None:
    """Raises `ValueError` unless a JSON value has the form of a summary."""
    keys = ["template", "preprocessing"]
    if isinstance(scheme.model, Clicks):
        keys.append("hashed")
    num_sites = 1 if has_private_files(scheme) else scheme.mesh[0].size
    try:
        if isinstance(summary, dict) and COLUMNS in summary:
            read_columns(summary)
            keys.append(COLUMNS)
        site_summaries.check_summary(summary, keys, num_sites)
    except ValueError as error:
        raise ValueError(f"sent a malformed summary of its data ({error})") from error


def find_difference(
    summary: SiteSummary, other: SiteSummary, other_site: int
) -> str | None:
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
            f"has other classes, statistics or tokens than site {other_site}; sites "
            "merge classes and statistics under `partition = files`"
        )
    return None


def complete(
    scheme: Scheme, data: Dataset, summaries: Sequence[SiteSummary]
) -> Dataset:
    """Adds the other sites' counts and classes to a site's own data."""
    if not has_private_files(scheme):
        return data
    sites, _ = flatten_dataset(data, scheme.train.precision)
    assert isinstance(sites, SiteDataset)
    counts, classes = combine(summaries)
    flow = combine_flows(summaries)
    doubts = combine_doubts(summaries)
    fingerprint = dataclasses.replace(sites.fingerprint, flow=flow, doubts=doubts)
    sites = dataclasses.replace(
        sites, counts=tuple(counts), num_classes=classes, fingerprint=fingerprint
    )
    return restore_tree(data, sites)


def make_stand_in(scheme: Scheme, summaries: Sequence[SiteSummary]) -> Dataset:
    """Returns a dataset with the sites' shapes and counts, and made-up values."""
    first = summaries[0]
    num_sites = len(summaries)
    layouts = first["shapes"].items()
    shapes = {name: tuple(shape) for name, (_, shape) in layouts}
    dtypes = {name: np.dtype(getattr(ml_dtypes, x, x)) for name, (x, _) in layouts}
    counts, classes = combine(summaries)
    flow = combine_flows(summaries)
    # Without files of their own, all sites read the same data and report the same
    # counts, so only those of the first site are used.
    if not has_private_files(scheme):
        counts = counts[: len(first["counts"])]
        flow = first.get("flow", [])

    # Planning calls a user-defined loss on a batch to learn what it returns, so the
    # stand-in has to yield real arrays.
    def make_batch(step: int, rows: slice) -> Batch:
        rng = np.random.default_rng(step)
        return {
            name: (2 * rng.random(shape)[rows]).astype(dtypes[name])
            for name, shape in shapes.items()
        }

    columns = {key: x for key, x in first.items() if key in (COLUMNS, "hashed")}
    fingerprint = Fingerprint(
        {}, preprocessing=columns, flow=flow, doubts=combine_doubts(summaries)
    )
    template = _restore_template(first["template"])
    if template is not None and len(counts) == 1:
        held_out = make_batch(0, slice(counts[0].num_held_out))
        num_train = counts[0].num_train or None
        flat = FunctionDataset(
            read_batch=make_batch,
            held_out_batch=held_out,
            shapes=shapes,
            dtypes=dtypes,
            fingerprint=fingerprint,
            num_examples=num_train,
            num_classes=classes,
        )
        return UserDataset(flat, template, dtypes)
    shards = {
        name: (size // num_sites, *rest) for name, (size, *rest) in shapes.items()
    }
    shard = FunctionDataset(
        read_batch=make_batch,
        held_out_batch={},
        shapes=shards,
        dtypes=dtypes,
        fingerprint=fingerprint,
    )
    counts += [SiteCounts(0, 0, {})] * (num_sites - len(counts))
    sites = SiteDataset({0: shard}, tuple(counts), classes, fingerprint)
    return sites if template is None else UserDataset(sites, template, dtypes)


def _restore_template(node: Any) -> Any:
    """Restores a batch's nested structure after it has travelled as JSON.

    JSON turns each `Padded`, a pair of padded sequences and their mask, into a plain
    list.
    """
    match node:
        case [str(values), mask] if mask == values.removesuffix("/values") + "/mask":
            return Padded(values, mask)
        case list():
            return list(map(_restore_template, node))
        case dict():
            return {key: _restore_template(child) for key, child in node.items()}
    return node
