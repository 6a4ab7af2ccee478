"""Finds settings that the data leaves without effect, which a scheme cannot show."""

from collections.abc import Iterator

import numpy as np

from diamond.dsl.vocabulary import CrossEntropy, Train
from diamond.runtime.data import Dataset
from diamond.runtime.data.sites import SiteDataset
from diamond.runtime.data.user_datasets import count_held_out

MAX_BATCHES = 100


def describe_idle_settings(train: Train, data: Dataset) -> Iterator[str]:
    """Yields a warning for each setting of `train` that `data` defeats."""
    criteria = [name for name in ("keep", "stop") if getattr(train, name) is not None]
    if criteria and not count_held_out(data):
        for name in criteria:
            yield (
                f"`{name}` has no effect, because no data is held out: set `held_out`, "
                f"or remove `{name}`"
            )
    # A process with only its own site's files cannot read a whole batch.
    can_read = not isinstance(data, SiteDataset) or data.has_all_sites
    ignore = train.loss.ignore if isinstance(train.loss, CrossEntropy) else None
    if ignore is not None and can_read and "y" in data.example_shapes():
        steps = range(min(train.steps, MAX_BATCHES))
        if all((np.asarray(data.batch_at(s)["y"]) == ignore).all() for s in steps):
            yield (
                f"every target of the first {len(steps)} batches is {ignore}, which "
                "the loss ignores, so they teach nothing: check `ignore` and the data"
            )
