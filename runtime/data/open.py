"""The reader of each kind of data, one row per term of the language.

New data need one file in this folder and one row here.
"""

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from diamond.dsl.load import verify_scheme
from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.data import Arrays, Data, Digits, Images, Table, Text
from diamond.dsl.vocabulary.losses import Loss
from diamond.dsl.vocabulary.models import Model, Transformer
from diamond.dsl.vocabulary.plugins import PluginData
from diamond.dsl.vocabulary.scheme import has_epochs, replace_epochs
from diamond.dsl.vocabulary.tables import check_implementations
from diamond.runtime.data.arrays import DEFAULT_LOSS, open_arrays
from diamond.runtime.data.dataset import Dataset, LogFn, no_log
from diamond.runtime.data.digits import open_digits
from diamond.runtime.data.text import open_text
from diamond.runtime.failures import DataError

if TYPE_CHECKING:
    from diamond.runtime.data.table.open import SurveyedTable

# Tokens in a window of text, where the model has no `context` of its own.
DEFAULT_CONTEXT = 128


class Surroundings(NamedTuple):
    """What a reader may need besides its own term; see `open_data`."""

    root: Path
    seed: int
    model: Model | None
    loss: Loss
    log: LogFn

    @property
    def context(self) -> int:
        """The number of tokens in a window of text."""
        if isinstance(self.model, Transformer):
            return self.model.context
        return DEFAULT_CONTEXT


def _open_text(term: Text, around: Surroundings) -> Dataset:
    with explain_missing_library("text(tokenizer = ..)", "tokenizers"):
        return open_text(term, around.root, around.seed, around.context, around.log)


def survey_data(
    term: Table, root: Path, seed: int, loss: Loss, log: LogFn
) -> "SurveyedTable":
    """Finds what the rows of a table have in common; see `survey_table`."""
    with explain_missing_library("table", "pyarrow"):
        from diamond.runtime.data.table.open import survey_table
    return survey_table(term, root, seed, loss, log)


def _open_table(term: Table, around: Surroundings) -> Dataset:
    table = survey_data(term, around.root, around.seed, around.loss, around.log)
    return table.open(log=around.log)


def _open_images(term: Images, around: Surroundings) -> Dataset:
    with explain_missing_library("images", "Pillow"):
        from diamond.runtime.data.images import open_images
    return open_images(term, around.root, around.seed, around.log)


@contextlib.contextmanager
def explain_missing_library(word: str, library: str) -> Iterator[None]:
    """Says how to install a library that some data need.

    Raises:
        DataError: In place of an `ImportError`.
    """
    try:
        yield
    except ImportError as error:
        raise DataError(
            f"data `{word}` needs {library}: install it with "
            "`pip install 'diamondc[data]'`"
        ) from error


READERS: dict[type, Callable[[Any, Surroundings], Dataset]] = {
    Digits: lambda term, around: open_digits(term, around.seed),
    Text: _open_text,
    Arrays: lambda term, around: open_arrays(
        term, around.root, around.seed, around.loss, around.log
    ),
    Table: _open_table,
    Images: _open_images,
}


# Functions that were added as data before this import open themselves.
check_implementations(
    "data",
    (*READERS, *PluginData.__subclasses__()),
    "READERS of runtime/data/open.py",
)


def open_data(
    term: Data,
    root: Path,
    seed: int = 0,
    model: Model | None = None,
    loss: Loss = DEFAULT_LOSS,
    log: LogFn = no_log,
) -> Dataset:
    """Opens the data of a scheme.

    Args:
        term: The data.
        root: The scheme's folder, which must contain all files.
        seed: Seed of the order of examples; the held-out ones do not depend on it.
        model: The scheme's model, whose `context` is the length of a window of text.
        loss: The scheme's loss, which decides whether targets of arrays are classes.
        log: Reports what takes long, such as converting files.

    Raises:
        DataError: If the data cannot be used.

    Example:
        >>> data = open_data(Digits(batch=32), Path("."))
        >>> data.batch_at(7)["x"].shape
        (32, 8, 8, 1)
    """
    if isinstance(term, PluginData):
        dataset: Dataset = term.open()
        return dataset
    return READERS[type(term)](term, Surroundings(root, seed, model, loss, log))


def convert_epochs(scheme: Scheme, data: Dataset | None) -> Scheme:
    """Returns a scheme with numbers of steps in place of epochs.

    Args:
        scheme: The scheme.
        data: The data; None if there is only an example batch.

    Raises:
        ValueError: If the data has no epochs.
        SchemeError: If the scheme cannot be trained for this number of steps.

    Example:
        >>> from pathlib import Path
        >>> from diamond.dsl.vocabulary import Digits, Epochs, Train
        >>> from diamond.runtime.data import open_data
        >>> scheme = Scheme("tiny", data=Digits(batch=32), train=Train(steps=Epochs(2)))
        >>> convert_epochs(scheme, open_data(scheme.data, Path("."))).train.steps
        90
    """
    if not has_epochs(scheme):
        return scheme
    num_examples = data and data.num_examples
    if data is None or num_examples is None:
        raise ValueError(
            "the data has no epochs, since nothing says how many examples there are: "
            "give numbers of steps instead"
        )
    batch = next(iter(data.example_shapes().values())).shape[0]
    scheme = replace_epochs(scheme, num_examples / batch)
    verify_scheme(scheme)
    return scheme
