"""The handwritten digits dataset that ships with scikit-learn.

It has 1,797 grayscale images of 8 x 8 pixels and needs no download, which makes it
convenient for examples and tests.
"""

import functools
import hashlib
from importlib.metadata import distribution

import numpy as np

from diamond.dsl.vocabulary.data import Digits
from diamond.runtime.core.data.array_dataset import ArrayDataset
from diamond.runtime.core.data.dataset import CONTENTS_KEY, Fingerprint
from diamond.runtime.core.data.sampling import split_held_out

NUM_CLASSES = 10
CSV_PATH = "sklearn/datasets/data/digits.csv.gz"


def open_digits(config: Digits, seed: int) -> ArrayDataset:
    """Loads the digits into memory.

    Args:
        config: Batch size and held-out fraction.
        seed: Shuffling seed. It does not affect which images are held out.

    Returns:
        A dataset with images `x`, `float32[batch, 8, 8, 1]` in [0, 1], and labels `y`,
        `int32[batch]`.

    Example:
        >>> data = open_digits(Digits(batch=4), seed=0)
        >>> data.batch_at(0)["x"].shape, len(data.held_out()["y"])
        ((4, 8, 8, 1), 359)
    """
    table = _read_table()
    # Stored intensities range from 0 to 16.
    images = table[:, :-1].reshape(-1, 8, 8, 1) / 16
    labels = table[:, -1].astype(np.int32)
    # The split is stratified, so the same fraction of every class is held out.
    is_held_out = np.zeros(len(labels), bool)
    for label in range(NUM_CLASSES):
        rows = np.flatnonzero(labels == label)
        _, held_out = split_held_out(len(rows), config.held_out)
        is_held_out[rows[held_out]] = True
    digest = hashlib.sha256(images.tobytes() + labels.tobytes()).hexdigest()
    return ArrayDataset(
        {"x": images, "y": labels},
        np.flatnonzero(~is_held_out),
        np.flatnonzero(is_held_out),
        config.batch,
        seed,
        NUM_CLASSES,
        Fingerprint({CONTENTS_KEY: digest}),
    )


@functools.cache
def _read_table() -> np.ndarray:
    """Returns one row per image: 64 pixels followed by the label."""
    # The file is located directly, because importing scikit-learn takes about a second.
    path = distribution("scikit-learn").locate_file(CSV_PATH)
    return np.loadtxt(str(path), delimiter=",", dtype=np.float32)
