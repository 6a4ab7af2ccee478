"""Says which files of a published model Diamond takes. None is code or a pickle."""

import re
from pathlib import PurePosixPath

from diamond.dsl.vocabulary.external_models.hugging_face import CONFIG, INDEX_FILE

# Such a name cannot lead out of the model's folder, and is safe to print.
FILE_NAME = re.compile(r"(additional_chat_templates/)?\w[\w .+-]{0,200}")
# These files hold the vocabulary of `tokenizer.json` in other forms.
VOCABULARY_FILES = (
    "added_tokens.json",
    "vocab.json",
    "merges.txt",
    "tokenizer.model",
    "tekken.json",
)
# A run saves and restores only these files and further templates. That also stops a
# tampered run directory from making the export write to other paths.
ALLOWED_FILES = (
    CONFIG,
    "generation_config.json",
    "tokenizer.json",
    "tokenizer_config.json",
    "special_tokens_map.json",
    *VOCABULARY_FILES,
    "chat_template.jinja",
    "chat_template.json",
)
TEMPLATE_DIR = "additional_chat_templates"
TEMPLATE_FILE = re.compile(rf"{TEMPLATE_DIR}/[^/\\\0]+\.jinja")
# An import keeps these files beside the weights: configs, tokenizers and licenses.
DATA_ENDINGS = ("", ".json", ".txt", ".md", ".model", ".spm", ".tiktoken", ".jinja")
# Users keep data and keys in files with those endings too. Since an import's files go
# to sites and into exports, a file must also be named as a model's files are.
_USUAL_NAME = re.compile(
    r"(config|added_tokens|tokens_map|^tekken|^params|^normalizer)\.json$"
    r"|^(tokenizer|vocab|merges|chat_template|readme|notice|copying)"
    r"|licen[cs]e\b|use_policy|usage_policy|terms_of_use|system_prompt"
    r"|\.(model|spm|tiktoken|jinja)$"
)


def is_small_file(name: str) -> bool:
    """Returns whether a file is among those that planning a run needs."""
    is_template = TEMPLATE_FILE.fullmatch(name) and FILE_NAME.fullmatch(name)
    return name in (*ALLOWED_FILES, INDEX_FILE) or bool(is_template)


def is_weights_file(name: str) -> bool:
    """Returns whether a file has weights that Diamond can read."""
    return name.endswith(".safetensors") and bool(FILE_NAME.fullmatch(name))


def is_data_file(name: str) -> bool:
    """Returns whether a file's ending is that of a config, a tokenizer or a text."""
    has_ending = PurePosixPath(name).suffix in DATA_ENDINGS and ".index." not in name
    return has_ending and bool(FILE_NAME.fullmatch(name))


def has_usual_name(name: str) -> bool:
    """Returns whether a data file is named as the files of published models are."""
    return bool(_USUAL_NAME.search(PurePosixPath(name).name.lower()))
