"""Chooses the reader for digits, arrays, text or images.

A scheme, the user's declaration of a run, describes its data with a frozen dataclass
such as `Digits(batch=32)`, whose type has a row in `READERS`. A reader that needs an
optional library is imported only when it is used. Tables and chats are read outside
this folder, and `assembly/sources.py` adds them.
"""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

from diamond.dsl.vocabulary.data import Arrays, Digits, Images, Text
from diamond.dsl.vocabulary.models import Transformer
from diamond.runtime.base.system.extras import format_extra_command
from diamond.runtime.core.data.corpus.open import open_text
from diamond.runtime.core.data.dataset import Dataset
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.data.python.user_data import to_dataset
from diamond.runtime.core.data.readers.arrays import open_arrays
from diamond.runtime.core.data.readers.digits import open_digits
from diamond.runtime.failures import DataError

# Text batches have this sequence length unless the scheme or the built-in transformer
# sets one.
DEFAULT_CONTEXT = 128


@contextlib.contextmanager
def explain_missing_library(source: str, library: str) -> Iterator[None]:
    """Turns an `ImportError` into a `DataError` with installation instructions.

    Args:
        source: Name of the data source as written in a scheme, e.g. `table`.
        library: Name of the optional package that it needs.
    """
    try:
        yield
    except ImportError as error:
        raise DataError(
            f"data `{source}` needs {library}: install it with "
            f"`{format_extra_command('data')}`"
        ) from error


def find_context(config: Text, model: object) -> int:
    """Returns the number of tokens in a window of text."""
    own = config.context or DEFAULT_CONTEXT
    return model.context if isinstance(model, Transformer) else own


def _read_text(config: Text, options: ReadOptions) -> Dataset:
    with explain_missing_library("text(tokenizer = ..)", "tokenizers"):
        return open_text(config, options, find_context(config, options.model))


def _read_images(config: Images, options: ReadOptions) -> Dataset:
    with explain_missing_library("images", "Pillow"):
        from diamond.runtime.core.data.readers.images import open_images
    return open_images(config, options)


READERS: dict[type, Callable[[Any, ReadOptions], Dataset]] = {
    Digits: lambda config, options: open_digits(config, options.seed),
    Arrays: open_arrays,
    Text: _read_text,
    Images: _read_images,
}


def read_examples(config: Any, options: ReadOptions) -> Dataset:
    """Opens data that has a row in `READERS` or a plugin, or raises `DataError`.

    Example:
        >>> read_examples(Digits(batch=32), ReadOptions()).batch_at(7)["x"].shape
        (32, 8, 8, 1)
    """
    read = READERS.get(type(config))
    # A plugin opens itself, and may return a loader.
    return read(config, options) if read else to_dataset(config.open())
