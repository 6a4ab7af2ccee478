"""Checks that the adapters in `start` had the run's tokenizer and chat template.

A run takes only the weights from that folder, since sites fetch nothing else of it and
a resumed run must read its data as before. So the hazards name the line to add.
"""

import json
from collections.abc import Mapping
from typing import Any

from diamond.dsl.vocabulary.data import Chats, get_variables
from diamond.dsl.vocabulary.queries.base_model import get_adapter_folder
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.runtime.base.console.hazards import as_hazard
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.extensions.external_models.pretrained.start import TOKENIZER
from diamond.runtime.failures import DataError, as_data_error

_SYSTEM = {"role": "system", "content": " s "}
_QUESTION = {"role": "user", "content": " q "}
_ANSWER = {"role": "assistant", "content": " a "}
# Two templates count as equal if they write the same texts for these conversations.
_PROBES = [_QUESTION, _ANSWER] * 2, [_SYSTEM, _QUESTION, _ANSWER]


def check_start_files(
    scheme: Scheme,
    options: ReadOptions,
    tokenizer: str | None,
    chat_files: Mapping[str, bytes],
) -> None:
    """Compares any `start` with the run's `tokenizer`, and with its files for chats."""
    if (start := get_adapter_folder(scheme)) is None or tokenizer is None:
        return
    try:
        # `tokenizers` raises plain `Exception`.
        with as_data_error(f"the files in `{start}` cannot be compared", (Exception,)):
            path = options.root / start / TOKENIZER
            if path.is_file() and _differ_in_tokens(path.read_bytes(), tokenizer):
                warning = f"`{start}` was tuned with another tokenizer"
                advice = _advise("tokenizer", f"{start}/{TOKENIZER}")
                options.log(as_hazard("other_start", f"{warning}: {advice}"))
            if isinstance(scheme.data, Chats):
                _compare_templates(scheme.data, options, start, chat_files)
    except DataError as error:  # The run itself needs none of these files.
        options.log(as_warning(error))


def _differ_in_tokens(first: bytes, second: str) -> bool:
    from tokenizers import Tokenizer  # This is optional, but the data has needed it.

    vocabulary = Tokenizer.from_buffer(first).get_vocab()
    return bool(vocabulary != Tokenizer.from_str(second).get_vocab())


def _compare_templates(
    data: Chats, options: ReadOptions, start: str, used: Mapping[str, bytes]
) -> None:
    from diamond.runtime.extensions.external_models.chats import (
        template,  # This needs an extra.
    )

    def render(source: str, tokens: Mapping[str, str]) -> list[Any]:
        renderer = template.ChatTemplate({template.TEMPLATE: source.encode()})
        variables = {**tokens, **get_variables(data)}
        chats = [("render", variables, turns, None) for turns in _PROBES]
        prompt = "render", variables, [_QUESTION], None, True
        return [text for text, _ in renderer.call([*chats, prompt])]

    paths = (options.root / start / name for name in template.TEMPLATE_FILES)
    files = {path.name: path.read_bytes() for path in paths if path.is_file()}
    (used_source, _), used_tokens = template.read_settings(used)
    (source, _), tokens = template.read_settings(files)
    source = source or used_source
    tokens = used_tokens | tokens
    if not used_source or (source, tokens) == (used_source, used_tokens):
        return
    expected = render(source, tokens)
    if expected == render(used_source, used_tokens):
        return
    holders = (x for x in files if template.read_settings({x: files[x]})[0][0])
    if render(source, used_tokens) == expected:
        advice = _advise("template", f"{start}/{next(holders)}")
    else:
        settings = "".join(
            f"{{% set {name} = {json.dumps(token)} %}}"
            for name, token in tokens.items()
            if name.isidentifier() and name in source and token != used_tokens.get(name)
        )
        advice = f"set `template` to a copy of it that begins with `{settings}`"
    warning = f"`{start}` was tuned with another chat template than this run has"
    options.log(as_hazard("other_start", f"{warning}: {advice}"))


def _advise(setting: str, path: str) -> str:
    line = f"{setting} = {json.dumps(path, ensure_ascii=False)}"
    return f"to go on with it, write `{line}` in `data`"
