"""Training data from tables and from folders of images."""

from typing import Any

from diamond.dsl.records import record
from diamond.dsl.vocabulary.arguments import Term, arg
from diamond.dsl.vocabulary.partition import Partition, partition_argument
from diamond.dsl.vocabulary.plugins import PluginData


def held_out_argument(default: float) -> Any:
    """Returns the field `held_out` of data of which a share is evaluated."""
    return arg(
        "share held out for evaluation",
        default=default,
        unit="ratio",
        minimum=0.0,
        maximum=0.9,
    )


@record
class Digits(Term):
    """The 1,797 handwritten digits of scikit-learn: 8 x 8 images in ten classes."""

    batch: int = arg("examples a step, over all members", default=256, minimum=1)
    held_out: float = held_out_argument(0.2)
    partition: Partition | None = partition_argument()


@record
class Text(Term):
    """Text files; the Python standard library's source where none is named."""

    batch: int = arg("sequences a step, over all members", default=32, minimum=1)
    files: str | None = arg("file pattern under the scheme's folder", default=None)
    tokenizer: str | None = arg(
        "a `tokenizer.json` of the library tokenizers; without it, tokens are bytes",
        default=None,
    )
    separator: str | None = arg(
        "token of the tokenizer to put after each file; no token then attends to those "
        "of another file",
        default=None,
    )
    held_out: float = held_out_argument(0.05)


@record
class Arrays(Term):
    """Inputs and targets from .npz or .npy files under the scheme's folder."""

    file: str = arg("a .npz file, or the .npy file of the inputs")
    batch: int = arg("examples a step, over all members", default=256, minimum=1)
    inputs: str = arg("name of the inputs in the .npz file", default="x")
    targets: str = arg(
        "name of the targets in the .npz file, or a .npy file", default="y"
    )
    held_out: float | str = arg(
        "share held out for evaluation, or a .npz file that is",
        default=0.1,
        unit="ratio",
        minimum=0.0,
        maximum=0.9,
    )
    partition: Partition | None = partition_argument()


@record
class Table(Term):
    """Columns of Parquet, Arrow, CSV, JSON lines or libsvm files, for an `mlp`."""

    files: str = arg("file pattern, or a folder, under the scheme's folder")
    target: str = arg("column of the targets", may_be_word=True)
    batch: int = arg("examples a step, over all members", default=256, minimum=1)
    inputs: tuple[str, ...] = arg(
        "columns of the inputs, where `*` stands for any text; without it, all columns "
        "that have no other use",
        default=(),
        may_be_word=True,
    )
    categories: tuple[str, ...] = arg(
        "further columns of the inputs, whose values become one-hot",
        default=(),
        may_be_word=True,
    )
    weight: str | None = arg(
        "column with the weight of each example in the loss",
        default=None,
        may_be_word=True,
    )
    scale: str = arg(
        "`standard` gives each column of numbers mean 0 and deviation 1 over the "
        "training examples",
        default="none",
        choices=("none", "standard"),
    )
    missing: str = arg(
        "missing numbers are refused, or replaced by the column's mean",
        default="refuse",
        choices=("refuse", "mean"),
    )
    held_out: float | str = arg(
        "share held out for evaluation, or a pattern of files that are",
        default=0.1,
        unit="ratio",
        minimum=0.0,
        maximum=0.9,
    )
    group: str | None = arg(
        "column whose equal values are held out together, such as a patient's number",
        default=None,
        may_be_word=True,
    )
    time: str | None = arg(
        "column of times, of which the latest are held out",
        default=None,
        may_be_word=True,
    )
    partition: Partition | None = partition_argument()
    key: str | None = arg(
        "column whose values name the examples, by which the rows of several parties "
        "are joined",
        default=None,
        may_be_word=True,
    )


@record
class Flip(Term):
    """Mirrors half of the images, left to right."""


@record
class Crop(Term):
    """Moves each image by up to `pad` pixels in both directions, with black edges."""

    pad: int = arg("pixels", default=4, minimum=1, maximum=1024)


Augmentation = Flip | Crop


@record
class Images(Term):
    """Images of any size and format, in a folder for each class."""

    files: str = arg("folder under the scheme's folder, with a folder for each class")
    batch: int = arg("examples a step, over all members", default=256, minimum=1)
    size: tuple[int, ...] = arg(
        "height and width in pixels that images are scaled to",
        default=(32, 32),
        length=2,
        minimum=1,
        maximum=4096,
    )
    augment: tuple[Augmentation, ...] = arg(
        "random changes of the images to train on", default=(), family="augmentation"
    )
    held_out: float = held_out_argument(0.1)


Data = Digits | Text | Arrays | Table | Images | PluginData
