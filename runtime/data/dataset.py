"""The interface of a source of training data, and what identifies its contents."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

import jax
import numpy as np
from numpy.typing import NDArray

from diamond.runtime.data.blocks import BlockChecksums

Batch = dict[str, NDArray[np.generic]]
# Reports in a line what takes long, such as converting files.
LogFn = Callable[[str], None]
# Calls a function in each process, and returns the results of all, which are JSON.
# If one raises, all do.
GatherResults = Callable[[Callable[[], Any]], list[Any]]
ALL_ROWS = slice(None)
MAX_NAMES = 20  # of classes that are listed
# The name of the examples' weights in a batch, where they have some; their mean is 1.
WEIGHT = "w"
# The name of a digest of all data in checkpoints, and the prefix of that of a file.
CONTENTS = "data contents"


def no_log(text: str) -> None:
    """Reports nothing."""


def list_classes(names: Sequence[object]) -> str:
    """Returns which class is which, where they have names.

    Example:
        >>> list_classes(["cat", "dog"])
        'class 0 is `cat`, 1 is `dog`'
    """
    listed = [f"{number} is `{name}`" for number, name in enumerate(names[:MAX_NAMES])]
    more = ["and so on"] if len(names) > MAX_NAMES else []
    return "class " + ", ".join([*listed, *more])


@dataclass(frozen=True, slots=True)
class Fingerprint:
    """What a run records of its data, so that it is not resumed on other data.

    Attributes:
        digests: Digests that stand in checkpoints, by name: the SHA-256 of files that
            are read whole, type and shape of those that are read in blocks.
        checksums: Checksums of parts of the data, by name, which processes that train
            together compare as well.
        files: Files that are read in blocks, whose checksums a run records.
        legacy_digest: Computes the single digest that older checkpoints have.
        preprocessing: What predictions need to treat new files as the data were, as
            JSON: a tokenizer, the names of classes, the means of columns.
    """

    digests: Mapping[str, str]
    checksums: Mapping[str, str] = field(default_factory=dict)
    files: Mapping[str, BlockChecksums] = field(default_factory=dict)
    legacy_digest: Callable[[], str] | None = None
    preprocessing: Mapping[str, Any] = field(default_factory=dict)


class Dataset(Protocol):
    """A source of batches `{"x": inputs, "y": targets}`, functions of the step."""

    @property
    def classes(self) -> int | None:
        """The number of classes or tokens; None where targets are real numbers."""

    @property
    def num_examples(self) -> int | None:
        """The number of examples in an epoch; None if there are no epochs."""

    @property
    def fingerprint(self) -> Fingerprint:
        """What identifies the data."""

    def batch_at(self, step: int, rows: slice = ALL_ROWS) -> Batch:
        """Returns the batch of a step, counted from 0, or some of its rows.

        Of several processes each reads only the rows that its devices need.

        Raises:
            DataError: If a file cannot be read any more, or has changed.
        """

    def held_out(self) -> Batch:
        """Returns all held-out examples; arrays of length 0 where there are none."""

    def example_shapes(self) -> dict[str, jax.ShapeDtypeStruct]:
        """Returns the shapes and types of a batch."""
