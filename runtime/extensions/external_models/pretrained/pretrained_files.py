"""Preserves the config and tokenizer files of a pretrained Hugging Face model.

An exported fine-tuned model should ship with the same tokenizer, chat template and
generation settings as its base model. The base model's directory may no longer exist at
export time, so these files are saved in the run's `inputs.json`, as base64, when
training starts.
"""

import base64
import hashlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from diamond.dsl.vocabulary.data import Chats, is_built_in_template
from diamond.dsl.vocabulary.external_models.hugging_face import CONFIG
from diamond.dsl.vocabulary.models import Transformer
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.base.weights.safetensors import read_tensors
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.extensions.external_models.file_names import (
    ALLOWED_FILES,
    TEMPLATE_DIR,
    TEMPLATE_FILE,
    VOCABULARY_FILES,
)
from diamond.runtime.extensions.external_models.pretrained.hugging_face import (
    format_json,
    parse_json_without_code,
)
from diamond.runtime.extensions.external_models.pretrained.shards import open_download
from diamond.runtime.extensions.external_models.pretrained.start import (
    TOKENIZER,
    list_absent,
)
from diamond.runtime.extensions.external_models.pretrained.start_files import (
    check_start_files,
)
from diamond.runtime.failures import as_data_error

TOKENIZER_CONFIG = "tokenizer_config.json"
GENERATION_CONFIG = "generation_config.json"
GENERIC_TOKENIZER = {"tokenizer_class": "PreTrainedTokenizerFast"}
ORIGIN_KEY = "pretrained_origin"
IMPORTED_KEY = "imported_origin"  # This has the path of a folder with a download.
DIGEST_VALUES = 64  # A digest covers this many values from the start of each tensor.


def describe_pretrained(
    scheme: Scheme, options: ReadOptions, tokenizer: str | None
) -> dict[str, Any]:
    """Returns the entries of `inputs.json` about the weights that a run starts from.

    The entries hold the result of `encode_files`, and the path and digest of the
    weights. An export uses those to recognize the base model, and not to overwrite it.
    """
    root, used, found = options.root, {}, {}
    if isinstance(scheme.data, Chats) and not _lacks_own_files(scheme.data, options):
        # These modules need an extra.
        from diamond.runtime.extensions.external_models.chats.dataset import (
            read_model_files,
        )
        from diamond.runtime.extensions.external_models.chats.end_token import (
            check_end_token,
        )

        # These files are read from the model's folder and not taken from the data. The
        # coordinator of a run between machines has no data, and so needs no other
        # machine to send them.
        found = read_model_files(
            scheme.data, root, scheme.model, scheme.train.pretrained
        )
        check_end_token(scheme, options, found)
        used = {name: base64.b64encode(data).decode() for name, data in found.items()}
        tokenizer = found[TOKENIZER].decode()
    check_start_files(scheme, options, tokenizer, found)
    entries: dict[str, Any] = {}
    if download := open_download(scheme, root):
        entries[IMPORTED_KEY] = str(download.folder.resolve())
    if scheme.train.pretrained is None:
        return entries | ({"pretrained": used} if used else {})
    path = (root / scheme.train.pretrained).resolve()
    entries[ORIGIN_KEY] = {"path": str(path)}
    if not list_absent(scheme, options):
        entries[ORIGIN_KEY]["digest"] = digest_starts(path)
    templates = {name: used[name] for name in used if name.endswith(".jinja")}
    if files := used | encode_files(scheme, options, tokenizer) | templates:
        entries["pretrained"] = files
    return entries


def _lacks_own_files(chats: Chats, options: ReadOptions) -> bool:
    """Returns whether a stage lacks the scheme's own tokenizer or template.

    Only a stage with data and the coordinator need those, and have read them by now.
    """
    names = [chats.tokenizer] if chats.tokenizer else []
    if chats.template and not is_built_in_template(chats.template, options.root):
        names.append(chats.template)
    is_complete = all((options.root / name).exists() for name in names)
    return options.may_lack_shards and not is_complete


def digest_starts(path: Path) -> str:
    """Hashes the start of each tensor, which tells models apart without reading them.

    This misses most damage, so it counts only for a run without a pin (`pins.py`).

    Raises:
        DataError: If `read_tensors` fails.
    """
    digest = hashlib.sha256()
    for name, array in sorted(read_tensors(path).items()):
        digest.update(ascii(name).encode() + array.flat[:DIGEST_VALUES].tobytes())
    return digest.hexdigest()


def list_files(directory: Path) -> list[str]:
    """Returns the names of a model directory's config and tokenizer files."""
    templates = sorted((directory / TEMPLATE_DIR).glob("*.jinja"))
    names = (*ALLOWED_FILES, *(f"{TEMPLATE_DIR}/{path.name}" for path in templates))
    return [name for name in names if (directory / name).is_file()]


def encode_files(
    scheme: Scheme, options: ReadOptions, tokenizer: str | None
) -> dict[str, str]:
    """Reads the auxiliary files of the model in `scheme.train.pretrained`.

    Args:
        scheme: Training configuration.
        options: The directory of the files, and the `log` that is warned if the data
            has another tokenizer.
        tokenizer: Contents of the training data's `tokenizer.json`, if it has one.

    Returns:
        Base64 contents by file name. Empty if the run does not start from a Hugging
        Face directory, or its tokenizer gives the model's tokens other IDs.

    Raises:
        DataError: If a file is unreadable.
    """
    name = scheme.train.pretrained
    if name is None or not isinstance(scheme.model, Transformer):
        return {}
    directory = options.root / name
    if not (directory / CONFIG).is_file():
        return {}
    with as_data_error(f"{directory} cannot be read"):
        files = {key: (directory / key).read_bytes() for key in list_files(directory)}
    # Report a corrupt file now, and not after the training, when `sample` and `export`
    # need it.
    for key in (GENERATION_CONFIG, TOKENIZER_CONFIG):
        if key in files and not options.rules.misreads_configs:
            with as_data_error(f"{directory / key} is corrupt", (ValueError,)):
                parse_json_without_code(files[key])
    if tokenizer is not None and TOKENIZER in files:
        files = match_tokenizer(files, tokenizer.encode())
        if not files:
            warning = as_warning(
                f"`tokenizer` has other token IDs than `{name}/{TOKENIZER}`: "
                "the model's chat template and end tokens do not carry over"
            )
            options.log(warning)
    return {name: base64.b64encode(data).decode() for name, data in files.items()}


def match_tokenizer(files: dict[str, bytes], tokenizer: bytes) -> dict[str, bytes]:
    """Returns those of a model's files that are still valid with the run's tokenizer.

    The result is empty if the run's tokenizer gives the model's tokens other IDs. It
    never has `tokenizer.json`, which the run saves itself.
    """
    files = dict(files)
    original = files.pop(TOKENIZER)
    if original == tokenizer:
        return files
    from tokenizers import Tokenizer  # optional, but the data has needed it

    try:
        old, new = Tokenizer.from_buffer(original), Tokenizer.from_buffer(tokenizer)
    except Exception:  # `tokenizers` raises plain `Exception`.
        return {}
    if not old.get_vocab().items() <= new.get_vocab().items():
        return {}
    # Serializing both tokenizers removes differences of notation. Only these three
    # parts are compared, since the others, such as padding, do not split text.
    first, second = (parse_json_without_code(x.to_str().encode()) for x in (old, new))
    parts = ("normalizer", "pre_tokenizer", "model")
    if old.get_vocab() == new.get_vocab() and all(first[k] == second[k] for k in parts):
        return files
    # The IDs still hold, as when tokens are added, but `transformers` would rebuild the
    # original tokenizer from its class and its other files.
    settings = parse_json_without_code(files.get(TOKENIZER_CONFIG, b"{}"))
    files[TOKENIZER_CONFIG] = format_json(settings | GENERIC_TOKENIZER)
    return {name: files[name] for name in files if name not in VOCABULARY_FILES}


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
            for name in encoded
            if name in ALLOWED_FILES or TEMPLATE_FILE.fullmatch(name)
        }
    except (TypeError, ValueError) as error:
        raise ValueError(f"the files of `pretrained` are corrupt: {error}") from error


def find_end_tokens(files: Mapping[str, bytes]) -> list[int]:
    """Returns the IDs at which the model of these files stops generating.

    Raises:
        ValueError: If a config is corrupt.

    Example:
        >>> find_end_tokens({"config.json": b'{"eos_token_id": 2}'})
        [2]
    """
    for name in (GENERATION_CONFIG, CONFIG):
        ids = parse_json_without_code(files.get(name, b"{}")).get("eos_token_id")
        if ids is not None:
            ids = ids if isinstance(ids, list) else [ids]
            if not all(isinstance(token, int) for token in ids):
                raise ValueError(f"`eos_token_id` in `{name}` is not a token's ID")
            return list(ids)
    return []
