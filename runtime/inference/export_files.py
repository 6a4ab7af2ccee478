"""Collects the configs, the tokenizer and the chat template that go with an export.

They are the base model's, with the changes of the run. Programs look for a template and
an end token in different files, so a change has to reach all of those.
"""

import json
from collections.abc import Mapping
from typing import Any

from diamond.dsl.vocabulary.data import Chats, Text, get_variables
from diamond.dsl.vocabulary.external_models.hugging_face import CONFIG
from diamond.dsl.vocabulary.external_models.imported import (
    KEPT_FOLDER,
    LIBRARY_FILES,
    get_folder,
)
from diamond.runtime.core.data.open import explain_missing_library
from diamond.runtime.extensions.external_models.imported.folder import read_folder
from diamond.runtime.extensions.external_models.pretrained.hugging_face import (
    format_json,
    parse_json_without_code,
)
from diamond.runtime.extensions.external_models.pretrained.pretrained_files import (
    GENERATION_CONFIG,
    GENERIC_TOKENIZER,
    ORIGIN_KEY,
    TOKENIZER_CONFIG,
    decode_files,
    find_end_tokens,
    match_tokenizer,
)
from diamond.runtime.extensions.external_models.pretrained.start import TOKENIZER
from diamond.runtime.inference.trained_run import TrainedRun

TEMPLATE = "chat_template.jinja"
_SPECIAL_TOKENS = "special_tokens_map.json"


def collect_chat_files(run: TrainedRun) -> dict[str, bytes]:
    """Returns the files by which a run's adapters are prompted, without `CONFIG`."""
    if get_folder(run.scheme.model):
        folder = read_folder(run.directory / KEPT_FOLDER)
        saved = run.read_preprocessing(is_required=False).get("pretrained", {})
        files = folder.read_files(LIBRARY_FILES) | decode_files(saved)
        # At a site, these have come from the coordinator, and must not name any code.
        for name in files.keys() & {TOKENIZER_CONFIG, GENERATION_CONFIG}:
            files[name] = format_json(parse_json_without_code(files[name]))
    else:
        files = collect_config_files(run)
    files = align_chat_files(run, files)
    files.pop(CONFIG, None)
    return files


def collect_config_files(run: TrainedRun) -> dict[str, bytes]:
    """Returns the tokenizer and config files to ship with the weights, by name."""
    data = run.scheme.data
    tokenizer = data.tokenizer if isinstance(data, Text) else None
    preprocessing = run.read_preprocessing(is_required=tokenizer is not None)
    files = {}
    pretrained_files = decode_files(preprocessing.get("pretrained", {}))
    if isinstance(data, Text) and tokenizer is not None:
        settings: dict[str, Any] = dict(GENERIC_TOKENIZER)
        if isinstance(data.separator, int):
            from tokenizers import Tokenizer  # This library is an optional dependency.

            vocabulary = Tokenizer.from_str(preprocessing["tokenizer"])
            settings["eos_token"] = vocabulary.id_to_token(data.separator)
        elif data.separator is not None:
            settings["eos_token"] = data.separator
        files[TOKENIZER] = preprocessing["tokenizer"].encode()
        # A coordinator keeps its base's files before it knows the sites' tokenizer.
        if TOKENIZER in pretrained_files:
            pretrained_files = match_tokenizer(pretrained_files, files[TOKENIZER])
        files[TOKENIZER_CONFIG] = json.dumps(settings).encode()
        if not pretrained_files and preprocessing.get("separator") is not None:
            text = json.dumps({"eos_token_id": preprocessing["separator"]}) + "\n"
            files[GENERATION_CONFIG] = text.encode()
    # The files of a pretrained base model take precedence over the generated ones.
    files |= pretrained_files
    if pretrained_files and ORIGIN_KEY in preprocessing:
        files |= _add_end_token(pretrained_files, preprocessing.get("separator"))
        files |= _name_special_tokens(files)
    if TOKENIZER_CONFIG in files:
        # Do not pass on settings that would make `transformers` load remote code.
        settings = parse_json_without_code(files[TOKENIZER_CONFIG])
        text = json.dumps(settings, indent=2, ensure_ascii=False) + "\n"
        files[TOKENIZER_CONFIG] = text.encode()
    return files


def find_end_token(run: TrainedRun, files: Mapping[str, bytes]) -> int | None:
    """Returns the token with which a run's answers or texts have ended, if any."""
    if not isinstance(run.scheme.data, Chats):
        separator = run.read_preprocessing(is_required=False).get("separator")
        return separator if isinstance(separator, int) else None
    if TOKENIZER not in files:
        return None
    with explain_missing_library("chats", "jinja2"):
        from diamond.runtime.extensions.external_models.chats.end_token import (
            find_turn_end,
        )
    return find_turn_end(files, get_variables(run.scheme.data))


def align_chat_files(run: TrainedRun, files: dict[str, bytes]) -> dict[str, bytes]:
    """Returns a model's files with only the run's template, and with its end token."""
    data = run.scheme.data
    if not isinstance(data, Chats):
        return files
    if data.template and TEMPLATE in files:
        files = _remove_other_templates(files)
    end_token = find_end_token(run, files)
    ending = _add_end_token(files, end_token)
    # A model that was published for chat stops under its own template as it is.
    if end_token is not None and (ending or data.template):
        files = _name_end_token(files, end_token)
    return files | ending


def _remove_other_templates(files: dict[str, bytes]) -> dict[str, bytes]:
    """Leaves only `TEMPLATE`, which not every program prefers to the others."""
    kept = {k: x for k, x in files.items() if k == TEMPLATE or "chat_template" not in k}
    settings = parse_json_without_code(kept.get(TOKENIZER_CONFIG, b"{}"))
    if settings.pop("chat_template", None) is not None:
        kept[TOKENIZER_CONFIG] = format_json(settings)
    return kept


def _name_end_token(files: dict[str, bytes], end_token: int) -> dict[str, bytes]:
    """Makes a token the tokenizer's `eos_token`, at which llama.cpp stops."""
    from diamond.runtime.extensions.external_models.chats import (
        template,  # This needs an extra.
    )

    added = parse_json_without_code(files[TOKENIZER])["added_tokens"]
    new = next(token["content"] for token in added if token["id"] == end_token)
    sources, tokens = template.read_settings(files)
    if (old := tokens.get("eos_token", "")) == new:
        return files
    files = dict(files)
    if any("eos_token" in source for source in sources):
        # The template has to write the same text as in training.
        prefix = f"{{% set eos_token = {json.dumps(old, ensure_ascii=False)} %}}\n"
        default, for_tools = (f"{prefix}{source}".encode() for source in sources)
        files = _remove_other_templates(files) | {TEMPLATE: default}
        if for_tools != default:
            files[template.FOR_TOOLS] = for_tools
    for name in {TOKENIZER_CONFIG} | (files.keys() & {_SPECIAL_TOKENS}):
        settings = parse_json_without_code(files.get(name, b"{}"))
        files[name] = format_json(settings | {"eos_token": new})
    return files


def _add_end_token(files: dict[str, bytes], separator: int | None) -> dict[str, bytes]:
    """Returns a generation config that also stops where the training texts ended."""
    end_tokens = find_end_tokens(files)
    if separator is None or separator in end_tokens:
        return {}
    if GENERATION_CONFIG in files:
        settings = parse_json_without_code(files[GENERATION_CONFIG])
    else:  # Once this file exists, `transformers` no longer looks in the other.
        config = parse_json_without_code(files.get(CONFIG, b"{}"))
        settings = {
            k: config[k] for k in ("bos_token_id", "pad_token_id") if k in config
        }
    settings["eos_token_id"] = [*end_tokens, separator]
    return {GENERATION_CONFIG: format_json(settings)}


def _name_special_tokens(files: dict[str, bytes]) -> dict[str, bytes]:
    """Gives a generic tokenizer the tokens that the base's own class would supply."""
    settings = parse_json_without_code(files.get(TOKENIZER_CONFIG, b"{}"))
    if TOKENIZER not in files or not GENERIC_TOKENIZER.items() <= settings.items():
        return {}
    config = parse_json_without_code(files.get(CONFIG, b"{}"))
    for token in parse_json_without_code(files[TOKENIZER]).get("added_tokens", []):
        for key in ("bos_token", "eos_token"):
            if token["id"] == config.get(f"{key}_id"):
                settings.setdefault(key, token["content"])
    return {TOKENIZER_CONFIG: format_json(settings)}
