"""Opens the dataset that a scheme declares, and converts epochs to steps.

A scheme (the user's training configuration) describes its data with a frozen
dataclass such as `Digits(batch=32)`. `open_data` dispatches on its type.
Readers that need an optional dependency are imported only when they are used. To add a
data source, write a reader in this package and add a case to `open_data`.
"""

import contextlib
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from diamond.dsl.load import verify_scheme
from diamond.dsl.vocabulary.data import Arrays, Chats, Data, Digits, Images, Table, Text
from diamond.dsl.vocabulary.losses import Loss
from diamond.dsl.vocabulary.models import Model, Transformer
from diamond.dsl.vocabulary.plugins import PluginData
from diamond.dsl.vocabulary.scheme import Scheme, has_epochs, replace_epochs
from diamond.dsl.vocabulary.tables import check_implementations
from diamond.runtime.data.arrays import DEFAULT_LOSS, open_arrays
from diamond.runtime.data.dataset import Dataset, LogFn, no_log
from diamond.runtime.data.digits import open_digits
from diamond.runtime.data.imported import find_folder
from diamond.runtime.data.text import open_text
from diamond.runtime.failures import DataError
from diamond.runtime.system.extras import format_extra_command

# Sequence length of text batches if the model is not the built-in transformer.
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


def open_data(
    config: Data,
    root: Path,
    seed: int = 0,
    model: Model | None = None,
    loss: Loss = DEFAULT_LOSS,
    log: LogFn = no_log,
    base: str | None = None,
    *,
    is_private: bool = False,
) -> Dataset:
    """Returns the dataset that `config` describes.

    Args:
        config: The data source and its settings.
        root: Directory of the scheme. All data files must be inside it.
        seed: Shuffling seed. It does not affect which examples are held out.
        model: Model settings. A transformer's `context` sets the text sequence length.
        loss: Training loss, which determines whether targets are classes.
        log: Receives progress messages, e.g. about slow file conversions.
        base: The pretrained model's directory, whose template and tokenizer chats use.
        is_private: Whether to refuse arrays and images in which a single example could
            decide how all the others are read.

    Raises:
        DataError: If the data is missing or invalid.

    Example:
        >>> data = open_data(Digits(batch=32), Path("."))
        >>> data.batch_at(7)["x"].shape
        (32, 8, 8, 1)
    """
    match config:
        case Digits():
            return open_digits(config, seed)
        case Arrays():
            return open_arrays(config, root, seed, loss, log, model, is_private)
        case Table():
            with explain_missing_library("table", "pyarrow"):
                from diamond.runtime.data.table.open import scan_table
            return scan_table(config, root, loss, log, model).open(seed, log)
        case Text():
            context = config.context or DEFAULT_CONTEXT
            if isinstance(model, Transformer):
                context = model.context
            if folder := find_folder(model, root):
                folder.check_source("text")
                own = str(folder.path.relative_to(root) / "tokenizer.json")
                config = replace(config, tokenizer=config.tokenizer or own)
                context = config.context or folder.length
            with explain_missing_library("text(tokenizer = ..)", "tokenizers"):
                return open_text(config, root, seed, context, log)
        case Chats():
            with explain_missing_library("chats", "Jinja, tokenizers and pyarrow"):
                from diamond.runtime.data.chats import open_chats

                return open_chats(config, root, seed, model, base, log)
        case Images():
            with explain_missing_library("images", "Pillow"):
                from diamond.runtime.data.images import open_images
            return open_images(config, root, seed, log, model, is_private)
        case _:  # a plugin, which opens itself
            dataset: Dataset = config.open()
            return dataset


# Fails at import if the language gains a data source that is not handled above.
check_implementations(
    "data",
    (Digits, Arrays, Table, Text, Images, Chats, *PluginData.__subclasses__()),
    "open_data of runtime/data/open.py",
)


def convert_epochs(scheme: Scheme, data: Dataset | None) -> Scheme:
    """Converts every duration that a scheme gives in epochs to a number of steps.

    Args:
        scheme: The scheme to convert. It is returned as is if it uses no epochs.
        data: The opened dataset, or None if only an example batch is available.

    Raises:
        ValueError: If the scheme uses epochs but the dataset size is unknown.
        SchemeError: If the resulting step counts make the scheme invalid.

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
    if data is None or data.num_examples is None:
        raise ValueError(
            "the data has no epochs because its size is unknown: specify durations in "
            "steps"
        )
    batch_size = next(iter(data.example_shapes().values())).shape[0]
    scheme = replace_epochs(scheme, data.num_examples / batch_size)
    # Rules that involve step counts could not be checked until now.
    verify_scheme(scheme)
    return scheme
