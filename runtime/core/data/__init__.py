"""Provides training data, whose batches are pure functions of the seed and the step.

Start with `dataset.py`, which defines the `Dataset` that every kind of data becomes.
Data gets from its files to a training step in this order:

1. `open.py` chooses the reader in `readers/` for the data that the user's scheme names.
   Every reader takes the `ReadOptions` of `options.py`, and finds its files through
   `paths.py` and `patterns.py`. Text has a folder of its own, `corpus/`, and data from
   a Python program comes through `python/` instead.
2. Most readers return the dataset of `array_dataset.py`. It shuffles with
   `sampling.py`, and reads large files through `blocks.py`.
3. `sites/` spreads the examples over *sites*, the separate holders of data in a
   federated run. `source.py` says what a kind of data must provide for that.
4. `prefetch.py` reads the next batches while the devices compute.

`rules.py` says how a resumed run departs from a new one, and `place.py` where in its
data it goes on. `explain.py` describes data for `diamondc explain`, and `row_tally.py`
counts distinct rows for a site's policy. `compact.py` packs a batch that has to cross a
link. Tables have their own folder, `runtime/extensions/tables/`.
"""

from diamond.runtime.core.data.array_dataset import LocalDataset as LocalDataset
from diamond.runtime.core.data.dataset import Batch as Batch
from diamond.runtime.core.data.dataset import Dataset as Dataset
from diamond.runtime.core.data.prefetch import Prefetcher as Prefetcher
from diamond.runtime.failures import DataError as DataError
