"""Digits whose batches take a fixed time each, for `benchmarks.losses`.

A slow member so leaves no cores to the others, which would be faster for it.
"""

import os
import time
from typing import Any

import numpy as np
from sklearn.datasets import load_digits

import diamond


class Paced:
    """Data that takes some seconds for each batch."""

    def __init__(self, data: Any, seconds: float) -> None:
        self._data, self._seconds = data, seconds

    def __getattr__(self, name: str) -> Any:
        return getattr(self._data, name)

    def batch_at(self, step: int, rows: slice = slice(None)) -> Any:
        """Returns some rows of a batch, after a while."""
        time.sleep(self._seconds)
        return self._data.batch_at(step, rows)


@diamond.data
def paced(batch: int = 64, milliseconds: float = 50.0, slowdown: float = 1.0):
    """Returns the digits; on the first host a batch takes longer by a factor."""
    images, labels = load_digits(return_X_y=True)
    images = (images / 16).astype(np.float32).reshape(-1, 8, 8, 1)
    data = diamond.dataset({"x": images, "y": labels}, batch=batch, held_out=0.2)
    is_slow = os.environ.get("JAX_LOCAL_DEVICE_IDS") == "0"
    return Paced(data, milliseconds / 1000 * (slowdown if is_slow else 1.0))
