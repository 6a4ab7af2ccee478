"""What lies beside the weights of a folder of transformers, kept for `export`.

Training changes none of it, and the folder may be gone by then: a run keeps these files
in its `inputs.json`, as base64.
"""

import base64
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from diamond.dsl.vocabulary.hugging_face import CONFIG
from diamond.dsl.vocabulary.models import Transformer
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.runtime.failures import DataError, format_reason
from diamond.runtime.weights.start import TOKENIZER

TOKENIZER_CONFIG = "tokenizer_config.json"
GENERATION_CONFIG = "generation_config.json"
# All that is kept, and all that is written: no weights, and no code.
NAMES = (
    CONFIG,
    GENERATION_CONFIG,
    TOKENIZER,
    TOKENIZER_CONFIG,
    "special_tokens_map.json",
    "added_tokens.json",
    "vocab.json",
    "merges.txt",
    "tokenizer.model",
    "tekken.json",
    "chat_template.jinja",
    "chat_template.json",
)


def encode_files(scheme: Scheme, root: Path, tokenizer: str | None) -> dict[str, str]:
    """Returns the files beside the weights that a scheme starts from, as base64.

    Args:
        scheme: The scheme.
        root: The folder that paths in the scheme are relative to.
        tokenizer: The `tokenizer.json` of the data, which the run keeps anyway.

    Raises:
        DataError: If one cannot be read.
    """
    name = scheme.train.pretrained
    if name is None or not isinstance(scheme.model, Transformer):
        return {}
    folder = root / name
    if not (folder / CONFIG).is_file():
        return {}
    try:
        files = {
            name: (folder / name).read_bytes()
            for name in NAMES
            if (folder / name).is_file()
        }
    except OSError as error:
        raise DataError(f"{folder} cannot be read: {format_reason(error)}") from error
    if tokenizer is not None and files.pop(TOKENIZER, None) not in (
        None,
        tokenizer.encode(),
    ):
        return {}  # the model learns other tokens: theirs would have wrong numbers
    return {name: base64.b64encode(data).decode() for name, data in files.items()}


def decode_files(encoded: Mapping[str, Any]) -> dict[str, bytes]:
    """Returns the files that `encode_files` has encoded, and no others.

    Raises:
        ValueError: If they are damaged.

    Example:
        >>> decode_files({"merges.txt": "YSBi", "../../.bashrc": "YSBi"})
        {'merges.txt': b'a b'}
    """
    try:
        return {
            name: base64.b64decode(encoded[name], validate=True)
            for name in NAMES
            if name in encoded
        }
    except (TypeError, ValueError) as error:
        raise ValueError(f"the files of `pretrained` are damaged: {error}") from error
