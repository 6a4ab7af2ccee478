"""Training datasets, whose batches are pure functions of the seed and the step."""

from diamond.runtime.data.array_dataset import LocalDataset as LocalDataset
from diamond.runtime.data.dataset import Batch as Batch
from diamond.runtime.data.dataset import Dataset as Dataset
from diamond.runtime.data.prefetch import Prefetcher as Prefetcher
from diamond.runtime.failures import DataError as DataError
