"""Text whose batches take a fixed time each, for `benchmarks.lost_hosts`.

A lost or slow member so leaves no cores to the others, which would be faster for it.
"""

import os
import time

import numpy as np

import diamond
from diamond.runtime.core.data.corpus.default_text import read_standard_library
from diamond.runtime.gpus import LOCAL_DEVICES_ENV

CONTEXT = 16


@diamond.data
def paced(batch: int = 32, milliseconds: float = 50.0, slowdown: float = 1.0):
    """Returns Python's library as bytes; one process takes longer by a factor."""
    text = read_standard_library().astype(np.int32)
    rows = text[: len(text) - len(text) % (CONTEXT + 1)].reshape(-1, CONTEXT + 1)
    rows = np.random.default_rng(0).permutation(rows)
    held_out, rows = rows[:4096], rows[4096:]
    is_slow = os.environ.get(LOCAL_DEVICES_ENV) == "0"

    def read_batch(step: int) -> dict[str, np.ndarray]:
        time.sleep(milliseconds / 1000 * (slowdown if is_slow else 1.0))
        chosen = rows[np.random.default_rng(step).integers(len(rows), size=batch)]
        return {"x": chosen[:, :-1], "y": chosen[:, 1:]}

    examples = {"x": held_out[:, :-1], "y": held_out[:, 1:]}
    return diamond.dataset(read_batch, held_out=examples, classes=256)
