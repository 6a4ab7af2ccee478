"""Finds inputs and targets that are too large for the built-in `mlp` to learn."""

import itertools
from collections.abc import Iterator
from typing import Any

import numpy as np

from diamond.dsl.vocabulary.data import Table
from diamond.dsl.vocabulary.models import Mlp
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.runtime.base.console.hazards import as_hazard
from diamond.runtime.core.data.dataset import Dataset, LogFn
from diamond.runtime.core.data.sites.dataset import SiteDataset

# Under the default training, an input of 120 +- 20 takes an accuracy from 0.94 to 0.73,
# and one of 0 +- 1,000 to 0.84. Targets near 3,000 keep 6 % of their variance as error.
MAX_MEAN, MAX_DEVIATION, MAX_TARGET = 100, 1000, 3000
MAX_CHECKED_SITES = 32  # There may be thousands of clients.


def check_scale(data: Dataset, scheme: Scheme, log: LogFn) -> None:
    """Logs a hazard if the first batch of a local site has such numbers."""
    # Nothing may depend on a private run's rows without noise, not even a refusal.
    if not isinstance(scheme.model, Mlp) or scheme.train.privacy:
        return
    sites = data.datasets.values() if isinstance(data, SiteDataset) else [data]
    filled = (site for site in sites if site.num_examples != 0)
    for site in itertools.islice(filled, MAX_CHECKED_SITES):
        if problems := [*_iter_problems(site, scheme)]:
            log(as_hazard("unscaled_numbers", "; ".join(problems)))
            return


def _iter_problems(data: Dataset, scheme: Scheme) -> Iterator[str]:
    batch: Any = data.batch_at(0)
    # Bytes are mostly pixels, which share one range and are learned well enough.
    if "x" in batch and batch["x"].dtype.itemsize > 1:
        x = np.asarray(batch["x"], np.float64).reshape(len(batch["x"]), -1)
        is_large = (abs(x.mean(axis=0)) > MAX_MEAN) | (x.std(axis=0) > MAX_DEVIATION)
        if is_large.any():
            subject, advice = "an input", "standardize the inputs"
            if isinstance(scheme.data, Table):
                subject = _name_column(data, int(is_large.argmax()))
                advice = "add `scale = standard` to `data`"
            yield f"`mlp` hardly learns from numbers as large as {subject}: {advice}"
    is_regression = "y" in batch and batch["y"].dtype.kind == "f"
    if is_regression and np.abs(batch["y"]).mean() > MAX_TARGET:
        yield (
            f"`mlp` is slow to reach targets beyond {MAX_TARGET:,}: give them in a "
            "larger unit, so that they lie near 1"
        )


def _name_column(data: Dataset, index: int) -> str:
    from diamond.runtime.extensions.tables.scans import ColumnLayout, lists_to_tuples

    layout = data.fingerprint.preprocessing.get("layout")
    if layout is None:  # The tables of several parties have been joined.
        return "an input"
    return f"`{ColumnLayout(*lists_to_tuples(layout)).find_column(index)}`"
