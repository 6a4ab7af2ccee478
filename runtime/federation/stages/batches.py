"""Tells the sites without data what the data is like, so that they build its model."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from diamond.dsl.diagnostics.wording import format_bytes
from diamond.dsl.vocabulary import Scheme
from diamond.runtime.actors.messages import Array
from diamond.runtime.data import Dataset
from diamond.runtime.data.python.user_datasets import FunctionDataset, count_held_out
from diamond.runtime.data.sites import summaries
from diamond.runtime.data.sites.dataset import SiteCounts
from diamond.runtime.federation.study import count_bytes
from diamond.runtime.federation.summaries import make_stand_in
from diamond.runtime.storage.untrusted_json import check_count, check_type

# These limits bound the memory that site 0 can make the others use. They apply to a
# batch, to the batches of a round, and to the held-out examples.
MAX_BYTES, MAX_EXAMPLES = 2**30, 2**22


@dataclass(frozen=True, slots=True, eq=False)
class RemoteData(FunctionDataset):
    """Has the shapes and counts of the data of site 0, and made-up values.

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


def describe_data(scheme: Scheme, data: Dataset) -> dict[str, Any]:
    """Returns the JSON from which a machine without `data` builds the same model."""
    counts = SiteCounts(data.num_examples or 1, count_held_out(data), {})
    summary: Any = summaries.summarize(scheme, data, [counts])
    named: dict[str, Array] = getattr(data, "held_out_by_name", dict)()
    separator = getattr(data, "separator", None)
    return {key: summary[key] for key in ("counts", "classes", "shapes")} | {
        "separator": None if separator is None else int(separator),
        "named": {name: [int(rows[0]), len(rows)] for name, rows in named.items()},
    }


def check_description(value: Any) -> None:
    """Raises `ValueError` unless `describe_data` could have returned a JSON value.

    The error's text begins with a verb, so that the caller can put "site 0" before it.
    """
    try:
        summaries.check_summary(value, ("separator", "named"))
        [(_, num_held_out, _)] = value["counts"]
        [batch_size] = {shape[0] for _, shape in value["shapes"].values()}
        # Packed chats are separated by a negative number, which is no token.
        is_sound = (
            abs(check_type(int, value["separator"] or 0)) <= summaries.MAX_CLASSES
        )
        for name, (start, count) in check_type(dict, value["named"]).items():
            end = check_count(start) + check_count(count)
            is_sound &= name.isprintable() and start < end <= num_held_out
    except (ValueError, TypeError):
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


def open_remote_data(scheme: Scheme, description: Any) -> RemoteData:
    """Returns a stand-in for the data of which `describe_data` has told."""
    data = make_stand_in(scheme, [description | {"template": None}])
    [(_, num_held_out, _)], shapes = description["counts"], data.example_shapes()
    held_out = {
        name: np.broadcast_to(np.zeros((), x.dtype), (num_held_out, *x.shape[1:]))
        for name, x in shapes.items()
    }
    return RemoteData(
        data.batch_at,
        held_out,
        {name: x.shape for name, x in shapes.items()},
        {name: x.dtype for name, x in shapes.items()},
        data.fingerprint,
        data.num_examples,
        data.num_classes,
        description["separator"],
        description["named"],
    )
