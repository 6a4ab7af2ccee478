"""Training data from tables and from folders of images."""

from diamond.dsl.records import record
from diamond.dsl.vocabulary.arguments import Term, arg
from diamond.dsl.vocabulary.partition import Partition, partition_argument
from diamond.dsl.vocabulary.training import held_out_argument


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
