"""The handwritten digits of scikit-learn, which need no download."""

import functools
import hashlib
from importlib.metadata import distribution

import numpy as np

from diamond.dsl.vocabulary.data import Digits
from diamond.runtime.data.array_dataset import ArrayDataset
from diamond.runtime.data.dataset import CONTENTS, Fingerprint
from diamond.runtime.data.sampling import split_held_out

CLASSES = 10
FILE = "sklearn/datasets/data/digits.csv.gz"


def open_digits(term: Digits, seed: int) -> ArrayDataset:
    """Opens the digits: `x` is `[batch, 8, 8, 1]` in [0, 1], `y` the digit as int32.

    The held-out digits are the same share of each class, whatever the seed.

    Example:
        >>> data = open_digits(Digits(batch=4), seed=0)
        >>> data.batch_at(0)["x"].shape, len(data.held_out()["y"])
        ((4, 8, 8, 1), 359)
    """
    table = _read_table()
    images = table[:, :-1].reshape(-1, 8, 8, 1) / 16
    labels = table[:, -1].astype(np.int32)
    train_rows, held_out_rows = [], []
    for label in range(CLASSES):
        rows = np.flatnonzero(labels == label)
        train, held_out = split_held_out(len(rows), term.held_out)
        train_rows.append(rows[train])
        held_out_rows.append(rows[held_out])
    digest = hashlib.sha256(images.tobytes() + labels.tobytes()).hexdigest()
    return ArrayDataset(
        {"x": images, "y": labels},
        np.sort(np.concatenate(train_rows)),
        np.sort(np.concatenate(held_out_rows)),
        term.batch,
        seed,
        CLASSES,
        Fingerprint({CONTENTS: digest}),
    )


@functools.cache
def _read_table() -> np.ndarray:
    # Importing scikit-learn for this one file would take a second.
    path = distribution("scikit-learn").locate_file(FILE)
    return np.loadtxt(str(path), delimiter=",", dtype=np.float32)
