"""The `Dataset` protocol, which every source of training data implements.

A dataset is not an iterator: `batch_at(step)` is a pure function of the step. A run can
therefore resume from a checkpoint with no more than its place (`place.py`), and each
process can read only the rows that its devices need. A user's loader is made to look
like such a function, for which checkpoints must also store its state.

Every dataset also has a `Fingerprint`, which checkpoints record so that a run is never
resumed on different data.
"""

import unicodedata
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol

import jax
import numpy as np
from numpy.typing import NDArray

from diamond.runtime.core.data.blocks import BlockChecksums
from diamond.runtime.core.data.sampling import Integers
from diamond.runtime.failures import DataError

# A batch has arrays by name, each with the examples along dim 0.
Batch = dict[str, NDArray[np.generic]]
# Such a function shows one line to the user, e.g. to announce a slow file conversion.
LogFn = Callable[[str], None]
# Such a function runs its argument in every process and returns all results, which must
# be JSON-serializable. If the argument raises in one process, every process raises.
GatherResults = Callable[[Callable[[], Any]], list[Any]]
ALL_ROWS = slice(None)
MAX_LISTED_CLASSES = 20
NO_TARGET = "the table has no `target`: add `target = COLUMN`"
# A batch may have per-example weights under this key. Their mean over the training set
# is 1.
EXAMPLE_WEIGHT = "w"
# A table may add these keys to a batch for a statistical model: whether a row had the
# event, what is added to its linear predictor, and its cluster.
EVENT, OFFSET, CLUSTER = ROLES = "event", "offset", "cluster"
# Checkpoints store the digest of all data under this key. It is also the prefix of the
# keys of single files.
CONTENTS_KEY = "data contents"
# This one has the fraction that `diamond.dataset` holds out.
HELD_OUT_KEY = "data.held_out"
# This prefix is for a file whose name must stay at its site, and which is therefore
# known by a number.
NUMBERED_FILE_KEY = f"{CONTENTS_KEY} of file #"


def no_log(text: str) -> None:
    """Discards a message. This is the default `LogFn`."""


def gather_locally(function: Callable[[], Any]) -> list[Any]:
    """Implements `GatherResults` for a single process."""
    return [function()]


def merge_dicts[T](dicts: Iterable[Mapping[str, T]]) -> dict[str, T]:
    """Returns the union of mappings, e.g. of the files of several fingerprints."""
    return {key: value for mapping in dicts for key, value in mapping.items()}


def format_numbering(names: Sequence[object], verb: str, limit: int) -> str:
    """Lists the first `limit` names with their indices, for the log."""
    labels = [f"{i} {verb} `{name}`" for i, name in enumerate(names[:limit])]
    return ", ".join(labels) + (", and so on" if len(names) > limit else "")


def format_classes(names: Sequence[object]) -> str:
    """Formats the mapping from class index to class name for the log.

    Example:
        >>> format_classes(["cat", "dog"])
        'class 0 is `cat`, 1 is `dog`'
    """
    return "class " + format_numbering(names, "is", MAX_LISTED_CLASSES)


def format_value(value: str | float | bool) -> str:
    """Writes a value as a table would: `2`, and not `2.0`."""
    return value if isinstance(value, str) else str(value).lower().removesuffix(".0")


def fold_name(name: str) -> str:
    """Returns a name without differences of case, outer spaces and Unicode form."""
    return unicodedata.normalize("NFKC", name).strip().casefold()


def order_classes(names: Sequence[str], head_labels: Sequence[str]) -> list[str]:
    """Orders sorted class names so that each gets its own output of a pretrained head.

    `head_labels` name the head's outputs, and are compared by `fold_name`. Names that
    the head does not know take its remaining outputs in turn. If it knows them all, the
    remaining outputs keep their labels, as classes without examples.

    Example:
        >>> order_classes(["high", "low"], ["LOW", "MEDIUM", "HIGH"])
        ['low', 'MEDIUM', 'high']
        >>> order_classes(["bad", "positive"], ["positive", "negative"])
        ['positive', 'bad']
    """
    spellings = {fold_name(name): name for name in names}
    known = [spellings.pop(fold_name(label), None) for label in head_labels]
    unknown = sorted({*names}.difference(known))
    if unknown and len(names) != len(head_labels):
        return list(names)
    rest = iter(unknown)
    pairs = zip(known, head_labels, strict=True)
    return [name or next(rest, label) for name, label in pairs]


def check_batch_size(batch_size: int, num_examples: int, note: str = "") -> None:
    """Raises `DataError` if the training examples cannot fill a batch."""
    if batch_size == 1 and not num_examples:
        raise DataError("no row is left to train on: add rows, or lower `held_out`")
    if batch_size > num_examples:
        raise DataError(
            f"`batch = {batch_size}` exceeds the {num_examples:,} training "
            f"examples{note}: reduce the batch size"
        )


def concat_batches(batches: Sequence[Batch]) -> Batch:
    """Concatenates one or more batches along the example dim."""
    return {
        name: np.concatenate([batch[name] for batch in batches]) for name in batches[0]
    }


def select_rows(batch: Batch, rows: slice | Integers) -> Batch:
    """Indexes every array of a batch along the example dim."""
    if isinstance(rows, slice):
        return {name: array[rows] for name, array in batch.items()}
    return {name: np.take(array, rows, axis=0) for name, array in batch.items()}


def make_batch_shapes(
    arrays: Mapping[str, NDArray[np.generic] | jax.ShapeDtypeStruct], batch_size: int
) -> dict[str, jax.ShapeDtypeStruct]:
    """Returns the shapes and dtypes of `arrays` if they had `batch_size` examples."""
    return {
        name: jax.ShapeDtypeStruct((batch_size, *array.shape[1:]), array.dtype)
        for name, array in arrays.items()
    }


class TextPlaces(Protocol):
    """The places of a corpus's sources, as `corpus/places.py` keeps them."""

    has_new_split: bool
    has_lost_place: bool

    def describe(self, index: int) -> dict[str, Any]:
        """Returns where each source is before the batch with an index."""


class StatefulBatches(Protocol):
    """One process's source of batches, which needs more than an index to find one."""

    def describe(self, index: int) -> dict[str, Any]:
        """Returns the JSON that a checkpoint stores if its next batch is `index`."""

    def resume(
        self, index: int, entries: Sequence[Mapping[str, Any]], *, may_restart: bool
    ) -> None:
        """Goes on with batch `index`, given what the processes have stored for it.

        Raises:
            DataError: If no entry fits, unless the source `may_restart`.
        """

    def estimate_lost_share(self) -> float:
        """Returns the share of the first examples that short batches would lose."""

    def allow_short_batches(self) -> None:
        """Has short batches left out without a warning."""


@dataclass(frozen=True, slots=True)
class Fingerprint:
    """Identifies the contents of a dataset across restarts and across processes.

    Attributes:
        digests: Values that are stored in checkpoints and compared on resume, e.g. the
            SHA-256 of a small file, or the dtype and shape of a large array.
        checksums: Checksums of parts of the data. The processes of a run compare them
            in addition to `digests`.
        files: Files that are read lazily. The run saves their per-block checksums.
        preprocessing: JSON-serializable state that inference needs to preprocess new
            inputs, such as the tokenizer, class names or column means.
        flow: For each site, how many rows of a table were left out and used.
        scans: The statistics that each site with files of its own has told the others,
            by site. See `source.py`.
        merged: Under differential privacy, the digests of the single local files, for
            which `digests` has one combined entry. Neither these nor the checksums of
            `files` may then be stored or sent. See `privacy/fingerprints.py`.
        doubts: The site, the kind and the column of each warning about a table that can
            change a figure. See `sites/doubts.py`.
        places: For a corpus, where each source is. See `corpus/places.py`.
        loader: For a loader, saves and restores its state. See `python/loaders/`.
    """

    digests: Mapping[str, str]
    checksums: Mapping[str, str] = field(default_factory=dict)
    files: Mapping[str, BlockChecksums] = field(default_factory=dict)
    preprocessing: Mapping[str, Any] = field(default_factory=dict)
    flow: Sequence[Mapping[str, int | None]] = ()
    scans: Mapping[int, Any] = field(default_factory=dict)
    merged: Mapping[str, str] = field(default_factory=dict)
    doubts: Sequence[tuple[int | None, str, str]] = ()
    places: TextPlaces | None = field(default=None, compare=False)
    loader: StatefulBatches | None = field(default=None, compare=False)


class Dataset(Protocol):
    """A random-access source of batches, usually `{"x": inputs, "y": targets}`."""

    @property
    def num_classes(self) -> int | None:
        """Number of classes or vocabulary size. None if targets are not classes."""

    @property
    def num_examples(self) -> int | None:
        """Number of training examples per epoch. None if the data has no epochs."""

    @property
    def fingerprint(self) -> Fingerprint:
        """Digests that identify the data."""

    def batch_at(self, step: int, rows: slice = ALL_ROWS) -> Batch:
        """Returns the training batch for a step.

        Args:
            step: Zero-based step index. The same step always gives the same batch.
            rows: Contiguous slice of the global batch to read.

        Raises:
            DataError: If a file has changed or is no longer readable.
        """

    def held_out(self) -> Batch:
        """Returns the evaluation examples as one batch, which may have zero rows."""

    def example_shapes(self) -> dict[str, jax.ShapeDtypeStruct]:
        """Returns the shapes and dtypes of a global batch."""


class Framing(NamedTuple):
    """How an image of any size becomes a model's input.

    Attributes:
        size: The height and width of the input, which is cut from the image's centre.
        resize: The size that the image gets before the cut, or that of its shorter
            side. By default it is `size`, and nothing is cut.
        interpolation: The name of Pillow's filter for resizing.
        channels: 3 for colour, or 1 for grey.
        rounds_down: Whether the offset of the cut is rounded down if the margin is odd,
            as in `transformers`. Otherwise it is rounded to an even number, as in the
            library timm.
    """

    size: tuple[int, ...]
    resize: tuple[int, ...] | int | None = None
    interpolation: str = "bilinear"
    channels: int = 3
    rounds_down: bool = False
