"""Preserves the config and tokenizer files of a pretrained Hugging Face model.

An exported fine-tuned model should ship with the same tokenizer, chat template and
generation settings as its base model. The base model's directory may no longer exist at
export time, so these files are saved in the run's `inputs.json`, as base64, when
training starts.
"""

import base64
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from diamond.dsl.vocabulary.hugging_face import CONFIG
from diamond.dsl.vocabulary.models import Transformer
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.runtime.failures import as_data_error
from diamond.runtime.weights.start import TOKENIZER

TOKENIZER_CONFIG = "tokenizer_config.json"
GENERATION_CONFIG = "generation_config.json"
# The only files that are ever saved or restored. This excludes weights and code, and
# stops a tampered run directory from making the export write to other paths.
ALLOWED_FILES = (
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
    """Reads the auxiliary files of the model in `scheme.train.pretrained`.

    Args:
        scheme: Training configuration.
        root: Directory that the scheme's paths are relative to.
        tokenizer: Contents of the training data's `tokenizer.json`, if it has one.

    Returns:
        Base64 contents by file name. Empty if the run does not start from a Hugging
        Face directory, or uses a different tokenizer.

    Raises:
        DataError: If a file is unreadable.
    """
    name = scheme.train.pretrained
    if name is None or not isinstance(scheme.model, Transformer):
        return {}
    directory = root / name
    if not (directory / CONFIG).is_file():
        return {}
    paths = [directory / file_name for file_name in ALLOWED_FILES]
    with as_data_error(f"{directory} cannot be read"):
        files = {path.name: path.read_bytes() for path in paths if path.is_file()}
    if tokenizer is not None and TOKENIZER in files:
        # With a different tokenizer, the token IDs in these files would be wrong.
        if files[TOKENIZER] != tokenizer.encode():
            return {}
        del files[TOKENIZER]  # already saved with the run
    return {name: base64.b64encode(data).decode() for name, data in files.items()}


def decode_files(encoded: Mapping[str, Any]) -> dict[str, bytes]:
    """Decodes the result of `encode_files`, ignoring names that are not allowed.

    Raises:
        ValueError: If an entry is not valid base64.

    Example:
        >>> decode_files({"merges.txt": "YSBi", "../../.bashrc": "YSBi"})
        {'merges.txt': b'a b'}
    """
    try:
        return {
            name: base64.b64decode(encoded[name], validate=True)
            for name in ALLOWED_FILES
            if name in encoded
        }
    except (TypeError, ValueError) as error:
        raise ValueError(f"the files of `pretrained` are corrupt: {error}") from error
